//! The kinds of fault, and what each affects.

use std::{net::SocketAddr, time::Duration};

use warren_testkit::faults::relay::{CloseMode, Direction};

/// One fault. When it is healed, killed processes restart and frozen ones continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    Kill,
    /// `Kill`, for which a chaos run picks the leader.
    KillLeader,
    /// SIGTERM.
    Terminate,
    Freeze,
    /// SIGHUP: the agent reloads its config file.
    Reload,
    /// SIGUSR2: a hot restart, which excuses no failure.
    Upgrade,
    UpgradeGateway,
    /// Cuts the connections of the agent's tunnels at any byte.
    Cut(CloseMode),
    /// The agent's tunnels stay up, but no bytes pass in these directions.
    BlackHole(BlockedDirections),
    /// The agent's tunnels are cut, and new ones are refused.
    Refuse,
    /// Delays every byte of the agent's tunnels by this time.
    Delay(Duration),
    /// Black-holes connections from the agent's peers to the agent.
    PeerBlackHole(BlockedDirections),
    /// Cuts the peers' connections to the agent.
    PeerCut(CloseMode),
    PeerDelay(Duration),
    /// Black-holes all direct connections between members.
    PeerPartition,
    /// Cuts the agent off from the gateway and its peers. Relays cannot tell peers apart, so they
    /// black-hole all direct connections between members.
    Isolate,
    /// Kills the agent for longer than its certificate is valid.
    Expire,
    /// Kills the agent, and restarts it from its latest backup.
    Restore,
    /// Runs a copy of the agent at another address.
    Duplicate,
    Drain,
    Disable,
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
    /// Refuses the agent's new tunnel connections. Existing ones stay up.
    RefuseNew,
    /// The other hosts drop the packets of the agent's host.
    MuteToPeers,
    /// The agent's host refuses connections to this address.
    RefuseTarget(SocketAddr),
    /// The agent's host drops this percentage of arriving packets.
    PacketLoss(u8),
    /// Delays each of the agent's fsync calls by this time.
    SlowFsync(Duration),
    FailFsync,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockedDirections {
    Both,
    /// On peer connections, this is the direction toward the victim.
    ToGateway,
    ToAgent,
}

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
    /// Returns whether the victims cannot accept new sessions.
    pub(crate) const fn blocks_new_sessions(self) -> bool {
        self.stops_members()
            || matches!(
                self,
                Self::Freeze
                    | Self::BlackHole(_)
                    | Self::Refuse
                    | Self::Isolate
                    | Self::Duplicate
                    | Self::Drain
                    | Self::Disable
            )
    }

    /// Returns whether another member must serve new sessions, if only until the victim has
    /// reconnected.
    pub(crate) const fn interrupts_service(self) -> bool {
        self.blocks_new_sessions() || matches!(self, Self::Cut(_))
    }

    /// Whether the group loses the victims' votes.
    pub(crate) const fn blocks_voting(self) -> bool {
        self.stops_members()
            || matches!(
                self,
                Self::Freeze | Self::PeerBlackHole(_) | Self::Isolate | Self::Duplicate
            )
    }

    /// Returns whether the victims get SIGKILL.
    pub(crate) const fn kills_members(self) -> bool {
        matches!(
            self,
            Self::Kill
                | Self::KillLeader
                | Self::Expire
                | Self::Restore
                | Self::LoseQuorum
                | Self::KillAll
                | Self::RestoreAll
        )
    }

    /// Returns whether the victims exit and are restarted.
    pub(crate) const fn stops_members(self) -> bool {
        self.kills_members() || matches!(self, Self::Terminate)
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
            Self::Restore | Self::Duplicate | Self::RestoreGateway | Self::RestoreAll
        )
    }

    pub(crate) const fn targets_gateway(self) -> bool {
        self.restarts_gateway() || matches!(self, Self::FreezeGateway)
    }
}
