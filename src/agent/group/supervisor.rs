//! Runs the local member, and restarts it when it fails or when its log must be rewritten.
//!
//! ```text
//!    ┌──────────────── back off ◀── failed: panic, disk error
//!    ▼                                 │
//! open the log ─▶ run the member ──────┤
//!    ▲                                 │
//!    └── rewrite the log ◀── epoch grant, superseded, diverged
//! ```
//! The view outlives each member, so sessions are served from the last config throughout. A rewrite
//! is one transaction, and its cause is detected again if it fails, so a crash at any point is
//! harmless.

use std::{
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use futures_util::FutureExt;
use openraft::{Config, SnapshotPolicy, async_runtime::WatchReceiver};
use tokio::{
    sync::{Mutex, Semaphore, watch},
    task::JoinSet,
    time::{Instant, sleep, timeout, timeout_at},
};
use tokio_util::sync::CancellationToken;
use warren_core::{
    group::{
        epoch_grant::{GrantReason, SignedGrant},
        state::GroupState,
        timing::{Timing, millis},
    },
    limits::backoff::Backoff,
    message_formatting::error_chain,
};
use warren_net::tick::sleep_until_tick;

use crate::{
    error::{BoxError, OpenLogError},
    local_member_state::{
        CurrentMember, ElectionTimer, LocalMember, MAX_PROPOSALS, MemberContext, Raft,
    },
    membership::{autopilot, join, recover},
    metrics::count_repair,
    network::PeerNetwork,
    options::{Options, RaftTiming, Tuning},
    peer::{pool::PeerPool, table::PeerTable},
    raft::types::{RaftMembership, RaftNode},
    store::{LogLocation, LogWriter, RaftStore, STALL_TIMEOUT, STALLED_MESSAGE},
    tasks::{election_timer, metadata_persistence, ping, view_publisher::ViewPublisher},
    timeouts::{MemberTimeouts, SupervisorTimeouts},
    trust::{persisted_gateway_trust::PersistedTrust, rpc_epoch_fence::NO_EPOCH},
};

/// Timeout for sending a whole snapshot, in milliseconds.
const SNAPSHOT_TIMEOUT_MS: u64 = 60_000;
/// A member that crashes this often without reaching a stable uptime is in a crash loop.
const CRASH_LOOP_THRESHOLD: u32 = 3;
/// Why Raft does not run on a suspended member.
const SUSPENDED_MESSAGE: &str = "another process holds this agent's identity";

/// Owns the local member.
#[derive(Debug)]
pub(crate) struct Supervisor {
    pub(crate) options: Options,
    pub(crate) tuning: Tuning,
    pub(crate) location: LogLocation,
    pub(crate) pool: Arc<PeerPool>,
    pub(crate) context: Arc<MemberContext>,
    pub(crate) view: ViewPublisher,
    pub(crate) current: watch::Sender<CurrentMember>,
    pub(crate) shutdown: CancellationToken,
    pub(crate) timeouts: SupervisorTimeouts,
}

/// A member with its background tasks.
#[derive(Debug)]
pub(crate) struct RunningMember {
    member: Arc<LocalMember>,
    writer: LogWriter,
    tasks: JoinSet<()>,
}

/// Why a member must stop.
#[derive(Debug)]
enum StopReason {
    Shutdown,
    Failed(String),
    /// The leader sent data from a newer version, so restarting would not help.
    NeedsUpgrade(String),
    /// Another process holds this member's identity.
    Suspended,
    /// The log is wanted for this process's successor.
    Released,
    Rewrite(LogRewrite),
}

/// A change to the log that can only be made while Raft is stopped.
#[derive(Debug)]
enum LogRewrite {
    /// Continue as the only voter.
    StartEpoch(SignedGrant),
    /// The group has moved on to this epoch.
    Superseded(u64),
    /// The committed entries contradict those of the leader of this term.
    Diverged(u64),
}

/// Decides how long to wait before each restart, and logs each new cause of failure once.
#[derive(Debug)]
struct RestartPolicy {
    backoff: Backoff,
    /// The number of failures since the member last reached a stable uptime.
    crashes: u32,
    logged_failure: Option<String>,
}

impl RestartPolicy {
    const fn new() -> Self {
        Self {
            backoff: Backoff::STANDARD,
            crashes: 0,
            logged_failure: None,
        }
    }

    fn record_start(&mut self) {
        if self.logged_failure.take().is_some() {
            count_repair("restart");
            tracing::info!("Raft restarted");
        }
    }

    /// Records that a member has stopped, and returns the minimum delay if it has failed.
    fn record_stop(
        &mut self,
        uptime: Duration,
        reason: &StopReason,
        timeouts: &SupervisorTimeouts,
    ) -> Duration {
        if uptime >= timeouts.stable_uptime {
            self.backoff.record_uptime(uptime);
            self.crashes = 0;
        }
        if matches!(reason, StopReason::Failed(_)) {
            self.crashes = self.crashes.saturating_add(1);
        }

        // Each restart resets the gateway's timer for a tie-break, so stay down for longer.
        if self.crashes >= CRASH_LOOP_THRESHOLD {
            return 2 * Timing::current().grant_delay;
        }
        timeouts.min_restart_delay
    }

    /// Logs `cause` if it is new, and returns the backoff to add to the minimum delay.
    fn record_failure(&mut self, cause: String) -> Duration {
        if self.logged_failure.as_ref() != Some(&cause) {
            tracing::error!(
                error = cause,
                "Raft stopped, serving the last known config and retrying"
            );
        }

        self.logged_failure = Some(cause);
        self.backoff.next_delay(rand::random())
    }
}

impl Supervisor {
    /// Starts the first member. If the disk is unusable, publishes what can be read from it and
    /// returns the cause as the inner error.
    ///
    /// # Errors
    ///
    /// Fails if retrying cannot help.
    pub(crate) async fn start(&mut self) -> Result<Result<RunningMember, String>, OpenLogError> {
        let error = match self.start_member().await {
            Ok(running) => return Ok(Ok(running)),
            Err(error) if error.is_permanent() => return Err(error),
            Err(error) => error_chain(&error),
        };

        let group = self.options.group;
        let me = self.options.me;
        match self
            .location
            .run_blocking(move |location| location.read_only(group, me))
            .await
        {
            Ok(stored) => {
                self.context.trust.restore(&stored.trust);
                self.context.fallback.lock().clone_from(&stored.fallback);
                self.view.publish_stored(&stored);
            }
            Err(error) if error.is_permanent() => return Err(error),
            Err(error) => tracing::warn!(error = error_chain(&error), "no saved config to serve"),
        }

        self.publish_stopped(Some(&error));
        Ok(Err(error))
    }

    /// Keeps a member running until shutdown. `started` is the result of [`Self::start`].
    pub(crate) async fn run(mut self, mut started: Result<RunningMember, String>) {
        let mut restarts = RestartPolicy::new();
        let log_lock = self.context.log_lock.clone();
        let mut log_guard = log_lock.lock().await;

        loop {
            let (reason, min_delay) = match started {
                Ok(running) => {
                    restarts.record_start();
                    let since = Instant::now();
                    let reason = self.supervise(running).await;
                    let min_delay = restarts.record_stop(since.elapsed(), &reason, &self.timeouts);
                    (reason, min_delay)
                }
                Err(cause) => (StopReason::Failed(cause), self.timeouts.min_restart_delay),
            };

            let failure = match reason {
                StopReason::Shutdown => return,
                StopReason::NeedsUpgrade(cause) => {
                    tracing::error!(error = cause, "Raft stopped, serving the last known config");
                    drop(log_guard);
                    return self.shutdown.cancelled().await;
                }
                StopReason::Suspended | StopReason::Released => None,
                StopReason::Failed(cause) => Some(cause),
                StopReason::Rewrite(rewrite) => {
                    let result = self.rewrite_log_reporting_stall(rewrite).await;
                    result.err().map(|error| error_chain(&error))
                }
            };

            drop(log_guard);
            if *self.context.suspended.borrow() {
                self.wait_until_resumed().await;
            }

            if let Some(cause) = failure {
                self.publish_stopped(Some(&cause));
                let delay = min_delay + restarts.record_failure(cause);
                self.shutdown.run_until_cancelled(sleep(delay)).await;
            }

            let Some(guard) = self.shutdown.run_until_cancelled(log_lock.lock()).await else {
                return;
            };
            log_guard = guard;
            started = self
                .start_member()
                .await
                .map_err(|error| error_chain(&error));
        }
    }

    /// Returns once the member is no longer suspended, or at shutdown.
    async fn wait_until_resumed(&self) {
        tracing::warn!("Raft suspended because {SUSPENDED_MESSAGE}");
        let mut suspended = self.context.suspended.subscribe();
        let resumed = async {
            suspended
                .wait_for(|is_suspended| !is_suspended)
                .await
                .is_ok()
        };
        if self.shutdown.run_until_cancelled(resumed).await.is_some() {
            tracing::info!("resuming Raft");
        }
    }

    /// Publishes the member's view until the member must stop, then stops it.
    async fn supervise(&mut self, mut running: RunningMember) -> StopReason {
        let member = running.member.clone();
        let mut metrics = member.raft.metrics();
        let mut applied = member.applied_state.clone();
        let mut config = self.context.config.subscribe();

        let reason = loop {
            drop(metrics.borrow_and_update());
            applied.mark_unchanged();
            if *self.context.suspended.borrow() {
                break StopReason::Suspended;
            }
            if self.context.is_log_wanted.load(SeqCst) {
                break StopReason::Released;
            }
            if let Some(reason) = running
                .failure()
                .or_else(|| self.take_needed_rewrite(&member))
            {
                break reason;
            }

            let revision = member.state().revision;
            let next_update = Instant::now() + self.timeouts.min_update_interval;
            self.publish_voters(&member);
            self.view.publish_running(&member);
            switch_heartbeats(&member);
            compact_log(&member).await;

            tokio::select! {
                () = self.shutdown.cancelled() => break StopReason::Shutdown,
                // An error means that the Raft task has exited, which the next iteration detects.
                _ = metrics.changed() => {}
                _ = applied.changed() => {}
                _ = config.changed() => continue,
                () = sleep_until_tick(self.timeouts.refresh_interval) => continue,
            }

            // An API request is waiting for the report of a new config, so that is not delayed.
            if Instant::now() < next_update {
                let has_new_config = applied.wait_for(|applied| applied.state.revision != revision);
                drop(timeout_at(next_update, has_new_config).await);
            }
        };

        match &reason {
            StopReason::Shutdown => drop(self.current.send_replace(Err("shutting down".into()))),
            StopReason::Failed(cause) | StopReason::NeedsUpgrade(cause) => {
                self.publish_stopped(Some(cause))
            }
            StopReason::Suspended => self.publish_stopped(Some(SUSPENDED_MESSAGE)),
            // A rewrite is no failure, but it does not repair a disk that has failed.
            StopReason::Rewrite(_) => self.publish_stopped(member.log.write_failure().as_deref()),
            // The view stays as it is. A gateway would take the pause for a lost quorum, and start
            // a recovery.
            StopReason::Released => drop(self.current.send_replace(Err("restarting".into()))),
        }

        running.stop(self.timeouts.stop).await;
        reason
    }

    /// Returns the rewrite that is due, if any. Consumes a pending epoch grant, even to decline it.
    fn take_needed_rewrite(&self, member: &LocalMember) -> Option<StopReason> {
        let trust = &self.context.trust;
        let epoch = member.log.identity().epoch;
        if let Some(grant) = trust.take_pending_grant(epoch) {
            // The quorum may have returned while the grant was on its way.
            let is_working = member.has_quorum() && member.membership().voters.len() > 1;
            if grant.reason != GrantReason::QuorumLost
                || !is_working
                || trust.is_epoch_outdated(epoch)
            {
                return Some(StopReason::Rewrite(LogRewrite::StartEpoch(grant)));
            }

            count_repair("grant_declined");
            tracing::warn!(
                epoch = grant.epoch,
                "declined an epoch grant because the group has quorum"
            );
        }

        // A member without a log adopts whichever epoch it joins.
        if let Some(later) = trust.confirmed_epoch()
            && epoch != NO_EPOCH
            && later > epoch
        {
            return Some(StopReason::Rewrite(LogRewrite::Superseded(later)));
        }

        let term = *member.diverged_in_term.get()?;
        Some(StopReason::Rewrite(LogRewrite::Diverged(term)))
    }

    /// Rewrites the log, and publishes a failure in the meantime if the disk stalls.
    async fn rewrite_log_reporting_stall(&self, rewrite: LogRewrite) -> Result<(), OpenLogError> {
        let mut rewriting = Box::pin(self.rewrite_log(rewrite));
        if let Ok(result) = timeout(STALL_TIMEOUT, &mut rewriting).await {
            return result;
        }

        self.publish_stopped(Some(STALLED_MESSAGE));
        rewriting.await
    }

    async fn rewrite_log(&self, rewrite: LogRewrite) -> Result<(), OpenLogError> {
        let group = self.options.group;
        let me = self.options.me;
        let served = self.view.current().state.clone();
        let trust = self.context.trust.persisted();
        let location = &self.location;

        match rewrite {
            LogRewrite::StartEpoch(signed) => return self.start_epoch(signed, trust).await,
            LogRewrite::Superseded(epoch) => {
                tracing::warn!(
                    epoch,
                    "group continued without this agent, rejoining with a new Raft log"
                );
                location
                    .run_blocking(move |disk| {
                        disk.open_offline(group, me)?.discard(&served, &trust)
                    })
                    .await?;
                count_repair("superseded");
            }
            LogRewrite::Diverged(term) => {
                tracing::warn!(
                    term,
                    "committed Raft log differs from the leader's, copying the leader's log"
                );
                location
                    .run_blocking(move |disk| {
                        disk.open_offline(group, me)?
                            .delete_entries(term, &served, &trust)
                    })
                    .await?;
                count_repair("diverged_log");
            }
        }
        Ok(())
    }

    async fn start_epoch(
        &self,
        grant: SignedGrant,
        trust: PersistedTrust,
    ) -> Result<(), OpenLogError> {
        let Options { group, me, .. } = self.options;
        let epoch = grant.epoch;
        let name = self.options.name.clone();
        let address = self.context.address.lock().clone();
        let fallback = self.context.fallback.lock().clone();
        let trust = PersistedTrust {
            started_grant: Some(grant.clone()),
            ..trust
        };

        self.location
            .run_blocking(move |disk| {
                let log = disk.open_offline(group, me)?;
                let node = RaftNode {
                    address,
                    name,
                    log_id: log.stored.identity.log_id,
                };
                recover::continue_alone(log, epoch, (me, node), fallback, &trust)
            })
            .await?;

        count_repair("epoch_started");
        tracing::warn!(
            epoch,
            reason = grant.reason.into_str(),
            "started a new epoch as the only voter"
        );
        Ok(())
    }

    async fn start_member(&mut self) -> Result<RunningMember, OpenLogError> {
        let group = self.options.group;
        let me = self.options.me;
        let opened = self
            .location
            .run_blocking(move |disk| disk.open_or_replace(group, me))
            .await?;
        let RaftStore {
            log,
            state_machine,
            writer,
            fallback,
        } = opened;

        let trust = self.context.trust.clone();
        trust.restore(&log.persisted_trust());
        self.restore_fallback(fallback);

        let applied_state = state_machine.watch();
        let timing = self.options.profile.timing();
        let network = PeerNetwork {
            pool: self.pool.clone(),
            log: log.clone(),
            trust: trust.clone(),
            me,
            timing,
        };
        let start_raft = async {
            let config = raft_config(&self.options, timing, self.tuning).validate()?;
            let raft = Raft::new(
                me.number(),
                Arc::new(config),
                network,
                log.clone(),
                state_machine,
            )
            .await?;
            // Once this returns, the Raft task is running and its metrics reflect the log.
            raft.is_initialized().await?;
            Ok::<_, BoxError>(raft)
        };
        let raft = match Box::pin(start_raft).await {
            Ok(raft) => raft,
            Err(source) => {
                writer.close().await;
                return Err(OpenLogError::Start { source });
            }
        };

        let member = Arc::new(LocalMember {
            options: self.options.clone(),
            context: self.context.clone(),
            timing,
            tuning: self.tuning,
            raft,
            log,
            applied_state,
            pool: self.pool.clone(),
            election_timer: ElectionTimer::new(Instant::now()),
            peers: PeerTable::default(),
            trust,
            membership_lock: Mutex::new(()),
            proposal_permits: Semaphore::new(MAX_PROPOSALS),
            snapshot_permits: Semaphore::new(1),
            diverged_in_term: std::sync::OnceLock::new(),
            stop: CancellationToken::new(),
            timeouts: MemberTimeouts::DEFAULT,
        });

        let tasks = Self::spawn_member_tasks(&member);

        // Publish the view last, so that the member is available once the view reports it.
        self.publish_voters(&member);
        drop(self.current.send_replace(Ok(member.clone())));
        self.view.publish_running(&member);
        Ok(RunningMember {
            member,
            writer,
            tasks,
        })
    }

    /// Sets the state that is served until the log has caught up, preferring the `stored` one.
    fn restore_fallback(&self, stored: Option<Arc<GroupState>>) {
        // If the file was deleted or replaced under a running agent, the last view is still worth
        // serving.
        let served = self.view.current();
        let has_served = served.applied > 0 || self.context.fallback.lock().is_some();
        let fallback = match stored {
            None if has_served => Some(served.state.clone()),
            stored => stored,
        };
        *self.context.fallback.lock() = fallback;
    }

    /// Starts the tasks that run until `member` stops.
    fn spawn_member_tasks(member: &Arc<LocalMember>) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        for task in [
            election_timer::run(member.clone()).boxed(),
            ping::run(member.clone()).boxed(),
            ping::confirm_later_epoch(member.clone()).boxed(),
            autopilot::run(member.clone()).boxed(),
            join::announce_while_cut_off(member.clone()).boxed(),
            metadata_persistence::run(member.clone()).boxed(),
        ] {
            tasks.spawn(task);
        }
        tasks
    }

    fn publish_voters(&self, member: &LocalMember) {
        let RaftMembership { voters, .. } = member.membership();
        self.context.trust.set_local_voters(voters);
    }

    fn publish_stopped(&self, failure: Option<&str>) {
        drop(
            self.current
                .send_replace(Err(failure.unwrap_or("restarting").into())),
        );
        self.view.publish_stopped(failure);
    }
}

