//! Carries out the [`Rollout`]: sends releases to agents, and records what they report.
//!
//! Every gateway runs this task for the agents that are connected to it. An attempt is in the store
//! before its binary is sent, and any gateway can record its outcome, so no gateway has to stay up.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    path::PathBuf,
    sync::Arc,
};

use rand::seq::IteratorRandom;
use tokio::{
    task::JoinSet,
    time::{Instant, timeout},
};
use tracing::{info, warn};
use warren_api::{convert::attempt_report_from_proto, v1};
use warren_core::{
    group::timing::Timing,
    id::{AgentId, GroupId, Tenant},
    release::{
        BinaryName, Version,
        rollout::{Attempt, Rollout, UpdateState},
    },
};
use warren_fleet::{
    metrics::count_agent_updates,
    registry::{ChangedGroups, GroupObservation, Registry},
};
use warren_net::sampled;
use warren_store::{
    Changes, Store, StoreError, Table,
    audit_writer::{Actor, group_entry},
    clock::now_ms,
};

use super::{
    Releases,
    release_transfer::{ReleaseTransfer, TransferError},
};
use crate::timeouts::RolloutTimeouts;

/// The key of the rollout in the store's settings.
const SETTING: &str = "rollout";
/// What stands for the setting before the first rollout.
const NO_ROLLOUT_JSON: &str = "{}";
/// Maximum number of groups in which one round tries to start an update.
const MAX_GROUPS_PER_ROUND: usize = 100;
/// Maximum length of the reason for a failure in the log and the audit log.
const MAX_REASON_BYTES: usize = 300;

/// Reads the rollout from the store.
///
/// # Errors
///
/// Fails if the store fails, or if it holds an invalid document.
pub async fn load_rollout(store: &Store) -> Result<Rollout, StoreError> {
    let json = store.settings().get(SETTING).await?;
    parse(json.as_deref().unwrap_or(NO_ROLLOUT_JSON))
}

/// Applies `change` to the stored rollout, and returns the result. Returns `None` if `change`
/// returns `false`.
///
/// # Errors
///
/// Fails like [`load_rollout`].
pub async fn change_rollout(
    store: &Store,
    change: impl Fn(&mut Rollout) -> bool,
) -> Result<Option<Rollout>, StoreError> {
    // Each repetition means that another writer has succeeded.
    loop {
        let before = store
            .settings()
            .get_or_insert(SETTING, NO_ROLLOUT_JSON)
            .await?;
        let mut rollout = parse(&before)?;
        if !change(&mut rollout) {
            return Ok(None);
        }
        let after = serde_json::to_string(&rollout).map_err(|error| corrupt(&error))?;
        let settings = store.settings();
        if settings.compare_and_swap(SETTING, &before, &after).await? {
            return Ok(Some(rollout));
        }
    }
}

fn parse(json: &str) -> Result<Rollout, StoreError> {
    serde_json::from_str(json).map_err(|error| corrupt(&error))
}

fn corrupt(error: &serde_json::Error) -> StoreError {
    StoreError::Corrupt {
        what: SETTING,
        found: error.to_string(),
    }
}

/// How an attempt has ended.
struct AttemptOutcome {
    state: UpdateState,
    reason: String,
}

impl AttemptOutcome {
    fn new(state: UpdateState, reason: impl Into<String>) -> Self {
        Self {
            state,
            reason: reason.into(),
        }
    }
}

/// Updates the agents that are connected to this gateway.
#[derive(Debug)]
pub struct RolloutTask {
    registry: Registry,
    store: Store,
    release_dir: PathBuf,
    changed: ChangedGroups,
    /// The groups that have an agent to update.
    pending: BTreeSet<GroupId>,
    /// When this gateway may start another attempt in a group, or at a customer.
    retry_at: BTreeMap<Tenant, Instant>,
    /// Each returns its attempt's ID and an error if the trial cannot have started.
    transfers: JoinSet<Option<(u64, TransferError)>>,
    /// The attempts whose transfer has failed, until that is recorded.
    undelivered: BTreeMap<u64, TransferError>,
    /// When this task started, or the store last failed.
    stable_since: Instant,
    timeouts: RolloutTimeouts,
}

impl RolloutTask {
    pub fn new(registry: Registry, store: Store, release_dir: PathBuf) -> Self {
        for state in UpdateState::OUTCOMES {
            count_agent_updates(state.into_str(), 0);
        }
        Self {
            changed: registry.subscribe(),
            registry,
            store,
            release_dir,
            pending: BTreeSet::new(),
            retry_at: BTreeMap::new(),
            transfers: JoinSet::new(),
            undelivered: BTreeMap::new(),
            stable_since: Instant::now(),
            timeouts: RolloutTimeouts::DEFAULT,
        }
    }

