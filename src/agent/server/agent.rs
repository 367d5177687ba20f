//! The agent's lifecycle: startup, serving, and graceful shutdown.

use std::{sync::Arc, time::Duration};

use futures_util::{FutureExt, future::BoxFuture};
use tokio::{
    sync::{mpsc, watch},
    time::{sleep, timeout},
};
use tokio_util::{
    sync::CancellationToken,
    task::{AbortOnDropHandle, TaskTracker},
};
use warren_agent_config::{AgentConfig, ReloadableConfig};
use warren_agent_records::audit_log::{
    AuditEntry, AuditLog, entry::LockSet, record_config_changes,
};
use warren_agent_targets::{locks::record_lock_changes, probes::HealthChecker};
use warren_core::{
    condition::{ConditionKind, ConditionSet},
    group::signed_config::SignedConfig,
    message_formatting,
    trace::Tracer,
};
use warren_group::current_view;
use warren_net::{
    block_in_place,
    conditions::ProcessConditions,
    descriptors,
    drain::serve_until_replaceable,
    handover::{Generation, MAX_LINGER_TIME, MIN_LINGER_TIME, ReleasedState},
    listener::ListenerTable,
};
use warren_secrets::{SealedCounters, VaultClient};

use crate::{
    control_service::log_buffer::LogBuffer,
    identity::cert_renewal::RenewalTask,
    membership::{
        declaration_task::DeclarationTask,
        membership_task::MembershipTask,
        pause::PauseTask,
        self_decommission::{self, Decommission},
        statefulset_scaledown_check::wait_until_drain_blocks_service,
    },
    peers::{PeerListener, PeerPaths},
    sessions::{SessionHandler, bandwidth::BandwidthTask},
    system_usage::{disk_monitor::DiskMonitor, sampler::UsageMonitor},
    timeouts::ShutdownTimeouts,
    update::UpdateTask,
    uplink::{Uplink, UplinkStatus},
};
use status::{AgentInfo, StatusReader};

mod build;
mod conditions;
mod handover;
pub(crate) mod login_state;
pub(crate) mod status;

pub use build::{StartError, load_extra_ca, read_ca_file};
pub use handover::AgentHandover;
use handover::Phase;

/// An enrolled agent that has opened its Raft log and bound its peer port, but is not serving yet.
///
/// Create it with [`Self::build`]. Call [`Self::wait_until_ready`], [`Self::watch_uplink`] and
/// [`Self::watch_reloadable_config`] as needed, then start it with [`Self::run`].
#[derive(Debug)]
pub struct Agent {
    config: AgentConfig,
    reloadable_config: watch::Sender<Arc<ReloadableConfig>>,
    decommission: Decommission,
    status_reader: StatusReader,
    audit_log: AuditLog,
    handover: AgentHandover,
    background: BackgroundTasks,
    timeouts: ShutdownTimeouts,
}

/// The components that run as background tasks while the agent serves.
#[derive(Debug)]
struct BackgroundTasks {
    listener: PeerListener,
    condition_task: conditions::ConditionTask,
    peer_paths: PeerPaths,
    uplink: Uplink,
    renewed: mpsc::Receiver<()>,
    health_checker: HealthChecker,
    usage_monitor: UsageMonitor,
    bandwidth: BandwidthTask,
    disk_monitor: DiskMonitor,
    membership: MembershipTask,
    declaration: DeclarationTask,
    renewal: RenewalTask,
    vault_client: VaultClient,
    sealed_counters: SealedCounters,
    /// Already running, since before enrollment.
    login_state: AbortOnDropHandle<()>,
    pause: PauseTask,
    locks: watch::Receiver<LockSet>,
    update: UpdateTask,
    /// The config from which the audit log records changes.
    initial_config: Arc<SignedConfig>,
}

