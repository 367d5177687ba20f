//! Maintains the agent's tunnels to gateways by executing the commands of the reconnection state machine in
//! `warren-core`.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::{mpsc, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use warren_core::{
    text,
    uplink::{Command, Ending, Uplink as Machine},
};
use warren_net::dial::Connector;
use warren_tunnel::{Bundles, CloseReason, Handle};

use crate::{
    config::GatewayUrl,
    control::Desk,
    inspection::GatewayTls,
    metrics,
    sessions::Sessions,
    time::{now_ms, sleep_until_deadline},
};

mod tunnel;

use tunnel::{Event, News, Tunnel};

/// Tunnels start as an HTTP/1.1 WebSocket upgrade.
pub(crate) const ALPN: &[&str] = &["http/1.1"];
/// Capacity of the tunnel event queue. Each tunnel sends only a few events, and waits if the queue is full.
const NEWS_MAX: usize = 64;

/// A summary of the tunnels' state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct UplinkStatus {
    /// Number of tunnels over which a gateway has exchanged data.
    pub(crate) verified: usize,
    /// A gateway reported that this agent has been revoked.
    pub(crate) revoked: bool,
    /// The outbound proxy rejected the last connection attempt.
    pub(crate) barred: bool,
}

/// A period during which no tunnel is verified.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Away {
    /// Milliseconds since the Unix epoch.
    #[serde(rename = "start_time", serialize_with = "crate::time::serialize_rfc3339")]
    since_ms: u64,
    /// The error of the last connection attempt. Empty until one has failed.
    error: String,
}

/// Everything that is needed to open and serve a tunnel.
#[derive(Debug, Clone)]
pub(crate) struct Wiring {
    pub(crate) gateways: Vec<GatewayUrl>,
    pub(crate) connector: Arc<dyn Connector>,
    /// Must offer [`ALPN`] and present the agent's certificate.
    pub(crate) tls: GatewayTls,
    pub(crate) sessions: Sessions,
    pub(crate) desk: Desk,
    pub(crate) bundles: Bundles,
    /// Increases with every start, so that a gateway can tell which of two processes with the same identity
    /// is newer.
    pub(crate) boot: u64,
}

/// The set of connected tunnels, used to drain and close them.
#[derive(Debug, Clone)]
pub(crate) struct Tunnels {
    connected: Arc<Mutex<BTreeMap<u64, Handle>>>,
    bundles: Bundles,
}

impl Tunnels {
    /// Tells every gateway that this agent accepts no new sessions, then waits up to `timeout` for open
    /// sessions, including those waiting to resume. Resets the remaining sessions and returns their number.
    /// No tunnel may be opened meanwhile.
    pub(crate) async fn drain(&self, deadline: Duration, detail: &str) -> usize {
        let until = tokio::time::Instant::now() + deadline;
        let handles = self.all();
        let drains = handles.iter().map(|handle| handle.drain(deadline, detail));
        let cut: usize = futures_util::future::join_all(drains).await.into_iter().sum();
        cut + self.bundles.drain(until).await
    }

    /// Closes every tunnel, and waits up to `timeout` for the close to complete.
    pub(crate) async fn close(&self, within: Duration) {
        let handles = self.all();
        handles.iter().for_each(|handle| handle.close(CloseReason::Shutdown, "agent is shutting down"));
        let closed = futures_util::future::join_all(handles.iter().map(Handle::closed));
        // Any tunnel that is still open closes when the process exits.
        let _ = tokio::time::timeout(within, closed).await;
    }

    fn all(&self) -> Vec<Handle> {
        self.connected.lock().values().cloned().collect()
    }
}

/// The task that opens tunnels and reconnects them.
#[derive(Debug)]
pub(crate) struct Uplink {
    wiring: Wiring,
    machine: Machine,
    tunnels: Tunnels,
    tasks: TaskTracker,
    barred: bool,
    status: watch::Sender<UplinkStatus>,
    away: watch::Sender<Option<Away>>,
    news: (mpsc::Sender<News>, mpsc::Receiver<News>),
}

impl Uplink {
    pub(crate) fn new(wiring: Wiring, slots: usize) -> (Self, Tunnels, watch::Receiver<UplinkStatus>) {
        let (status, seen) = watch::channel(UplinkStatus::default());
        let tunnels = Tunnels { connected: Arc::default(), bundles: wiring.bundles.clone() };
        let machine = Machine::new(slots, wiring.gateways.len(), Instant::now());
        let tasks = TaskTracker::new();
        let news = mpsc::channel(NEWS_MAX);
        let away = watch::Sender::new(Some(Away::now()));
        let uplink =
            Self { wiring, machine, tunnels: tunnels.clone(), tasks, barred: false, status, away, news };
        (uplink, tunnels, seen)
    }

    /// Subscribes to the current gateway outage, which is `None` while a tunnel is verified.
    pub(crate) fn away(&self) -> watch::Receiver<Option<Away>> {
        self.away.subscribe()
    }

