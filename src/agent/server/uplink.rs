//! Maintains the agent's tunnels to gateways by executing the commands of the reconnection state
//! machine in `warren-core`.

use std::{
    collections::BTreeMap,
    ops::RangeInclusive,
    sync::{Arc, atomic::AtomicU64},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::{mpsc, watch};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use warren_agent_config::GatewayUrl;
use warren_agent_reconnect::{DisconnectReason, UplinkCommand};
use warren_agent_records::{
    metrics,
    time::{now_ms, sleep_until_deadline},
};
use warren_core::{condition::ConditionKind, group::instance::AgentInstance, message_formatting};
use warren_net::{dial::Connector, handover::Generation};
use warren_tunnel::{Bundles, CloseReason, TunnelHandle, replica::GatewaySelector};

use crate::{
    control_service::ControlContext, gateway_list::GatewayList, gateway_tls::GatewayTls,
    identity::AgentIdentity, peers::RelayEndpoint, sessions::SessionHandler,
    timeouts::ResumeTimeouts,
};

mod tunnel;

use tunnel::{TunnelEvent, TunnelTask, TunnelUpdate};

/// The ALPN protocol of tunnel connections, which start as an HTTP/1.1 WebSocket upgrade.
pub const ALPN: &str = "http/1.1";
/// Capacity of the tunnel event queue. Each tunnel sends only a few events, and waits if the queue
/// is full.
const EVENT_QUEUE_LEN: usize = 64;

/// A summary of the tunnels' state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UplinkStatus {
    /// Number of tunnels over which a gateway has exchanged data.
    pub verified: usize,
    /// A gateway reported that this agent has been revoked.
    pub revoked: bool,
    /// Why the last connection attempt was refused, if that has a condition of its own.
    pub refusal: Option<ConditionKind>,
    /// A gateway has refused this process in favor of another one with the same identity, and none
    /// has accepted it since.
    pub is_displaced: bool,
}

/// A period during which no tunnel is verified.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct GatewayOutage {
    /// When the outage began, in milliseconds since the Unix epoch.
    #[serde(
        rename = "start_time",
        serialize_with = "warren_agent_records::time::serialize_rfc3339"
    )]
    since_ms: u64,
    /// The error of the last connection attempt. Empty until one has failed.
    pub(crate) error: String,
}

/// Everything that is needed to open and serve a tunnel.
#[derive(Debug, Clone)]
pub(crate) struct TunnelContext {
    pub(crate) gateways: GatewayList,
    pub(crate) connector: Arc<dyn Connector>,
    /// The TLS settings for tunnels. They must offer [`ALPN`] and present the agent's certificate.
    pub(crate) tls: GatewayTls,
    pub(crate) sessions: SessionHandler,
    pub(crate) control: ControlContext,
    /// `None` if the relay is turned off.
    pub(crate) relay: Option<RelayEndpoint>,
    pub(crate) bundles: Bundles,
    /// Identifies this process, so that a gateway can tell it from another one with the same
    /// identity.
    pub(crate) instance: AgentInstance,
    /// Tells this process from its predecessors and successors, which have the same `instance`.
    pub(crate) generation: Generation,
    pub(crate) identity: Arc<AgentIdentity>,
    /// Canceled when the agent drains. It opens no tunnel from then on, not even to resume
    /// sessions.
    pub(crate) draining: CancellationToken,
    /// The number of dials so far, from which each connection gets the sequence number in its
    /// hello.
    dial_count: Arc<AtomicU64>,
    /// Notified whenever a gateway rejects the agent's certificate, which a renewal may fix.
    pub(crate) certificate_rejected: watch::Sender<()>,
}

impl TunnelContext {
    /// Returns the context, and a channel that changes whenever a gateway rejects the agent's
    /// certificate. The gateway list, the bundles and the identity are those of `control`.
    pub(crate) fn new(
        connector: Arc<dyn Connector>,
        tls: GatewayTls,
        sessions: SessionHandler,
        control: ControlContext,
        relay: Option<RelayEndpoint>,
        instance: AgentInstance,
        generation: Generation,
    ) -> (Self, watch::Receiver<()>) {
        let (certificate_rejected, rejections) = watch::channel(());
        let context = Self {
            gateways: control.gateways.clone(),
            bundles: control.tunnels.clone(),
            identity: control.identity.clone(),
            connector,
            tls,
            sessions,
            control,
            relay,
            instance,
            generation,
            draining: CancellationToken::new(),
            dial_count: Arc::default(),
            certificate_rejected,
        };
        (context, rejections)
    }
}

