//! A member's settings and timing profiles, and the interfaces that the agent implements for it.

use std::{
    fmt::Debug,
    path::PathBuf,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use bytes::Bytes;
use thiserror::Error;
use tonic::transport::Channel;
use warren_core::{
    config::feature_level::FeatureLevel,
    id::{AgentId, GroupId},
};

use crate::channel::PeerChannel;

/// A member's identity, data directory and timing profile.
#[derive(Debug, Clone)]
pub struct Options {
    pub group: GroupId,
    pub me: AgentId,
    /// The agent's display name.
    pub name: String,
    /// The address (`host:port`) at which peers reach this member. It may differ from the listen
    /// address.
    pub peer_address: String,
    /// The agent's software version.
    pub version: String,
    /// The directory that holds `group.redb`, created if missing. It must not be shared with
    /// another agent.
    pub data_dir: PathBuf,
    pub profile: RaftProfile,
    /// Set while the agent may still go back to its previous version. The group's feature level does
    /// not rise meanwhile.
    pub may_roll_back: Arc<AtomicBool>,
}

/// Settings that only tests change.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Tuning {
    /// Number of applied entries between two snapshots, at least 1.
    pub(crate) snapshot_interval: u64,
    /// Number of entries that stay in the log after a snapshot, for followers that lag slightly.
    pub(crate) retained_entries: u64,
    /// The log is also compacted when its applied entries are larger than this, in encoded bytes.
    pub(crate) max_log_bytes: usize,
    /// A voter that has been down for this long may be demoted.
    pub(crate) dead_voter_timeout: Duration,
    /// The highest feature level that this member supports.
    pub(crate) level: FeatureLevel,
}

impl Default for Tuning {
    /// Returns the production settings. The log is kept in memory, where even a small config
    /// change takes about 5 KiB, so snapshots are frequent.
    fn default() -> Self {
        Self {
            snapshot_interval: 250,
            retained_entries: 100,
            max_log_bytes: 2 << 20,
            dead_voter_timeout: Duration::from_secs(15),
            level: FeatureLevel::NEWEST,
        }
    }
}

/// Connects to peers. The agent's implementation uses mTLS and verifies each peer's own DNS name.
pub trait PeerDialer: Debug + Send + Sync + 'static {
    /// Returns a channel that connects lazily and reconnects after a failure. Must not block.
    fn channel(&self, peer: AgentId, address: &str) -> Channel;

    /// Returns the channel for one RPC. It prefers `direct`, which [`Self::channel`] created, and
    /// may fall back to the gateway's relay. Must not block.
    fn with_fallback(&self, _peer: AgentId, _address: &str, direct: PeerChannel) -> PeerChannel {
        direct
    }

    /// Returns how much longer than on the direct path a response from `peer` may take. It is zero
    /// unless the relay is in use.
    fn relay_delay(&self, _peer: AgentId) -> Duration {
        Duration::ZERO
    }

    /// Returns whether requests to `peer` go through the relay, and so use the site's uplink.
    fn is_relayed(&self, _peer: AgentId) -> bool {
        false
    }

    /// Returns this agent's current certificate, in DER.
    fn certificate(&self) -> Bytes {
        Bytes::new()
    }

    /// Returns the agent that a DER certificate names, if it is valid now and from a trusted CA.
    fn verify_certificate(&self, _der: &[u8]) -> Option<PeerCaller> {
        None
    }
}

/// The sender of a peer request, from its verified client certificate. The agent's listener must
/// add this to each request's extensions, or the request is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerCaller {
    pub group: GroupId,
    pub agent: AgentId,
}

/// A set of Raft timeouts. Shorter ones detect a dead leader sooner, and longer ones tolerate a
/// slower network or disk (Raft thesis, chapter 9).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, strum::Display, strum::EnumString)]
#[strum(serialize_all = "kebab-case")]
#[strum(parse_err_ty = ProfileError, parse_err_fn = ProfileError::new)]
pub enum RaftProfile {
    /// One site with local disks. The group accepts changes again within a second of losing its
    /// leader.
    #[default]
    Lan,
    /// Members in different locations, up to 100 ms apart.
    Wan,
    /// Disks that take hundreds of milliseconds to sync.
    SlowDisk,
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid Raft profile `{0}`: expected lan, wan or slow-disk")]
pub struct ProfileError(String);

warren_core::text_value!(RaftProfile);

impl ProfileError {
    fn new(text: &str) -> Self {
        Self(text.to_owned())
    }
}

impl RaftProfile {
    /// Returns the highest acceptable median disk sync time, a fifth of the minimum election
    /// timeout. A vote and an acknowledgment need one sync each, and the disk has other work too.
    pub fn max_sync_time(self) -> Duration {
        self.timing().election_min / 5
    }

    pub(crate) const fn timing(self) -> RaftTiming {
        let (heartbeat, election_min, election_max) = match self {
            Self::Lan => (100, 250, 350),
            Self::Wan => (250, 1_000, 1_500),
            Self::SlowDisk => (500, 1_500, 3_000),
        };
        RaftTiming {
            heartbeat: Duration::from_millis(heartbeat),
            election_min: Duration::from_millis(election_min),
            election_max: Duration::from_millis(election_max),
        }
    }
}

/// Raft's timeouts, and the timeouts derived from them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RaftTiming {
    pub(crate) heartbeat: Duration,
    pub(crate) election_min: Duration,
    pub(crate) election_max: Duration,
}

impl RaftTiming {
    /// Returns how long after the leader's last heartbeat no other member can be elected.
    /// `LocalMember::leader_lease` extends this on slow disks.
    pub(crate) const fn lease(self) -> Duration {
        self.election_max
    }

    /// Returns the interval at which voters take turns to start a pre-vote. It is long enough for
    /// one voter to be elected before the next one starts.
    pub(crate) fn election_stagger(self) -> Duration {
        self.election_min / 4
    }

    /// Returns the extra delay before a member that is shutting down campaigns, long enough for two
    /// attempts by other voters.
    pub(crate) fn shutdown_election_delay(self) -> Duration {
        self.election_max * 4
    }

    /// Returns the timeout for one step of a leadership transfer: an RPC and the peer's disk write.
    pub(crate) fn transfer_timeout(self) -> Duration {
        self.election_min * 2
    }

    /// Returns how long a follower may go without a heartbeat, or a leader without a quorum's
    /// acknowledgment, before contact counts as lost. It is twice the leader lease, so that one
    /// late heartbeat is tolerated.
    pub(crate) fn contact_timeout(self) -> Duration {
        self.election_max * 2
    }

    /// Returns how long a proposal waits for quorum before it fails.
    pub(crate) fn quorum_wait_timeout(self) -> Duration {
        (self.election_max * 4).max(Duration::from_secs(2))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profile_names_round_trip() {
        for profile in [RaftProfile::Lan, RaftProfile::Wan, RaftProfile::SlowDisk] {
            assert_eq!(profile.to_string().parse(), Ok(profile));
            let timing = profile.timing();
            assert!(
                timing.heartbeat < timing.election_min && timing.election_min < timing.election_max
            );
        }
        let error = "fast".parse::<RaftProfile>().unwrap_err().to_string();
        assert_eq!(
            error,
            "invalid Raft profile `fast`: expected lan, wan or slow-disk"
        );
    }
}