    /// Runs until `stop` is canceled. This does not close the tunnels: see [`Tunnels::close`]. A message on
    /// `renewed` signals a new certificate.
    pub(crate) async fn run(mut self, mut renewed: mpsc::Receiver<()>, stop: CancellationToken) {
        self.machine.handle_timeout(Instant::now());
        loop {
            while let Some(command) = self.machine.poll_command() {
                self.execute(command);
            }
            self.publish();
            let due = self.machine.poll_timeout();
            tokio::select! {
                () = stop.cancelled() => break,
                Some(news) = self.news.1.recv() => self.hear(news),
                Some(()) = renewed.recv() => self.machine.credential_changed(Instant::now()),
                () = sleep_until_deadline(due) => {}
            }
            self.machine.handle_timeout(Instant::now());
        }
        self.machine.stop();
    }

    fn execute(&self, command: Command) {
        match command {
            Command::Dial { slot, gateway, epoch } => {
                let tunnel = Tunnel {
                    slot,
                    epoch,
                    gateway: self.wiring.gateways[gateway].clone(),
                    wiring: self.wiring.clone(),
                    tunnels: self.tunnels.clone(),
                    news: self.news.0.clone(),
                };
                self.tasks.spawn(tunnel.run());
            }
            Command::Release { slot, epoch } => {
                tracing::info!(
                    slot,
                    connection_seq = epoch,
                    "tunnel moved to another gateway to balance load"
                );
                if let Some(handle) = self.tunnels.connected.lock().get(&epoch) {
                    handle.close(CloseReason::Recycled, "tunnel moved to another gateway");
                }
            }
            Command::Recycle { slot, epoch } => {
                tracing::warn!(
                    slot,
                    connection_seq = epoch,
                    "gateway accepted the tunnel but never used it, reconnecting"
                );
                if let Some(handle) = self.tunnels.connected.lock().get(&epoch) {
                    handle.close(CloseReason::NotAlive, "tunnel was never used");
                }
            }
        }
    }

    fn hear(&mut self, News { slot, epoch, event }: News) {
        let (now, random) = (Instant::now(), rand::random());
        match event {
            Event::Connected => {
                self.barred = false;
                self.machine.connected(slot, epoch, now);
            }
            Event::Verified => self.machine.verified(slot, epoch, now),
            Event::Draining => self.machine.draining(slot, epoch, now, random),
            Event::Ended { ending, detail } => {
                ::metrics::counter!(metrics::RECONNECTS_TOTAL, "reason" => ending.as_str()).increment(1);
                self.barred = ending == Ending::ProxyRefused;
                self.machine.ended(slot, epoch, ending, now, random);
                let wait = self.machine.next_dial(slot).map(|next| next.saturating_duration_since(now));
                tell(slot, ending, &detail, wait);
                self.away.send_if_modified(|away| away.as_mut().map(|away| away.error = detail).is_some());
            }
        }
    }

    fn publish(&self) {
        let status = UplinkStatus {
            verified: self.machine.verified_count(),
            revoked: self.machine.is_revoked(),
            barred: self.barred,
        };
        let changed = self.status.send_if_modified(|known| std::mem::replace(known, status) != status);
        if changed {
            ::metrics::gauge!(metrics::TUNNELS).set(status.verified as f64);
            self.away.send_modify(|away| match status.verified {
                0 => drop(away.get_or_insert_with(Away::now)),
                _ => *away = None,
            });
        }
    }
}

impl Away {
    fn now() -> Self {
        Self { since_ms: now_ms(), error: String::new() }
    }
}

/// The start of the log message for a revoked agent.
pub const REVOKED: &str = "this agent has been revoked";

fn tell(slot: usize, ending: Ending, detail: &str, wait: Option<Duration>) {
    let retry_in = wait.map(|wait| tracing::field::display(text::duration(wait)));
    match ending {
        Ending::Closed | Ending::Duplicate => {
            tracing::info!(slot, reason = %ending.as_str(), detail, retry_in, "tunnel closed");
        }
        Ending::Unreachable | Ending::Lost => {
            tracing::warn!(slot, reason = %ending.as_str(), error = detail, retry_in, "tunnel down, reconnecting");
        }
        Ending::Revoked => {
            tracing::error!(
                slot,
                error = detail,
                retry_in,
                "{REVOKED} and cannot serve traffic until it is enrolled again"
            )
        }
        Ending::Fenced => tracing::error!(
            slot,
            error = detail,
            retry_in,
            "another process is using this agent's identity; give each agent its own data directory"
        ),
        Ending::ProxyRefused => {
            tracing::error!(slot, error = detail, retry_in, "proxy rejected the connection to the gateway");
        }
        Ending::VersionMismatch => {
            tracing::error!(
                slot,
                error = detail,
                retry_in,
                "gateway and agent have no protocol version in common; upgrade whichever is older"
            );
        }
        Ending::Unauthorized | Ending::Protocol => {
            tracing::error!(slot, reason = %ending.as_str(), error = detail, retry_in, "gateway rejected the tunnel");
        }
    }
}
