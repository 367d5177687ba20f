//! Proposes changes to a group's Raft log, and waits until this gateway has seen them.

use std::time::Duration;

use rand::Rng;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;
use warren_api::{
    convert::{self, Snapshot, config_version_to_proto},
    v1::{
        ChangeRequest, ConfigChange, change_request::Command, config_change::Change,
        propose_response::Outcome,
    },
};
use warren_core::{
    config::GroupConfig,
    id::GroupId,
    state::{ProposalRejection, RequestId},
};
use warren_proxy::{
    checkpoint_store,
    registry::{CheckpointStatus, GroupRequestError, Registry},
    view_store,
};
use warren_store::{GroupRecord, audit_writer::ProvisionalEntry};

use super::ScopedApi;
use crate::{auth::Actor, error::Problem};

mod epoch_fence;

/// Timeout for a proposal. It leaves ample time for a leader election.
pub(crate) const PROPOSE_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a group may take to activate a feature level that all its members support.
const FEATURE_LEVEL_TIMEOUT: Duration = Duration::from_secs(3);
const FEATURE_LEVEL_RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// How long a change waits for a group that has gone back in time to be restored.
const ROLLBACK_WAIT_TIMEOUT: Duration = Duration::from_secs(3);
const ROLLBACK_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for a committed change to be reported to this gateway.
const SNAPSHOT_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Proposes `command` in the name of `author`. Returns the config revision after the change.
pub(crate) async fn propose(
    registry: &Registry,
    group: GroupId,
    author: &str,
    command: Command,
    timeout: Duration,
) -> Result<u64, Problem> {
    let (epoch, id) = (registry.known_epoch(group), RequestId(rand::rng().random()));
    propose_with_id(registry, group, epoch, id, author, command, timeout).await
}

/// Like [`propose`], with the request ID that identifies the change in the group's lineage. Only a leader
/// of `epoch` accepts it.
pub(crate) async fn propose_with_id(
    registry: &Registry,
    group: GroupId,
    epoch: u64,
    id: RequestId,
    author: &str,
    command: Command,
    timeout: Duration,
) -> Result<u64, Problem> {
    // Removals and restores do not depend on the current config, and a rolled-back group needs both.
    let is_fenced = !matches!(command, Command::Remove(_) | Command::Restore(_));
    let (request_id, author) = (id.to_string(), author.to_owned());
    let request = ChangeRequest { request_id, epoch, author, command: Some(command), ..Default::default() };
    let (started, rejection) = (Instant::now(), ProposalRejection::RolledBack);
    let mut was_sent = false;
    // A leader that refused may have succeeded one that had appended the request.
    let mark = |problem: Problem, was_sent| if was_sent { problem.after_possible_change() } else { problem };
    let outcome = loop {
        let status = registry.checkpoint_status(group);
        if !(is_fenced && status.is_rolled_back()) {
            let acknowledged = is_fenced.then(|| config_version_to_proto(status.acknowledged()));
            let request = ChangeRequest { acknowledged, ..request.clone() };
            // Whole seconds, because an error message quotes this duration.
            let remaining = timeout.saturating_sub(Duration::from_secs(started.elapsed().as_secs()));
            let response = registry.propose(group, request, remaining).await;
            match response.map_err(|error| mark(error.into(), was_sent))?.outcome {
                // A new leader also says this until it has applied its log.
                Some(Outcome::Refused(refused)) if refused.reason == rejection.reason() => was_sent = true,
                outcome => break outcome,
            }
        }
        if started.elapsed() >= ROLLBACK_WAIT_TIMEOUT {
            let problem = Problem::new(Code::Unavailable, rejection.reason(), rejection.to_string());
            return Err(mark(problem, was_sent));
        }
        sleep(ROLLBACK_RETRY_INTERVAL).await;
    };
    match outcome {
        Some(Outcome::Revision(revision)) => Ok(revision),
        Some(Outcome::Refused(refused)) => Err(Problem::from_rejected_proposal(refused)),
        Some(Outcome::Failed(failed)) => Err(mark(Problem::from_failed_proposal(failed), was_sent)),
        None => Err(Problem::new(
            Code::Internal,
            "invalid_agent_response",
            "the agent returned an empty response",
        )),
    }
}

impl ScopedApi {
    /// Proposes `command` on behalf of `actor`. Returns the config revision after the change, once the store
    /// and the connected members have a checkpoint from which the change can be restored.
    pub(crate) async fn propose(
        &self,
        group: &GroupRecord,
        actor: &Actor,
        command: Command,
    ) -> Result<u64, Problem> {
        let revision = self.commit_and_save(group, actor, command).await?;
        self.wait_for_agent_checkpoints(group).await;
        Ok(revision)
    }

