//! Keeps one gRPC channel per peer, along with the peer's address and write latency.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tonic::transport::Channel;
use warren_api::v1::{Envelope, peer_client::PeerClient};
use warren_core::id::{AgentId, GroupId};

use crate::{
    channel::{PeerChannel, direct_channel},
    options::PeerDialer,
    store::disk_latency::DiskLatency,
    trust::rpc_epoch_fence::LogIdentity,
};

/// Maximum size of a peer message, in bytes. Log entries are batched well below it, and snapshots
/// are chunked.
pub(crate) const MAX_MESSAGE_BYTES: usize = 32 << 20;
/// A channel is replaced after this many consecutive failures, since it may hold a dead connection
/// or a stale DNS result.
const MAX_CONSECUTIVE_FAILURES: u64 = 2;

/// Maximum timeout for an `AppendEntries` RPC. A connection that died silently is replaced after
/// two timeouts.
const MAX_APPEND_TIMEOUT: Duration = Duration::from_secs(2);

/// This member's connections to its peers.
#[derive(Debug)]
pub(crate) struct PeerPool {
    group: GroupId,
    me: AgentId,
    dialer: Arc<dyn PeerDialer>,
    peers: Mutex<BTreeMap<AgentId, PooledPeer>>,
}

#[derive(Debug, Default)]
struct PooledPeer {
    /// The peer's address in the Raft membership.
    listed_address: Option<String>,
    /// A newer address that the peer itself announced, used until the membership changes. Members
    /// can therefore still elect a leader after all of their addresses change at once.
    announced_address: Option<String>,
    /// The announced address has failed, so the listed one is being tried. A clone may have
    /// announced it.
    prefers_listed: bool,
    channel: Option<Channel>,
    /// The RPCs that have failed since the last success, on any channel.
    failures: u64,
    /// How long the peer takes to acknowledge entries.
    latency: DiskLatency,
    /// The time spent waiting for the last `AppendEntries` RPC, if it got no response.
    timed_out_after: Option<Duration>,
}

impl PooledPeer {
    /// Returns the address to dial, if one is known.
    fn address(&self) -> Option<&str> {
        match &self.announced_address {
            Some(announced) if !self.prefers_listed => Some(announced),
            _ => self.listed_address.as_deref(),
        }
    }
}

impl PeerPool {
    pub(crate) fn new(group: GroupId, me: AgentId, dialer: Arc<dyn PeerDialer>) -> Self {
        Self {
            group,
            me,
            dialer,
            peers: Mutex::default(),
        }
    }

    /// Builds the header that identifies an RPC's sender and recipient. `own` identifies this
    /// member's Raft log, and `to_log` is the ID that the recipient's log is expected to have, or
    /// [`RaftNode::UNKNOWN_LOG`](crate::raft::types::RaftNode::UNKNOWN_LOG).
    pub(crate) fn envelope(&self, to: AgentId, own: LogIdentity, to_log: u64) -> Option<Envelope> {
        Some(Envelope {
            group: self.group.to_string(),
            from: self.me.to_string(),
            to: to.to_string(),
            epoch: own.epoch,
            from_log_id: own.log_id,
            to_log_id: to_log,
        })
    }

    /// Returns a client for a peer that the Raft membership lists at `address`.
    pub(crate) fn client(&self, peer: AgentId, address: &str) -> PeerClient<PeerChannel> {
        let mut peers = self.peers.lock();
        let pooled = peers.entry(peer).or_default();
        if pooled.listed_address.as_deref() != Some(address) {
            let moved = pooled.listed_address.replace(address.to_owned()).is_some();
            if moved {
                pooled.announced_address = None;
            }
            pooled.channel = None;
        }

        let channel = match &pooled.channel {
            Some(channel) => channel.clone(),
            None => {
                let channel = self
                    .dialer
                    .channel(peer, pooled.address().unwrap_or(address));
                pooled.channel.insert(channel).clone()
            }
        };

        let address = pooled.address().unwrap_or(address);
        client_with_limits(
            self.dialer
                .with_fallback(peer, address, direct_channel(channel)),
        )
    }

    /// Returns a client outside the pool, for an address that has not been verified.
    pub(crate) fn unpooled_client(&self, peer: AgentId, address: &str) -> PeerClient<PeerChannel> {
        client_with_limits(self.dialer.with_fallback(
            peer,
            address,
            direct_channel(self.dialer.channel(peer, address)),
        ))
    }

    /// Returns the time that the gateway's relay adds to timeouts for the slowest of `peers`.
    pub(crate) fn relay_delay(&self, peers: impl IntoIterator<Item = AgentId>) -> Duration {
        peers
            .into_iter()
            .map(|peer| self.dialer.relay_delay(peer))
            .max()
            .unwrap_or_default()
    }

    /// Returns whether `peer` is reached through the relay, and responded to the latest RPC.
    pub(crate) fn is_relayed_and_responding(&self, peer: AgentId) -> bool {
        self.dialer.is_relayed(peer)
            && self
                .peers
                .lock()
                .get(&peer)
                .is_none_or(|pooled| pooled.failures == 0)
    }

    pub(crate) fn dialer(&self) -> &dyn PeerDialer {
        &*self.dialer
    }

