//! The lifecycle of one tunnel, from dial to close.

use std::{
    sync::atomic::Ordering::Relaxed,
    time::{Duration, Instant},
};

use hyper::header::{HeaderMap, HeaderValue};
use tokio::{sync::mpsc, time::timeout};
use warren_agent_config::GatewayUrl;
use warren_agent_reconnect::DisconnectReason;
use warren_core::group::instance::INSTANCE_HEADER;
use warren_net::{dial::DialError, tls::TlsFailure};
use warren_tunnel::{
    CloseReason, Hello, IncomingSession, SessionKind, TunnelClosed, TunnelHandle,
    dial::{DialTls, DialedStream, dial_with_headers},
    peer_relay,
    replica::{self, GatewaySelector, MISDIRECTED, RESUME_SLOT},
};

use super::{ConnectedTunnels, TunnelContext};
use crate::{
    control_service::tunnel_verified_flag::TunnelVerification,
    gateway_tls::HandshakeObserver,
    identity::enrollment_client::{REVOKED, error_chain},
    timeouts::ResumeTimeouts,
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
    /// The tunnel has reached the gateway with this ID, which may have replicas.
    Replica(u64),
    /// The dial reached a gateway that its selectors exclude.
    Declined,
    Verified,
    /// The gateway refused the tunnel because another process is connected with this agent's
    /// identity.
    Displaced,
    /// The gateway wants no new sessions on this tunnel.
    Draining,
    /// The gateway has handed over to its successor.
    HandedOver,
    Ended {
        reason: DisconnectReason,
        detail: String,
    },
}

/// What a tunnel leaves behind at its gateway.
#[derive(Debug, Default)]
struct TunnelUsage {
    /// The gateway's hello.
    gateway: Option<Hello>,
    last_session: Option<Instant>,
}

#[derive(Debug, Clone)]
pub(super) struct TunnelTask {
    pub(super) slot: usize,
    pub(super) connection_seq: u64,
    /// The slot number that the gateway sees.
    pub(super) hello_slot: u16,
    pub(super) gateway: GatewayUrl,
    pub(super) selectors: Vec<GatewaySelector>,
    pub(super) context: TunnelContext,
    pub(super) tunnels: ConnectedTunnels,
    /// `None` for a tunnel that only resumes sessions, which belongs to none of the uplink's slots.
    pub(super) events: Option<mpsc::Sender<TunnelUpdate>>,
    pub(super) timeouts: ResumeTimeouts,
}

impl TunnelTask {
    /// Dials, serves until the tunnel ends, reports how it ended, and resumes the sessions that it
    /// stranded.
    pub(super) async fn run(self) {
        let (tls, observer) = self.context.tls.client_config(&self.gateway);
        let mut usage = TunnelUsage::default();
        let (reason, detail) = match Box::pin(self.dial_and_serve(tls, None, &mut usage)).await {
            Ok(closed) => (
                disconnect_reason_for_close(closed.reason),
                closed.to_string(),
            ),
            Err(DialError::Rejected {
                status: MISDIRECTED,
                ..
            }) if !self.selectors.is_empty() => {
                return self.send_event(TunnelEvent::Declined).await;
            }
            Err(error) => {
                self.report_rejection(&error).await;
                (
                    disconnect_reason_for_dial_error(&error),
                    self.describe_dial_error(&error, &observer),
                )
            }
        };

        self.send_event(TunnelEvent::Ended { reason, detail }).await;

        if let Some(gateway) = &usage.gateway {
            let was_busy = reason == DisconnectReason::Lost
                && may_have_replicas(gateway)
                && usage
                    .last_session
                    .is_some_and(|at| at.elapsed() < self.timeouts.recent_session_window);
            let mut next_round = 0;
            replica::resume_sessions(&self.context.bundles, gateway, was_busy, || {
                let round = next_round;
                next_round += 1;
                self.run_to_resume(gateway, round)
            })
            .await;
        }
    }

