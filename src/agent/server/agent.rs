//! The agent's lifecycle: startup, serving, and graceful shutdown.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tokio::{
    sync::{mpsc, watch},
    time::sleep,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use warren_core::{text, trace::Tracer};
use warren_group::Group;
use warren_secrets::VaultServer;

use crate::{
    config::{AgentConfig, Live},
    departure::{self, Departure},
    journal::Journal,
    membership::{self, Membership},
    peers::Listener,
    probes::Probes,
    renewal::Renewal,
    sessions::Sessions,
    sight::{Ready, Sight},
    uplink::{Tunnels, Uplink, UplinkStatus},
    vitals::Vitals,
};

mod build;
mod readiness;

pub use build::StartError;
pub(crate) use build::{extra_roots, read_roots};
pub use readiness::Readiness;

/// Time allowed for telling the gateways that the tunnels are closing.
const CLOSE_WITHIN: Duration = Duration::from_secs(1);
/// Time allowed for sessions to end after the drain deadline has reset them.
const SETTLE: Duration = Duration::from_secs(1);
/// Time allowed for flushing the reset frames of terminated sessions.
const LAST_WORDS: Duration = Duration::from_millis(200);
/// Time allowed for background tasks to stop.
const STOP_WITHIN: Duration = Duration::from_secs(5);

/// An enrolled agent that has opened its Raft log and bound its peer port, but is not serving yet.
///
/// Call [`build`](Self::build), take the [`ready`](Self::ready), [`readiness`](Self::readiness) and
/// [`reloadable_config`](Self::reloadable_config) handles as needed, then call [`run`](Self::run).
#[derive(Debug)]
pub struct Agent {
    config: AgentConfig,
    facts: Ready,
    group: Group,
    live: watch::Sender<Arc<Live>>,
    sessions: Sessions,
    tunnels: Tunnels,
    departure: Departure,
    uplink_status: watch::Receiver<UplinkStatus>,
    readiness: readiness::Board,
    sight: Sight,
    parts: Parts,
}

/// The components that run as background tasks while the agent serves.
#[derive(Debug)]
struct Parts {
    listener: Listener,
    uplink: Uplink,
    renewed: mpsc::Receiver<()>,
    probes: Probes,
    vitals: Vitals,
    membership: Membership,
    renewal: Renewal,
    vault_server: VaultServer,
}

