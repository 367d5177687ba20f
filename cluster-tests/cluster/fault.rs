//! The kinds of fault in a chaos run, and what each affects.

use std::{fmt, time::Duration};

use warren_testkit::faults::relay::{CloseMode, Direction};

/// The affected member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Victim {
    /// One of the initial members, by index.
    Member(usize),
    /// The leader at the time of the fault.
    Leader,
}

/// One fault. When its time is over, it is undone: killed processes restart, frozen ones continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    Kill(Victim),
    /// SIGTERM.
    Terminate(Victim),
    Freeze(Victim),
    /// SIGHUP: the agent reloads its config file.
    Reload(Victim),
    /// SIGUSR2: a hot restart, which excuses no failure.
    Upgrade(Victim),
    UpgradeGateway,
    /// Cuts the connections of the agent's tunnels at any byte.
    Cut(Victim, CloseMode),
    /// The agent's tunnels stay up, but no bytes pass in these directions.
    BlackHole(Victim, BlockedDirections),
    /// The agent's tunnels are cut, and new ones are refused.
    Refuse(Victim),
    /// Delays every byte of the agent's tunnels by this time.
    Delay(Victim, Duration),
    /// Black-holes connections from the agent's peers to the agent.
    PeerBlackHole(Victim, BlockedDirections),
    /// Cuts the peers' connections to the agent.
    PeerCut(Victim, CloseMode),
    PeerDelay(Victim, Duration),
    /// Black-holes all direct connections between members, so that they must use the gateway's
    /// relay.
    PeerPartition,
    /// Black-holes the agent's tunnels and all direct connections between members.
    Isolate(Victim),
    /// Kills the agent for longer than its certificate is valid.
    Expire(Victim),
    /// Kills the agent, and restarts it from its latest backup.
    Restore(Victim),
    /// Runs a copy of the agent at another address.
    Duplicate(Victim),
    Drain(Victim),
    Disable(Victim),
    KillGateway,
    TerminateGateway,
    FreezeGateway,
    /// Kills the gateway, and restarts it from its latest backup.
    RestoreGateway,
    /// Kills two of the three initial members.
    LoseQuorum,
    KillAll,
    /// Kills all members, and restarts each from its own latest backup.
    RestoreAll,
    /// Rotates the registration tokens.
    RotateTokens,
    /// An additional agent enrolls, serves for a while, and is revoked.
    TemporaryAgent,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BlockedDirections {
    Both,
    /// On peer connections, this is the direction toward the victim.
    ToGateway,
    ToAgent,
}

/// How long a member is left alone after a fault, so that its sessions recover before the next
/// fault.
pub(crate) const SETTLE_TIME: Duration = Duration::from_secs(3);

impl BlockedDirections {
    pub(crate) const ALL: [Self; 3] = [Self::Both, Self::ToGateway, Self::ToAgent];

    pub(crate) const fn directions(self) -> &'static [Direction] {
        match self {
            Self::Both => &Direction::BOTH,
            Self::ToGateway => &[Direction::ToGateway],
            Self::ToAgent => &[Direction::ToAgent],
        }
    }
}

impl Fault {
    /// The single member that the fault affects.
    pub(crate) const fn victim(self) -> Option<Victim> {
        match self {
            Self::Kill(victim)
            | Self::Terminate(victim)
            | Self::Freeze(victim)
            | Self::Reload(victim)
            | Self::Upgrade(victim)
            | Self::Cut(victim, _)
            | Self::BlackHole(victim, _)
            | Self::Refuse(victim)
            | Self::Delay(victim, _)
            | Self::PeerBlackHole(victim, _)
            | Self::PeerCut(victim, _)
            | Self::PeerDelay(victim, _)
            | Self::Isolate(victim)
            | Self::Expire(victim)
            | Self::Restore(victim)
            | Self::Duplicate(victim)
            | Self::Drain(victim)
            | Self::Disable(victim) => Some(victim),
            Self::KillGateway
            | Self::TerminateGateway
            | Self::FreezeGateway
            | Self::UpgradeGateway
            | Self::LoseQuorum
            | Self::KillAll
            | Self::RestoreGateway
            | Self::RestoreAll
            | Self::PeerPartition
            | Self::RotateTokens
            | Self::TemporaryAgent => None,
        }
    }

    /// Returns whether the victims cannot accept new sessions.
    pub(crate) const fn blocks_new_sessions(self) -> bool {
        self.kills_members()
            || matches!(
                self,
                Self::Terminate(_)
                    | Self::Freeze(_)
                    | Self::BlackHole(..)
                    | Self::Refuse(_)
                    | Self::Isolate(_)
                    | Self::Duplicate(_)
                    | Self::Drain(_)
                    | Self::Disable(_)
            )
    }

