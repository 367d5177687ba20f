//! Replaces a running agent or gateway with a new process, without closing a port or a session.
//!
//! ```text
//! old process                                        new process
//!   starts the binary ────────────────────────────▶ reads its config, detaches, reports its process ID
//!   offers its sockets and its lock ──────────────▶ starts what it can while the old one runs
//!   releases the Raft log ◀──────── prepared ──────
//!                         ───────── released ─────▶ opens the log and its tunnels
//!   stops accepting ◀────────────── ready ─────────
//!                   ─────────────── committed ────▶ accepts
//!   lingers until its sessions have ended
//! ```
//! The old process decides. Until it commits, any failure makes it kill the new one and carry on.
//! If the old process dies instead, the new one goes ahead. Both have the lock on the data
//! directory in between, so no third process can take it. Sessions never move between the
//! processes.
//!
//! The successor receives its predecessor's boot ID over a private socket, and only gets a higher
//! *generation*. Any other start gets a new ID. Clone detection and the store therefore see one
//! process, and only tunnels tell the generations apart.
//!
//! A lingering process needs little that the new version writes: the agent's certificate, and the
//! gateway's store.

use std::{fs::File, io, os::fd::AsFd, path::PathBuf, sync::Arc};

use anyhow::Context;
use sd_notify::NotifyState;
use tokio::{
    net::UnixStream,
    signal::unix::{Signal, SignalKind, signal},
    sync::watch,
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use warren_agent::{AgentHandover, RestartRequest};
use warren_gateway::GatewayHandover;
use warren_net::{
    handover::{Generation, PredecessorMetrics, ReleasedState},
    listener::ListenerTable,
};
use warren_terminal::signals::ShutdownSignals;

use crate::{telemetry::Telemetry, timeouts::OldProcessTimeouts};

mod channel;
pub mod command;
mod launcher;
mod lingering;
mod new_process;
mod old_process;
mod owner_files;
mod predecessors;

pub(super) use launcher::run_current_release;
use new_process::Takeover;
pub(super) use new_process::{ENVIRONMENT_VARIABLE, run_detached};
use old_process::Owner;
use predecessors::{PredecessorInfo, Predecessors};

/// This process's part in hot restarts, from its start until it serves.
#[derive(Debug)]
pub(super) struct HotRestart {
    data_dir: PathBuf,
    store: String,
    /// The path at which the next version is expected.
    program: PathBuf,
    /// The first generation's standard input, which `--stop-with-stdin` watches.
    stdin: Option<File>,
    requests: Signal,
    status: RestartStatus,
    listeners: ListenerTable,
    /// `None` unless a predecessor has started this process.
    takeover: Option<Takeover>,
}

/// What the metrics server needs to know about hot restarts. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct RestartStatus {
    role: watch::Sender<Role>,
    predecessors: Arc<Predecessors>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Successor,
    Owner,
    Lingering,
}

/// The agent or gateway that this process runs.
#[derive(Debug, Clone)]
pub(super) enum Server {
    Agent(AgentHandover),
    Gateway(GatewayHandover),
}

impl HotRestart {
    /// Starts to listen for SIGUSR2. In a successor, also receives the predecessor's sockets and
    /// its lock on `data_dir`. `store` describes a gateway's store, which a hot restart must not
    /// change.
    pub(super) async fn start(data_dir: PathBuf, store: String) -> anyhow::Result<Self> {
        // This comes before any wait, because the default action of SIGUSR2 terminates the process.
        let requests =
            signal(SignalKind::user_defined2()).context("failed to install signal handler")?;
        let status = RestartStatus::default();
        let listeners = ListenerTable::default();

        // A successor takes the path and the standard input from its predecessor. Its own standard
        // input is the channel, and its own binary may be a release that an update has installed.
        let (takeover, program, stdin) =
            match Takeover::receive(&data_dir, &store, &status.predecessors, &listeners).await? {
                Some((takeover, program, stdin)) => (Some(takeover), program, stdin),
                None => {
                    let program = match launcher::installed_binary() {
                        Some(program) => program,
                        None => old_process::find_program()?,
                    };
                    let stdin = io::stdin()
                        .as_fd()
                        .try_clone_to_owned()
                        .ok()
                        .map(File::from);
                    (None, program, stdin)
                }
            };
        if takeover.is_some() {
            status.role.send_replace(Role::Successor);
        }

        Ok(Self {
            data_dir,
            store,
            program,
            stdin,
            requests,
            status,
            listeners,
            takeover,
        })
    }

    /// Returns this process's generation if it is a successor. It then already has the lock on the
    /// data directory.
    pub(super) fn generation(&self) -> Option<Generation> {
        self.takeover.as_ref().map(|takeover| takeover.generation)
    }

