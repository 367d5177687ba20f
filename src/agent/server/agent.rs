//! The life of one agent: build, serve, drain.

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

/// How long the tunnels may take to tell the gateways that they close.
const CLOSE_WITHIN: Duration = Duration::from_secs(1);
/// How long sessions may take to end after the drain's deadline has cut them.
const SETTLE: Duration = Duration::from_secs(1);
/// How long the messages about cut sessions may take to leave.
const LAST_WORDS: Duration = Duration::from_millis(200);
/// How long the parts may take to stop.
const STOP_WITHIN: Duration = Duration::from_secs(5);

/// An enrolled agent with its log open and its peer port bound, about to serve.
///
/// [`build`](Self::build), take [`ready`](Self::ready), [`readiness`](Self::readiness) and
/// [`live`](Self::live) as needed, then [`run`](Self::run).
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

/// The parts that run in parallel once the agent serves.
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
    /// Reads the identity or enrols for one, binds the peer port and opens the group's log. Only an agent
    /// that is not enrolled waits for a gateway, without a time limit. The future may be dropped at any time.
    /// Spans of the agent's sessions go to `tracer`.
    pub fn build(config: AgentConfig, tracer: Tracer) -> BoxFuture<'static, Result<Self, StartError>> {
        Self::build_telling(config, tracer, Journal::default(), watch::Sender::default())
    }

    /// Like [`Self::build`]. While the agent waits for people to approve it, `awaited` says this, with the
    /// command that approves. Gateways may read `journal`.
    pub fn build_telling(
        config: AgentConfig,
        tracer: Tracer,
        journal: Journal,
        awaited: watch::Sender<Option<String>>,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(build::build(config, tracer, journal, awaited))
    }

    /// The agent's identity and address, known before it serves.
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

    /// Whether the agent should count as ready, for `/readyz`.
    pub fn readiness(&self) -> watch::Receiver<Readiness> {
        self.readiness.watch()
    }

    /// What the agent knows of its group, for people at the site.
    pub fn sight(&self) -> Sight {
        self.sight.clone()
    }

    /// The settings that may change while the agent runs. The binary takes its log filter from here.
    pub fn live(&self) -> watch::Receiver<Arc<Live>> {
        self.live.subscribe()
    }

    /// Serves until `drain`, then finishes open sessions, at most until the drain's deadline. `stop` ends the
    /// agent at once. Each message on `reload` makes the agent read its configuration file again. The agent
    /// stays a member of its group, unless its StatefulSet was scaled down and has no place for it, or its
    /// data folder holds [`LEAVE_NOTE`](crate::LEAVE_NOTE).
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
            // Hand the lead over while the sessions end: edits need not wait for them. The successor is
            // elected while this member answers.
            let resigned = stop.run_until_cancelled(group.resign());
            let leaving = departure::is_due(&departure.folder, config.kubernetes.as_ref());
            (_, _, leaves) = tokio::join!(finished, resigned, leaving);
        }
        let still_open = *sessions.carried().borrow();
        match cut.max(still_open) {
            0 => tracing::info!("shutting down without interrupting any sessions"),
            cut => {
                tracing::warn!(sessions = cut, "shutting down, terminating open sessions");
                // Closing drops what is queued. The callers of cut sessions should first learn why.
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

/// An invalid file changes nothing.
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
    // The process continues: sessions matter more than edits.
    let cause = cause.unwrap_or_else(|| "shutdown requested".to_owned());
    tracing::error!(
        error = cause,
        "Raft stopped, so the agent is serving sessions with the last known config; fix the error and restart the agent"
    );
}

#[cfg(test)]
mod tests;