    /// Returns whether another member must serve new sessions, if only until the victim has
    /// reconnected.
    pub(crate) const fn interrupts_service(self) -> bool {
        self.blocks_new_sessions() || matches!(self, Self::Cut(..))
    }

    /// Whether the group loses the victims' votes.
    pub(crate) const fn blocks_voting(self) -> bool {
        self.kills_members()
            || matches!(
                self,
                Self::Terminate(_)
                    | Self::Freeze(_)
                    | Self::PeerBlackHole(..)
                    | Self::Isolate(_)
                    | Self::Duplicate(_)
            )
    }

    /// Returns whether the victims get SIGKILL.
    pub(crate) const fn kills_members(self) -> bool {
        matches!(
            self,
            Self::Kill(_)
                | Self::Expire(_)
                | Self::Restore(_)
                | Self::LoseQuorum
                | Self::KillAll
                | Self::RestoreAll
        )
    }

    /// Returns whether the gateway exits and is restarted.
    pub(crate) const fn restarts_gateway(self) -> bool {
        matches!(
            self,
            Self::KillGateway | Self::TerminateGateway | Self::RestoreGateway
        )
    }

    /// Returns whether some part loses state that it has acknowledged.
    pub(crate) const fn rolls_back(self) -> bool {
        matches!(
            self,
            Self::Restore(_) | Self::Duplicate(_) | Self::RestoreGateway | Self::RestoreAll
        )
    }

    pub(crate) const fn targets_gateway(self) -> bool {
        self.restarts_gateway() || matches!(self, Self::FreezeGateway)
    }

    /// Whether the fault has no duration.
    pub(crate) const fn is_instant(self) -> bool {
        matches!(
            self,
            Self::Reload(_)
                | Self::Upgrade(_)
                | Self::UpgradeGateway
                | Self::Cut(..)
                | Self::PeerCut(..)
                | Self::RotateTokens
        )
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kill(victim) => write!(f, "kill {victim}"),
            Self::Terminate(victim) => write!(f, "stop {victim}"),
            Self::Freeze(victim) => write!(f, "freeze {victim}"),
            Self::Reload(victim) => write!(f, "send SIGHUP to {victim}"),
            Self::Upgrade(victim) => write!(f, "upgrade {victim}"),
            Self::UpgradeGateway => f.write_str("upgrade gateway"),
            Self::Cut(victim, end) => write!(f, "cut tunnels of {victim} by {end:?}"),
            Self::BlackHole(victim, directions) => {
                write!(f, "black hole for tunnels of {victim}, {directions:?}")
            }
            Self::Refuse(victim) => write!(f, "cut and refuse tunnels of {victim}"),
            Self::Delay(victim, delay) => write!(f, "delay tunnels of {victim} by {delay:?}"),
            Self::PeerBlackHole(victim, directions) => {
                write!(f, "black hole between peers and {victim}, {directions:?}")
            }
            Self::PeerCut(victim, end) => {
                write!(f, "cut peers' connections to {victim} by {end:?}")
            }
            Self::PeerDelay(victim, delay) => {
                write!(f, "delay peer traffic to {victim} by {delay:?}")
            }
            Self::PeerPartition => f.write_str("black hole between all members"),
            Self::Isolate(victim) => write!(f, "isolate {victim}"),
            Self::Expire(victim) => write!(f, "kill {victim} until its certificate expires"),
            Self::Restore(victim) => write!(f, "restore {victim} from a backup"),
            Self::Duplicate(victim) => write!(f, "run a clone of {victim}"),
            Self::RestoreGateway => f.write_str("restore gateway from a backup"),
            Self::RestoreAll => f.write_str("restore all members from backups"),
            Self::Drain(victim) => write!(f, "drain {victim}"),
            Self::Disable(victim) => write!(f, "disable {victim}"),
            Self::KillGateway => f.write_str("kill gateway"),
            Self::TerminateGateway => f.write_str("stop gateway"),
            Self::FreezeGateway => f.write_str("freeze gateway"),
            Self::LoseQuorum => f.write_str("kill two of three"),
            Self::KillAll => f.write_str("kill all members"),
            Self::RotateTokens => f.write_str("rotate registration tokens"),
            Self::TemporaryAgent => f.write_str("enroll a temporary agent, revoke it later"),
        }
    }
}

impl fmt::Display for Victim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Member(index) => write!(f, "agent-{}", index + 1),
            Self::Leader => f.write_str("the leader"),
        }
    }
}
