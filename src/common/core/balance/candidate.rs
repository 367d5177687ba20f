//! The facts about a member, and the reasons not to use it.

use serde::{Deserialize, Serialize};

use crate::{
    id::AgentId,
    state::{Intent, Revision, Verdict},
};

/// The facts about one member when a session is to be opened.
#[derive(Debug, Clone)]
pub struct Candidate {
    pub agent: AgentId,
    pub tunnels: Tunnels,
    pub intent: Intent,
    /// The last config revision that the member has applied.
    pub revision: Revision,
    /// The member's verdict on the resource.
    pub verdict: Verdict,
    pub weight: u16,
    /// 0 is the first.
    pub tier: u8,
    /// The member reports that it has almost no file descriptors or memory left.
    pub exhausted: bool,
    /// This gateway's sessions on the member, including those that are being opened.
    pub in_flight: u32,
    /// Whether the group lists the agent as a member.
    pub member: bool,
}

/// The state of all tunnels of a member together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tunnels {
    /// At least one is verified, alive and takes sessions.
    Serving,
    /// The usable tunnels have all been silent for a while.
    Suspect,
    /// The agent said on at least one tunnel that it wants no new sessions.
    Draining,
    None,
}

/// Why a member is not used.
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
    /// Opens on it kept failing, and it is still ejected or on trial with one session.
    Ejected,
    /// This gateway's sessions could not reach the resource through it, but could through other members.
    Unreachable,
    /// Its tunnels keep breaking.
    Flapping,
    /// It has almost no file descriptors or memory left.
    Overloaded,
    /// An earlier tier has members that can take the session.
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

    /// Whether panic mode ignores this reason. A judgement may be wrong; an operator's decision or a missing
    /// tunnel is a fact.
    pub(super) const fn yields(self) -> bool {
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
