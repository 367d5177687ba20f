//! Runs tunnels over byte streams on tokio, with one task per tunnel.
//!
//! [`Bundles`] holds all tunnels of a process. On a new stream, [`Bundles::handshake`] exchanges
//! hellos to identify the peer process. [`Bundles::join`] then adds the tunnel to that peer's
//! bundle, and returns a [`Driver`] and a [`TunnelHandle`]. The driver is a future that moves bytes
//! between the stream and the state machine until the tunnel closes. The handle opens and accepts
//! sessions.
//!
//! One mutex protects all state of a bundle. It is held briefly and never across an await.
//! Application tasks update the state themselves and wake the driver when there is something to
//! send. Only a tunnel's driver consumes its events, so they are handled in order.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::{
    frame::Hello,
    machine::{Bundle, Config, Tunnel, TunnelRole},
    memory_budget::Budget,
};

mod bulk;
mod bundle_state;
mod bundles_by_peer;
mod driver;
mod first_read;
mod handle;
mod handshake;
mod open;
mod peer_histories;
pub(crate) mod read_chunk;
mod resume_timeout;
mod retirement;
mod session_slot;
mod stream;
mod tcp_stats;
#[cfg(test)]
mod tests;
mod websocket_io;

use bundle_state::{SharedBundle, TunnelSignals};
pub use bundles_by_peer::Bundles;
pub use driver::Driver;
pub use first_read::FirstRead;
pub use handle::{PeerDrain, TunnelClosed, TunnelHandle, TunnelStats, TunnelStatus};
pub use handshake::NegotiatedTunnel;
pub use open::{DelayedOpenError, IncomingSession, OpenError, PendingOpen};
pub use retirement::{ProcessDrain, RetirementHandle, RetirementSignals};
pub(crate) use session_slot::SessionSink;
pub use session_slot::{RetirementRequest, SessionMeter};
pub use stream::{SessionError, SessionResetter, SessionStream};
use websocket_io::Transport;

/// Runs a standalone tunnel on `stream`, whose first bytes may already be in `read_buf`. Its
/// sessions are not resumable. `process_budget` is shared by all tunnels of the process.
///
/// Nothing happens until the driver is polled, and dropping the driver closes the tunnel.
pub fn run<S>(
    stream: S,
    read_buf: Bytes,
    role: TunnelRole,
    config: Config,
    hello: Hello,
    process_budget: &Budget,
) -> (TunnelHandle, Driver<S>)
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let config = Config {
        resume_timeout: Duration::ZERO,
        ..config
    };
    let wire = Transport::new(stream, read_buf, role.into());
    let tunnel = Tunnel::new(
        config.clone(),
        role,
        hello,
        process_budget.child(config.budget),
        bundle_state::now(),
    );
    let shared = SharedBundle::new(Bundle::new(config, role));
    attach_tunnel(&shared, tunnel, wire, Vec::new())
}

/// Adds a tunnel to a bundle, the set of all tunnels to one peer process. `frames` arrived after
/// the hello and have not been handled yet.
fn attach_tunnel<S: AsyncRead + AsyncWrite + Unpin>(
    shared: &Arc<SharedBundle>,
    tunnel: Tunnel,
    wire: Transport<S>,
    frames: Vec<crate::frame::Frame>,
) -> (TunnelHandle, Driver<S>) {
    let role = tunnel.role();
    if let Some(socket) = &wire.tracked_socket {
        shared.sockets.add(socket);
    }
    let signals = shared.join(tunnel);
    let driver = Driver::new(wire, frames, role, shared.clone(), signals.clone());
    (TunnelHandle::new(shared.clone(), signals), driver)
}
