//! Exchanges hello frames on a new stream, to identify the peer and agree on a version.

use std::future::poll_fn;

use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::timeout,
};
use warren_net::tls::TlsStream;

use super::{Transport, TunnelClosed, bundle_state::now};
use crate::{
    dial::congestion_control,
    frame::{CloseReason, Frame, Hello},
    machine::{Tunnel, TunnelEvent, TunnelRole},
};

/// Size limit of the first batch, which holds only the hello.
const MAX_BATCH_SIZE: usize = 4 * 1024;

/// A tunnel that has exchanged hellos and is ready to join a bundle.
#[derive(Debug)]
pub struct NegotiatedTunnel<S> {
    pub(super) wire: Transport<S>,
    pub(super) tunnel: Tunnel,
    /// Frames that arrived after the hello.
    pub(super) frames: Vec<Frame>,
    /// The peer's hello.
    pub peer: Hello,
}

impl NegotiatedTunnel<TlsStream> {
    /// Enables the features that need the TCP socket: its statistics, its congestion control and
    /// early close detection. With the last, an open on a tunnel that the peer has closed fails
    /// without being sent, and is safe to retry.
    pub fn with_socket_features(mut self) -> Self {
        let is_agent = self.tunnel.role() == TunnelRole::Agent;
        self.wire.track_socket(if is_agent {
            self.tunnel.own_hello()
        } else {
            &self.peer
        });
        self.wire.set_close_check(TlsStream::is_peer_closed);
        let path = congestion_control::configure(self.wire.socket(), self.tunnel.config().bbr);
        self.tunnel.set_sender_path(path);
        self
    }
}

/// Sends the hello and waits up to [`crate::Config::hello_timeout`] for the peer's.
pub(super) async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
    mut wire: Transport<S>,
    mut tunnel: Tunnel,
) -> Result<NegotiatedTunnel<S>, TunnelClosed> {
    let hello_timeout = tunnel.config().hello_timeout;
    let mut frames = Vec::new();
    let result = timeout(
        hello_timeout,
        exchange_hellos(&mut wire, &mut tunnel, &mut frames),
    )
    .await;

    match result {
        Ok(Ok(peer)) => Ok(NegotiatedTunnel {
            wire,
            tunnel,
            frames,
            peer,
        }),
        Ok(Err(close_reason)) => Err(close_reason),
        Err(_) => Err(connection_lost_error(format!(
            "handshake timed out after {}",
            warren_core::message_formatting::display_duration(hello_timeout)
        ))),
    }
}

async fn exchange_hellos<S: AsyncRead + AsyncWrite + Unpin>(
    wire: &mut Transport<S>,
    tunnel: &mut Tunnel,
    frames: &mut Vec<Frame>,
) -> Result<Hello, TunnelClosed> {
    flush_tunnel(wire, tunnel).await?;
    let mut read_result = wire.decode(frames);
    loop {
        let mut rest = std::mem::take(frames).into_iter();
        for frame in rest.by_ref() {
            // An error ends the tunnel, which is checked below.
            let _ = tunnel.handle_frame(frame, now());
            if tunnel.is_ready() || tunnel.is_ended() {
                break;
            }
        }

        // Frames that follow the hello are left for the driver.
        frames.extend(rest);

        // Checked after the frames, because a version mismatch is more informative than a decode
        // error behind it.
        if let Err(error) = read_result {
            tunnel.close_with_protocol_error(&error);
        }

        if tunnel.is_ready()
            && let Some(&peer) = tunnel.peer()
        {
            return Ok(peer);
        }
        if tunnel.is_ended() {
            let close_reason = close_reason_from_events(tunnel);
            // Send the close frame, in case the peer is still reading.
            let _ = flush_tunnel(wire, tunnel).await;
            let _ = poll_fn(|cx| wire.poll_close(cx)).await;
            return Err(close_reason);
        }

        let read = poll_fn(|cx| wire.poll_read(cx, frames)).await;
        read_result = match read {
            Ok(Ok(super::websocket_io::ReadOutcome::Eof)) => {
                return Err(connection_lost_error(
                    "the peer closed the connection".to_owned(),
                ));
            }
            Ok(read_result) => read_result,
            Err(error) => return Err(connection_lost_error(format!("read failed: {error}"))),
        };
    }
}

async fn flush_tunnel<S: AsyncRead + AsyncWrite + Unpin>(
    wire: &mut Transport<S>,
    tunnel: &mut Tunnel,
) -> Result<(), TunnelClosed> {
    wire.fill_batch(|batch| tunnel.poll_transmit(now(), MAX_BATCH_SIZE, batch));
    while wire.has_batch() {
        poll_fn(|cx| wire.poll_write(cx))
            .await
            .map_err(write_error)?;
    }
    poll_fn(|cx| wire.poll_flush(cx)).await.map_err(write_error)
}

fn write_error(error: std::io::Error) -> TunnelClosed {
    connection_lost_error(format!("write failed: {error}"))
}

/// Extracts the close reason from the tunnel's events.
fn close_reason_from_events(tunnel: &mut Tunnel) -> TunnelClosed {
    while let Some(event) = tunnel.poll_event() {
        if let TunnelEvent::Closed {
            reason,
            detail,
            by_peer,
        } = event
        {
            return TunnelClosed {
                reason,
                detail,
                by_peer,
            };
        }
    }
    connection_lost_error("connection closed during the handshake".to_owned())
}

fn connection_lost_error(detail: String) -> TunnelClosed {
    TunnelClosed {
        reason: CloseReason::ConnectionLost,
        detail,
        by_peer: false,
    }
}