/// What an agent shares with the process that runs it.
#[derive(Debug, Default)]
pub struct ProcessHooks {
    /// Gateways can read recent log lines from here.
    pub log_buffer: LogBuffer,
    /// The agent keeps these up to date from the start, also while it waits to enroll.
    pub conditions: ProcessConditions,
    /// The agent binds its peer port through this table.
    pub listeners: ListenerTable,
    /// In a hot restart, this process's generation and what its predecessor has released.
    pub takeover: Option<(Generation, ReleasedState)>,
}

impl Agent {
    /// Loads the agent's identity or enrolls to obtain one, binds the peer port and opens the Raft
    /// log.
    ///
    /// Only an agent that is not enrolled yet waits for a gateway, and it waits indefinitely. The
    /// future is cancel-safe. Session spans are sent to `tracer`.
    ///
    /// # Errors
    ///
    /// Fails if the data directory, a CA file, the peer port or the Raft log cannot be used, or if
    /// a gateway rejects the registration token.
    pub fn build(
        config: AgentConfig,
        tracer: Tracer,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Self::build_with_hooks(config, tracer, ProcessHooks::default())
    }

    /// Like [`Self::build`], for an agent that shares state with the process around it.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::build`].
    pub fn build_with_hooks(
        config: AgentConfig,
        tracer: Tracer,
        hooks: ProcessHooks,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(build::build(config, tracer, hooks))
    }

    /// Returns the handle for hot restarts.
    pub fn handover(&self) -> AgentHandover {
        self.handover.clone()
    }

    /// Returns the agent's identity and peer address.
    pub fn info(&self) -> &AgentInfo {
        &self.status_reader.info
    }

    /// Resolves once a tunnel is verified and the agent is a member of its group.
    pub fn wait_until_ready(&self) -> impl Future<Output = AgentInfo> + Send + 'static {
        let info = self.info().clone();
        let mut conditions = self.handover.conditions.subscribe();

