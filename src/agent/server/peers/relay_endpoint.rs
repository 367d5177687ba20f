//! This agent's end of the gateway's relay: opens streams to peers, and passes on the streams that
//! they open.

use std::{collections::VecDeque, io, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use warren_agent_config::ReloadableConfig;
use warren_core::id::AgentId;
use warren_tunnel::{
    IncomingSession, Liveness, OpenResult, SessionStream, TunnelHandle, peer_relay,
};

use super::site_key_binding::SiteKeyBinding;

/// Maximum number of unused offers. A gateway keeps one on each tunnel.
const MAX_OFFERS: usize = 32;
/// Capacity of the queue of inbound streams that are waiting for the peer listener.
const INBOUND_QUEUE_LEN: usize = 64;

/// Connects the tunnels with the peer dialer and the peer listener. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct RelayEndpoint {
    /// The unused offers and their tunnels, oldest first.
    offers: Arc<Mutex<VecDeque<(TunnelHandle, SessionStream)>>>,
    offered: Arc<Notify>,
    inbound: mpsc::Sender<RelayedStream>,
    pub(super) binding: SiteKeyBinding,
}

/// A stream that a peer has opened, and the means to authenticate it.
pub(crate) type RelayedStream = (SessionStream, SiteKeyBinding);

impl RelayEndpoint {
    /// Also returns the streams that peers open, which are not authenticated yet.
    pub(crate) fn new(
        config: watch::Receiver<Arc<ReloadableConfig>>,
    ) -> (Self, mpsc::Receiver<RelayedStream>) {
        let (inbound, streams) = mpsc::channel(INBOUND_QUEUE_LEN);
        (
            Self {
                offers: Arc::default(),
                offered: Arc::default(),
                inbound,
                binding: SiteKeyBinding(config),
            },
            streams,
        )
    }

    /// Accepts a relay session that a gateway has opened on `tunnel`.
    pub(crate) fn accept(&self, incoming: IncomingSession, tunnel: &TunnelHandle) {
        if !peer_relay::is_offer(incoming.request()) {
            return match self.inbound.try_reserve() {
                Ok(permit) => permit.send((incoming.accept(), self.binding.clone())),
                Err(_) => incoming.reject(OpenResult::Busy, "too many pending peer connections"),
            };
        }
        let mut offers = self.offers.lock();
        offers.retain(|(tunnel, _)| tunnel.status().borrow().closed.is_none());
        if offers.len() >= MAX_OFFERS {
            offers.pop_front();
        }
        offers.push_back((tunnel.clone(), incoming.accept()));
        self.offered.notify_waiters();
    }

    /// Opens a stream to `peer`. Waits for as long as no gateway offers the relay. If the gateway
    /// rejects the request, the first read fails.
    pub(super) async fn open(&self, peer: AgentId) -> io::Result<SessionStream> {
        loop {
            let offered = self.offered.notified();
            if let Some(mut stream) = self.take_offer() {
                peer_relay::request_peer(&mut stream, peer.number()).await?;
                return Ok(stream);
            }
            offered.await;
        }
    }

    /// Takes the oldest offer on the best tunnel, so that retries rotate through the gateways.
    fn take_offer(&self) -> Option<SessionStream> {
        let mut offers = self.offers.lock();
        offers.retain(|(tunnel, _)| tunnel.status().borrow().closed.is_none());

        // `false` sorts first, so a tunnel that is alive and is staying wins.
        let best = (0..offers.len()).min_by_key(|index| {
            let (tunnel, _) = &offers[*index];
            let stats = tunnel.stats();
            let is_leaving = stats.peer_draining || tunnel.status().borrow().has_peer_handed_over;
            (stats.liveness != Liveness::Alive, is_leaving)
        })?;
        offers.remove(best).map(|(_, stream)| stream)
    }
}
