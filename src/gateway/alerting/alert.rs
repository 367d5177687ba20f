//! Alerts: their types, pending periods, inhibition rules and descriptions.

use std::{
    fmt,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use warren_core::{
    id::GatewayId,
    status::{Condition, ConditionKind, ConditionSet, Severity},
};
use warren_identity::Validity;

const SECOND_MS: u64 = 1_000;
/// Pending period for an agent that shut down gracefully, for example for an upgrade.
const GRACEFUL_STOP_PENDING_MS: u64 = 300 * SECOND_MS;

/// The type of an alert, in ascending order of severity. Notifications list the most severe alert
/// first.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::Display,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum AlertKind {
    /// A certificate expires soon and has not been renewed.
    CertificateExpiring,
    /// An agent still serves sessions but is degraded.
    AgentDegraded,
    /// An agent is not responding.
    AgentNotResponding,
    /// A gateway still serves sessions but is degraded.
    GatewayDegraded,
    /// A group has a condition other than a lost quorum that leaves its sessions working.
    GroupDegraded,
    NoQuorum,
    /// Callers cannot use a resource.
    ResourceDown,
    /// No agent in the group accepts sessions.
    GroupDown,
}

/// An active alert condition on an agent, resource, group or gateway.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alert {
    pub kind: AlertKind,
    /// The subject of the alert: an agent, gateway or group ID, or a resource name.
    pub id: String,
    /// The subject's display name.
    pub name: String,
    /// A human-readable detail. May be empty.
    pub reason: String,
    /// The code of the condition that is the likeliest cause. Empty if there is none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub condition: String,
    /// Whether the affected agents are expected soon, for example because they shut down
    /// gracefully.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub expected: bool,
}

/// Why an alert stopped firing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum AlertResolution {
    #[default]
    Recovered,
    /// The resource was deleted.
    Deleted,
    /// The agent was revoked or left its group.
    Removed,
    /// An operator drained or disabled the agent.
    OutOfService,
}

impl AlertKind {
    /// How long the condition must hold before the alert fires, like `for` in a Prometheus rule.
    /// Long enough to ignore an agent restart or a leader election.
    const fn pending_period_ms(self) -> u64 {
        match self {
            Self::AgentNotResponding
            | Self::GroupDown
            | Self::ResourceDown
            | Self::GatewayDegraded => 5 * SECOND_MS,
            Self::NoQuorum | Self::GroupDegraded => 15 * SECOND_MS,
            Self::AgentDegraded | Self::CertificateExpiring => 60 * SECOND_MS,
        }
    }
}

impl Alert {
    /// Returns an alert if the certificate's remaining validity is below both `threshold` and a
    /// quarter of its lifetime.
    pub fn for_expiring_certificate(
        id: String,
        name: String,
        validity: Validity,
        threshold: Duration,
        now: SystemTime,
    ) -> Option<Self> {
        let lifetime = validity
            .not_after
            .duration_since(validity.not_before)
            .unwrap_or_default();
        let remaining = validity.not_after.duration_since(now).unwrap_or_default();
        let expires_ms = validity
            .not_after
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_millis();
        let reason = format!(
            "valid until {}",
            format_time(u64::try_from(expires_ms).unwrap_or(u64::MAX))
        );
        let expires_soon = remaining < threshold.min(lifetime / 4);
        expires_soon.then_some(Self {
            kind: AlertKind::CertificateExpiring,
            id,
            name,
            reason,
            condition: String::new(),
            expected: false,
        })
    }

    /// Returns an alert for each condition that degrades the gateway at `url`.
    pub fn for_gateway_conditions(
        gateway: GatewayId,
        url: &str,
        conditions: &ConditionSet,
    ) -> Vec<Self> {
        // Each unavailable port has its own alert in the resource's group.
        let alerting = conditions.iter().filter(|condition| {
            condition.kind.severity() == Severity::Warning
                && condition.kind != ConditionKind::ResourcePortsUnavailable
        });
        let alert = |condition: &Condition| Self {
            kind: AlertKind::GatewayDegraded,
            id: format!("{gateway}/{}", condition.kind.code()),
            name: format!("gateway {url}"),
            reason: condition.to_string(),
            condition: condition.kind.code().to_owned(),
            expected: false,
        };
        alerting.map(alert).collect()
    }