    /// Reports a dial error that says something about the agent's certificate or identity.
    async fn report_rejection(&self, error: &DialError) {
        match error {
            DialError::Rejected {
                status: FORBIDDEN, ..
            }
            | DialError::Tls {
                failure: TlsFailure::ClientCertificateRejected(_),
                ..
            } => {
                self.context.certificate_rejected.send_replace(());
            }
            // Being fenced is not proof enough: a process also fences its own stale tunnels.
            DialError::Rejected {
                status: CONFLICT, ..
            } => self.send_event(TunnelEvent::Displaced).await,
            _ => {}
        }
    }

    /// Prepares a tunnel to the process that sent `gateway`, in addition to the slots' tunnels.
    fn resume_task(&self, gateway: &Hello, url: &GatewayUrl) -> Self {
        Self {
            slot: RESUME_SLOT.into(),
            hello_slot: RESUME_SLOT,
            // Differs from the slots' numbers, which count up from 1.
            connection_seq: !gateway.gateway_id.wrapping_add(gateway.generation.into()),
            gateway: url.clone(),
            selectors: vec![GatewaySelector::sender_of(gateway)],
            events: None,
            ..self.clone()
        }
    }

    /// Looks for the process that sent `gateway` at this tunnel's URL, and then at one other URL,
    /// whose gateway forwards the tunnel or knows that the process is gone.
    async fn run_to_resume(&self, gateway: &Hello, round: usize) {
        let TunnelContext {
            bundles,
            draining,
            gateways,
            ..
        } = &self.context;
        // Otherwise, the slots' next tunnel reaches the same process.
        let is_needed = may_have_replicas(gateway)
            || bundles.has_successor(gateway)
            || bundles.has_handed_over()
            || draining.is_cancelled();
        if !is_needed {
            return;
        }

        // A host that has died answers nothing, which must not hold up a URL that works.
        let mut others = gateways.urls_in_use();
        others.retain(|url| *url != self.gateway);
        // The limit grows, because the URL may also be the only way to a process, and slow.
        let dial_limit = self.timeouts.original_url_dial * round.max(1) as u32;
        let dial_limit = (!others.is_empty()).then_some(dial_limit);
        if self
            .resume_task(gateway, &self.gateway)
            .resume(gateway, dial_limit)
            .await
        {
            return;
        }

        if others.is_empty() {
            others = gateways.proven_urls();
            others.retain(|url| *url != self.gateway);
        }
        if let Some(index) = round.checked_rem(others.len()) {
            self.resume_task(gateway, &others[index])
                .resume(gateway, None)
                .await;
        }
    }

    /// Runs a tunnel to the process that sent `gateway`. Returns whether that process was reached
    /// or is known to be gone.
    async fn resume(self, gateway: &Hello, dial_limit: Option<Duration>) -> bool {
        let (tls, observer) = self.context.tls.client_config(&self.gateway);
        let mut usage = TunnelUsage::default();

        match Box::pin(self.dial_and_serve(tls, dial_limit, &mut usage)).await {
            Ok(closed) => {
                tracing::info!(
                    detail = closed.to_string(),
                    "tunnel for resumed sessions closed"
                );
                usage.gateway.is_some()
            }
            Err(error) if replica::reset_if_down(&self.context.bundles, gateway, &error) => {
                tracing::warn!(
                    confirmed_by = %self.gateway,
                    "closed the sessions of a gateway that is down"
                );
                true
            }
            Err(error) => {
                let cause = self.describe_dial_error(&error, &observer);
                tracing::info!(
                    error = cause,
                    "failed to reach the gateway that holds waiting sessions"
                );
                false
            }
        }
    }

