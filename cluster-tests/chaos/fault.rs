//! The kinds of fault in a chaos run, and what each affects.

use std::{fmt, time::Duration};

use warren_testkit::relay::{End, Way};

/// The affected member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Who {
    /// One of the initial members, by index.
    Member(usize),
    /// The leader at the time of the fault.
    Leader,
}

/// One fault. When its time is over, it is undone: killed processes restart, frozen ones continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Kill(Who),
    /// SIGTERM.
    Stop(Who),
    Freeze(Who),
    /// SIGHUP: the agent reloads its config file.
    HangUp(Who),
    /// Cuts the connections of the agent's tunnels at any byte.
    Cut(Who, End),
    /// The agent's tunnels stay up, but no bytes pass in these directions.
    Hole(Who, Ways),
    /// The agent's tunnels are cut, and new ones are refused.
    Refuse(Who),
    /// Delays every byte of the agent's tunnels by this time.
    Delay(Who, Duration),
    /// Black-holes connections from the agent's peers to the agent.
    PeerHole(Who, Ways),
    /// Cuts the peers' connections to the agent.
    PeerCut(Who, End),
    PeerDelay(Who, Duration),
    Drain(Who),
    Disable(Who),
    KillGateway,
    StopGateway,
    FreezeGateway,
    /// Kills two of the three initial members.
    LoseQuorum,
    KillAll,
    /// Rotates the registration tokens.
    Rotate,
    /// An additional agent enrolls, serves for a while, and is revoked.
    Newcomer,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ways {
    Both,
    /// On peer connections, this is the direction toward the victim.
    ToGateway,
    ToAgent,
}

/// How long a member is left alone after a fault, so that its sessions recover before the next fault.
pub(super) const SETTLE: Duration = Duration::from_secs(3);

impl Ways {
    pub(super) const ALL: [Self; 3] = [Self::Both, Self::ToGateway, Self::ToAgent];

    pub(super) const fn ways(self) -> &'static [Way] {
        match self {
            Self::Both => &Way::BOTH,
            Self::ToGateway => &[Way::ToGateway],
            Self::ToAgent => &[Way::ToAgent],
        }
    }
}

impl Fault {
    /// The single member that the fault affects.
    pub(super) const fn who(self) -> Option<Who> {
        match self {
            Self::Kill(who)
            | Self::Stop(who)
            | Self::Freeze(who)
            | Self::HangUp(who)
            | Self::Cut(who, _)
            | Self::Hole(who, _)
            | Self::Refuse(who)
            | Self::Delay(who, _)
            | Self::PeerHole(who, _)
            | Self::PeerCut(who, _)
            | Self::PeerDelay(who, _)
            | Self::Drain(who)
            | Self::Disable(who) => Some(who),
            Self::KillGateway
            | Self::StopGateway
            | Self::FreezeGateway
            | Self::LoseQuorum
            | Self::KillAll
            | Self::Rotate
            | Self::Newcomer => None,
        }
    }

    /// Returns whether the victims cannot accept new sessions.
    pub(super) const fn hurts_traffic(self) -> bool {
        matches!(
            self,
            Self::Kill(_)
                | Self::Stop(_)
                | Self::Freeze(_)
                | Self::Hole(..)
                | Self::Refuse(_)
                | Self::Drain(_)
                | Self::Disable(_)
                | Self::LoseQuorum
                | Self::KillAll
        )
    }

    /// Whether the group loses the victims' votes.
    pub(super) const fn hurts_vote(self) -> bool {
        matches!(
            self,
            Self::Kill(_)
                | Self::Stop(_)
                | Self::Freeze(_)
                | Self::PeerHole(..)
                | Self::LoseQuorum
                | Self::KillAll
        )
    }

    pub(super) const fn is_gateways(self) -> bool {
        matches!(self, Self::KillGateway | Self::StopGateway | Self::FreezeGateway)
    }

    /// Whether the fault has no duration.
    pub(super) const fn is_instant(self) -> bool {
        matches!(self, Self::HangUp(_) | Self::Cut(..) | Self::PeerCut(..) | Self::Rotate)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kill(who) => write!(f, "kill {who}"),
            Self::Stop(who) => write!(f, "stop {who}"),
            Self::Freeze(who) => write!(f, "freeze {who}"),
            Self::HangUp(who) => write!(f, "send SIGHUP to {who}"),
            Self::Cut(who, end) => write!(f, "cut tunnels of {who} by {end:?}"),
            Self::Hole(who, ways) => write!(f, "black hole for tunnels of {who}, {ways:?}"),
            Self::Refuse(who) => write!(f, "cut and refuse tunnels of {who}"),
            Self::Delay(who, delay) => write!(f, "delay tunnels of {who} by {delay:?}"),
            Self::PeerHole(who, ways) => write!(f, "black hole between peers and {who}, {ways:?}"),
            Self::PeerCut(who, end) => write!(f, "cut peers' connections to {who} by {end:?}"),
            Self::PeerDelay(who, delay) => write!(f, "delay peer traffic to {who} by {delay:?}"),
            Self::Drain(who) => write!(f, "drain {who}"),
            Self::Disable(who) => write!(f, "disable {who}"),
            Self::KillGateway => f.write_str("kill gateway"),
            Self::StopGateway => f.write_str("stop gateway"),
            Self::FreezeGateway => f.write_str("freeze gateway"),
            Self::LoseQuorum => f.write_str("kill two of three"),
            Self::KillAll => f.write_str("kill all members"),
            Self::Rotate => f.write_str("rotate registration tokens"),
            Self::Newcomer => f.write_str("enroll a temporary agent, revoke it later"),
        }
    }
}

impl fmt::Display for Who {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Member(index) => write!(f, "agent-{}", index + 1),
            Self::Leader => f.write_str("the leader"),
        }
    }
}
