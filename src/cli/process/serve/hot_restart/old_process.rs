//! The side of a hot restart that hands over.

use std::{
    env,
    fs::{self, File},
    io,
    os::fd::AsFd,
    path::{Path, PathBuf},
    process::ExitStatus,
    time::Duration,
};

use anyhow::Context;
use rustix::process::{Pid, Signal, kill_process};
use sd_notify::NotifyState;
use thiserror::Error;
use tokio::{
    process::{Child, Command},
    signal::unix,
    time::timeout,
};
use tokio_util::sync::CancellationToken;
use tracing::{error, info};
use warren_agent::UpdateOutcome;
use warren_core::{message_formatting::error_chain, release::rollout::UpdateState};
use warren_gateway::store::clock::now_ms;
use warren_net::{
    block_in_place,
    handover::Generation,
    listener::{ListenerTable, Sharing, SocketId},
};

use super::{
    ENVIRONMENT_VARIABLE, PredecessorInfo, RestartStatus, Role, Server, Takeover,
    channel::{self, Channel, FromSuccessor, MAX_DESCRIPTORS, ToSuccessor},
    launcher::INSTALLED_BINARY,
    lingering::serve_successors,
    new_process::DETACH,
    notify_service_manager,
    owner_files::{OwnerMark, Upgrade, UpgradeResult},
};
use crate::{
    serve::data_dir_lock::DataDirLock,
    telemetry::{Telemetry, metrics_catalog::count_hot_restart},
    timeouts::OldProcessTimeouts,
};

/// The process that runs the agent or gateway now.
pub(super) struct Owner {
    pub(super) data_dir: PathBuf,
    pub(super) store: String,
    pub(super) program: PathBuf,
    pub(super) stdin: Option<File>,
    pub(super) server: Server,
    pub(super) status: RestartStatus,
    pub(super) listeners: ListenerTable,
    pub(super) telemetry: Telemetry,
    pub(super) drain: CancellationToken,
    pub(super) stop: CancellationToken,
    pub(super) timeouts: OldProcessTimeouts,
}

/// Why a hot restart failed. The old process carries on.
#[derive(Debug, Error)]
enum RestartError {
    #[error("the container would stop with its first process; replace the container instead")]
    InitProcess,
    #[error(
        "systemd would stop the service when this process exits; set `Type=notify` in its unit, and restart it"
    )]
    UnitType,
    #[error("failed to start `{}`", program.display())]
    Spawn { program: PathBuf, source: io::Error },
    #[error("the new process failed: {0}")]
    Failed(String),
    #[error("the new process exited{}; see the log", .0.map(|status| format!(" ({status})")).unwrap_or_default())]
    Exited(Option<ExitStatus>),
    #[error("the new process was not ready after {}s", .0.as_secs())]
    Timeout(Duration),
    #[error("failed to hand over to the new process")]
    Io(#[from] io::Error),
    #[error("the process is shutting down")]
    ShuttingDown,
}

impl RestartError {
    /// Returns what this means for a managed update. Only a fault of the release is a rollback.
    const fn update_state(&self) -> UpdateState {
        match self {
            Self::ShuttingDown => UpdateState::Interrupted,
            Self::InitProcess | Self::UnitType | Self::Spawn { .. } => UpdateState::Refused,
            Self::Failed(_) | Self::Exited(_) | Self::Timeout(_) | Self::Io(_) => {
                UpdateState::RolledBack
            }
        }
    }
}

/// A new process that has not taken over yet.
#[derive(Debug)]
struct Successor {
    channel: Channel,
    /// The process that starts it and exits.
    launcher: Child,
    started: Option<StartedProcess>,
    /// It has the listening sockets before this one.
    next_socket: SocketId,
}

/// What a successor reports about itself once it has started.
#[derive(Debug, Clone, Default)]
struct StartedProcess {
    pid: u32,
    version: String,
}

/// A hot restart whose successor is ready to take over.
struct PreparedRestart {
    started_ms: u64,
    successor: Successor,
    /// The channel for the successor's later requests.
    successor_requests: Channel,
}

