//! The gateway's part in a hot restart.
//!
//! ```text
//! commit: stop accepting, send clients to the successor ─▶ serve the callers that were already connected
//!     ─▶ close the ports, route nothing more ─▶ wait for the sessions
//! ```
//! Both processes use the store at once, as two gateways do, so the old one has nothing to release.
//! It goes on checking its sessions' access, and accepts the tunnels on which they resume on a
//! loopback port.

use std::{io, net::Ipv4Addr, sync::Arc};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{sleep, timeout},
};
use tracing::{info, warn};
use warren_fleet::peering::PeerGatewayDialer;
use warren_net::{
    handover::{Generation, MAX_LINGER_TIME, MIN_LINGER_TIME, ReleasedState},
    listener::{Listener, ListenerTable},
};
use warren_proxy::{
    dispatch::lingering::{
        count_predecessor_sessions, expect_agents_to_reconnect, report_to_successor,
    },
    main_listener::MainListener,
};

use super::GatewayComponents;
use crate::timeouts::LingerTimeouts;

/// Takes a gateway through a hot restart, as the old process or as the new one. Cheap to clone.
#[derive(Debug, Clone)]
pub struct GatewayHandover(Arc<HandoverInner>);

#[derive(Debug)]
struct HandoverInner {
    components: GatewayComponents,
    dialer: PeerGatewayDialer,
    /// The loopback port and its server, between [`GatewayHandover::release`] and the end of the
    /// handover.
    loopback: Mutex<Option<(Listener, Arc<MainListener>)>>,
    timeouts: LingerTimeouts,
}

impl GatewayHandover {
    pub(super) fn new(components: GatewayComponents, dialer: PeerGatewayDialer) -> Self {
        Self(Arc::new(HandoverInner {
            components,
            dialer,
            loopback: Mutex::default(),
            timeouts: LingerTimeouts::DEFAULT,
        }))
    }

    pub fn generation(&self) -> Generation {
        self.0.components.registry.generation()
    }

    /// Prepares to hand over. Follow this with [`Self::commit`] or [`Self::resume`].
    ///
    /// # Errors
    ///
    /// Fails if no loopback port can be opened.
    pub fn release(&self) -> io::Result<ReleasedState> {
        let HandoverInner {
            components,
            loopback,
            ..
        } = &*self.0;

        // In a table of its own, the port is not handed over, and it keeps accepting on standby.
        let address = (Ipv4Addr::LOCALHOST, 0).into();
        let listener = ListenerTable::default().bind("loopback", address, |_| Ok(()))?;
        let port = listener.local_addr()?.port();
        let server = components
            .build_main_listener(&components.shutdown.stop)
            .map_err(io::Error::other)?;
        *loopback.lock() = Some((listener, server));
        Ok(ReleasedState {
            port,
            ..ReleasedState::after_session(components.sessions.last_number())
        })
    }

    /// Carries on after a failed hot restart.
    pub fn resume(&self) {
        *self.0.loopback.lock() = None;
    }

    /// Sends agents, peers and clients to the successor. The gateway stops once its sessions have
    /// ended.
    pub fn commit(&self) {
        let components = &self.0.components;
        components.state.store.hand_over();
        components.inbound_peers.announce_handover();
        components.tunnels.announce_handover();
        components.callers.announce_handover();
        components.callers.end_keep_alive();
        components.sessions.clear_history();
        components.shutdown.handed_over.cancel();
        components.shutdown.resign.cancel();
        if let Some((listener, server)) = self.0.loopback.lock().take() {
            tokio::spawn(server.run(listener));
        }
    }

    /// Continues from where the predecessor left off. Call this before
    /// [`Gateway::run`](super::Gateway::run).
    pub async fn take_over(&self, predecessor: &ReleasedState) {
        // The predecessor has acknowledged changes until now, without waiting for this process.
        self.0.components.state.store.view().try_refresh().await;

        self.0
            .components
            .sessions
            .skip_numbers_to(predecessor.first_session_number);
        expect_agents_to_reconnect(&self.0.components.dispatcher);
    }

    /// Reports this process's sessions to the successor at the other end of `link`, until it
    /// closes.
    pub async fn report_sessions(
        &self,
        link: impl AsyncRead + AsyncWrite + Unpin,
    ) -> io::Result<()> {
        report_to_successor(&self.0.components.dispatcher, link).await
    }

    /// The other end of [`Self::report_sessions`]. Meanwhile, also passes requests and tunnels on
    /// to the predecessor `generation`, which listens on the loopback `port`.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error or an invalid message.
    pub async fn supervise_sessions(
        &self,
        link: impl AsyncRead + Unpin,
        generation: u32,
        port: u16,
    ) -> io::Result<()> {
        let HandoverInner {
            components, dialer, ..
        } = &*self.0;
        tokio::select! {
            result = count_predecessor_sessions(&components.dispatcher, link) => result,
            never = Box::pin(dialer.connect_predecessor(&components.registry, components.record.id, generation, port)) => match never {},
        }
    }

    /// Waits until the sessions have ended after [`Self::commit`], or this process has lingered for
    /// too long.
    pub(super) async fn linger(&self) {
        let GatewayComponents {
            state,
            callers,
            dispatcher,
            registry,
            sessions,
            shutdown,
            ..
        } = &self.0.components;
        state.store.close_journal_file().await;
        sleep(MIN_LINGER_TIME).await;

        let logins = async {
            while callers.has_unauthenticated_connections() {
                sleep(self.0.timeouts.poll_interval).await;
            }
        };
        drop(timeout(self.0.timeouts.login, logins).await);

        shutdown.close_main_port.cancel();
        shutdown.drain.cancel();
        sleep(self.0.timeouts.request_delay).await;
        drop(timeout(self.0.timeouts.login, dispatcher.wait_for_pending_opens()).await);

        registry.start_lingering();
        info!(
            sessions = sessions.open_session_count(),
            "ports closed, only finishing open sessions"
        );
        if timeout(MAX_LINGER_TIME, dispatcher.wait_for_sessions())
            .await
            .is_err()
        {
            warn!("sessions have outlasted the time limit after a hot restart");
        }

        sleep(self.0.timeouts.response_delay).await;
    }
}