    /// Runs until the future is dropped.
    pub async fn run(mut self) {
        let mut changes = self.store.changes().subscribe(&[Table::Settings]);
        loop {
            let _ = timeout(self.timeouts.round_interval, changes.changed()).await;
            if let Err(error) = self.run_round(changes.take()).await {
                sampled!(
                    warn,
                    error = &error as &dyn Error,
                    "failed to continue agent updates, retrying"
                );
                self.stable_since = Instant::now();
                tokio::time::sleep(self.timeouts.round_interval).await;
            }
        }
    }

    async fn run_round(&mut self, changes: Changes) -> Result<(), StoreError> {
        if changes.affects(Table::Settings) {
            self.publish(load_rollout(&self.store).await?);
        }
        changes.finish();

        self.finish_attempts().await?;
        self.start_attempts().await
    }

    fn publish(&self, rollout: Rollout) {
        self.registry.health().set_rollout(Arc::new(rollout));
    }

    async fn finish_attempts(&mut self) -> Result<(), StoreError> {
        while let Some(transfer) = self.transfers.try_join_next() {
            self.undelivered.extend(transfer.ok().flatten());
        }

        let rollout = self.registry.health().rollout();
        if rollout.in_progress().next().is_none() {
            self.undelivered.clear();
            return Ok(());
        }

        // Another gateway, with another clock, may have started an attempt.
        let now_s = self.store.now_s().await?;
        for (&group, attempt) in rollout.in_progress() {
            let observed = self.registry.group(group);
            let report = observed
                .as_deref()
                .and_then(|observed| update_report(observed, attempt.agent));

            // Nothing will report on an agent that is gone for good.
            let is_gone = self.registry.is_revoked(attempt.agent) || self.is_deleted(group).await?;
            let outcome = if is_gone {
                Some(AttemptOutcome::new(
                    UpdateState::Interrupted,
                    "the agent was removed",
                ))
            } else {
                self.outcome_of(attempt, report, now_s)
            };
            let Some(outcome) = outcome else {
                continue;
            };

            self.finish(group, attempt, outcome.state, &outcome.reason)
                .await?;
            let retry_at = Instant::now() + self.timeouts.yield_time;
            self.retry_at
                .entry(attempt.tenant(group))
                .or_insert(retry_at);
        }
        self.undelivered.clear();
        Ok(())
    }

    /// Returns how an attempt has ended, or `None` if that is not known yet.
    fn outcome_of(
        &self,
        attempt: &Attempt,
        report: Option<&v1::UpdateReport>,
        now_s: u64,
    ) -> Option<AttemptOutcome> {
        let attempt_report = report.map(attempt_report_from_proto);
        let Some((state, reason)) = attempt.judge(attempt_report.as_ref(), now_s) else {
            let error = self.undelivered.get(&attempt.id)?;
            return Some(AttemptOutcome::new(
                UpdateState::Interrupted,
                error.to_string(),
            ));
        };

        if report.is_none() && self.stable_since.elapsed() < self.timeouts.report_grace {
            return None;
        }

        // Otherwise, this agent could be sent the release forever.
        let version = report.and_then(|report| report.version.parse::<Version>().ok());
        let is_updated = version.is_some_and(|version| version >= attempt.version);
        if state == UpdateState::Installed && !is_updated {
            return Some(AttemptOutcome::new(
                UpdateState::Refused,
                "the agent still runs an older version",
            ));
        }

        Some(AttemptOutcome::new(state, reason))
    }

    async fn is_deleted(&self, group: GroupId) -> Result<bool, StoreError> {
        // The registry may lack a group that a peer gateway has just created.
        let is_known = self.registry.directory().is_stored(group);
        Ok(!is_known && self.store.groups().get(group).await?.is_none())
    }

    /// Records the outcome of an attempt, unless another gateway has done that.
    async fn finish(
        &self,
        group: GroupId,
        attempt: &Attempt,
        state: UpdateState,
        reason: &str,
    ) -> Result<(), StoreError> {
        let undelivered = self.undelivered.get(&attempt.id);
        let finish = |rollout: &mut Rollout| {
            let is_recorded = rollout.finish(group, attempt.id, state, reason);
            if let Some(TransferError::Incomplete { sent: 1.., .. }) = undelivered {
                rollout.record_progress(group);
            }
            is_recorded
        };

        let Attempt { agent, version, .. } = attempt;
        let result = state.into_str();
        let reason = warren_core::message_formatting::truncate(reason, MAX_REASON_BYTES);
        let outcome = match state {
            UpdateState::Installed => "ok".to_owned(),
            _ => format!("{result}: {reason}"),
        };
        let subject = format!("{agent} {version}");
        let entry = group_entry(group, &Actor::Gateway, "agents.upgrade", &subject, &outcome);
        let Some(rollout) = change_rollout(&self.store.audited(entry), finish).await? else {
            return Ok(());
        };

        self.publish(rollout);
        count_agent_updates(result, 1);
        if state == UpdateState::Installed {
            info!(%agent, %version, "agent updated");
        } else {
            warn!(%agent, %version, result, ?reason, "agent update failed");
        }
        Ok(())
    }