impl RunningMember {
    /// Returns why the member can no longer run, if it cannot. A full disk only pauses it.
    fn failure(&mut self) -> Option<StopReason> {
        if let Some(error) = self.writer.fatal_error() {
            let cause = error_chain(&*error);
            return Some(if error.needs_upgrade() {
                StopReason::NeedsUpgrade(cause)
            } else {
                StopReason::Failed(cause)
            });
        }

        let mut metrics = self.member.raft.metrics();
        let fatal = metrics
            .borrow_and_update()
            .running_state
            .as_ref()
            .err()
            .map(ToString::to_string);
        // A panic drops the sender without updating the metrics.
        let has_panicked = matches!(metrics.changed().now_or_never(), Some(Err(_)))
            || std::iter::from_fn(|| self.tasks.try_join_next()).any(|task| task.is_err());

        match fatal {
            Some(cause) => Some(StopReason::Failed(cause)),
            None if has_panicked => Some(StopReason::Failed("a Raft task panicked".to_owned())),
            None => None,
        }
    }

    /// Stops Raft and closes the log, so that it can be opened again.
    async fn stop(mut self, stop_timeout: Duration) {
        self.member.stop.cancel();
        // Raft cannot stop while it waits for a write to a full disk.
        self.writer.stop_waiting_for_space();
        if timeout(stop_timeout, self.member.raft.shutdown())
            .await
            .is_err()
        {
            tracing::warn!("timed out stopping Raft");
        }
        self.tasks.shutdown().await;
        if timeout(stop_timeout, self.writer.close()).await.is_err() {
            tracing::warn!("timed out closing the Raft log");
        }
    }
}