        async move {
            let ready = conditions.wait_for(|now: &ConditionSet| {
                !now.contains(ConditionKind::NotJoined) && !now.contains(ConditionKind::NoTunnel)
            });
            if ready.await.is_err() {
                std::future::pending::<()>().await;
            }
            info
        }
    }

    /// Resolves when a gateway reports that this ephemeral agent was removed while it was offline.
    /// Stop the agent then: its next start enrolls it as a new one.
    pub fn wait_until_swept(&self) -> impl Future<Output = ()> + Send + 'static {
        self.background.renewal.swept.clone().cancelled_owned()
    }

    /// Subscribes to the state of the agent's tunnels.
    pub fn watch_uplink(&self) -> watch::Receiver<UplinkStatus> {
        self.handover.uplink.clone()
    }

    /// Returns a handle that reads the data for the agent's local status page.
    pub fn status_reader(&self) -> StatusReader {
        self.status_reader.clone()
    }

    /// Subscribes to the settings that a reload can change. The binary takes its log filter from
    /// them.
    pub fn watch_reloadable_config(&self) -> watch::Receiver<Arc<ReloadableConfig>> {
        self.reloadable_config.subscribe()
    }

    /// Serves until `drain` is canceled, then waits up to the drain timeout for open sessions to
    /// finish.
    ///
    /// After a hot restart, it also returns once its sessions have ended.
    ///
    /// Canceling `stop` ends the agent immediately. Each message on `reload` reloads the config
    /// file. The agent remains a member of its group, unless its StatefulSet was scaled down to
    /// exclude it or its data directory contains [`LEAVE_REQUEST_FILE`](crate::LEAVE_REQUEST_FILE).
    pub fn run(
        self,
        drain: CancellationToken,
        stop: CancellationToken,
        reload: mpsc::Receiver<()>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(self.serve(drain, stop, reload))
    }

    async fn serve(
        self,
        drain: CancellationToken,
        stop: CancellationToken,
        mut reload: mpsc::Receiver<()>,
    ) {
        let Self {
            config,
            reloadable_config,
            decommission,
            status_reader,
            audit_log,
            handover,
            background,
            timeouts,
        } = self;

        let scopes = TaskScopes::new();
        let tasks = background.spawn(&scopes, &config, &handover, &audit_log);

        loop {
            tokio::select! {
                () = drain.cancelled() => break,
                () = stop.cancelled() => break,
                () = handover.wait_for_phase(|phase| phase == Phase::Lingering) => break,
                Some(()) = reload.recv() => {
                    let result = reload_config(&config, &reloadable_config);
                    let is_rejected = matches!(result, AuditEntry::ConfigFileRejected { .. });
                    handover.conditions.set(ConditionKind::ConfigFileRejected, is_rejected.then_some(""));
                    audit_log.record(result);
                }
            }
        }

        let has_handed_over = *handover.phase.borrow() == Phase::Lingering;
        let mut leave_reason = None;
        if has_handed_over {
            scopes.owning.cancel();
            tokio::select! {
                () = linger(&handover.sessions) => {}
                () = drain.cancelled() => {}
                () = stop.cancelled() => {}
            }
        } else {
            // A request to leave expires, so it is read before any waiting.
            let leaving = self_decommission::reason_to_leave(
                &decommission.data_dir,
                config.kubernetes.as_ref(),
            );
            leave_reason = stop.run_until_cancelled(leaving).await.flatten();
        }

        let shutdown = Shutdown {
            config: &config,
            handover: &handover,
            timeouts: &timeouts,
            stop: &stop,
        };
        let drain_timeout = reloadable_config.borrow().drain_timeout;
        let remaining = shutdown
            .wait_until_replaceable(drain_timeout, has_handed_over)
            .await;

        handover
            .conditions
            .raise(ConditionKind::ShuttingDown, "draining");
        scopes.dialing.cancel();
        handover.sessions.start_draining();

        let interrupted = shutdown.drain_sessions(remaining).await;
        shutdown.report_interrupted_sessions(interrupted).await;

        // Leave first, because the tunnels may carry the only path to the peers.
        if let Some(reason) = leave_reason {
            let is_revoked = handover.uplink.borrow().revoked;
            stop.run_until_cancelled(Box::pin(decommission.run(reason, is_revoked)))
                .await;
        }
        handover.tunnels.close(timeouts.tunnel_close).await;

        scopes.serving.cancel();
        shutdown.wait_for_tasks(&tasks).await;

        audit_log.record(AuditEntry::AgentStopped);
        if timeout(timeouts.tasks, audit_log.flush(true))
            .await
            .is_err()
        {
            tracing::warn!("timed out writing the audit log");
        }
        tracing::info!(agent = %status_reader.info.id, "agent stopped");
    }
}

/// The tokens that stop the background tasks. Canceling one also cancels those listed after it.
struct TaskScopes {
    /// Canceled at the exit.
    serving: CancellationToken,
    /// Canceled at a handover.
    owning: CancellationToken,
    /// Canceled when a drain starts.
    dialing: CancellationToken,
}

impl TaskScopes {
    fn new() -> Self {
        let serving = CancellationToken::new();
        let owning = serving.child_token();
        let dialing = owning.child_token();
        Self {
            serving,
            owning,
            dialing,
        }
    }
}

