//! The lifecycle of one tunnel, from dial to close.

use hyper::header::{HeaderName, HeaderValue};
use tokio::sync::mpsc;
use warren_core::{instance::INSTANCE_HEADER, uplink::DisconnectReason};
use warren_net::{dial::DialError, tls::TlsFailure};
use warren_tunnel::{
    CloseReason, Hello, IncomingSession, SessionKind, TunnelClosed, TunnelHandle, dial::dial_with_header,
    peer_relay,
};

use super::{ConnectedTunnels, TunnelContext};
use crate::{
    config::GatewayUrl,
    enrollment_client::{error_chain, is_proxy_rejection},
    gateway_tls,
    tunnel_verified_flag::TunnelVerification,
};

/// The HTTP status with which a gateway reports a missing client certificate.
const UNAUTHORIZED: u16 = 401;
const FORBIDDEN: u16 = 403;
/// The HTTP status with which a gateway reports that another process has this agent's identity.
const CONFLICT: u16 = 409;

/// An event from a tunnel, with the indexes that identify the tunnel and its connection attempt.
#[derive(Debug)]
pub(super) struct TunnelUpdate {
    pub(super) slot: usize,
    pub(super) connection_seq: u64,
    pub(super) event: TunnelEvent,
}

#[derive(Debug)]
pub(super) enum TunnelEvent {
    Connected,
    Verified,
    /// The gateway wants no new sessions on this tunnel.
    Draining,
    Ended {
        reason: DisconnectReason,
        detail: String,
    },
}

#[derive(Debug)]
pub(super) struct TunnelTask {
    pub(super) slot: usize,
    pub(super) connection_seq: u64,
    pub(super) gateway: GatewayUrl,
    pub(super) context: TunnelContext,
    pub(super) tunnels: ConnectedTunnels,
    pub(super) events: mpsc::Sender<TunnelUpdate>,
}

impl TunnelTask {
    /// Dials, serves until the tunnel ends, and reports how it ended.
    pub(super) async fn run(self) {
        let (reason, detail) = match self.dial_and_serve().await {
            Ok(closed) => (disconnect_reason_for_close(closed.reason), closed.to_string()),
            Err(error) => {
                if let DialError::Rejected { status: FORBIDDEN, .. }
                | DialError::Tls { failure: TlsFailure::ClientCertificateRejected(_), .. } = &error
                {
                    self.context.certificate_rejected.send_replace(());
                }
                (disconnect_reason_for_dial_error(&error), self.describe_dial_error(&error))
            }
        };
        self.send_event(TunnelEvent::Ended { reason, detail }).await;
    }

    async fn dial_and_serve(&self) -> Result<TunnelClosed, DialError> {
        let TunnelContext { connector, tls, bundles, instance, .. } = &self.context;
        let (tls, inspection) = tls.client_config();
        let (url, name) = (self.gateway.to_string(), HeaderName::from_static(INSTANCE_HEADER));
        // Digits and commas are always a valid header value.
        let value = HeaderValue::try_from(instance.to_string()).unwrap_or(HeaderValue::from_static(""));
        let dialed = dial_with_header(&url, tls, connector.as_ref(), name, value).await;
        inspection.warn_if_inspected(&self.gateway);
        let dialed = dialed?;
        let mut hello =
            Hello::new(instance.boot_id, self.connection_seq, u16::try_from(self.slot).unwrap_or(u16::MAX));
        if self.context.relay.is_some() {
            hello.features |= peer_relay::FEATURE;
        }
        let handshaken = match bundles.handshake(dialed.stream, dialed.read_buf, hello).await {
            Ok(handshaken) => handshaken,
            Err(closed) => return Ok(closed),
        };
        let gateway = handshaken.peer.gateway_id;
        let (handle, driver) = bundles.join(gateway, handshaken.with_tls_optimizations());
        let driver_task = tokio::spawn(driver.into_task());
        if handle.ready().await.is_ok() {
            self.tunnels.connected.lock().insert(self.connection_seq, handle.clone());
            self.send_event(TunnelEvent::Connected).await;
            self.serve(&handle, gateway).await;
            self.tunnels.connected.lock().remove(&self.connection_seq);
        }
        let closed = handle.closed().await;
        // The driver may still have to send its last frame.
        let _ = driver_task.await;
        Ok(closed)
    }

