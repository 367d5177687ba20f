//! Runs tunnels over byte streams on tokio, with one task per tunnel.
//!
//! [`Bundles`] holds all tunnels of a process. On a new stream, [`Bundles::handshake`] exchanges hellos to
//! identify the peer process. [`Bundles::join`] then adds the tunnel to that peer's bundle, and returns a
//! [`Driver`] and a [`TunnelHandle`]. The driver is a future that moves bytes between the stream and the
//! state machine until the tunnel closes. The handle opens and accepts sessions.
//!
//! One mutex protects all state of a bundle. It is held briefly and never across an await. Application tasks
//! update the state themselves and wake the driver when there is something to send. Only a tunnel's driver
//! consumes its events, so they are handled in order.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::{
    budget::Budget,
    frame::Hello,
    machine::{Bundle, Config, Role, Tunnel},
};

mod bundles;
mod driver;
mod greet;
mod handle;
mod keeper;
mod open;
mod shared;
mod slot;
mod stream;
#[cfg(test)]
mod tests;
mod wire;

pub use bundles::Bundles;
pub use driver::Driver;
pub use greet::Greeted;
pub use handle::{Closed, Handle, PeerDrain, Stats, Status};
pub use open::{Incoming, OpenAnswer, OpenError};
use shared::{Port, Shared};
pub use slot::Meter;
pub use stream::{SessionError, SessionInfo, SessionStream};
use wire::Wire;

/// Runs a standalone tunnel on `stream`, whose first bytes may already be in `read_buf`. Its sessions are not
/// resumable. `process_budget` is shared by all tunnels of the process.
///
/// Nothing happens until the driver is polled, and dropping the driver closes the tunnel.
pub fn run<S>(
    stream: S,
    read_buf: Bytes,
    role: Role,
    config: Config,
    hello: Hello,
    process: &Budget,
) -> (Handle, Driver<S>)
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let config = Config { resume_timeout: Duration::ZERO, ..config };
    let wire = Wire::new(stream, read_buf, role.into());
    let tunnel = Tunnel::new(config.clone(), role, hello, process.child(config.budget), shared::now());
    let shared = Shared::new(Bundle::new(config, role));
    join(&shared, tunnel, wire, Vec::new())
}

/// Adds a tunnel to a bundle. `frames` arrived after the hello and have not been handled yet.
fn join<S: AsyncRead + AsyncWrite + Unpin>(
    shared: &Arc<Shared>,
    tunnel: Tunnel,
    wire: Wire<S>,
    frames: Vec<crate::frame::Frame>,
) -> (Handle, Driver<S>) {
    let role = tunnel.role();
    let key = shared.join(tunnel);
    let port = Arc::new(Port::new(key));
    let driver = Driver::new(wire, frames, role, shared.clone(), port.clone());
    (Handle::new(shared.clone(), port), driver)
}