    /// Returns the advice of the alert's condition, with its command. `group` is the group's label.
    pub(crate) fn advice(&self, group: &str) -> Option<String> {
        Some(ConditionKind::from_code(&self.condition)?.advice_with_command(group, &self.id))
    }

    /// Returns the alert's identity: its type and subject, without the reason.
    pub fn key(&self) -> String {
        format!("{}/{}", self.kind, self.id)
    }

    pub(crate) const fn pending_period_ms(&self) -> u64 {
        if self.expected {
            GRACEFUL_STOP_PENDING_MS
        } else {
            self.kind.pending_period_ms()
        }
    }

    /// Returns whether this alert masks `other`, which then must not be reported as resolved. For
    /// example, while a group is down, it is unknown whether its resources have recovered.
    pub(crate) fn blocks_resolution_of(&self, other: &Self) -> bool {
        match self.kind {
            AlertKind::GroupDown => {
                matches!(
                    other.kind,
                    AlertKind::ResourceDown | AlertKind::NoQuorum | AlertKind::AgentDegraded
                )
            }
            AlertKind::AgentNotResponding => {
                other.id == self.id
                    && matches!(
                        other.kind,
                        AlertKind::AgentDegraded | AlertKind::CertificateExpiring
                    )
            }
            _ => false,
        }
    }

    /// Describes how the alert ended.
    pub(crate) fn describe_resolution(&self, resolution: AlertResolution) -> String {
        let name = &self.name;
        match resolution {
            AlertResolution::Recovered => self.describe_recovery(),
            AlertResolution::Deleted => format!("resource {name} was deleted"),
            AlertResolution::Removed => format!("{name} was removed from the group"),
            AlertResolution::OutOfService => format!("{name} was taken out of service"),
        }
    }

    fn describe_recovery(&self) -> String {
        let name = &self.name;
        match self.kind {
            AlertKind::CertificateExpiring => format!("certificate for {name} was renewed"),
            AlertKind::AgentDegraded | AlertKind::GatewayDegraded | AlertKind::GroupDegraded => {
                format!("{name} is healthy again")
            }
            AlertKind::AgentNotResponding => format!("{name} is responding again"),
            AlertKind::NoQuorum => "quorum is restored".to_owned(),
            AlertKind::ResourceDown => format!("resource {name} is reachable again"),
            AlertKind::GroupDown => "group is accepting sessions again".to_owned(),
        }
    }
}

impl fmt::Display for Alert {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match self.kind {
            AlertKind::CertificateExpiring => write!(f, "certificate for {name} expires soon")?,
            AlertKind::AgentDegraded | AlertKind::GatewayDegraded | AlertKind::GroupDegraded => {
                write!(f, "{name} is degraded")?
            }
            AlertKind::AgentNotResponding if self.expected => {
                write!(f, "{name} was stopped and has not restarted")?
            }
            AlertKind::AgentNotResponding => write!(f, "{name} is not responding")?,
            AlertKind::NoQuorum => write!(f, "quorum is lost")?,
            AlertKind::ResourceDown if self.condition == ConditionKind::TargetDown.code() => {
                write!(f, "resource {name} is unreachable")?
            }
            AlertKind::ResourceDown => write!(f, "resource {name} is unavailable")?,
            AlertKind::GroupDown => write!(f, "group is down")?,
        }
        if self.reason.is_empty() {
            Ok(())
        } else {
            write!(f, ": {}", self.reason)
        }
    }
}

/// Formats milliseconds since the Unix epoch as a UTC date and time.
pub(crate) fn format_time(ms: u64) -> String {
    to_timestamp(ms)
        .strftime("%Y-%m-%d %H:%M:%S UTC")
        .to_string()
}

/// Converts milliseconds since the Unix epoch. The result is displayed in RFC 3339 format.
pub(crate) fn to_timestamp(ms: u64) -> Timestamp {
    i64::try_from(ms)
        .ok()
        .and_then(|ms| Timestamp::from_millisecond(ms).ok())
        .unwrap_or_default()
}
