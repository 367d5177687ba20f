//! Brings a gateway's copy of the dedicated ports up to date on demand, here or at its peers.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::{
    io::AsyncReadExt,
    sync::{Notify, watch},
    time::timeout,
};
use warren_net::sampled;
use warren_tunnel::{IncomingSession, OpenRequest, TunnelHandle};

use super::PeerGateways;
use crate::metrics::{DedicatedPortEvent, count_dedicated_port_event};

/// Name of the control session in which a peer gateway asks this one to read the dedicated ports.
pub(crate) const PORT_SYNC: &str = "sync-ports";
/// How long a request or connection waits for the ports to be read.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// How long an API request waits for peer gateways to open its ports.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// Connects the task that reads the ports from the store with those that wait for it.
#[derive(Debug, Default)]
pub(crate) struct PortSync {
    requested: Notify,
    /// When the last successful read began. Every change that was committed earlier has been applied.
    read_at: watch::Sender<Option<Instant>>,
}

impl PortSync {
    /// Waits until a read that began at most `max_age` before this call has been applied. Returns `false` after
    /// a timeout. Concurrent calls share a read.
    pub(crate) async fn wait_until_fresh(&self, max_age: Duration) -> bool {
        let now = Instant::now();
        let is_fresh = |read_at: &Option<Instant>| read_at.is_some_and(|at| at + max_age >= now);
        if is_fresh(&self.read_at.borrow()) {
            return true;
        }
        self.requested.notify_one();
        let mut reads = self.read_at.subscribe();
        timeout(READ_TIMEOUT, reads.wait_for(is_fresh)).await.is_ok_and(|read| read.is_ok())
    }

    pub(crate) fn is_fresh(&self, max_age: Duration) -> bool {
        self.read_at.borrow().is_some_and(|at| at.elapsed() <= max_age)
    }

    pub(crate) async fn requested(&self) {
        self.requested.notified().await;
    }

    pub(crate) fn record_read(&self, started: Instant) {
        self.read_at.send_replace(Some(started));
    }
}

impl PeerGateways {
    pub(crate) fn port_sync(&self) -> &PortSync {
        &self.inner.port_sync
    }

    /// Waits until the peers have opened the ports that were saved before this call. A peer that does not
    /// respond in time opens them at its next poll of the store.
    pub(crate) async fn sync_ports_at_peers(&self) {
        let requests = self.available().into_iter().map(|peer| async move {
            if !matches!(timeout(PEER_TIMEOUT, request_sync(peer.tunnel)).await, Ok(Some(()))) {
                count_dedicated_port_event(DedicatedPortEvent::PeerUnconfirmed);
                sampled!(warn, gateway = %peer.gateway, "peer gateway did not confirm a new dedicated port");
            }
        });
        join_all(requests).await;
    }

    /// Answers a peer gateway's request with one byte once the ports are up to date.
    pub(crate) async fn serve_port_sync(self, incoming: IncomingSession) {
        let session = incoming.accept();
        if self.port_sync().wait_until_fresh(Duration::ZERO).await {
            // If this fails, the peer has stopped waiting.
            let _ = session.send_bytes(bytes::Bytes::from_static(&[1])).await;
        }
        session.close_gracefully().await;
    }
}

async fn request_sync(tunnel: TunnelHandle) -> Option<()> {
    let request = OpenRequest { name: PORT_SYNC.to_owned(), ..OpenRequest::control() };
    let mut session = tunnel.open(request).await.ok()?;
    session.finish();
    session.read_u8().await.ok().map(drop)
}
