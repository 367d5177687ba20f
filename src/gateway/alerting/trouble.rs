//! Alerts: their types, pending periods, inhibition rules and descriptions.

use std::{
    fmt,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use warren_identity::Validity;

const SECOND: u64 = 1_000;
/// Pending period for an agent that shut down gracefully, for example for an upgrade.
const STOPPED_MS: u64 = 300 * SECOND;

/// The type of an alert, in ascending order of severity. Notifications list the most severe alert first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum What {
    /// A certificate expires soon and has not been renewed.
    CertificateExpiring,
    /// An agent still serves sessions but is degraded.
    AgentDegraded,
    /// An agent is not responding.
    AgentNotResponding,
    NoQuorum,
    /// No serving agent can reach a resource's target.
    ResourceDown,
    /// No agent in the group accepts sessions.
    GroupDown,
}

/// An active alert condition on an agent, resource, group or gateway.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trouble {
    pub what: What,
    /// The subject of the alert: an agent, gateway or group ID, or a resource name.
    pub id: String,
    /// The subject's display name.
    pub name: String,
    /// A human-readable detail. May be empty.
    pub reason: String,
    /// Whether the affected agents shut down gracefully and are expected to return.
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

    /// How long the condition must hold before the alert fires, like `for` in a Prometheus rule. Long enough
    /// to ignore an agent restart or a leader election.
    const fn patience_ms(self) -> u64 {
        match self {
            Self::AgentNotResponding | Self::GroupDown | Self::ResourceDown => 5 * SECOND,
            Self::NoQuorum => 15 * SECOND,
            Self::AgentDegraded | Self::CertificateExpiring => 60 * SECOND,
        }
    }
}

impl Trouble {
    /// Returns an alert if the certificate's remaining validity is below both `threshold` and a quarter of
    /// its lifetime.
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

    /// Returns the alert's identity: its type and subject, without the reason.
    pub fn key(&self) -> String {
        format!("{}/{}", self.what.as_str(), self.id)
    }

    pub(crate) const fn patience_ms(&self) -> u64 {
        if self.expected { STOPPED_MS } else { self.what.patience_ms() }
    }

    /// Returns whether this alert makes `other` unobservable, so that `other` must not be resolved yet.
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