/// Returns the path by which this process was started, which may be a symbolic link that an upgrade
/// changes.
#[allow(clippy::disallowed_methods, reason = "runs before serving")]
pub(super) fn find_program() -> anyhow::Result<PathBuf> {
    // Without procfs, this fails, and a hot restart reports that.
    let binary = env::current_exe().unwrap_or_default();
    let name = PathBuf::from(env::args_os().next().unwrap_or_default());
    let candidates = match name.parent() {
        Some(parent) if parent != Path::new("") => vec![name],
        _ => env::split_paths(&env::var_os("PATH").unwrap_or_default())
            .map(|dir| dir.join(&name))
            .collect(),
    };

    match candidates
        .into_iter()
        .find(|path| fs::canonicalize(path).is_ok_and(|path| path == binary))
    {
        Some(path) => std::path::absolute(path).context("failed to locate the warren binary"),
        None => Ok(binary),
    }
}

impl Owner {
    /// Hands over after one of `signals`, and then lingers. `takeover` is the hot restart that has
    /// started this process.
    pub(super) async fn run(self, mut signals: unix::Signal, takeover: Option<Takeover>) {
        let role = if matches!(self.server, Server::Agent(_)) {
            "agent"
        } else {
            "gateway"
        };
        let mark = block_in_place!(OwnerMark::acquire(&self.data_dir, role));
        self.status.role.send_replace(Role::Owner);
        let supervising = self.status.predecessors.supervise(&self.server);

        if let Some(takeover) = takeover {
            count_hot_restart("ok");
            info!(
                generation = takeover.generation.number,
                "took over from the old process"
            );
            // The old process reports success when it receives this. The mark is already held, so
            // an `upgrade` that follows at once finds this process.
            takeover.send(FromSuccessor::Serving).await;
            tokio::spawn(takeover.inherit_late_sockets());
        }

        let Some(prepared) = self.wait_for_successor(&mut signals).await else {
            drop(mark);
            self.status.predecessors.drain_all().await;
            return std::future::pending().await;
        };
        let PreparedRestart {
            started_ms,
            mut successor,
            successor_requests,
        } = prepared;

        // The successor takes over both. If the mark stayed, `upgrade` could signal this process,
        // which no longer acts on SIGUSR2.
        drop((mark, supervising));
        let committing = async {
            let outcome = self.commit(&successor).await;
            let result = UpgradeResult {
                started_ms,
                outcome,
            };
            result.store(&self.data_dir).await;
            successor.pass_on_late_sockets(&self.listeners).await;
        };

        // The successor starts to supervise this process's sessions before it confirms the
        // takeover, so its requests must not wait for `committing`.
        tokio::join!(
            committing,
            serve_successors(
                successor_requests,
                &self.server,
                &self.telemetry,
                &self.drain,
                &self.stop
            )
        );
    }

    /// Starts a successor for each signal or managed update, until one is ready. Returns `None` if
    /// this process starts to drain first.
    async fn wait_for_successor(&self, signals: &mut unix::Signal) -> Option<PreparedRestart> {
        let mut generation = self.server.generation();
        loop {
            // A shutdown wins over a pending request, so that a stopping service starts no
            // successor.
            let update = tokio::select! {
                biased;
                () = self.drain.cancelled() => return None,
                Some(()) = signals.recv() => None,
                Some(update) = self.server.next_restart_request() => Some(update),
            };

            let release = update.as_ref().and_then(|update| update.program.as_deref());
            let program = release.unwrap_or(&self.program);
            let started_ms = now_ms();
            // A failed attempt uses up its number, so that no two processes share a generation.
            generation.number += 1;

            info!(program = %program.display(), "starting a hot restart");
            let failure = match self.start_successor(program, generation).await {
                Ok((successor, successor_requests)) => {
                    return Some(PreparedRestart {
                        started_ms,
                        successor,
                        successor_requests,
                    });
                }
                Err(failure) => failure,
            };

            let error = error_chain(&failure);
            count_hot_restart("failed");
            error!(error, "hot restart failed, continuing with this process");
            if let Some(update) = update {
                drop(update.failure.send(UpdateOutcome {
                    state: failure.update_state(),
                    reason: error.clone(),
                }));
            }

            let result = UpgradeResult {
                started_ms,
                outcome: Err(error),
            };
            result.store(&self.data_dir).await;
        }
    }