impl BackgroundTasks {
    /// Starts each task in the scope that it belongs to.
    fn spawn(
        self,
        scopes: &TaskScopes,
        config: &AgentConfig,
        handover: &AgentHandover,
        audit_log: &AuditLog,
    ) -> TaskTracker {
        let TaskScopes {
            serving,
            owning,
            dialing,
        } = scopes;
        let AgentHandover {
            group,
            sessions,
            conditions,
            ..
        } = handover;

        let tasks = TaskTracker::new();
        for task in [
            run_until(serving, sessions.clone().enforce_rules()),
            run_until(serving, handover.clone().follow_ca_revocations()),
            run_until(serving, self.bandwidth.run()),
            self.vault_client.run(serving.clone()).boxed(),
            run_until(
                owning,
                record_config_changes(audit_log.clone(), self.initial_config, group.watch_view()),
            ),
            run_until(
                owning,
                self.sealed_counters.save_changes(group.watch_view()),
            ),
            run_as_owner(handover, owning, run_until(owning, self.pause.run())),
            handover
                .clone()
                .serve_peers(self.listener, owning.clone())
                .boxed(),
            run_until(
                owning,
                self.peer_paths
                    .report(group.watch_view(), conditions.clone()),
            ),
            run_until(
                owning,
                record_lock_changes(self.locks, audit_log.clone(), config.data_dir.clone()),
            ),
            run_until(owning, self.usage_monitor.run()),
            run_until(owning, self.disk_monitor.run()),
            run_until(
                owning,
                descriptors::report_exhaustion(conditions.clone(), ConditionKind::OutOfDescriptors),
            ),
            run_until(owning, self.condition_task.run()),
            run_until(owning, self.login_state.map(drop)),
            run_as_owner(handover, owning, run_until(owning, self.renewal.run())),
            self.uplink.run(self.renewed, dialing.clone()).boxed(),
            run_as_owner(
                handover,
                dialing,
                handover
                    .clone()
                    .run_health_checks(self.health_checker, dialing.clone())
                    .boxed(),
            ),
            run_as_owner(handover, dialing, self.update.run(dialing.clone()).boxed()),
            run_as_owner(handover, dialing, run_until(dialing, self.membership.run())),
            run_as_owner(
                handover,
                dialing,
                run_until(dialing, self.declaration.run()),
            ),
        ] {
            tasks.spawn(task);
        }
        tasks
    }
}

/// The steps of a graceful shutdown.
struct Shutdown<'a> {
    config: &'a AgentConfig,
    handover: &'a AgentHandover,
    timeouts: &'a ShutdownTimeouts,
    /// Cuts short the waits for a successor and for sessions.
    stop: &'a CancellationToken,
}

impl Shutdown<'_> {
    /// Keeps serving until it is time to drain, and returns what is left of `drain_timeout`.
    async fn wait_until_replaceable(
        &self,
        drain_timeout: Duration,
        has_handed_over: bool,
    ) -> Duration {
        let AgentHandover {
            group, sessions, ..
        } = self.handover;
        let replaceable = serve_until_replaceable(
            drain_timeout,
            || async {
                if has_handed_over {
                    return true;
                }
                let peers = group.announce_shutdown().await;
                current_view(group).can_hand_over_to(&peers)
            },
            || *sessions.watch_open_count().borrow() == 0,
        );

        tokio::select! {
            remaining = replaceable => remaining,
            () = self.wait_until_replacement_is_blocked() => Duration::ZERO,
            () = self.stop.cancelled() => Duration::ZERO,
        }
    }

    /// Resolves once draining only keeps this pod's replacement from starting. Never resolves
    /// outside Kubernetes.
    async fn wait_until_replacement_is_blocked(&self) {
        let Some(kubernetes) = &self.config.kubernetes else {
            return std::future::pending().await;
        };

        let group = &self.handover.group;
        Box::pin(wait_until_drain_blocks_service(kubernetes, || {
            current_view(group)
        }))
        .await;
    }

    /// Gives open sessions `deadline` to finish, and returns how many the tunnels had to reset.
    async fn drain_sessions(&self, deadline: Duration) -> usize {
        if self.stop.is_cancelled() {
            return 0;
        }

        let AgentHandover {
            group,
            sessions,
            tunnels,
            ..
        } = self.handover;
        tracing::info!(timeout = %message_formatting::display_duration(deadline), sessions = *sessions.watch_open_count().borrow(), "draining");

        let mut terminated = 0;
        let mut cut_short = 0;
        let finish = async {
            terminated = tunnels.drain(deadline, "agent is draining").await;
            // Received data may still be on its way to a target.
            sessions.wait_until_idle().await;
        };
        let yield_to_replacement = async {
            self.wait_until_replacement_is_blocked().await;
            tracing::warn!("ending the drain early, because no other agent takes new sessions");
            tunnels.drain(Duration::ZERO, "agent is restarting").await
        };
        let finished = async {
            tokio::select! {
                reset = yield_to_replacement => cut_short = reset,
                () = finish => {}
                () = sleep(deadline + self.timeouts.drain_grace_period) => {}
                () = self.stop.cancelled() => {}
            }
        };

        // Transfer leadership while sessions drain, so that config changes do not have to wait,
        // and so that this member can still vote for its successor.
        let resigned = self.stop.run_until_cancelled(group.transfer_leadership());
        tokio::join!(finished, resigned);

        terminated.max(cut_short)
    }

    /// Logs how many sessions the shutdown ends, given that the drain has `reset` some.
    async fn report_interrupted_sessions(&self, reset: usize) {
        let still_open = *self.handover.sessions.watch_open_count().borrow();
        let terminated = reset.max(still_open);
        if terminated == 0 {
            tracing::info!("shutting down without interrupting any sessions");
            return;
        }

        tracing::warn!(
            sessions = terminated,
            "shutting down, terminating open sessions"
        );
        // Closing a tunnel discards queued frames. Let the resets go out first, so that callers
        // learn why.
        sleep(self.timeouts.reset_flush_delay).await;
    }

    /// Waits for the canceled background tasks, then shuts down the group.
    async fn wait_for_tasks(&self, tasks: &TaskTracker) {
        tasks.close();
        let stopped = async {
            tasks.wait().await;
            self.handover.group.shutdown().await;
        };

        if timeout(self.timeouts.tasks, stopped).await.is_err() {
            tracing::warn!("timed out waiting for background tasks to stop");
        }
    }
}

