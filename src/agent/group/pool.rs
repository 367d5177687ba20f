//! Keeps one gRPC channel per peer, along with the peer's address and write latency.

use std::{
    collections::{BTreeMap, btree_map},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tonic::transport::Channel;
use warren_api::v1::{Envelope, peer_client::PeerClient};
use warren_core::id::{AgentId, GroupId};

use crate::{fence::Mark, options::PeerDialer, pace::Pace};

/// Maximum size of a peer message, in bytes. Log entries are batched well below it, and snapshots are
/// chunked.
pub(crate) const MESSAGE_MAX: usize = 32 << 20;
/// A channel is replaced after this many consecutive failures, since it may hold a dead connection or a stale
/// DNS result.
const MISSES_MAX: u8 = 2;

/// Maximum timeout for an `AppendEntries` RPC. A connection that died silently is replaced after two of
/// these.
const PATIENCE_MAX: Duration = Duration::from_secs(2);

/// This member's connections to its peers.
#[derive(Debug)]
pub(crate) struct Pool {
    group: GroupId,
    me: AgentId,
    dialer: Arc<dyn PeerDialer>,
    peers: Mutex<BTreeMap<AgentId, Peer>>,
}

#[derive(Debug, Default)]
struct Peer {
    /// The peer's address in the Raft membership.
    seat: Option<String>,
    /// A newer address that the peer itself announced, used until the membership changes. This lets members
    /// that all moved at once elect the leader that will record their new addresses.
    told: Option<String>,
    channel: Option<Channel>,
    misses: u8,
    /// How long the peer takes to acknowledge entries.
    pace: Pace,
    /// How long this member waited for the last append, if that timed out. Otherwise zero.
    waited: Duration,
}

impl Pool {
    pub(crate) fn new(group: GroupId, me: AgentId, dialer: Arc<dyn PeerDialer>) -> Self {
        Self { group, me, dialer, peers: Mutex::default() }
    }

    /// Builds the envelope for an RPC. `own` identifies this member's log, and `to_log` is the recipient's
    /// expected log ID.
    pub(crate) fn envelope(&self, to: AgentId, own: Mark, to_log: u64) -> Option<Envelope> {
        Some(Envelope {
            group: self.group.to_string(),
            from: self.me.to_string(),
            to: to.to_string(),
            epoch: own.epoch,
            from_log_id: own.log,
            to_log_id: to_log,
        })
    }

    /// Returns a client for a peer that the Raft membership lists at `address`.
    pub(crate) fn client(&self, peer: AgentId, address: &str) -> PeerClient<Channel> {
        let mut peers = self.peers.lock();
        let known = match peers.entry(peer) {
            btree_map::Entry::Vacant(entry) => entry.insert(Peer::default()),
            btree_map::Entry::Occupied(entry) => entry.into_mut(),
        };
        if known.seat.as_deref() != Some(address) {
            let moved = known.seat.replace(address.to_owned()).is_some();
            if moved {
                known.told = None;
            }
            known.channel = None;
        }
        let address = known.told.as_deref().unwrap_or(address);
        let channel = known.channel.get_or_insert_with(|| self.dialer.channel(peer, address));
        wrap(channel.clone())
    }

    /// Returns a client outside the pool, for an address that has not been verified.
    pub(crate) fn stranger(&self, peer: AgentId, address: &str) -> PeerClient<Channel> {
        wrap(self.dialer.channel(peer, address))
    }

    /// Records a verified new address of a peer.
    pub(crate) fn learn(&self, peer: AgentId, address: &str) {
        let mut peers = self.peers.lock();
        let known = peers.entry(peer).or_default();
        if known.told.as_deref().or(known.seat.as_deref()) != Some(address) {
            tracing::info!(%peer, address, "peer address changed");
            known.told = Some(address.to_owned());
            known.channel = None;
        }
    }

    /// Returns the timeout for an `AppendEntries` RPC: twice the peer's recent latency, up to a limit.
    pub(crate) fn patience(&self, peer: AgentId) -> Duration {
        let peers = self.peers.lock();
        let longest = peers.get(&peer).map(|known| known.pace.slow(Instant::now()).max(known.waited));
        (longest.unwrap_or_default() * 2).min(PATIENCE_MAX)
    }

    /// Records how long an append took, or how long this member waited for it without a response.
    pub(crate) fn wrote(&self, peer: AgentId, took: Duration, answered: bool) {
        if let Some(known) = self.peers.lock().get_mut(&peer) {
            known.waited = if answered { Duration::ZERO } else { took };
            if answered {
                known.pace.wrote(took, Instant::now());
            }
        }
    }

    /// Returns how long the peer takes to acknowledge entries, or zero if none were sent recently.
    pub(crate) fn pace(&self, peer: AgentId) -> Duration {
        self.peers.lock().get(&peer).map(|known| known.pace.slow(Instant::now())).unwrap_or_default()
    }

    /// Records whether an RPC succeeded, and drops the channel after repeated failures.
    pub(crate) fn outcome(&self, peer: AgentId, reached: bool) {
        let mut peers = self.peers.lock();
        let Some(known) = peers.get_mut(&peer) else { return };
        known.misses = if reached { 0 } else { known.misses + 1 };
        if known.misses >= MISSES_MAX {
            tracing::debug!(%peer, "reconnecting to peer");
            known.misses = 0;
            known.channel = None;
        }
    }
}

fn wrap(channel: Channel) -> PeerClient<Channel> {
    PeerClient::new(channel).max_decoding_message_size(MESSAGE_MAX).max_encoding_message_size(MESSAGE_MAX)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tonic::transport::Endpoint;

    use super::*;

    #[derive(Debug, Default)]
    struct Counting {
        dialled: Mutex<Vec<String>>,
        count: AtomicUsize,
    }

    impl PeerDialer for Arc<Counting> {
        fn channel(&self, _: AgentId, address: &str) -> Channel {
            self.dialled.lock().push(address.to_owned());
            self.count.fetch_add(1, Ordering::Relaxed);
            Endpoint::from_static("http://127.0.0.1:1").connect_lazy()
        }
    }

    #[tokio::test]
    async fn connections_are_kept_until_they_fail_or_the_member_moves() {
        let dialer = Arc::new(Counting::default());
        let pool = Pool::new(GroupId::from_random(1), AgentId::from_random(1), Arc::new(dialer.clone()));
        let peer = AgentId::from_random(2);
        for _ in 0..3 {
            pool.client(peer, "a:1");
        }
        assert_eq!(dialer.count.load(Ordering::Relaxed), 1);
        pool.outcome(peer, false);
        pool.outcome(peer, true);
        pool.outcome(peer, false);
        pool.client(peer, "a:1");
        assert_eq!(dialer.count.load(Ordering::Relaxed), 1, "only consecutive failures count");
        pool.outcome(peer, false);
        pool.client(peer, "a:1");
        assert_eq!(dialer.count.load(Ordering::Relaxed), 2);
        // An announced address takes precedence until the membership changes again.
        pool.learn(peer, "b:1");
        pool.client(peer, "a:1");
        pool.client(peer, "b:1");
        pool.client(peer, "c:1");
        assert_eq!(*dialer.dialled.lock(), ["a:1", "a:1", "b:1", "b:1", "c:1"]);
    }
}
