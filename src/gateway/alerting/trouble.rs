//! One thing that is wrong, in words for people.

use std::{
    fmt,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use warren_identity::Validity;

const SECOND: u64 = 1_000;
/// An agent that has taken its leave, say for an upgrade, may stay away for this long.
const STOPPED_MS: u64 = 300 * SECOND;

/// From good to bad: a message begins with the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum What {
    /// A certificate is near its end, and was not renewed.
    CertificateExpiring,
    /// A member carries sessions, and something is wrong with it.
    AgentDegraded,
    /// A member does not respond.
    AgentNotResponding,
    NoQuorum,
    /// No serving member reaches a resource's target.
    ResourceDown,
    /// No member takes sessions.
    GroupDown,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trouble {
    pub what: What,
    /// What has it: the id of a member, a gateway or a group, or a resource's name.
    pub id: String,
    /// The same for people.
    pub name: String,
    /// For people; may be empty.
    pub reason: String,
    /// The agents concerned have taken their leave, and are expected back.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub expected: bool,
}

/// Why an alert stopped firing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Resolution {
    #[default]
    Recovered,
    /// The resource was deleted.
    Deleted,
    /// The agent was revoked or left its group.
    Removed,
    /// An operator drained or disabled the agent.
    OutOfService,
}

impl What {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::CertificateExpiring => "certificate_expiring",
            Self::AgentDegraded => "agent_degraded",
            Self::AgentNotResponding => "agent_not_responding",
            Self::NoQuorum => "no_quorum",
            Self::ResourceDown => "resource_down",
            Self::GroupDown => "group_down",
        }
    }

    /// How long it must last before anybody is told. What heals by itself is shorter: a restart of an agent's
    /// process, an election.
    const fn patience_ms(self) -> u64 {
        match self {
            Self::AgentNotResponding | Self::GroupDown | Self::ResourceDown => 5 * SECOND,
            Self::NoQuorum => 15 * SECOND,
            Self::AgentDegraded | Self::CertificateExpiring => 60 * SECOND,
        }
    }
}

impl Trouble {
    /// A certificate that ends in less than a quarter of its lifetime, or than `most`; `None` for any other.
    pub fn certificate(
        id: String,
        name: String,
        validity: Validity,
        most: Duration,
        now: SystemTime,
    ) -> Option<Self> {
        let lifetime = validity.not_after.duration_since(validity.not_before).unwrap_or_default();
        let left = validity.not_after.duration_since(now).unwrap_or_default();
        let ends_ms = validity.not_after.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        let reason = format!("valid until {}", format_time(u64::try_from(ends_ms).unwrap_or(u64::MAX)));
        let is_near = left < most.min(lifetime / 4);
        is_near.then_some(Self { what: What::CertificateExpiring, id, name, reason, expected: false })
    }

    /// The same for the same thing, whatever the reason.
    pub fn key(&self) -> String {
        format!("{}/{}", self.what.as_str(), self.id)
    }

    pub(crate) const fn patience_ms(&self) -> u64 {
        if self.expected { STOPPED_MS } else { self.what.patience_ms() }
    }

    /// Whether nobody can tell if `other` goes on while this lasts.
    pub(crate) fn hides(&self, other: &Self) -> bool {
        match self.what {
            What::GroupDown => {
                matches!(other.what, What::ResourceDown | What::NoQuorum | What::AgentDegraded)
            }
            What::AgentNotResponding => {
                other.id == self.id && matches!(other.what, What::AgentDegraded | What::CertificateExpiring)
            }
            _ => false,
        }
    }

    /// Describes how the alert ended.
    pub(crate) fn describe_resolution(&self, resolution: Resolution) -> String {
        let name = &self.name;
        match resolution {
            Resolution::Recovered => self.describe_recovery(),
            Resolution::Deleted => format!("resource {name} was deleted"),
            Resolution::Removed => format!("{name} was removed from the group"),
            Resolution::OutOfService => format!("{name} was taken out of service"),
        }
    }

    fn describe_recovery(&self) -> String {
        let name = &self.name;
        match self.what {
            What::CertificateExpiring => format!("certificate for {name} was renewed"),
            What::AgentDegraded => format!("{name} is healthy again"),
            What::AgentNotResponding => format!("{name} is responding again"),
            What::NoQuorum => "quorum is restored".to_owned(),
            What::ResourceDown => format!("resource {name} is reachable again"),
            What::GroupDown => "group is accepting sessions again".to_owned(),
        }
    }
}

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match self.what {
            What::CertificateExpiring => write!(f, "certificate for {name} expires soon")?,
            What::AgentDegraded => write!(f, "{name} is degraded")?,
            What::AgentNotResponding if self.expected => {
                write!(f, "{name} was stopped and has not restarted")?
            }
            What::AgentNotResponding => write!(f, "{name} is not responding")?,
            What::NoQuorum => write!(f, "quorum is lost")?,
            What::ResourceDown => write!(f, "resource {name} is unreachable from all agents")?,
            What::GroupDown => write!(f, "group is down")?,
        }
        if self.reason.is_empty() { Ok(()) } else { write!(f, ": {}", self.reason) }
    }
}

/// Formats milliseconds since the Unix epoch as a UTC date and time.
pub(crate) fn format_time(ms: u64) -> String {
    let time = i64::try_from(ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok()).unwrap_or_default();
    time.strftime("%Y-%m-%d %H:%M:%S UTC").to_string()
}