    /// Waits until the connected members have saved the group's checkpoint. Call this before responding to a
    /// config change, but after its ports have changed: until then, an old port serves under the new access rule.
    pub(crate) async fn wait_for_agent_checkpoints(&self, group: &GroupRecord) {
        checkpoint_store::wait_until_delivered(&self.context.registry, group.id).await;
    }

    /// Like [`Self::propose`], but waits only for the store's checkpoint.
    async fn commit_and_save(
        &self,
        group: &GroupRecord,
        actor: &Actor,
        command: Command,
    ) -> Result<u64, Problem> {
        let (registry, store) = (&self.context.registry, self.store.checked_for_group(group)?);
        let needs_checkpoint = !matches!(command, Command::Remove(_));
        if needs_checkpoint && !self.context.peers.is_standalone() {
            // A peer gateway may have acknowledged a change a moment ago.
            checkpoint_store::load(registry, store, group.id).await?;
        }
        let status = registry.checkpoint_status(group.id);
        if let Some(revision) = revision_if_unchanged(&status, &command) {
            return Ok(revision);
        }
        let agreed = status.agreed.as_ref().map_or(0, |view| view.config.lineage.latest().number);
        let before = agreed.max(status.acknowledged().number);
        let (id, epoch, revision) = self.commit(group, actor, command).await?;
        self.audit.record_commit();
        if !needs_checkpoint
            || checkpoint_store::wait_until_saved(registry, store, group.id, id, revision, before).await
        {
            // This comes last, because a later epoch may have merged the change from a history that had lost.
            epoch_fence::acknowledge(store, group.id, epoch, revision).await?;
            return Ok(revision);
        }
        let message = "the group accepted the change, but a majority of its agents has not confirmed it; the \
                       change may still be applied";
        Err(Problem { maybe_applied: true, ..Problem::new(Code::Unavailable, "unconfirmed", message) })
    }

    /// Has the group commit `command`. Returns the request's ID, the epoch, and the new config revision.
    async fn commit(
        &self,
        group: &GroupRecord,
        actor: &Actor,
        command: Command,
    ) -> Result<(RequestId, u64, u64), Problem> {
        let (deadline, author) = (Instant::now() + FEATURE_LEVEL_TIMEOUT, actor.0.label());
        let (registry, store) = (&self.context.registry, self.store.checked_for_group(group)?);
        loop {
            let id = RequestId(rand::rng().random());
            let epoch = epoch_fence::writable_epoch(registry, store, group.id, deadline).await?;
            match propose_with_id(registry, group.id, epoch, id, &author, command.clone(), PROPOSE_TIMEOUT)
                .await
            {
                Err(problem)
                    if problem.reason == "wrong_epoch"
                        && !problem.maybe_applied
                        && Instant::now() < deadline =>
                {
                    sleep(FEATURE_LEVEL_RETRY_INTERVAL).await
                }
                // A new group needs a moment to learn which feature level all its members support.
                Err(problem) if problem.reason == "feature_level_too_low" && Instant::now() < deadline => {
                    sleep(FEATURE_LEVEL_RETRY_INTERVAL).await
                }
                Err(problem) => return Err(self.refine_no_agent_error(group, problem).await),
                Ok(revision) => return Ok((id, epoch, revision)),
            }
        }
    }

