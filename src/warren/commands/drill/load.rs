//! Generates the drill's test sessions at a steady rate.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::anyhow;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::{MissedTickBehavior, interval, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use warren_tunnel::{ResetReason, SessionStream};

use super::{
    impact::ClientImpact,
    resource_selection::{DrillTarget, DrillTargets},
};
use crate::{commands::connect::tunnel::ClientTunnel, exit::CliError};

/// Number of sessions that stay open throughout the outage.
const LONG_LIVED_SESSIONS: usize = 10;
/// How long to wait for the target to close its side of a session.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// A request that has no side effects and that any HTTP server responds to.
const HTTP_PROBE: &[u8] = b"HEAD / HTTP/1.1\r\nhost: warren.drill\r\nconnection: close\r\n\r\n";
/// The statuses that a gateway returns when no agent delivered a response.
const GATEWAY_ERROR_STATUSES: [&str; 3] = ["502", "503", "504"];

#[derive(Debug)]
pub(super) struct DrillLoad {
    client: DrillClient,
    stop: CancellationToken,
    tasks: TaskTracker,
}

/// The state that the session tasks share. Cheap to clone.
#[derive(Debug, Clone)]
struct DrillClient {
    tunnel: ClientTunnel,
    targets: Arc<[DrillTarget]>,
    impact: Arc<Mutex<ClientImpact>>,
}

impl DrillLoad {
    /// Starts opening `rate` sessions per second, cycling through the targets.
    pub(super) fn start(tunnel: &ClientTunnel, targets: &DrillTargets, rate: u32) -> Self {
        let impact = Arc::new(Mutex::new(ClientImpact::new(Instant::now())));
        let client = DrillClient {
            tunnel: tunnel.clone(),
            targets: targets.used.clone(),
            impact,
        };
        let stop = CancellationToken::new();
        let tasks = TaskTracker::new();
        tasks.spawn(
            stop.clone()
                .run_until_cancelled_owned(client.clone().open_at_rate(rate, tasks.clone())),
        );
        Self {
            client,
            stop,
            tasks,
        }
    }

    /// Opens sessions that stay open until [`Self::finish`], to detect interruptions.
    pub(super) async fn open_long_lived_sessions(&self) {
        let tcp_targets: Vec<_> = self
            .client
            .targets
            .iter()
            .filter(|target| !target.is_http)
            .collect();
        for target in tcp_targets.iter().cycle().take(LONG_LIVED_SESSIONS) {
            let Ok(session) = self.client.open(target).await else {
                continue;
            };
            let stop = self.stop.clone();
            let impact = self.client.impact.clone();
            self.tasks.spawn(async move {
                tokio::select! {
                    cut = session.wait_for_reset() => {
                        // Some targets close idle connections, which is not caused by the drill.
                        if cut.reason != ResetReason::TargetReset {
                            impact.lock().record_interruption(cut.to_string());
                        }
                    }
                    () = stop.cancelled() => close_gracefully(session).await,
                }
            });
        }
    }

    /// Restarts the measurement and returns the statistics so far.
    pub(super) fn take_impact(&self) -> ClientImpact {
        std::mem::replace(
            &mut *self.client.impact.lock(),
            ClientImpact::new(Instant::now()),
        )
    }

    /// Stops opening sessions, waits for the pending ones, and returns the statistics.
    pub(super) async fn finish(self) -> ClientImpact {
        self.stop.cancel();
        self.tasks.close();
        self.client.impact.lock().update_gap(Instant::now());
        self.tasks.wait().await;
        self.client.impact.lock().clone()
    }
}

impl DrillClient {
    async fn open_at_rate(self, rate: u32, tasks: TaskTracker) {
        let mut ticks = interval(Duration::from_secs(1) / rate);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for index in 0.. {
            ticks.tick().await;
            let client = self.clone();
            tasks.spawn(async move { client.run_session(index % client.targets.len()).await });
        }
    }

    async fn run_session(&self, target: usize) {
        let target = &self.targets[target];
        let started = Instant::now();
        let attempt = async {
            let mut session = self.open(target).await?;
            if target.is_http {
                probe_http(&mut session).await?;
            }
            anyhow::Ok(session)
        };
        let timed_out = |_| {
            Err(anyhow!(
                "no response within {}s",
                RESPONSE_TIMEOUT.as_secs()
            ))
        };
        match timeout(RESPONSE_TIMEOUT, attempt)
            .await
            .unwrap_or_else(timed_out)
        {
            Ok(session) => {
                self.impact.lock().record_open(started, Instant::now());
                close_gracefully(session).await;
            }
            Err(error) => self
                .impact
                .lock()
                .record_failure(format!("{}: {error}", target.name)),
        }
    }

    async fn open(&self, target: &DrillTarget) -> anyhow::Result<SessionStream> {
        let opened = self.tunnel.open(&target.path, None).await;
        let (session, _) = opened.map_err(CliError::from)?;
        Ok(session)
    }
}

async fn probe_http(session: &mut SessionStream) -> anyhow::Result<()> {
    let mut head = [0; "HTTP/1.1 200".len()];
    session.write_all(HTTP_PROBE).await?;
    session.read_exact(&mut head).await?;
    let status = String::from_utf8_lossy(&head[head.len() - 3..]);
    if GATEWAY_ERROR_STATUSES.contains(&&*status) {
        Err(anyhow!("received HTTP {status}"))
    } else {
        Ok(())
    }
}

/// Closes the session and waits for the target to close its side.
async fn close_gracefully(session: SessionStream) {
    // Dropping the session without closing it would reset it.
    let _ = timeout(CLOSE_TIMEOUT, session.close_gracefully()).await;
}