/// The set of connected tunnels, used to drain and close them.
#[derive(Debug, Clone)]
pub(crate) struct ConnectedTunnels {
    connected: Arc<Mutex<BTreeMap<u64, TunnelHandle>>>,
    bundles: Bundles,
    draining: CancellationToken,
}

impl ConnectedTunnels {
    /// Tells every gateway to send new sessions to this process's successor.
    pub(crate) fn announce_handover(&self) {
        self.bundles.announce_handover();
    }

    /// Tells every gateway that this agent accepts no new sessions, then waits up to `time_limit`
    /// for open sessions, including those waiting to resume. Resets the remaining sessions and
    /// returns their number.
    pub(crate) async fn drain(&self, time_limit: Duration, detail: &'static str) -> usize {
        self.draining.cancel();
        self.bundles.drain(time_limit, detail).await
    }

    /// Closes every tunnel, and waits up to `time_limit` for the close to complete.
    pub(crate) async fn close(&self, time_limit: Duration) {
        self.draining.cancel();
        let handles = self.bundles.close("agent is shutting down");
        let closed = futures_util::future::join_all(handles.iter().map(TunnelHandle::closed));
        // Any tunnel that is still open closes when the process exits.
        let _ = tokio::time::timeout(time_limit, closed).await;
    }
}

/// The task that opens tunnels and reconnects them.
#[derive(Debug)]
pub(crate) struct Uplink {
    context: TunnelContext,
    machine: warren_agent_reconnect::Uplink<GatewayUrl>,
    tunnels: ConnectedTunnels,
    refusal: Option<ConditionKind>,
    is_displaced: bool,
    status: watch::Sender<UplinkStatus>,
    outage: watch::Sender<Option<GatewayOutage>>,
    /// Each tunnel's task gets a clone.
    update_sender: mpsc::Sender<TunnelUpdate>,
    updates: mpsc::Receiver<TunnelUpdate>,
}

impl Uplink {
    pub(crate) fn new(
        context: TunnelContext,
        slots: RangeInclusive<usize>,
    ) -> (Self, ConnectedTunnels, watch::Receiver<UplinkStatus>) {
        let (status, status_rx) = watch::channel(UplinkStatus::default());
        let (update_sender, updates) = mpsc::channel(EVENT_QUEUE_LEN);
        let tunnels = ConnectedTunnels {
            connected: Arc::default(),
            bundles: context.bundles.clone(),
            draining: context.draining.clone(),
        };
        let machine = warren_agent_reconnect::Uplink::with_addresses(
            slots,
            context.gateways.addresses(),
            Instant::now(),
        )
        .spread_by(rand::random());

        let uplink = Self {
            context,
            machine,
            tunnels: tunnels.clone(),
            refusal: None,
            is_displaced: false,
            status,
            outage: watch::Sender::new(Some(GatewayOutage::starting_now())),
            update_sender,
            updates,
        };
        (uplink, tunnels, status_rx)
    }

    /// Subscribes to the current gateway outage, which is `None` while a tunnel is verified.
    pub(crate) fn watch_gateway_outage(&self) -> watch::Receiver<Option<GatewayOutage>> {
        self.outage.subscribe()
    }

    /// Runs until `stop` is canceled. This does not close the tunnels: see
    /// [`ConnectedTunnels::close`]. A message on `renewed` signals a new certificate.
    pub(crate) async fn run(mut self, mut renewed: mpsc::Receiver<()>, stop: CancellationToken) {
        let mut advertised = self.context.gateways.watch_advertisements();
        let _saving = AbortOnDropHandle::new(tokio::spawn(self.context.gateways.save_changes()));
        self.machine.handle_timeout(Instant::now());

        loop {
            while let Some(command) = self.machine.poll_command() {
                self.execute_command(command);
            }
            self.publish_status();

            let due = self.machine.poll_timeout();
            tokio::select! {
                () = stop.cancelled() => break,
                Some(update) = self.updates.recv() => self.handle_event(update),
                Some(()) = renewed.recv() => self.machine.on_credential_changed(Instant::now()),
                Ok(()) = advertised.changed() => self.handle_advertisement(&advertised.borrow_and_update()),
                () = sleep_until_deadline(due) => {}
            }
            self.machine.handle_timeout(Instant::now());
        }

        self.machine.stop_dialing();
    }

