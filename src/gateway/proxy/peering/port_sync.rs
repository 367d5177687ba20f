//! Brings a gateway's copy of the dedicated ports up to date on demand, here or at its peers.

use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock, Weak},
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use tokio::{
    io::AsyncReadExt,
    sync::{Notify, Semaphore, watch},
    time::timeout,
};
use warren_net::sampled;
use warren_tunnel::{IncomingSession, TunnelHandle};

use super::{
    PeerGateways,
    control_session::{open_request, read_message},
};
use crate::metrics::{DedicatedPortEvent, count_dedicated_port_event};

/// Name of the control session in which a peer gateway asks this one to read some dedicated
/// ports. The request has their numbers, as two bytes each in network order.
pub(crate) const PORT_SYNC: &str = "sync-ports";
const MAX_CONCURRENT_UPDATES: usize = 4;
const MAX_SYNC_BYTES: u64 = 2 * 65_536;
/// How long a request or connection waits for the ports to be read.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// How long an API request waits for peer gateways to open its ports.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// A gateway's copy of the table of dedicated ports.
pub(crate) trait LeaseTable: Send + Sync {
    /// Reads `ports` from the store, and opens or closes them. Returns whether that has succeeded.
    fn update_ports(self: Arc<Self>, ports: BTreeSet<u16>) -> BoxFuture<'static, bool>;
}

/// Connects the task that reads the ports from the store with those that wait for it.
#[derive(Debug)]
pub(crate) struct PortSync {
    requested: Notify,
    /// When the last successful read began. Every change that was committed earlier has been
    /// applied.
    read_at: watch::Sender<Option<Instant>>,
    table: OnceLock<Weak<dyn LeaseTable>>,
    /// Keeps the requests of peers from taking all connections to a slow store.
    updates: Semaphore,
}

impl Default for PortSync {
    fn default() -> Self {
        Self {
            requested: Notify::new(),
            read_at: watch::Sender::default(),
            table: OnceLock::new(),
            updates: Semaphore::new(MAX_CONCURRENT_UPDATES),
        }
    }
}

impl PortSync {
    /// Waits until a read that began at most `max_age` before this call has been applied. Returns
    /// `false` after a timeout. Concurrent calls share a read.
    pub(crate) async fn wait_until_fresh(&self, max_age: Duration) -> bool {
        let now = Instant::now();
        let is_fresh = |read_at: &Option<Instant>| read_at.is_some_and(|at| at + max_age >= now);
        if is_fresh(&self.read_at.borrow()) {
            return true;
        }
        self.requested.notify_one();
        let mut reads = self.read_at.subscribe();
        timeout(READ_TIMEOUT, reads.wait_for(is_fresh))
            .await
            .is_ok_and(|read| read.is_ok())
    }

    pub(crate) fn is_fresh(&self, max_age: Duration) -> bool {
        self.read_at
            .borrow()
            .is_some_and(|at| at.elapsed() <= max_age)
    }

    pub(crate) async fn requested(&self) {
        self.requested.notified().await;
    }

    /// Sets the table from which peers are answered. Only the first call has an effect.
    pub(crate) fn set_table(&self, table: Weak<dyn LeaseTable>) {
        let _ = self.table.set(table);
    }

    pub(crate) fn record_read(&self, started: Instant) {
        self.read_at.send_replace(Some(started));
    }
}

impl PeerGateways {
    pub(crate) fn port_sync(&self) -> &PortSync {
        &self.inner.port_sync
    }

    /// Waits until the peers have opened or closed `ports`, which have just been saved. A peer that
    /// does not respond in time opens them at its next poll of the store.
    pub(crate) async fn sync_ports_at_peers(&self, ports: &[u16]) {
        let requests = self.available().into_iter().map(|peer| async move {
            if !matches!(timeout(PEER_TIMEOUT, request_sync(peer.tunnel, ports)).await, Ok(Some(()))) {
                count_dedicated_port_event(DedicatedPortEvent::PeerUnconfirmed);
                sampled!(warn, gateway = %peer.gateway, "peer gateway did not confirm a new dedicated port");
            }
        });
        join_all(requests).await;
    }

    /// Answers a peer gateway's request with one byte once the ports are up to date.
    pub(crate) async fn serve_port_sync(self, incoming: IncomingSession) {
        let mut session = incoming.accept();
        let sync = self.port_sync();
        let update = async {
            let request = read_message(&mut session, MAX_SYNC_BYTES).await?;
            let (ports, _) = request.as_chunks();
            let ports = ports.iter().copied().map(u16::from_be_bytes).collect();
            // During a store outage, a peer must not wait for this gateway with each request.
            let table = sync.table.get().filter(|_| sync.is_fresh(READ_TIMEOUT))?;
            let _permit = timeout(PEER_TIMEOUT, sync.updates.acquire()).await.ok()?;
            Some(table.upgrade()?.update_ports(ports).await)
        };
        if timeout(READ_TIMEOUT, update).await == Ok(Some(true)) {
            // If this fails, the peer has stopped waiting.
            let _ = session.send_bytes(Bytes::from_static(&[1])).await;
        }
        session.close_gracefully().await;
    }
}

async fn request_sync(tunnel: TunnelHandle, ports: &[u16]) -> Option<()> {
    let ports = ports.iter().flat_map(|port| port.to_be_bytes()).collect();
    // A rejection resets the session.
    let (mut session, _response) = tunnel.open_early(open_request(PORT_SYNC)).await.ok()?;
    session.send_bytes(ports).await.ok()?;
    session.finish();
    session.read_u8().await.ok().map(drop)
}