    /// Records a verified new address of a peer.
    pub(crate) fn update_address(&self, peer: AgentId, address: &str) {
        let mut peers = self.peers.lock();
        let pooled = peers.entry(peer).or_default();
        if pooled.address() != Some(address) {
            tracing::info!(%peer, address, "peer address changed");
            pooled.announced_address = Some(address.to_owned());
            pooled.prefers_listed = false;
            pooled.failures = 0;
            pooled.channel = None;
        }
    }

    /// Returns the timeout for an `AppendEntries` RPC: twice the peer's recent latency, up to a
    /// limit, plus the relay's delay.
    pub(crate) fn append_timeout(&self, peer: AgentId) -> Duration {
        let peers = self.peers.lock();
        let Some(pooled) = peers.get(&peer) else {
            return Duration::ZERO;
        };

        let latency = pooled.latency.estimate(Instant::now());
        let slowest = latency.max(pooled.timed_out_after.unwrap_or_default());
        (slowest * 2).min(MAX_APPEND_TIMEOUT) + self.dialer.relay_delay(peer)
    }

    /// Records how long an append took, or how long this member waited for it without a response.
    pub(crate) fn record_append(&self, peer: AgentId, elapsed: Duration, responded: bool) {
        let mut peers = self.peers.lock();
        let Some(pooled) = peers.get_mut(&peer) else {
            return;
        };

        if responded {
            pooled.timed_out_after = None;
            pooled.latency.record_write(elapsed, Instant::now());
        } else {
            pooled.timed_out_after = Some(elapsed);
        }
    }

    /// Returns how long the peer takes to acknowledge entries, or zero if none were sent recently.
    pub(crate) fn write_latency(&self, peer: AgentId) -> Duration {
        self.peers
            .lock()
            .get(&peer)
            .map(|pooled| pooled.latency.estimate(Instant::now()))
            .unwrap_or_default()
    }

    /// Records whether an RPC succeeded, and drops the channel after repeated failures.
    pub(crate) fn record_rpc_result(&self, peer: AgentId, reached: bool) {
        let mut peers = self.peers.lock();
        let Some(pooled) = peers.get_mut(&peer) else {
            return;
        };
        if reached {
            pooled.failures = 0;
            return;
        }

        pooled.failures += 1;
        if pooled.failures.is_multiple_of(MAX_CONSECUTIVE_FAILURES) {
            tracing::debug!(%peer, "reconnecting to peer");
            pooled.prefers_listed = !pooled.prefers_listed;
            pooled.channel = None;
        }
    }
}

fn client_with_limits(channel: PeerChannel) -> PeerClient<PeerChannel> {
    PeerClient::new(channel)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tonic::transport::Endpoint;

    use super::*;

    #[derive(Debug, Default)]
    struct CountingDialer {
        dialed: Mutex<Vec<String>>,
        count: AtomicUsize,
    }

    impl PeerDialer for Arc<CountingDialer> {
        fn channel(&self, _: AgentId, address: &str) -> Channel {
            self.dialed.lock().push(address.to_owned());
            self.count.fetch_add(1, Ordering::Relaxed);
            Endpoint::from_static("http://127.0.0.1:1").connect_lazy()
        }

        fn is_relayed(&self, _: AgentId) -> bool {
            true
        }
    }

    #[tokio::test]
    async fn peer_is_not_responding_until_an_rpc_succeeds() {
        let pool = PeerPool::new(
            GroupId::from_random(1),
            AgentId::from_random(1),
            Arc::new(Arc::new(CountingDialer::default())),
        );
        let peer = AgentId::from_random(2);
        pool.client(peer, "a:1");

        for _ in 0..2 * MAX_CONSECUTIVE_FAILURES {
            pool.record_rpc_result(peer, false);
            assert!(!pool.is_relayed_and_responding(peer));
        }

        pool.record_rpc_result(peer, true);
        assert!(pool.is_relayed_and_responding(peer));
    }

    #[tokio::test]
    async fn channel_is_reused_until_failures_or_address_change() {
        let dialer = Arc::new(CountingDialer::default());
        let pool = PeerPool::new(
            GroupId::from_random(1),
            AgentId::from_random(1),
            Arc::new(dialer.clone()),
        );
        let peer = AgentId::from_random(2);
        for _ in 0..3 {
            pool.client(peer, "a:1");
        }
        assert_eq!(dialer.count.load(Ordering::Relaxed), 1);
        pool.record_rpc_result(peer, false);
        pool.record_rpc_result(peer, true);
        pool.record_rpc_result(peer, false);
        pool.client(peer, "a:1");
        assert_eq!(
            dialer.count.load(Ordering::Relaxed),
            1,
            "only consecutive failures count"
        );
        pool.record_rpc_result(peer, false);
        pool.client(peer, "a:1");
        assert_eq!(dialer.count.load(Ordering::Relaxed), 2);
        // An announced address takes precedence until the membership changes again.
        pool.update_address(peer, "b:1");
        pool.client(peer, "a:1");
        pool.client(peer, "b:1");
        pool.client(peer, "c:1");
        assert_eq!(*dialer.dialed.lock(), ["a:1", "a:1", "b:1", "b:1", "c:1"]);
    }
}