    /// Changes a group's config, and returns the new revision once this gateway applies it to new sessions.
    /// Proposes nothing if the change cannot be recorded in the audit log. Before the group's first agent
    /// joins, the change is only saved, and the revision is 0. See also [`Self::wait_for_agent_checkpoints`].
    pub(crate) async fn propose_config_change(
        &self,
        group: &GroupRecord,
        actor: &Actor,
        expected_revision: Option<u64>,
        change: Change,
    ) -> Result<u64, Problem> {
        if self.awaits_first_agent(group).await? {
            return self.change_pending_config(group, expected_revision, &change).await.map(|()| 0);
        }
        let command = Command::Config(ConfigChange { expected_revision, change: Some(change) });
        let view = || self.context.registry.group(group.id).and_then(|observed| observed.view.clone());
        if !self.audit.has_provisional_entry() {
            let (store, user) = (self.store.checked_for_group(group)?, &actor.0);
            let entry = ProvisionalEntry::write(store, &user.label(), &user.id.to_string(), group).await?;
            self.audit.set_provisional_entry(entry);
        }
        let before = view();
        let revision = self.commit_and_save(group, actor, command).await?;
        self.wait_for_snapshot(group.id, |view| view.revision >= revision).await;
        if !self.context.peers.is_standalone() {
            let store = self.store.checked_for_group(group)?;
            if let Err(error) = view_store::save_now(&self.context.registry, store, group.id).await {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(group = %group.id, error, "failed to save group state, so peer gateways may briefly be out of date");
            }
        }
        self.audit.record_line(warren_store::audit_writer::revision_line(revision));
        if let (Some(before), Some(after)) = (before, view()) {
            config_diff(&before, &after, revision).into_iter().for_each(|line| self.audit.record_line(line));
            // The change is committed, and a row without a resource is never shown.
            if let Err(error) = self.clean_up_removed_resources(group, &before, &after).await {
                tracing::warn!(group = %group.id, %error, "failed to delete the metadata of deleted resources");
            }
        }
        Ok(revision)
    }

    /// Waits until the group's snapshot on this gateway satisfies `predicate`. A timeout is not an error,
    /// because the change is already committed.
    pub(crate) async fn wait_for_snapshot(&self, group: GroupId, predicate: impl Fn(&Snapshot) -> bool) {
        let mut changes = self.context.registry.watch_group(group);
        let wait = async {
            loop {
                let observed = self.context.registry.group(group);
                if observed.is_some_and(|observed| observed.view.as_deref().is_some_and(&predicate)) {
                    return;
                }
                if changes.changed().await.is_err() {
                    return;
                }
            }
        };
        let _ = timeout(SNAPSHOT_WAIT_TIMEOUT, wait).await;
    }
}

/// Returns the current revision if `command` repeats what a working group has already had acknowledged.
///
/// Each proposal takes a place in the lineage, so a tool that applies the same config every minute would soon
/// push out the versions that a merge after a rollback needs.
fn revision_if_unchanged(status: &CheckpointStatus, command: &Command) -> Option<u64> {
    let Command::Config(ConfigChange { expected_revision, change: Some(change) }) = command else {
        return None;
    };
    let agreed = status.agreed.as_ref()?;
    let is_unchanged = match change {
        Change::Replace(document) => **document == *agreed.document,
        Change::Put(put) => agreed.resources.iter().any(|(name, entry)| {
            name.as_str() == put.name && convert::resource(name, &entry.resource, 0) == *put
        }),
        _ => false,
    };
    let is_current = |view: &Snapshot| view.config.lineage.latest() == status.acknowledged();
    let is_settled = is_current(agreed)
        && !status.is_rolled_back()
        && status.member_reports().all(|report| is_current(report))
        && status.member_reports().any(|report| report.quorum);
    let is_expected = expected_revision.is_none_or(|expected| expected == agreed.revision);
    (is_unchanged && is_settled && is_expected).then_some(agreed.revision)
}

/// Describes what `revision` changed, for the audit log. Returns nothing if other changes were made at the
/// same time, since the diff would include them.
fn config_diff(before: &Snapshot, after: &Snapshot, revision: u64) -> Vec<String> {
    if (before.revision + 1, after.revision) != (revision, revision) {
        return Vec::new();
    }
    without_unchanged_resources(before, after).diff(&without_unchanged_resources(after, before))
}

/// Returns the config in `view`, with only the resources that are absent or different in `other`. Parsing the
/// whole document would stall sessions on this thread.
fn without_unchanged_resources(view: &Snapshot, other: &Snapshot) -> GroupConfig {
    let in_other = |name| other.resources.get(name).map(|entry| &entry.resource);
    let changed = view.resources.iter().filter(|(name, entry)| in_other(*name) != Some(&entry.resource));
    let resources = changed.map(|(name, entry)| (name.clone(), entry.resource.clone())).collect();
    GroupConfig { resources, ..GroupConfig::parse_without_resources(&view.document).unwrap_or_default() }
}

impl From<GroupRequestError> for Problem {
    fn from(error: GroupRequestError) -> Self {
        let (code, maybe_applied) = match error {
            GroupRequestError::TimedOut { .. } => (Code::DeadlineExceeded, true),
            GroupRequestError::Unreachable { .. } => (Code::Unavailable, true),
            GroupRequestError::NoAgent => (Code::Unavailable, false),
        };
        Self { maybe_applied, ..Self::new(code, error.reason(), error.to_string()) }
    }
}
