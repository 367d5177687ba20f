//! Exchanges hello frames on a new stream, to identify the peer and agree on a version.

use std::future::poll_fn;

use bytes::Bytes;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::timeout,
};
use warren_net::tls::TlsStream;

use super::{Closed, Wire, shared::now};
use crate::{
    budget::Budget,
    frame::{CloseReason, Frame, Hello},
    machine::{Config, Event, Role, Tunnel},
    websocket::Side,
};

/// Size limit of the first batch, which holds only the hello.
const BATCH_MAX: usize = 4 * 1024;

/// A tunnel that has exchanged hellos and is ready to join a bundle.
#[derive(Debug)]
pub struct Greeted<S> {
    pub(super) wire: Wire<S>,
    pub(super) tunnel: Tunnel,
    /// Frames that arrived after the hello.
    pub(super) frames: Vec<Frame>,
    /// The peer's hello.
    pub peer: Hello,
}

impl Greeted<TlsStream> {
    /// Enables the TLS stream's optimizations: Warren's record layer if both peers have certificates and
    /// [`Config::rustls_only`](crate::Config::rustls_only) is off, and [early close
    /// detection](Self::with_close_check).
    pub fn over_tls(mut self) -> Self {
        self.wire.use_tls(self.tunnel.config().rustls_only);
        self
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Greeted<S> {
    /// Sets a check that runs before open frames are sent. It detects a close by the peer that has not been
    /// read yet, so that the open fails as unsent and can be retried safely.
    pub fn look_for_end_by(mut self, has_ended: fn(&S) -> bool) -> Self {
        self.wire.look_for_end_by(has_ended);
        self
    }
}

/// Sends the hello and waits up to [`Config::hello_timeout`] for the peer's.
pub(super) async fn greet<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    read_buf: Bytes,
    role: Role,
    side: Side,
    config: Config,
    hello: Hello,
    process: &Budget,
) -> Result<Greeted<S>, Closed> {
    let within = config.hello_within;
    let mut wire = Wire::new(stream, read_buf, side);
    let mut tunnel = Tunnel::new(config.clone(), role, hello, process.child(config.budget), now());
    let mut frames = Vec::new();
    let greeted = timeout(within, exchange(&mut wire, &mut tunnel, &mut frames)).await;
    match greeted {
        Ok(Ok(peer)) => Ok(Greeted { wire, tunnel, frames, peer }),
        Ok(Err(closed)) => Err(closed),
        Err(_) => Err(lost(format!("handshake timed out after {}", warren_core::text::duration(within)))),
    }
}

async fn exchange<S: AsyncRead + AsyncWrite + Unpin>(
    wire: &mut Wire<S>,
    tunnel: &mut Tunnel,
    frames: &mut Vec<Frame>,
) -> Result<Hello, Closed> {
    send(wire, tunnel).await?;
    let mut arrival = wire.take_early(frames);
    loop {
        let mut rest = std::mem::take(frames).into_iter();
        for frame in rest.by_ref() {
            // An error ends the tunnel, which is checked below.
            let _ = tunnel.handle_frame(frame, now());
            if tunnel.is_ready() || tunnel.is_ended() {
                break;
            }
        }
        frames.extend(rest);
        // Checked after the frames, because a version mismatch is more informative than a decode error behind
        // it.
        if let Err(error) = arrival {
            tunnel.fail(&error);
        }
        if let Some(peer) = tunnel.peer().copied().filter(|_| tunnel.is_ready()) {
            return Ok(peer);
        }
        if tunnel.is_ended() {
            let closed = closed(tunnel);
            // Send the close frame, in case the peer is still reading.
            let _ = send(wire, tunnel).await;
            let _ = poll_fn(|cx| wire.poll_close(cx)).await;
            return Err(closed);
        }
        let read = poll_fn(|cx| wire.poll_read(cx, frames)).await;
        arrival = match read {
            Ok(Ok(super::wire::Arrival::End)) => {
                return Err(lost("the peer closed the connection".to_owned()));
            }
            Ok(arrival) => arrival,
            Err(error) => return Err(lost(format!("read failed: {error}"))),
        };
    }
}

async fn send<S: AsyncRead + AsyncWrite + Unpin>(
    wire: &mut Wire<S>,
    tunnel: &mut Tunnel,
) -> Result<(), Closed> {
    let cannot = |error: std::io::Error| lost(format!("write failed: {error}"));
    wire.fill(|batch| tunnel.poll_transmit(now(), BATCH_MAX, batch));
    while wire.has_batch() {
        poll_fn(|cx| wire.poll_write(cx)).await.map_err(cannot)?;
    }
    poll_fn(|cx| wire.poll_flush(cx)).await.map_err(cannot)
}

/// Extracts the close reason from the tunnel's events.
fn closed(tunnel: &mut Tunnel) -> Closed {
    while let Some(event) = tunnel.poll_event() {
        if let Event::Closed { reason, detail, by_peer } = event {
            return Closed { reason, detail, by_peer };
        }
    }
    lost("connection closed during the handshake".to_owned())
}

fn lost(detail: String) -> Closed {
    Closed { reason: CloseReason::NotAlive, detail, by_peer: false }
}