/// Stops Raft's heartbeat timer while there is nobody to send heartbeats to.
fn switch_heartbeats(member: &LocalMember) {
    let config = member.raft.runtime_config();
    let has_peers = !member.is_alone();
    if config.is_heartbeat_enabled() != has_peers {
        config.heartbeat(has_peers);
    }
}

/// Purges the log, and takes a snapshot when it is too large. openraft counts only entries, and one
/// entry can hold a whole config.
async fn compact_log(member: &LocalMember) {
    let applied = member
        .applied_state
        .borrow()
        .applied
        .map_or(0, |id| id.index);
    let in_snapshot = member
        .raft
        .metrics()
        .borrow_watched()
        .snapshot
        .map(|id| id.index);
    let purged = member
        .raft
        .metrics()
        .borrow_watched()
        .purged
        .map(|id| id.index);

    let by_size = member.log.purge_point(applied, member.tuning.max_log_bytes);
    let by_count = in_snapshot.and_then(|index| index.checked_sub(member.tuning.retained_entries));

    // These calls only queue a command, and fail only after Raft has stopped, which the supervisor
    // detects.
    if let Some(index) = by_size.max(by_count).min(in_snapshot)
        && Some(index) > purged
    {
        drop(member.raft.trigger().purge_log(index).await);
    }
    if by_size > in_snapshot {
        drop(member.raft.trigger().snapshot().await);
    }
}

fn raft_config(options: &Options, timing: RaftTiming, tuning: Tuning) -> Config {
    Config {
        cluster_name: options.group.to_string(),
        heartbeat_interval: millis(timing.heartbeat),
        election_timeout_min: millis(timing.election_min),
        election_timeout_max: millis(timing.election_max),
        install_snapshot_timeout: SNAPSHOT_TIMEOUT_MS,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(tuning.snapshot_interval.max(1)),
        // `compact_log` purges. openraft's own policy does not expect a purge that is ahead of it.
        max_in_snapshot_log_to_keep: u64::MAX,
        // The `election_timer` module starts elections.
        enable_elect: false,
        enable_pre_vote: Some(true),
        // A former leader must not campaign at startup, because its log may be a backup or a copy.
        enable_leader_restore: Some(false),
        // A follower that was restored from a backup gets the entries again.
        allow_log_reversion: Some(true),
        ..Config::default()
    }
}
