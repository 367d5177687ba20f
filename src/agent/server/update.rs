//! Managed updates: receives a release from a gateway, switches to it by hot restart, and keeps it
//! only if it stays healthy.
//!
//! ```text
//! old process:  receive ─▶ verify ─▶ save the trial ─▶ hot restart ──failed──▶ rolled back
//! new process:                                         healthy? ──yes──▶ save as current
//!                                                         └──no──▶ hot restart to the previous binary
//! ```
//! Only the hot restart that begins a trial runs the new binary. Every other start runs the current
//! release, so a crash, `kill -9` or a power loss rolls back without a write to the disk.
//!
//! The previous version is the control: if it is not healthy either, the release is not blamed.
//!
//! The gateway is not trusted. The agent runs only a newer version than its own, with a signature
//! from a key that the site has pinned.
//!
//! The group's feature level does not rise during a trial, because the previous version could then
//! no longer read the log.

use std::{
    collections::BTreeSet,
    io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use thiserror::Error;
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tracing::{info, warn};
use warren_agent_config::{AgentConfig, ReloadableConfig};
use warren_agent_records::audit_log::{AuditEntry, AuditLog};
use warren_agent_targets::probes::HealthReport;
use warren_api::{convert::update_state_to_proto, v1};
use warren_core::{
    condition::ConditionKind,
    group::{timing::Timing, view::GroupView},
    id::Name,
    message_formatting::error_chain,
    release::{
        self, MAX_BINARY_BYTES, Version,
        rollout::{AttemptReport, UpdateState},
    },
};
use warren_net::{block_in_place, conditions::ProcessConditions, offload};
use warren_tunnel::shaper::Shaper;

use crate::{system_usage::DiskSpace, timeouts::UpdateTimeouts};

mod release_dir;
mod signature;

use release_dir::{ReleaseDir, Trial, UpdateRecord};
pub use release_dir::{admit_release_start, find_current_release};
use signature::SignatureError;

/// The disk space that must remain for the Raft log and the audit log, in bytes.
const RESERVED_BYTES: u64 = 64 << 20;
/// How many times [`Timing::update_trial`] a release may take to pass its trial.
const TRIAL_PERIODS: u32 = 10;
/// Maximum length of a version, in bytes. It is written to the logs before anything is verified.
const MAX_VERSION_BYTES: usize = 64;

/// Asks the binary for a hot restart.
#[derive(Debug)]
pub struct RestartRequest {
    /// The release to try, or `None` for the usual binary.
    pub program: Option<PathBuf>,
    /// Takes the outcome of the update if the hot restart fails.
    pub failure: oneshot::Sender<UpdateOutcome>,
}

/// How an attempt to update has ended.
#[derive(Debug)]
pub struct UpdateOutcome {
    pub state: UpdateState,
    /// Empty if the release was installed.
    pub reason: String,
}

impl UpdateOutcome {
    fn new(state: UpdateState, reason: impl Into<String>) -> Self {
        Self {
            state,
            reason: reason.into(),
        }
    }

    fn interrupted(reason: impl Into<String>) -> Self {
        Self::new(UpdateState::Interrupted, reason)
    }
}

/// Why the agent did not run a release.
#[derive(Debug, Error)]
enum UpdateError {
    #[error("the agent takes no updates, because {0}")]
    Disabled(&'static str),
    #[error("the version is not newer than the one that the agent has installed")]
    NotNewer,
    #[error("the agent's config file is invalid, so no new process could start")]
    InvalidConfig,
    #[error("the binary is larger than announced, or than {} MiB", MAX_BINARY_BYTES >> 20)]
    TooLarge,
    #[error("the data directory needs {} MiB of free space", .0 >> 20)]
    DiskFull(u64),
    #[error("the part of the binary from an earlier attempt was damaged")]
    DamagedPart,
    #[error(transparent)]
    Signature(#[from] SignatureError),
    #[error("failed to save the release in the data directory")]
    Io(#[from] io::Error),
}

impl UpdateError {
    /// Returns how the attempt ends. Only an interrupted one is repeated.
    const fn state(&self) -> UpdateState {
        match self {
            Self::DamagedPart => UpdateState::Interrupted,
            // The site repairs these without telling the vendor. They are checked before the
            // transfer, so another attempt costs nothing.
            Self::InvalidConfig | Self::DiskFull(_) => UpdateState::Interrupted,
            _ => UpdateState::Refused,
        }
    }
}

/// A gateway's request.
#[derive(Debug)]
struct Offer {
    request: v1::InstallReleaseRequest,
    /// Takes the number of bytes that the agent still wants. Dropping it means none.
    reply: oneshot::Sender<u64>,
}

/// A binary that is arriving.
#[derive(Debug)]
struct Transfer {
    attempt: u64,
    version: Version,
    /// In bytes.
    remaining: u64,
    is_resumed: bool,
}

/// The Control service's handle to the [`UpdateTask`]. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Updates {
    offers: mpsc::Sender<Offer>,
    pub(crate) attempt: watch::Receiver<Option<AttemptReport>>,
    obstacle: Option<&'static str>,
}

/// Carries out one update at a time, while this process owns the data directory.
#[derive(Debug)]
pub(crate) struct UpdateTask {
    pub(crate) state: UpdateProgress,
    pub(crate) restarts: mpsc::Sender<RestartRequest>,
    pub(crate) config: watch::Receiver<Arc<ReloadableConfig>>,
    /// Reads the config file again, as the new process will.
    pub(crate) config_file: AgentConfig,
    /// The agent's inbound bandwidth limit.
    pub(crate) shaper: Arc<Shaper>,
    pub(crate) view: watch::Receiver<Arc<GroupView>>,
    pub(crate) health: watch::Receiver<HealthReport>,
    pub(crate) conditions: ProcessConditions,
    pub(crate) audit_log: AuditLog,
    pub(crate) timeouts: UpdateTimeouts,
}

/// The part of the [`UpdateTask`] that must exist before the agent opens its Raft log.
#[derive(Debug)]
pub(crate) struct UpdateProgress {
    dir: ReleaseDir,
    record: UpdateRecord,
    offers: mpsc::Receiver<Offer>,
    attempt: watch::Sender<Option<AttemptReport>>,
    obstacle: Option<&'static str>,
    is_successor: bool,
    /// Set while this process runs a release that has not passed its trial.
    pub(crate) is_on_trial: Arc<AtomicBool>,
}

impl UpdateProgress {
    /// Reads the state of updates. `obstacle` says why this installation cannot take any.
    pub(crate) fn load(
        data_dir: &std::path::Path,
        obstacle: Option<&'static str>,
        is_successor: bool,
    ) -> (Self, Updates) {
        let dir = ReleaseDir::new(data_dir);
        let record = dir.load().unwrap_or_else(|error| {
            warn!(%error, "failed to read the state of updates");
            UpdateRecord::default()
        });
        let is_on_trial = is_successor
            && record
                .trial
                .as_ref()
                .is_some_and(|trial| trial.version == release::own_version());

        let attempt = watch::Sender::new(record.attempt.clone());
        let (sender, offers) = mpsc::channel(1);
        let updates = Updates {
            offers: sender,
            attempt: attempt.subscribe(),
            obstacle,
        };

        let progress = Self {
            dir,
            record,
            offers,
            attempt,
            obstacle,
            is_successor,
            is_on_trial: Arc::new(is_on_trial.into()),
        };
        (progress, updates)
    }
}

fn disabled_reason(
    obstacle: Option<&'static str>,
    config: &ReloadableConfig,
) -> Option<&'static str> {
    let lacks_key = config.release_keys.is_empty();
    obstacle.or(lacks_key.then_some("its site has pinned no release key"))
}

impl Updates {
    /// Passes a gateway's request to the task. Returns how many bytes the task still wants.
    pub(crate) async fn offer(&self, request: v1::InstallReleaseRequest) -> Result<u64, Status> {
        let (reply, remaining) = oneshot::channel();
        self.offers
            .try_send(Offer { request, reply })
            .map_err(|_| Status::unavailable("another update is in progress"))?;
        Ok(remaining.await.unwrap_or(0))
    }

    pub(crate) fn report(&self, config: &ReloadableConfig) -> v1::UpdateReport {
        let reason = disabled_reason(self.obstacle, config);
        let mut report = v1::UpdateReport {
            version: release::version().to_owned(),
            disabled_reason: reason.unwrap_or_default().to_owned(),
            ..Default::default()
        };
        if let Some(attempt) = &*self.attempt.borrow() {
            report.attempt = attempt.id;
            report.set_state(update_state_to_proto(attempt.state));
            report.reason.clone_from(&attempt.reason);
        }
        report
    }
}

impl UpdateTask {
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let updating = async {
            self.state.dir.forget_failed_starts().await;
            match self.state.record.trial.clone() {
                Some(trial) if self.state.is_on_trial.load(Relaxed) => self.run_trial(trial).await,
                Some(trial) => self.close_earlier_trial(&trial).await,
                None => {}
            }
            self.serve_offers().await;
        };
        stop.run_until_cancelled(updating).await;

        if self.state.is_on_trial.load(Relaxed)
            && let Some(trial) = self.state.record.trial.clone()
            && trial.problem.is_none()
        {
            let reason = "the agent was stopped or reloaded during the trial";
            self.finish(&trial.version, UpdateOutcome::interrupted(reason))
                .await;
        }
    }

    async fn serve_offers(&mut self) {
        let mut transfer: Option<Transfer> = None;
        loop {
            let offer = timeout(self.timeouts.part, self.state.offers.recv()).await;
            let Offer { request, reply } = match offer {
                Ok(Some(offer)) => offer,
                Ok(None) => return,
                Err(_) => {
                    if let Some(Transfer { version, .. }) = transfer.take() {
                        let outcome = UpdateOutcome::interrupted("the transfer was interrupted");
                        self.finish(&version, outcome).await;
                    }
                    continue;
                }
            };

            // The gateway waits for the response, so this paces it.
            self.shaper.charge(request.data.len()).await;

            // Only the first part of a transfer names the version.
            let current = transfer.take_if(|transfer| transfer.attempt == request.attempt);
            transfer = if !request.version.is_empty() {
                self.begin_attempt(request).await
            } else if let Some(current) = current {
                self.continue_attempt(current, &request.data).await
            } else {
                continue;
            };

            let _ = reply.send(transfer.as_ref().map_or(0, |transfer| transfer.remaining));
        }
    }

    /// Returns `None` if the agent refuses the release.
    async fn begin_attempt(&mut self, first: v1::InstallReleaseRequest) -> Option<Transfer> {
        if first.version.len() > MAX_VERSION_BYTES {
            return None;
        }
        let version: Version = first.version.parse().ok()?;

        let attempt = AttemptReport {
            id: first.attempt,
            state: UpdateState::InProgress,
            reason: String::new(),
        };
        self.state.record.attempt = Some(attempt.clone());
        self.state.attempt.send_replace(Some(attempt));

        match self.open_transfer(&version, first).await {
            Ok(transfer) => Some(transfer),
            Err(error) => {
                self.fail(&version, &error).await;
                None
            }
        }
    }

    /// Saves a part, or starts the trial if `data` is empty. Returns `None` if the attempt has ended.
    async fn continue_attempt(&mut self, mut transfer: Transfer, data: &[u8]) -> Option<Transfer> {
        if data.is_empty() {
            if let Err(error) = self.install(&transfer).await {
                self.fail(&transfer.version, &error).await;
            }
            return None;
        }

        if let Err(error) = self.save_part(&mut transfer, data).await {
            self.fail(&transfer.version, &error).await;
            return None;
        }
        Some(transfer)
    }

    async fn open_transfer(
        &self,
        version: &Version,
        first: v1::InstallReleaseRequest,
    ) -> Result<Transfer, UpdateError> {
        let config = self.config.borrow().clone();
        if let Some(reason) = disabled_reason(self.state.obstacle, &config) {
            return Err(UpdateError::Disabled(reason));
        }

        // This process is older than the current release if that one has failed to start.
        let is_downgrade = self.state.record.current.as_ref() > Some(version);
        if is_downgrade || version.cmp_precedence(&release::own_version()).is_le() {
            return Err(UpdateError::NotNewer);
        }
        if block_in_place!(self.config_file.reload()).is_err() {
            return Err(UpdateError::InvalidConfig);
        }
        if first.size > MAX_BINARY_BYTES {
            return Err(UpdateError::TooLarge);
        }
        signature::check_claims(&config.release_keys, version, &first.signature)?;

        self.remove_unused_releases(Some(version)).await;
        let dir = self.state.dir.clone();
        let saved = dir.resume(version, &first.signature).await?;

        let remaining = first.size.saturating_sub(saved);
        let needed = remaining + RESERVED_BYTES;
        let space = offload!(DiskSpace::of(dir.data_dir())).await;
        if space.is_some_and(|space| space.available_bytes < needed) {
            return Err(UpdateError::DiskFull(needed));
        }

        Ok(Transfer {
            attempt: first.attempt,
            version: version.clone(),
            remaining,
            is_resumed: saved > 0,
        })
    }

    async fn save_part(&self, transfer: &mut Transfer, data: &[u8]) -> Result<(), UpdateError> {
        let remaining = transfer.remaining.checked_sub(data.len() as u64);
        transfer.remaining = remaining.ok_or(UpdateError::TooLarge)?;
        Ok(self.state.dir.append(&transfer.version, data).await?)
    }

    /// Verifies the binary and starts its trial. Returns only if this process stays in charge.
    async fn install(&mut self, transfer: &Transfer) -> Result<(), UpdateError> {
        let dir = self.state.dir.clone();
        let version = transfer.version.clone();
        let config = self.config.borrow().clone();
        let program = match offload!(dir.accept(&version, &config.release_keys)).await {
            Err(SignatureError::Mismatch) if transfer.is_resumed => {
                return Err(UpdateError::DamagedPart);
            }
            accepted => accepted?,
        };

        let trial = Trial {
            version: transfer.version.clone(),
            passing: self.health.borrow().passing_resources(),
            problem: None,
        };
        self.state.record.trial = Some(trial.clone());
        self.state.dir.save(self.state.record.clone()).await?;
        self.log(&trial.version, UpdateState::InProgress, "");

        let mut outcome = self.restart(Some(program)).await;
        if outcome.state == UpdateState::RolledBack {
            outcome = self.judge_rollback(&trial, outcome.reason).await;
        }

        self.finish(&trial.version, outcome).await;
        Ok(())
    }

    /// Keeps this release once it has been healthy for long enough. Otherwise, never returns.
    async fn run_trial(&mut self, trial: Trial) {
        let period = Timing::current().update_trial;
        let _watchdog = exit_unless_dropped_within(period * TRIAL_PERIODS + self.timeouts.rollback);

        if let Err(problem) = self.keep_once_healthy(&trial, period).await {
            self.roll_back(trial, problem, period).await;
        }
    }

    /// Makes this release the current one once it has been healthy for `period`. Fails with the
    /// problem that it still has at the end of the trial.
    async fn keep_once_healthy(&mut self, trial: &Trial, period: Duration) -> Result<(), String> {
        let deadline = Instant::now() + period * TRIAL_PERIODS;
        let mut healthy_since = Instant::now();

        loop {
            sleep(period / 10).await;
            let mut problem = self.find_problem(&trial.passing);
            if problem.is_none() && healthy_since.elapsed() >= period {
                let mut record = self.state.record.ended(UpdateState::Installed, "");
                record.current = Some(trial.version.clone());
                match self.state.dir.save(record.clone()).await {
                    Ok(()) => {
                        self.state.is_on_trial.store(false, Relaxed);
                        self.publish(&trial.version, record).await;
                        return Ok(());
                    }
                    Err(error) => problem = Some(error_chain(&UpdateError::Io(error))),
                }
            }

            match problem {
                Some(problem) if Instant::now() >= deadline => return Err(problem),
                Some(_) => healthy_since = Instant::now(),
                None => {}
            }
        }
    }

    /// Requests hot restarts to the previous binary until one succeeds. Never returns.
    async fn roll_back(&mut self, mut trial: Trial, problem: String, period: Duration) {
        warn!(problem, "the release is not healthy, rolling back");
        trial.problem = Some(problem);
        self.state.record.trial = Some(trial);

        // Keep trying, because the watchdog would reset every session.
        loop {
            // The rollback does not depend on this.
            drop(self.state.dir.save(self.state.record.clone()).await);
            self.restart(None).await;
            sleep(period / 3).await;
        }
    }

    /// Describes what is wrong with the agent. `passing` has the resources that worked before the
    /// update.
    fn find_problem(&self, passing: &BTreeSet<Name>) -> Option<String> {
        let conditions = self.conditions.current();
        if !self.has_checked(passing) {
            return Some("it has not checked its resources".to_owned());
        }
        if !self.view.borrow().quorum {
            return Some("its group has no quorum".to_owned());
        }

        let fault = conditions.iter().find(|condition| {
            condition.kind.stops_service() || condition.kind == ConditionKind::RaftStopped
        });
        if let Some(fault) = fault {
            return Some(fault.to_string());
        }

        let failing = self.health.borrow().failing_resources();
        let name = failing.intersection(passing).next()?;
        Some(format!("resource {name} now fails its health check"))
    }

    fn has_checked(&self, resources: &BTreeSet<Name>) -> bool {
        resources.is_empty() || self.health.borrow().progress.revision > 0
    }

    /// In the previous version, decides whether the release is to blame for its failed trial. It
    /// does not wait for a problem to pass, because the site may have fixed it by then.
    async fn judge_rollback(&self, trial: &Trial, reason: String) -> UpdateOutcome {
        let period = Timing::current().update_trial;
        let deadline = Instant::now() + period * TRIAL_PERIODS;
        // A hot restart may be followed by an election.
        sleep(period / 3).await;
        while !self.has_checked(&trial.passing) && Instant::now() < deadline {
            sleep(period / 10).await;
        }

        let Some(problem) = self.find_problem(&trial.passing) else {
            return UpdateOutcome::new(UpdateState::RolledBack, reason);
        };
        UpdateOutcome::interrupted(format!(
            "the previous version is not healthy either: {problem}"
        ))
    }

    /// Reports a trial that another process has left unfinished.
    async fn close_earlier_trial(&mut self, trial: &Trial) {
        let outcome = match &trial.problem {
            // An admin has installed the version meanwhile.
            _ if trial.version <= release::own_version() => {
                UpdateOutcome::new(UpdateState::Installed, "")
            }
            Some(problem) => {
                self.judge_rollback(trial, format!("not healthy: {problem}"))
                    .await
            }
            None if self.state.is_successor => {
                let reason =
                    "the agent was reloaded during the trial, or could not write to its disk";
                UpdateOutcome::interrupted(reason)
            }
            None => {
                let reason = "the agent crashed or was killed during the trial of the release";
                UpdateOutcome::new(UpdateState::RolledBack, reason)
            }
        };

        self.finish(&trial.version, outcome).await;
    }

    /// Returns only if the hot restart fails.
    async fn restart(&self, program: Option<PathBuf>) -> UpdateOutcome {
        let (failure, failed) = oneshot::channel();
        drop(
            self.restarts
                .send(RestartRequest { program, failure })
                .await,
        );
        match failed.await {
            Ok(failure) => failure,
            Err(_) => std::future::pending().await,
        }
    }

    async fn fail(&mut self, version: &Version, error: &UpdateError) {
        let outcome = UpdateOutcome::new(error.state(), error_chain(error));
        self.finish(version, outcome).await;
    }

    async fn finish(&mut self, version: &Version, outcome: UpdateOutcome) {
        let record = self.state.record.ended(outcome.state, &outcome.reason);
        if self.state.record.trial.is_some()
            && let Err(error) = self.state.dir.save(record.clone()).await
        {
            warn!(%error, "failed to save the result of the update");
        }
        self.publish(version, record).await;
    }

    async fn publish(&mut self, version: &Version, record: UpdateRecord) {
        self.state.record = record;
        let attempt = self.state.record.attempt.clone();
        self.state.attempt.send_replace(attempt.clone());
        if let Some(attempt) = attempt {
            self.log(version, attempt.state, &attempt.reason);
            let will_resume = attempt.state == UpdateState::Interrupted;
            self.remove_unused_releases(will_resume.then_some(version))
                .await;
        }
    }

    fn log(&self, version: &Version, state: UpdateState, reason: &str) {
        match state {
            UpdateState::InProgress => info!(%version, "release verified, starting its trial"),
            UpdateState::Installed => info!(%version, "update installed"),
            _ => warn!(%version, result = state.into_str(), reason, "update failed"),
        }
        self.audit_log.record(AuditEntry::Update {
            version: version.clone(),
            state,
            reason: reason.to_owned(),
        });
    }

    async fn remove_unused_releases(&self, next: Option<&Version>) {
        let dir = self.state.dir.clone();
        let kept = self.state.record.current.iter().chain(next);
        let kept: Vec<_> = kept.map(ToString::to_string).collect();
        offload!(dir.remove_all_but(&kept)).await;
    }
}

/// Makes the process exit after `limit`, so that systemd starts the previous binary. It uses a
/// thread, because a faulty release may block its runtime.
fn exit_unless_dropped_within(limit: Duration) -> impl Sized {
    let (guard, dropped) = std::sync::mpsc::channel::<()>();
    std::thread::spawn(move || {
        if dropped.recv_timeout(limit) == Err(std::sync::mpsc::RecvTimeoutError::Timeout) {
            tracing::error!("the release has neither passed its trial nor rolled back, exiting");
            std::process::abort();
        }
    });
    guard
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untrusted_release_is_not_tried_again() {
        for error in [UpdateError::NotNewer, SignatureError::Mismatch.into()] {
            assert_eq!(error.state(), UpdateState::Refused, "{error}");
        }
    }

    #[test]
    fn release_is_tried_again_after_a_problem_at_the_site() {
        for error in [UpdateError::InvalidConfig, UpdateError::DiskFull(0)] {
            assert_eq!(error.state(), UpdateState::Interrupted, "{error}");
        }
    }
}