    async fn dial(
        &self,
        tls: DialTls,
        selectors: &[GatewaySelector],
    ) -> Result<DialedStream, DialError> {
        let TunnelContext {
            connector,
            instance,
            bundles,
            identity,
            ..
        } = &self.context;

        // A gateway takes an outdated certificate for a sign of a restored or copied data
        // directory.
        if bundles.has_handed_over()
            && let Err(error) = identity.reload_certificate().await
        {
            tracing::warn!(
                error = error_chain(&error),
                "failed to read the agent's current certificate"
            );
        }

        let url = self.gateway.to_string();
        let mut headers = HeaderMap::new();
        for selector in selectors {
            selector.append_to(&mut headers);
        }

        let value = HeaderValue::try_from(instance.to_string())
            .expect("digits and commas are a valid header value");
        headers.insert(INSTANCE_HEADER, value);

        dial_with_headers(&url, tls, connector.as_ref(), headers).await
    }

    async fn dial_and_serve(
        &self,
        tls: DialTls,
        dial_limit: Option<Duration>,
        usage: &mut TunnelUsage,
    ) -> Result<TunnelClosed, DialError> {
        let TunnelContext {
            bundles,
            generation,
            dial_count,
            ..
        } = &self.context;
        let sequence = dial_count.fetch_add(1, Relaxed) + 1;
        let ca_revoked = self.context.identity.ca_revocations.subscribe();

        let dialing = self.dial(tls, &self.selectors);
        let dialed = match dial_limit {
            Some(after) => timeout(after, dialing)
                .await
                .map_err(|_| DialError::Timeout {
                    step: "connecting",
                    after,
                })??,
            None => dialing.await?,
        };

        let mut hello = Hello::for_generation(*generation, sequence, self.hello_slot);
        if self.context.relay.is_some() {
            hello.features |= peer_relay::FEATURE;
        }
        let handshaken = match bundles
            .handshake(dialed.stream, dialed.read_buf, hello)
            .await
        {
            Ok(handshaken) => handshaken,
            Err(closed) => return Ok(closed),
        };

        let gateway = handshaken.peer.gateway_id;
        let same_gateway = [GatewaySelector::sender_of(&handshaken.peer)];
        usage.gateway = Some(handshaken.peer);
        if may_have_replicas(&handshaken.peer) {
            self.send_event(TunnelEvent::Replica(gateway)).await;
        }

        let (handle, driver) = bundles.join(gateway, handshaken.with_socket_features());
        let driver_task = tokio::spawn(driver.into_task());
        if handle.ready().await.is_ok() {
            self.tunnels
                .connected
                .lock()
                .insert(self.connection_seq, handle.clone());

            self.send_event(TunnelEvent::Connected).await;
            let dial_bulk = || {
                self.dial(
                    self.context.tls.client_config(&self.gateway).0,
                    &same_gateway,
                )
            };
            tokio::select! {
                biased;
                () = ca_revoked.cancelled() => {
                    handle.close(CloseReason::Shutdown, "the gateway's CA was revoked");
                }
                () = self.serve(&handle, gateway, usage) => {}
                never = bundles.dial_bulk_connections(&handle, dial_bulk) => match never {},
            }
            self.tunnels.connected.lock().remove(&self.connection_seq);
        }

        let closed = handle.closed().await;
        // The driver may still have to send its last frame.
        let _ = driver_task.await;
        Ok(closed)
    }

    fn describe_dial_error(&self, error: &DialError, observer: &HandshakeObserver) -> String {
        let gateway = &self.gateway;
        let known = observer
            .describe_termination(gateway)
            .or_else(|| observer.describe_untrusted(gateway, error));
        format!("{gateway}: {}", known.unwrap_or_else(|| error_chain(error)))
    }