impl Agent {
    /// Loads the agent's identity or enrolls to obtain one, binds the peer port and opens the Raft log.
    ///
    /// Only an agent that is not enrolled yet waits for a gateway, and it waits indefinitely. The future is
    /// cancel-safe. Session spans are sent to `tracer`.
    ///
    /// # Errors
    ///
    /// Fails if the data directory, a CA file, the peer port or the Raft log cannot be used, or if a gateway
    /// rejects the registration token.
    pub fn build(config: AgentConfig, tracer: Tracer) -> BoxFuture<'static, Result<Self, StartError>> {
        Self::build_telling(config, tracer, Journal::default(), watch::Sender::default())
    }

    /// Like [`Self::build`], with hooks for the binary. Gateways can read recent log lines from `log_buffer`.
    /// While enrollment waits for an operator's approval, `pending_approval` holds a message with the command
    /// that grants it.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::build`].
    pub fn build_telling(
        config: AgentConfig,
        tracer: Tracer,
        journal: Journal,
        awaited: watch::Sender<Option<String>>,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(build::build(config, tracer, journal, awaited))
    }

    /// Returns the agent's identity and peer address.
    pub fn facts(&self) -> &Ready {
        &self.facts
    }

    /// Resolves once a tunnel is verified and the agent is a member of its group.
    pub fn ready(&self) -> impl Future<Output = Ready> + Send + 'static {
        let (facts, view) = (self.facts.clone(), self.group.watch());
        let mut status = self.uplink_status.clone();
        async move {
            membership::joined(view, facts.id).await;
            if status.wait_for(|status| status.verified > 0).await.is_err() {
                std::future::pending::<()>().await;
            }
            facts
        }
    }

    /// Subscribes to the agent's readiness, as reported at `/readyz`.
    pub fn readiness(&self) -> watch::Receiver<Readiness> {
        self.readiness.watch()
    }

    /// Returns a handle that reads the data for the agent's local status page.
    pub fn sight(&self) -> Sight {
        self.sight.clone()
    }

    /// Subscribes to the settings that a reload can change. The binary takes its log filter from them.
    pub fn live(&self) -> watch::Receiver<Arc<Live>> {
        self.live.subscribe()
    }

    /// Serves until `drain` is canceled, then waits up to the drain timeout for open sessions to finish.
    ///
    /// Canceling `stop` ends the agent immediately. Each message on `reload` reloads the config file. The
    /// agent remains a member of its group, unless its StatefulSet was scaled down to exclude it or its data
    /// directory contains [`LEAVE_REQUEST_FILE`](crate::LEAVE_REQUEST_FILE).
    pub fn run(
        self,
        drain: CancellationToken,
        stop: CancellationToken,
        reload: mpsc::Receiver<()>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(self.serve(drain, stop, reload))
    }

    async fn serve(self, drain: CancellationToken, stop: CancellationToken, mut reload: mpsc::Receiver<()>) {
        let Self {
            config,
            facts,
            group,
            live,
            sessions,
            tunnels,
            departure,
            uplink_status,
            readiness,
            sight: _,
            parts,
        } = self;
        let (serving, dialling, tasks) =
            (CancellationToken::new(), CancellationToken::new(), TaskTracker::new());
        tasks.spawn(parts.listener.run(group.clone(), serving.clone()));
        tasks.spawn(parts.uplink.run(parts.renewed, dialling.clone()));
        tasks.spawn(parts.probes.run(dialling.clone()));
        tasks.spawn(parts.vitals.run(serving.clone()));
        tasks.spawn(parts.membership.run(dialling.clone()));
        tasks.spawn(parts.renewal.run(serving.clone()));
        tasks.spawn(parts.vault_server.run(serving.clone()));
        tasks.spawn(readiness.clone().run(group.watch(), uplink_status, serving.clone()));
        let log_stopped = group.stopped();
        tokio::pin!(log_stopped);
        let mut log_runs = true;
        loop {
            tokio::select! {
                () = drain.cancelled() => break,
                () = stop.cancelled() => break,
                Some(()) = reload.recv() => reread(&config, &live),
                cause = &mut log_stopped, if log_runs => {
                    log_runs = false;
                    tell_log_stopped(cause);
                }
            }
        }
        readiness.drain();
        dialling.cancel();
        sessions.drain();
        let (mut cut, mut leaves) = (0, false);
        if !stop.is_cancelled() {
            let deadline = live.borrow().drain_timeout;
            tracing::info!(timeout = %text::duration(deadline), sessions = *sessions.carried().borrow(), "draining");
            let finish = async {
                cut = tunnels.drain(deadline, "agent is draining").await;
                // Received data may still be on its way to a target.
                sessions.idle().await;
            };
            let finished = async {
                tokio::select! {
                    () = finish => {}
                    () = sleep(deadline + SETTLE) => {}
                    () = stop.cancelled() => {}
                }
            };
            // Transfer leadership while sessions drain, so that config changes do not have to wait, and so
            // that this member can still vote for its successor.
            let resigned = stop.run_until_cancelled(group.resign());
            let leaving = departure::is_due(&departure.folder, config.kubernetes.as_ref());
            (_, _, leaves) = tokio::join!(finished, resigned, leaving);
        }
        let still_open = *sessions.carried().borrow();
        match cut.max(still_open) {
            0 => tracing::info!("shutting down without interrupting any sessions"),
            cut => {
                tracing::warn!(sessions = cut, "shutting down, terminating open sessions");
                // Closing a tunnel discards queued frames. Let the resets go out first, so that callers learn
                // why.
                sleep(LAST_WORDS).await;
            }
        }
        tunnels.close(CLOSE_WITHIN).await;
        if leaves {
            let is_revoked = readiness.watch().borrow().revoked;
            stop.run_until_cancelled(Box::pin(departure.leave(is_revoked))).await;
        }
        serving.cancel();
        tasks.close();
        let stopped = async {
            tasks.wait().await;
            group.shutdown().await;
        };
        if tokio::time::timeout(STOP_WITHIN, stopped).await.is_err() {
            tracing::warn!("timed out waiting for background tasks to stop");
        }
        tracing::info!(agent = %facts.id, "agent stopped");
    }
}

/// Reloads the config file. If the file is invalid, the current config stays in effect.
fn reread(config: &AgentConfig, live: &watch::Sender<Arc<Live>>) {
    match config.reload() {
        Ok(reload) => {
            let changed = live.send_if_modified(|current| {
                let differs = **current != reload.live;
                if differs {
                    *current = Arc::new(reload.live);
                }
                differs
            });
            tracing::info!(changed, "config file reloaded");
            if !reload.needs_restart.is_empty() {
                let keys = reload.needs_restart.join(", ");
                tracing::warn!(keys, "restart required to apply these settings");
            }
        }
        Err(error) => tracing::error!(%error, "failed to reload the config file; keeping the current config"),
    }
}

fn tell_log_stopped(cause: Option<String>) {
    // Keep running: serving sessions matters more than accepting config changes.
    let cause = cause.unwrap_or_else(|| "shutdown requested".to_owned());
    tracing::error!(
        error = cause,
        "Raft stopped, so the agent is serving sessions with the last known config; fix the error and restart the agent"
    );
}

#[cfg(test)]
mod tests;
