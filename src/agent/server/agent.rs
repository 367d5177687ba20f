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
        Self::build_with_hooks(
            config,
            tracer,
            LogBuffer::default(),
            ProcessConditions::default(),
            None,
        )
    }

    /// Like [`Self::build`], with hooks for the binary. Gateways can read recent log lines from
    /// `log_buffer`. The agent keeps `conditions` up to date from the start, also while it waits to
    /// enroll. In a hot restart, `takeover` has this process's generation and what its predecessor
    /// has released.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::build`].
    pub fn build_with_hooks(
        config: AgentConfig,
        tracer: Tracer,
        log_buffer: LogBuffer,
        conditions: ProcessConditions,
        takeover: Option<(Generation, ReleasedState)>,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(build::build(
            config, tracer, log_buffer, conditions, takeover,
        ))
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
        let is_ready = |now: &ConditionSet| {
            !now.contains(ConditionKind::NotJoined) && !now.contains(ConditionKind::NoTunnel)
        };
        async move {
            if conditions.wait_for(is_ready).await.is_err() {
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
        let AgentHandover {
            group,
            sessions,
            tunnels,
            uplink,
            conditions,
            ..
        } = &handover;
        // Each of these ends earlier than the one before: at the exit, at a handover, and when a
        // drain starts.
        let serving = CancellationToken::new();
        let owning = serving.child_token();
        let dialing = owning.child_token();
        let tasks = TaskTracker::new();
        let as_owner = |stop: &CancellationToken, task| {
            handover
                .clone()
                .after_taking_over(stop.clone(), task)
                .boxed()
        };
        for task in [
            run_until(&serving, sessions.clone().enforce_rules()),
            run_until(&serving, handover.clone().follow_ca_revocations()),
            run_until(&serving, background.bandwidth.run()),
            background.vault_client.run(serving.clone()).boxed(),
            run_until(
                &owning,
                record_config_changes(
                    audit_log.clone(),
                    background.initial_config,
                    group.watch_view(),
                ),
            ),
            run_until(
                &owning,
                background.sealed_counters.save_changes(group.watch_view()),
            ),
            as_owner(&owning, run_until(&owning, background.pause.run())),
            handover
                .clone()
                .serve_peers(background.listener, owning.clone())
                .boxed(),
            run_until(
                &owning,
                background
                    .peer_paths
                    .report(group.watch_view(), conditions.clone()),
            ),
            run_until(
                &owning,
                record_lock_changes(background.locks, audit_log.clone(), config.data_dir.clone()),
            ),
            run_until(&owning, background.usage_monitor.run()),
            run_until(&owning, background.disk_monitor.run()),
            run_until(
                &owning,
                descriptors::report_exhaustion(conditions.clone(), ConditionKind::OutOfDescriptors),
            ),
            run_until(&owning, background.condition_task.run()),
            run_until(&owning, background.login_state.map(drop)),
            as_owner(&owning, run_until(&owning, background.renewal.run())),
            background
                .uplink
                .run(background.renewed, dialing.clone())
                .boxed(),
            as_owner(
                &dialing,
                handover
                    .clone()
                    .run_health_checks(background.health_checker, dialing.clone())
                    .boxed(),
            ),
            as_owner(&dialing, background.update.run(dialing.clone()).boxed()),
            as_owner(&dialing, run_until(&dialing, background.membership.run())),
            as_owner(&dialing, run_until(&dialing, background.declaration.run())),
        ] {
            tasks.spawn(task);
        }
        loop {
            tokio::select! {
                () = drain.cancelled() => break,
                () = stop.cancelled() => break,
                () = handover.wait_for_phase(|phase| phase == Phase::Lingering) => break,
                Some(()) = reload.recv() => {
                    let result = reload_config(&config, &reloadable_config);
                    let is_rejected = matches!(result, AuditEntry::ConfigFileRejected { .. });
                    conditions.set(ConditionKind::ConfigFileRejected, is_rejected.then_some(""));
                    audit_log.record(result);
                }
            }
        }
        let has_handed_over = *handover.phase.borrow() == Phase::Lingering;
        let mut leave_reason = None;
        if has_handed_over {
            owning.cancel();
            tokio::select! {
                () = linger(sessions) => {}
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
        let drain_timeout = reloadable_config.borrow().drain_timeout;
        let has_successor = || async {
            has_handed_over || {
                let peers = group.announce_shutdown().await;
                current_view(group).can_hand_over_to(&peers)
            }
        };
        let is_idle = || *sessions.watch_open_count().borrow() == 0;
        let replacement_is_blocked = || async {
            let Some(kubernetes) = &config.kubernetes else {
                return std::future::pending().await;
            };
            Box::pin(wait_until_drain_blocks_service(kubernetes, || {
                current_view(group)
            }))
            .await;
        };
        let deadline = tokio::select! {
            remaining = serve_until_replaceable(drain_timeout, has_successor, is_idle) => remaining,
            () = replacement_is_blocked() => Duration::ZERO,
            () = stop.cancelled() => Duration::ZERO,
        };
        conditions.raise(ConditionKind::ShuttingDown, "draining");
        dialing.cancel();
        sessions.start_draining();
        let mut terminated = 0;
        let mut cut_short = 0;
        if !stop.is_cancelled() {
            tracing::info!(timeout = %message_formatting::display_duration(deadline), sessions = *sessions.watch_open_count().borrow(), "draining");
            let finish = async {
                terminated = tunnels.drain(deadline, "agent is draining").await;
                // Received data may still be on its way to a target.
                sessions.wait_until_idle().await;
            };
            let yield_to_replacement = async {
                replacement_is_blocked().await;
                tracing::warn!("ending the drain early, because no other agent takes new sessions");
                tunnels.drain(Duration::ZERO, "agent is restarting").await
            };
            let finished = async {
                tokio::select! {
                    reset = yield_to_replacement => cut_short = reset,
                    () = finish => {}
                    () = sleep(deadline + timeouts.drain_grace_period) => {}
                    () = stop.cancelled() => {}
                }
            };
            // Transfer leadership while sessions drain, so that config changes do not have to wait,
            // and so that this member can still vote for its successor.
            let resigned = stop.run_until_cancelled(group.transfer_leadership());
            tokio::join!(finished, resigned);
        }
        let still_open = *sessions.watch_open_count().borrow();
        match terminated.max(cut_short).max(still_open) {
            0 => tracing::info!("shutting down without interrupting any sessions"),
            terminated => {
                tracing::warn!(
                    sessions = terminated,
                    "shutting down, terminating open sessions"
                );
                // Closing a tunnel discards queued frames. Let the resets go out first, so that
                // callers learn why.
                sleep(timeouts.reset_flush_delay).await;
            }
        }
        // Leave first, because the tunnels may carry the only path to the peers.
        if let Some(reason) = leave_reason {
            let is_revoked = uplink.borrow().revoked;
            stop.run_until_cancelled(Box::pin(decommission.run(reason, is_revoked)))
                .await;
        }
        tunnels.close(timeouts.tunnel_close).await;
        serving.cancel();
        tasks.close();
        let stopped = async {
            tasks.wait().await;
            group.shutdown().await;
        };
        if timeout(timeouts.tasks, stopped).await.is_err() {
            tracing::warn!("timed out waiting for background tasks to stop");
        }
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
