//! The balancer's input for each member, and the reasons for excluding a member.

use serde::{Deserialize, Serialize};

use crate::{
    id::AgentId,
    state::{HealthState, MemberAdminState, Revision},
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
    /// This gateway's sessions on the member, including those that are being opened.
    pub in_flight: u32,
    /// Whether the group lists the agent as a member.
    pub is_member: bool,
}

/// Whether a member's tunnels, taken together, can carry new sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TunnelAvailability {
    /// At least one is verified, alive and takes sessions.
    Serving,
    /// The usable tunnels have all been silent for a while.
    Suspect,
    /// The agent has announced on at least one tunnel that it accepts no new sessions.
    Draining,
    None,
}

/// Why a member is excluded from routing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Exclusion {
    NoTunnel,
    /// An operator or the agent itself is draining it.
    Draining,
    Disabled,
    NotJoined,
    /// Its tunnels have been silent for a while.
    Suspect,
    /// It has not yet applied the revision that the resource needs.
    StaleConfig,
    /// It reports that it cannot reach the resource.
    Down,
    /// Its circuit breaker is open, or a trial session is in progress.
    Ejected,
    /// This gateway's sessions could not reach the resource through it, but could through other members.
    Unreachable,
    /// It has disconnected repeatedly.
    Flapping,
    /// It has almost no file descriptors or memory left.
    Overloaded,
    /// A higher-priority tier has an eligible member.
    Standby,
    /// This session has already tried it.
    AlreadyTried,
}

impl Exclusion {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::NoTunnel => "no_tunnel",
            Self::Draining => "draining",
            Self::Disabled => "disabled",
            Self::NotJoined => "not_joined",
            Self::Suspect => "suspect",
            Self::StaleConfig => "stale_config",
            Self::Down => "down",
            Self::Ejected => "ejected",
            Self::Unreachable => "unreachable",
            Self::Flapping => "flapping",
            Self::Overloaded => "overloaded",
            Self::Standby => "standby",
            Self::AlreadyTried => "already_tried",
        }
    }

    /// Whether panic mode ignores this exclusion. Health checks can be wrong, whereas an operator's decision
    /// or a missing tunnel cannot.
    pub(super) const fn is_ignored_in_panic_mode(self) -> bool {
        match self {
            Self::Suspect
            | Self::StaleConfig
            | Self::Down
            | Self::Ejected
            | Self::Unreachable
            | Self::Flapping
            | Self::Overloaded => true,
            Self::NoTunnel
            | Self::Draining
            | Self::Disabled
            | Self::NotJoined
            | Self::Standby
            | Self::AlreadyTried => false,
        }
    }
}