    fn describe_dial_error(&self, error: &DialError) -> String {
        let message = format!("{}: {}", self.gateway, error_chain(error));
        match error {
            DialError::Rejected { status: UNAUTHORIZED, .. } => {
                format!("{message}; {}", gateway_tls::missing_client_cert_hint(&self.gateway))
            }
            _ => message,
        }
    }

    /// Accepts sessions until the tunnel closes. `gateway` is the gateway's numeric ID.
    async fn serve(&self, handle: &TunnelHandle, gateway: u64) {
        let (verification, mut status) = (TunnelVerification::default(), handle.status());
        let (mut verified, mut draining) = (false, false);
        loop {
            tokio::select! {
                incoming = handle.accept() => match incoming {
                    Some(incoming) => self.dispatch_session(incoming, handle, gateway, &verification),
                    None => return,
                },
                () = verification.wait_until_verified(), if !verified => {
                    verified = true;
                    tracing::info!(slot = self.slot, gateway = %self.gateway, connection_seq = self.connection_seq, "tunnel established");
                    self.send_event(TunnelEvent::Verified).await;
                }
                drains = async { status.wait_for(|status| status.peer_drain.is_some()).await.is_ok() }, if !draining => {
                    draining = true;
                    if drains {
                        tracing::info!(slot = self.slot, gateway = %self.gateway, "gateway is draining, opening a replacement tunnel");
                        self.send_event(TunnelEvent::Draining).await;
                    }
                }
            }
        }
    }

    fn dispatch_session(
        &self,
        incoming: IncomingSession,
        handle: &TunnelHandle,
        gateway: u64,
        verification: &TunnelVerification,
    ) {
        match &self.context.relay {
            Some(relay) if incoming.request().kind == SessionKind::Relay => relay.accept(incoming, handle),
            _ => self.context.sessions.serve(incoming, gateway, &self.context.control, verification),
        }
    }

    async fn send_event(&self, event: TunnelEvent) {
        let update = TunnelUpdate { slot: self.slot, connection_seq: self.connection_seq, event };
        // An error means that the uplink has stopped and needs no events.
        let _ = self.events.send(update).await;
    }
}

fn disconnect_reason_for_close(reason: CloseReason) -> DisconnectReason {
    match reason {
        CloseReason::Shutdown | CloseReason::Recycled => DisconnectReason::Closed,
        CloseReason::ProtocolError => DisconnectReason::Protocol,
        CloseReason::VersionMismatch => DisconnectReason::VersionMismatch,
        CloseReason::Fenced => DisconnectReason::Fenced,
        CloseReason::Revoked => DisconnectReason::Revoked,
        CloseReason::ConnectionLost | CloseReason::Other(_) => DisconnectReason::Lost,
        CloseReason::Duplicate => DisconnectReason::Duplicate,
    }
}

fn disconnect_reason_for_dial_error(error: &DialError) -> DisconnectReason {
    match error {
        error if is_proxy_rejection(error) => DisconnectReason::ProxyRefused,
        DialError::Rejected { status: FORBIDDEN, body } if body.contains("revoked") => {
            DisconnectReason::Revoked
        }
        DialError::Rejected { status: CONFLICT, .. } => DisconnectReason::Fenced,
        DialError::Rejected { status: UNAUTHORIZED | FORBIDDEN, .. } => DisconnectReason::Unauthorized,
        DialError::Tls { failure: TlsFailure::ClientCertificateRejected(_), .. } => {
            DisconnectReason::Unauthorized
        }
        _ => DisconnectReason::Unreachable,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_rejection_is_distinguished_from_outage() {
        let rejected = |status, body: &str| {
            disconnect_reason_for_dial_error(&DialError::Rejected { status, body: body.into() })
        };
        assert_eq!(rejected(403, "agent agt-1 is revoked"), DisconnectReason::Revoked);
        assert_eq!(rejected(403, "no"), DisconnectReason::Unauthorized);
        assert_eq!(rejected(503, "draining"), DisconnectReason::Unreachable);
        assert_eq!(disconnect_reason_for_close(CloseReason::Revoked), DisconnectReason::Revoked);
        assert!(disconnect_reason_for_close(CloseReason::Fenced).needs_operator());
        assert!(
            disconnect_reason_for_close(CloseReason::VersionMismatch).needs_operator(),
            "reconnecting cannot fix a version mismatch"
        );
        assert!(DisconnectReason::ProxyRefused.needs_operator());
    }
}