    async fn start_attempts(&mut self) -> Result<(), StoreError> {
        self.retry_at.retain(|_, at| *at > Instant::now());

        let rollout = self.registry.health().rollout();
        for group in self.changed.take(now_ms()) {
            let version = rollout.version_of(group);
            if version.is_some_and(|version| !self.find_outdated(group, version).is_empty()) {
                self.pending.insert(group);
            } else {
                self.pending.remove(&group);
            }
        }

        // A random choice keeps one site with a bad link from always going first.
        let due = self
            .pending
            .iter()
            .copied()
            .filter(|group| self.is_due(&rollout, *group))
            .sample(&mut rand::rng(), MAX_GROUPS_PER_ROUND);
        for group in due {
            let rollout = self.registry.health().rollout();
            let customer = self.registry.directory().customer(group);
            let Some(version) = rollout.next_version(group, customer) else {
                continue;
            };
            if let Some((agent, name)) = self.find_outdated(group, version).pop() {
                self.start(group, agent, name).await?;
            }
        }
        Ok(())
    }

    /// Returns whether the rollout has a version for `group`, and neither the group nor its tenant
    /// has to wait.
    fn is_due(&self, rollout: &Rollout, group: GroupId) -> bool {
        let customer = self.registry.directory().customer(group);
        let is_waiting = self.retry_at.contains_key(&Tenant::Group(group))
            || self
                .retry_at
                .contains_key(&Tenant::of_group(group, customer));
        !is_waiting && rollout.next_version(group, customer).is_some()
    }

    /// Returns the group's serving agents that would take `version` from this gateway, and the
    /// binary that each needs. There are none while the group lacks quorum.
    fn find_outdated(&self, group: GroupId, version: &Version) -> Vec<(AgentId, BinaryName)> {
        let Some(observed) = self.registry.group(group) else {
            return Vec::new();
        };

        let mut outdated = Vec::new();
        for (&agent, seen) in &observed.members {
            let (Some(report), Some(snapshot)) = (update_report(&observed, agent), &seen.snapshot)
            else {
                continue;
            };
            let is_older = report
                .version
                .parse::<Version>()
                .is_ok_and(|running| running < *version);
            let is_ready = report.disabled_reason.is_empty() && snapshot.quorum;
            if is_older && is_ready {
                let name = BinaryName {
                    version: version.clone(),
                    platform: snapshot.self_report.platform.clone(),
                };
                outdated.push((agent, name));
            }
        }

        if !outdated.is_empty() {
            let health = self.registry.health().evaluate_health(group, now_ms());
            let members = health.evaluation.members;
            outdated.retain(|(id, _)| {
                members
                    .get(id)
                    .is_some_and(|member| member.status.is_serving())
            });
        }
        outdated
    }

    async fn start(
        &mut self,
        group: GroupId,
        agent: AgentId,
        name: BinaryName,
    ) -> Result<(), StoreError> {
        let Some(client) = self.registry.control_client(group, agent) else {
            return Ok(());
        };

        let attempt = Attempt {
            id: rand::random(),
            agent,
            customer: self.registry.directory().customer(group),
            version: name.version.clone(),
            started_s: self.store.now_s().await?,
            state: UpdateState::InProgress,
            reason: String::new(),
            setbacks: 0,
        };

        let retry_at = Instant::now() + Timing::current().update_trial;
        self.retry_at.insert(Tenant::Group(group), retry_at);
        let started = change_rollout(&self.store, |rollout: &mut Rollout| {
            rollout.start(group, &attempt)
        })
        .await?;
        let Some(rollout) = started else {
            return Ok(());
        };
        self.publish(rollout);
        info!(%group, %agent, version = %name.version, "updating agent");

        let transfer = ReleaseTransfer {
            client,
            attempt: attempt.id,
            name,
            timeouts: RolloutTimeouts::DEFAULT,
        };
        let dir = self.release_dir.clone();
        let registry = self.registry.clone();
        self.transfers.spawn(async move {
            let is_wanted = || {
                let rollout = registry.health().rollout();
                let is_open = rollout.in_progress().any(|(_, open)| open.id == attempt.id);
                is_open && rollout.is_wanted(group, &attempt.version)
            };
            let error = transfer.run(Releases(&dir), is_wanted).await.err()?;
            Some((attempt.id, error))
        });
        Ok(())
    }
}

/// Returns what `agent` says about updates, if it is connected to this gateway.
fn update_report(observed: &GroupObservation, agent: AgentId) -> Option<&v1::UpdateReport> {
    let seen = observed.members.get(&agent)?;
    if seen.tunnels.is_empty() {
        return None;
    }

    let snapshot = seen.snapshot.as_ref()?;
    snapshot.self_report.update.as_ref()
}