    /// Starts a successor and waits until it is ready. Also returns the channel for its later
    /// requests.
    async fn start_successor(
        &self,
        program: &Path,
        generation: Generation,
    ) -> Result<(Successor, Channel), RestartError> {
        if std::process::id() == 1 {
            return Err(RestartError::InitProcess);
        }

        let is_main_process =
            env::var("SYSTEMD_EXEC_PID").is_ok_and(|pid| pid == std::process::id().to_string());
        if is_main_process && env::var_os("NOTIFY_SOCKET").is_none() {
            return Err(RestartError::UnitType);
        }

        self.status.predecessors.wait_for_room().await;
        let mut successor = Successor::spawn(program)?;

        // This comes before any socket is sent, because pausing a listener would then affect the
        // successor too.
        self.listeners.set_sharing(Sharing::Shared);

        let preparing = self.prepare(&mut successor, generation);
        let prepared = self.drain.run_until_cancelled(preparing).await;
        match prepared.unwrap_or(Err(RestartError::ShuttingDown)) {
            Ok(requests) => Ok((successor, requests)),
            Err(error) => {
                // The successor must be gone before this process resumes, or both could use the
                // released state.
                let error = successor.abort(error, self.timeouts).await;
                self.server.resume();
                self.listeners.set_sharing(Sharing::Exclusive);
                Err(error)
            }
        }
    }

    /// Takes the successor through the offer and the release, each within its time limit.
    async fn prepare(
        &self,
        successor: &mut Successor,
        generation: Generation,
    ) -> Result<Channel, RestartError> {
        timeout(self.timeouts.prepare, self.offer(successor, generation))
            .await
            .map_err(|_| RestartError::Timeout(self.timeouts.prepare))??;

        timeout(self.timeouts.ready, self.release(successor))
            .await
            .map_err(|_| RestartError::Timeout(self.timeouts.ready))?
    }

    async fn offer(
        &self,
        successor: &mut Successor,
        generation: Generation,
    ) -> Result<(), RestartError> {
        // The successor is not a child of this process, so `abort` needs its process ID to kill it.
        if let FromSuccessor::Started { pid, version } = successor.receive().await? {
            info!(pid, version, "new process has started");
            successor.started = Some(StartedProcess { pid, version });
        }

        let lock = DataDirLock::share()?;
        let files: Vec<_> = [&lock]
            .into_iter()
            .chain(&self.stdin)
            .map(File::as_fd)
            .collect();
        successor
            .channel
            .send(
                &ToSuccessor::Offer {
                    generation,
                    program: self.program.clone(),
                    store: self.store.clone(),
                },
                &files,
            )
            .await?;

        self.status.predecessors.pass_on(&successor.channel).await?;
        successor.send_new_sockets(&self.listeners).await?;
        successor
            .channel
            .send(&ToSuccessor::EndOfOffer, &[])
            .await?;

        // Wait for `Prepared`, so that nothing is released to a successor that fails during
        // startup.
        successor.receive().await.map(drop)
    }

    async fn release(&self, successor: &mut Successor) -> Result<Channel, RestartError> {
        let state = self.server.release().await?;

        let (requests, other_end) = channel::socket_pair()?;
        let own = PredecessorInfo {
            generation: self.server.generation().number,
            port: state.port,
        };
        successor
            .channel
            .send(&ToSuccessor::Predecessor(own), &[other_end.as_fd()])
            .await?;
        successor
            .channel
            .send(&ToSuccessor::Released(state), &[])
            .await?;

        info!("released the state to the new process");
        successor.receive().await?;
        // This process has kept serving, and may have bound more ports since the offer.
        successor.send_new_sockets(&self.listeners).await?;
        Ok(requests.into())
    }

    /// From here on, there is no way back.
    async fn commit(&self, successor: &Successor) -> Result<Upgrade, String> {
        let StartedProcess { pid, version } = successor.started.clone().unwrap_or_default();

        // systemd must follow the successor before this process can exit, or it stops the service.
        notify_service_manager(NotifyState::MainPid(pid));

        // New connections wait in the listen backlog, which the successor shares, so none is
        // refused in between.
        self.listeners.set_sharing(Sharing::Standby);
        // These are left from the previous hot restart, and would keep the successor from their ports.
        self.listeners.close_unclaimed();
        self.server.commit();
        self.status.role.send_replace(Role::Lingering);

        // The successor has its own copies of these channels. Keeping them open here would hide its
        // crash from the older processes.
        self.status.predecessors.clear();
        DataDirLock::leave_to_successor();

        info!(
            pid,
            version, "handed over to the new process, finishing open sessions"
        );

        let confirming = async {
            successor.channel.send(&ToSuccessor::Committed, &[]).await?;
            successor.receive().await
        };

        // A timeout is not a failure. The successor is in charge now, and may only be slow.
        if let Ok(Err(error)) = timeout(self.timeouts.finish, confirming).await {
            return Err(format!(
                "the new process took over, and then stopped ({}); start it again",
                error_chain(&error)
            ));
        }

        let previous_version = warren_core::release::version().to_owned();
        Ok(Upgrade {
            pid,
            version,
            previous_pid: std::process::id(),
            previous_version,
        })
    }
}