    /// Returns why an agent that runs this way cannot take managed updates.
    pub(super) fn update_obstacle(&self) -> Option<&'static str> {
        launcher::find_update_obstacle(&self.program)
    }

    /// Returns the table through which this process must bind its ports.
    pub(super) fn listeners(&self) -> &ListenerTable {
        &self.listeners
    }

    pub(super) fn status(&self) -> RestartStatus {
        self.status.clone()
    }

    pub(super) fn stop_with_stdin(&self, signals: &ShutdownSignals) -> io::Result<()> {
        signals.stop_with(
            self.stdin
                .as_ref()
                .ok_or(io::ErrorKind::NotFound)?
                .try_clone()?,
        );
        Ok(())
    }

    /// In a successor, waits until the predecessor has released the state that only one process may
    /// use.
    pub(super) async fn wait_for_release(
        &mut self,
    ) -> anyhow::Result<Option<(Generation, ReleasedState)>> {
        let Some(takeover) = &mut self.takeover else {
            return Ok(None);
        };
        takeover.wait_for_release().await?;
        Ok(Some((takeover.generation, takeover.released.clone())))
    }

    /// In a successor, waits until `server` is ready and the predecessor has handed over.
    pub(super) async fn take_over(&mut self, server: &Server) -> anyhow::Result<()> {
        match &mut self.takeover {
            Some(takeover) => takeover.complete(server).await,
            None => Ok(()),
        }
    }

    /// Tells systemd that the service has started, unless a predecessor has done that.
    pub(super) fn notify_started(&self) {
        if self.takeover.is_none() {
            notify_service_manager(NotifyState::Ready);
        }
    }

    /// Carries out a hot restart on each SIGUSR2, until one succeeds, `drain` is canceled or the
    /// result is dropped. After a hot restart, cancels `drain` if the successor asks for that, and
    /// `stop` if it crashes.
    pub(super) fn serve(
        self,
        server: Server,
        telemetry: Telemetry,
        drain: CancellationToken,
        stop: CancellationToken,
    ) -> AbortOnDropHandle<()> {
        let Self {
            data_dir,
            store,
            program,
            stdin,
            requests,
            status,
            listeners,
            takeover,
        } = self;
        let owner = Owner {
            data_dir,
            store,
            program,
            stdin,
            server,
            status,
            listeners,
            telemetry,
            drain,
            stop,
            timeouts: OldProcessTimeouts::DEFAULT,
        };
        AbortOnDropHandle::new(tokio::spawn(Box::pin(owner.run(requests, takeover))))
    }
}

impl Default for RestartStatus {
    fn default() -> Self {
        Self {
            role: watch::Sender::new(Role::Owner),
            predecessors: Arc::default(),
        }
    }
}

impl RestartStatus {
    /// Waits until this process answers for the agent or gateway.
    pub(crate) async fn wait_until_in_charge(&self) {
        // This cannot fail, because `self` holds the sender.
        let _ = self
            .role
            .subscribe()
            .wait_for(|role| *role != Role::Successor)
            .await;
    }

    pub(crate) async fn wait_until_replaced(&self) {
        let _ = self
            .role
            .subscribe()
            .wait_for(|role| *role == Role::Lingering)
            .await;
    }

    /// Scrapes each predecessor.
    pub(crate) async fn fetch_predecessor_metrics(&self) -> Vec<PredecessorMetrics> {
        self.predecessors.fetch_metrics().await
    }
}

impl Server {
    fn generation(&self) -> Generation {
        match self {
            Self::Agent(agent) => agent.generation(),
            Self::Gateway(gateway) => gateway.generation(),
        }
    }

    async fn next_restart_request(&self) -> Option<RestartRequest> {
        match self {
            Self::Agent(agent) => agent.next_restart_request().await,
            Self::Gateway(_) => None,
        }
    }

    async fn release(&self) -> io::Result<ReleasedState> {
        match self {
            Self::Agent(agent) => Ok(agent.release().await),
            Self::Gateway(gateway) => gateway.release(),
        }
    }

    fn resume(&self) {
        match self {
            Self::Agent(agent) => agent.resume(),
            Self::Gateway(gateway) => gateway.resume(),
        }
    }

    fn commit(&self) {
        match self {
            Self::Agent(agent) => agent.commit(),
            Self::Gateway(gateway) => gateway.commit(),
        }
    }

    async fn wait_until_ready_to_replace(&self, predecessor: &ReleasedState) -> Result<(), String> {
        match self {
            Self::Agent(agent) => agent.wait_until_ready_to_replace(predecessor).await,
            // It has opened its store and its ports, and agents connect only after the commit.
            Self::Gateway(_) => Ok(()),
        }
    }

    async fn take_over(&self, predecessor: &ReleasedState) {
        match self {
            Self::Agent(agent) => agent.take_over(),
            Self::Gateway(gateway) => gateway.take_over(predecessor).await,
        }
    }

    async fn report_sessions(&self, link: UnixStream) -> io::Result<()> {
        match self {
            Self::Agent(agent) => agent.report_sessions(link).await,
            Self::Gateway(gateway) => gateway.report_sessions(link).await,
        }
    }

    async fn supervise_sessions(&self, link: UnixStream, of: PredecessorInfo) -> io::Result<()> {
        match self {
            Self::Agent(agent) => agent.supervise_sessions(link, of.generation).await,
            Self::Gateway(gateway) => {
                gateway
                    .supervise_sessions(link, of.generation, of.port)
                    .await
            }
        }
    }
}

/// Does nothing unless systemd runs this process with `Type=notify`.
pub(super) fn notify_service_manager(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "failed to notify systemd");
    }
}