    /// Accepts sessions until the tunnel closes. `gateway` is the gateway's numeric ID.
    async fn serve(&self, handle: &TunnelHandle, gateway: u64, usage: &mut TunnelUsage) {
        let verification = TunnelVerification::default();
        let mut status = handle.status();
        let mut verified = false;
        let mut draining = false;
        let mut handed_over = false;

        loop {
            tokio::select! {
                incoming = handle.accept() => match incoming {
                    Some(incoming) => {
                        if incoming.request().kind == SessionKind::Resource {
                            usage.last_session = Some(Instant::now());
                        }
                        self.dispatch_session(incoming, handle, gateway, &verification);
                    }
                    None => return,
                },
                () = verification.wait_until_verified(), if !verified => {
                    verified = true;
                    tracing::info!(slot = self.slot, gateway = %self.gateway, connection_seq = self.connection_seq, "tunnel established");
                    self.send_event(TunnelEvent::Verified).await;
                }
                () = handle.peer_handed_over(), if verified && !handed_over => {
                    handed_over = true;
                    tracing::info!(slot = self.slot, gateway = %self.gateway, "gateway has handed over to a new process");
                    self.send_event(TunnelEvent::HandedOver).await;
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
            Some(relay) if incoming.request().kind == SessionKind::Relay => {
                relay.accept(incoming, handle)
            }
            _ => {
                self.context
                    .sessions
                    .serve(incoming, gateway, &self.context.control, verification)
            }
        }
    }

    async fn send_event(&self, event: TunnelEvent) {
        let Some(events) = &self.events else {
            return;
        };

        let update = TunnelUpdate {
            slot: self.slot,
            connection_seq: self.connection_seq,
            event,
        };
        // An error means that the uplink has stopped and needs no events.
        let _ = events.send(update).await;
    }
}

const fn may_have_replicas(gateway: &Hello) -> bool {
    gateway.features & replica::FEATURE != 0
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
        error if error.is_proxy_rejection() => DisconnectReason::ProxyRefused,
        DialError::Rejected { reason, .. } if reason == REVOKED => DisconnectReason::Revoked,
        DialError::Rejected {
            status: CONFLICT, ..
        } => DisconnectReason::Fenced,
        DialError::Rejected {
            status: UNAUTHORIZED | FORBIDDEN,
            ..
        } => DisconnectReason::Unauthorized,
        DialError::Tls {
            failure: TlsFailure::ClientCertificateRejected(_),
            ..
        } => DisconnectReason::Unauthorized,
        _ => DisconnectReason::Unreachable,
    }
}

#[cfg(test)]
mod tests {
    use warren_net::dial::MiddleboxResponse;

    use super::*;

    #[test]
    fn gateway_rejection_is_distinguished_from_outage() {
        let rejected = |status, reason: &str| {
            let body = "revoked".into();
            disconnect_reason_for_dial_error(&DialError::Rejected {
                status,
                reason: reason.into(),
                body,
            })
        };
        assert_eq!(rejected(403, "revoked"), DisconnectReason::Revoked);
        assert_eq!(rejected(403, "no"), DisconnectReason::Unauthorized);
        assert_eq!(rejected(503, "draining"), DisconnectReason::Unreachable);
        let block_page =
            MiddleboxResponse::new(hyper::StatusCode::FORBIDDEN, "Your access was revoked.");
        let forged = DialError::Rejected {
            status: 403,
            reason: REVOKED.into(),
            body: String::new(),
        };
        for error in [
            DialError::Middlebox(block_page),
            DialError::WebSocket(Box::new(forged)),
        ] {
            assert_eq!(
                disconnect_reason_for_dial_error(&error),
                DisconnectReason::Unreachable,
                "{error}"
            );
        }
        assert_eq!(
            disconnect_reason_for_close(CloseReason::Revoked),
            DisconnectReason::Revoked
        );
        assert!(disconnect_reason_for_close(CloseReason::Fenced).needs_operator());
        assert!(
            disconnect_reason_for_close(CloseReason::VersionMismatch).needs_operator(),
            "reconnecting cannot fix a version mismatch"
        );
        assert!(DisconnectReason::ProxyRefused.needs_operator());
    }
}