    fn execute_command(&self, command: UplinkCommand) {
        match command {
            UplinkCommand::Dial {
                slot,
                gateway,
                epoch: connection_seq,
            } => {
                let tunnel = TunnelTask {
                    slot,
                    connection_seq,
                    hello_slot: u16::try_from(self.machine.hello_slot(slot)).unwrap_or(u16::MAX),
                    gateway: self.machine.url(gateway).clone(),
                    selectors: self
                        .machine
                        .replicas_to_avoid(slot)
                        .into_iter()
                        .map(GatewaySelector::Except)
                        .collect(),
                    context: self.context.clone(),
                    tunnels: self.tunnels.clone(),
                    events: Some(self.update_sender.clone()),
                    timeouts: ResumeTimeouts::DEFAULT,
                };
                tokio::spawn(tunnel.run());
            }
            UplinkCommand::Release { slot, epoch } => {
                tracing::info!(
                    slot,
                    connection_seq = epoch,
                    "tunnel moved to another gateway or URL"
                );
                if let Some(handle) = self.tunnels.connected.lock().get(&epoch) {
                    handle.close(CloseReason::Recycled, "tunnel moved to another gateway");
                }
            }
            UplinkCommand::Recycle { slot, epoch } => {
                tracing::warn!(
                    slot,
                    connection_seq = epoch,
                    "gateway accepted the tunnel but never used it, reconnecting"
                );
                if let Some(handle) = self.tunnels.connected.lock().get(&epoch) {
                    handle.close(CloseReason::ConnectionLost, "tunnel was never used");
                }
            }
        }
    }

    fn handle_advertisement(&mut self, urls: &[GatewayUrl]) {
        let before = self.machine.addresses();
        self.machine
            .on_advertised(urls, Instant::now(), now_ms() / 1_000, rand::random());
        if self.machine.addresses() != before {
            let urls: Vec<_> = urls.iter().map(ToString::to_string).collect();
            tracing::info!(urls = urls.join(", "), "advertised gateway URLs changed");
        }
    }

    fn handle_event(&mut self, update: TunnelUpdate) {
        let TunnelUpdate {
            slot,
            connection_seq,
            event,
        } = update;
        let now = Instant::now();
        let random = rand::random();

        match event {
            TunnelEvent::Connected => {
                self.refusal = None;
                self.machine.on_connected(slot, connection_seq, now);
            }
            TunnelEvent::Replica(id) => {
                self.machine.on_replica_identified(slot, connection_seq, id)
            }
            TunnelEvent::Declined => {
                tracing::debug!(slot, "reached the same gateway again, keeping the tunnel");
                self.machine.on_disconnected(
                    slot,
                    connection_seq,
                    DisconnectReason::Duplicate,
                    now,
                    random,
                );
            }
            TunnelEvent::Verified => {
                self.is_displaced = false;
                self.machine.on_verified(slot, connection_seq, now);
            }
            TunnelEvent::Displaced => self.is_displaced = self.machine.verified_tunnel_count() == 0,
            TunnelEvent::Draining => {
                self.machine
                    .on_gateway_draining(slot, connection_seq, now, random)
            }
            TunnelEvent::Ended {
                reason: reason @ (DisconnectReason::Unreachable | DisconnectReason::ProxyRefused),
                detail,
            } if self.machine.is_trial(slot, connection_seq) => {
                ::metrics::counter!(metrics::RECONNECTS_TOTAL, "reason" => "trial_failed")
                    .increment(1);
                log_failed_trial(&detail, self.machine.is_retry(slot, connection_seq));
                self.machine
                    .on_disconnected(slot, connection_seq, reason, now, random);
            }
            TunnelEvent::HandedOver => self.machine.on_gateway_handover(slot, connection_seq, now),
            TunnelEvent::Ended { reason, detail } => {
                ::metrics::counter!(metrics::RECONNECTS_TOTAL, "reason" => reason.into_str())
                    .increment(1);
                self.refusal = match reason {
                    DisconnectReason::ProxyRefused => Some(ConditionKind::ProxyRejected),
                    DisconnectReason::Fenced => Some(ConditionKind::IdentityInUse),
                    DisconnectReason::VersionMismatch => Some(ConditionKind::VersionMismatch),
                    _ => None,
                };

                self.machine
                    .on_disconnected(slot, connection_seq, reason, now, random);

                let wait = self
                    .machine
                    .next_dial_time(slot)
                    .map(|next| next.saturating_duration_since(now));
                log_tunnel_end(slot, reason, &detail, wait);
                self.outage.send_if_modified(|outage| {
                    let Some(outage) = outage else { return false };
                    outage.error = detail;
                    true
                });
            }
        }
    }

