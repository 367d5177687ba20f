//! The balancer's input for each member, and the reasons for excluding a member.

use serde::{Deserialize, Serialize};
use warren_core::{
    group::state::{HealthState, MemberAdminState, Revision},
    id::AgentId,
};

/// The state of one member at the time a session is routed.
#[derive(Debug, Clone)]
pub struct Candidate {
    pub agent: AgentId,
    pub tunnels: TunnelAvailability,
    pub admin_state: MemberAdminState,
    /// The last config revision that the member has applied.
    pub revision: Revision,
    /// The health of the resource as seen from this member.
    pub health: HealthState,
    pub weight: u16,
    /// Failover priority. 0 is the highest.
    pub tier: u8,
    /// The member reports that it has almost no file descriptors or memory left.
    pub exhausted: bool,
    /// The sessions on the member, including those that are being opened.
    pub in_flight: u32,
    /// Whether the group lists the agent as a member.
    pub is_member: bool,
}

/// Whether a member's tunnels, taken together, can carry new sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TunnelAvailability {
    /// At least one tunnel is verified, responsive and accepting sessions.
    Serving,
    /// The usable tunnels have all been silent for a while.
    Suspect,
    /// The agent has announced on at least one tunnel that it accepts no new sessions.
    Draining,
    None,
}

/// Why a member is excluded from routing.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum Exclusion {
    NoTunnel,
    /// The member is being drained, by an operator or by the agent itself.
    Draining,
    Disabled,
    NotJoined,
    /// The member's tunnels have been silent for a while.
    Suspect,
    /// The member has not yet applied the config revision that the resource needs.
    StaleConfig,
    /// The member reports that it cannot reach the resource.
    Down,
    /// The member's circuit breaker is open, or is half-open with a trial session in progress.
    Ejected,
    /// This gateway's sessions failed to reach the resource through this member, but succeeded
    /// through others.
    Unreachable,
    /// The target fails after the member has connected to it, but works through other members.
    Outlier,
    /// The member's latest sessions failed, so this one goes to another member for comparison.
    Compared,
    /// The member has disconnected repeatedly.
    Flapping,
    /// The member has almost no file descriptors or memory left.
    Overloaded,
    /// A higher-priority tier has an eligible member, or the resource has another active member.
    Standby,
    /// This session has already tried the member.
    AlreadyTried,
}

impl Exclusion {
    /// Whether this exclusion is ignored when every member is excluded (panic mode). Health signals
    /// can be wrong and are ignored, but an operator's decision or a missing tunnel still applies.
    pub(super) const fn is_ignored_in_panic_mode(self) -> bool {
        match self {
            Self::Suspect
            | Self::StaleConfig
            | Self::Down
            | Self::Ejected
            | Self::Unreachable
            | Self::Outlier
            | Self::Flapping
            | Self::Overloaded => true,
            Self::NoTunnel
            | Self::Draining
            | Self::Disabled
            | Self::NotJoined
            | Self::Standby
            | Self::Compared
            | Self::AlreadyTried => false,
        }
    }
}