/// Starts `task` once this process is sure to stay, unless `stop` is canceled first.
fn run_as_owner(
    handover: &AgentHandover,
    stop: &CancellationToken,
    task: BoxFuture<'static, ()>,
) -> BoxFuture<'static, ()> {
    handover
        .clone()
        .after_taking_over(stop.clone(), task)
        .boxed()
}

/// Runs a task that needs no cleanup, and drops it when `stop` is canceled.
fn run_until(
    stop: &CancellationToken,
    task: impl Future<Output = ()> + Send + 'static,
) -> BoxFuture<'static, ()> {
    stop.clone()
        .run_until_cancelled_owned(task)
        .map(drop)
        .boxed()
}

/// Waits until the sessions of a process that has handed over have ended, or it has lingered for
/// too long.
async fn linger(sessions: &SessionHandler) {
    sleep(MIN_LINGER_TIME).await;
    if timeout(MAX_LINGER_TIME, sessions.wait_until_idle())
        .await
        .is_err()
    {
        tracing::warn!("sessions have outlasted the time limit after a hot restart");
    }
}

/// Reloads the config file. If the file is invalid, the current config stays in effect.
fn reload_config(
    config: &AgentConfig,
    reloadable_config: &watch::Sender<Arc<ReloadableConfig>>,
) -> AuditEntry {
    match block_in_place!(config.reload()) {
        Ok(reload) => {
            let changed = reloadable_config.send_if_modified(|current| {
                let is_changed = **current != reload.reloadable;
                if is_changed {
                    *current = Arc::new(reload.reloadable);
                }
                is_changed
            });

            tracing::info!(changed, "config file reloaded");
            if !reload.needs_restart.is_empty() {
                let keys = reload.needs_restart.join(", ");
                tracing::warn!(keys, "restart required to apply these settings");
            }

            AuditEntry::ConfigFileReloaded {
                changed,
                egress: reloadable_config.borrow().egress.clone(),
            }
        }
        Err(error) => {
            tracing::error!(%error, "failed to reload the config file; keeping the current config");
            AuditEntry::ConfigFileRejected {
                message: error.to_string(),
            }
        }
    }
}

#[cfg(test)]
mod tests;