    fn publish_status(&self) {
        self.context
            .gateways
            .publish(self.machine.addresses(), self.machine.urls_in_use());

        let status = UplinkStatus {
            verified: self.machine.verified_tunnel_count(),
            revoked: self.machine.is_revoked(),
            refusal: self.refusal,
            is_displaced: self.is_displaced,
        };

        let changed = self
            .status
            .send_if_modified(|current| std::mem::replace(current, status) != status);
        if changed {
            ::metrics::gauge!(metrics::TUNNELS).set(status.verified as f64);
            self.context
                .control
                .group
                .set_has_tunnel(status.verified > 0);
            self.outage.send_modify(|outage| {
                if status.verified > 0 {
                    *outage = None;
                } else if outage.is_none() {
                    *outage = Some(GatewayOutage::starting_now());
                }
            });
        }
    }
}

impl GatewayOutage {
    fn starting_now() -> Self {
        Self {
            since_ms: now_ms(),
            error: String::new(),
        }
    }
}

/// The start of the log message for a revoked agent.
pub const REVOKED_MESSAGE: &str = "this agent has been revoked";

/// A URL that the site blocks fails forever, so only its first failure is a warning.
fn log_failed_trial(detail: &str, is_retry: bool) {
    if is_retry {
        tracing::debug!(error = detail, "gateway URL is still unreachable");
    } else {
        tracing::warn!(
            error = detail,
            "gateway URL is unreachable, using the others"
        );
    }
}

fn log_tunnel_end(slot: usize, reason: DisconnectReason, detail: &str, wait: Option<Duration>) {
    let retry_in =
        wait.map(|wait| tracing::field::display(message_formatting::display_duration(wait)));
    match reason {
        DisconnectReason::Closed | DisconnectReason::Duplicate => {
            tracing::info!(slot, reason = %reason.into_str(), detail, retry_in, "tunnel closed");
        }
        DisconnectReason::Unreachable | DisconnectReason::Lost => {
            tracing::warn!(slot, reason = %reason.into_str(), error = detail, retry_in, "tunnel down, reconnecting");
        }
        DisconnectReason::Revoked => {
            tracing::error!(
                slot,
                error = detail,
                retry_in,
                "{REVOKED_MESSAGE} and cannot serve traffic until it is enrolled again"
            )
        }
        DisconnectReason::Fenced => tracing::error!(
            slot,
            error = detail,
            retry_in,
            "another process is using this agent's identity; give each agent its own data directory"
        ),
        DisconnectReason::ProxyRefused => {
            tracing::error!(
                slot,
                error = detail,
                retry_in,
                "proxy rejected the connection to the gateway"
            );
        }
        DisconnectReason::VersionMismatch => {
            tracing::error!(
                slot,
                error = detail,
                retry_in,
                "gateway and agent have no protocol version in common; upgrade whichever is older"
            );
        }
        DisconnectReason::Unauthorized | DisconnectReason::Protocol => {
            tracing::error!(slot, reason = %reason.into_str(), error = detail, retry_in, "gateway rejected the tunnel");
        }
    }
}
