//! Runs tunnels over byte streams with tokio, one task each.
//!
//! [`Bundles`] holds all tunnels of a process. On a new stream, [`Bundles::greet`] exchanges hellos and so
//! learns which process the peer is. [`Bundles::join`] then adds the tunnel to the bundle of that process. It
//! returns a [`Driver`] and a [`Handle`]. The driver is a future that moves bytes between stream and machine
//! until the tunnel ends. The handle opens and accepts sessions.
//!
//! One mutex protects all state of a bundle. It is held briefly and never across an await. Callers change the
//! state themselves and wake the driver when there is something to send. Only a tunnel's driver takes the
//! tunnel's events, so that they are handled in order.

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

/// Runs a single tunnel on `stream`, whose first bytes may already be in `read_buf`. Its sessions end with
/// the tunnel. `process` is the budget that all tunnels of the process share. Nothing happens until the
/// driver is polled. Dropping the driver ends the tunnel.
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

/// Adds a tunnel to a bundle. `frames` were received after the hello and are not handled yet.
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