impl Successor {
    /// Starts `program` with this process's arguments and environment.
    fn spawn(program: &Path) -> Result<Self, RestartError> {
        let (socket, other_end) = channel::socket_pair()?;
        let mut command = Command::new(program);
        // With `INSTALLED_BINARY` set, the new process would assume that it already runs the
        // current release, and would not look for one.
        command
            .args(env::args_os().skip(1))
            .env(ENVIRONMENT_VARIABLE, DETACH)
            .env_remove(INSTALLED_BINARY)
            .stdin(other_end);

        let launcher = command.spawn().map_err(|source| RestartError::Spawn {
            program: program.to_owned(),
            source,
        })?;

        Ok(Self {
            channel: socket.into(),
            launcher,
            started: None,
            next_socket: SocketId::default(),
        })
    }

    /// Returns its next report, unless that is a failure.
    async fn receive(&self) -> Result<FromSuccessor, RestartError> {
        match self.channel.receive().await? {
            Some((FromSuccessor::Failed { reason }, _)) => Err(RestartError::Failed(reason)),
            Some((report, _)) => Ok(report),
            None => Err(RestartError::Exited(None)),
        }
    }

    async fn send_new_sockets(&mut self, listeners: &ListenerTable) -> io::Result<()> {
        let exported = listeners.export(self.next_socket).await;
        self.next_socket = exported.next;

        for batch in exported.sockets.chunks(MAX_DESCRIPTORS) {
            let keys = batch.iter().map(|(key, _)| key.clone()).collect();
            let sockets: Vec<_> = batch.iter().map(|(_, socket)| socket.as_fd()).collect();
            self.channel
                .send(&ToSuccessor::Sockets(keys), &sockets)
                .await?;
        }
        Ok(())
    }

    /// Sends the sockets that this process binds after the handover, until the successor exits.
    ///
    /// This process still finishes requests and follows the store, so it can be the first to bind
    /// a new port. It accepts no connection there, and the successor could not bind the port.
    async fn pass_on_late_sockets(&mut self, listeners: &ListenerTable) {
        while self.send_new_sockets(listeners).await.is_ok() {
            listeners.wait_for_new_socket().await;
        }
    }

    /// Kills it and waits until it has exited. Returns `error`, or a more specific cause.
    async fn abort(mut self, error: RestartError, timeouts: OldProcessTimeouts) -> RestartError {
        let mut error = match error {
            // A write fails if it has exited, perhaps after it said why.
            RestartError::Io(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                timeout(timeouts.finish, self.receive())
                    .await
                    .ok()
                    .and_then(Result::err)
                    .unwrap_or(RestartError::Io(error))
            }
            error => error,
        };

        if let RestartError::Exited(status) = &mut error {
            // Its process ID may already be another's.
            self.started = None;
            *status = timeout(timeouts.finish, self.launcher.wait())
                .await
                .ok()
                .and_then(Result::ok)
                .filter(|status| !status.success());
        }

        // These fail only if the process has exited.
        drop(self.launcher.kill().await);

        // The launcher may have started the successor just before it was killed. Without the
        // process ID from its unread report, the successor could not be killed.
        if self.started.is_none()
            && let Ok(Ok(FromSuccessor::Started { pid, version })) =
                timeout(timeouts.unread, self.receive()).await
        {
            self.started = Some(StartedProcess { pid, version });
        }

        if let Some(pid) = self
            .started
            .and_then(|started| Pid::from_raw(started.pid.try_into().ok()?))
        {
            let _ = kill_process(pid, Signal::KILL);
            // Only a child can be waited for, but the successor's end of the channel closes when it
            // exits.
            drop(timeout(timeouts.finish, self.channel.wait_until_closed()).await);
        }

        error
    }
}
