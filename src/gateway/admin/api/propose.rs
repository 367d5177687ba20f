//! Proposes changes to a group's Raft log, and waits until this gateway has seen them.

use std::time::Duration;

use rand::Rng;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;
use warren_api::{
    convert::Snapshot,
    v1::{
        ChangeRequest, ConfigChange, change_request::Command, config_change::Change,
        propose_response::Outcome,
    },
};
use warren_core::{config::GroupConfig, id::GroupId, state::RequestId};
use warren_proxy::{
    registry::{GroupRequestError, Registry},
    view_store,
};
use warren_store::{GroupRecord, audit_writer::ProvisionalEntry};

use super::ScopedApi;
use crate::{auth::Actor, error::Problem};

/// Timeout for a proposal. It leaves ample time for a leader election.
pub(crate) const PROPOSE_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a group may take to activate a feature level that all its members support.
const FEATURE_LEVEL_TIMEOUT: Duration = Duration::from_secs(3);
const FEATURE_LEVEL_RETRY_INTERVAL: Duration = Duration::from_millis(300);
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
    let request_id = RequestId(rand::rng().random()).to_string();
    let request =
        ChangeRequest { request_id, author: author.to_owned(), command: Some(command), ..Default::default() };
    let response = registry.propose(group, request, timeout).await?;
    match response.outcome {
        Some(Outcome::Revision(revision)) => Ok(revision),
        Some(Outcome::Refused(refused)) => Err(Problem::from_rejected_proposal(refused)),
        Some(Outcome::Failed(failed)) => Err(Problem::from_failed_proposal(failed)),
        None => Err(Problem::new(
            Code::Internal,
            "invalid_agent_response",
            "the agent returned an empty response",
        )),
    }
}

impl ScopedApi {
    /// Proposes `command` on behalf of `actor`. Returns the config revision after the change.
    pub(crate) async fn propose(
        &self,
        group: &GroupRecord,
        actor: &Actor,
        command: Command,
    ) -> Result<u64, Problem> {
        let (deadline, author) = (Instant::now() + FEATURE_LEVEL_TIMEOUT, actor.0.label());
        loop {
            match propose(&self.context.registry, group.id, &author, command.clone(), PROPOSE_TIMEOUT).await {
                // A new group needs a moment to learn which feature level all its members support.
                Err(problem) if problem.reason == "feature_level_too_low" && Instant::now() < deadline => {
                    sleep(FEATURE_LEVEL_RETRY_INTERVAL).await
                }
                Err(problem) => return Err(self.refine_no_agent_error(group, problem).await),
                result => return result,
            }
        }
    }

    /// Changes a group's config, and returns the new revision once this gateway applies it to new sessions.
    /// Proposes nothing if the change cannot be recorded in the audit log.
    pub(crate) async fn propose_config_change(
        &self,
        group: &GroupRecord,
        actor: &Actor,
        expected_revision: Option<u64>,
        change: Change,
    ) -> Result<u64, Problem> {
        let command = Command::Config(ConfigChange { expected_revision, change: Some(change) });
        let view = || self.context.registry.group(group.id).and_then(|observed| observed.view.clone());
        if !self.audit.has_provisional_entry() {
            let (store, user) = (self.store.checked_for_group(group)?, &actor.0);
            let entry = ProvisionalEntry::write(store, &user.label(), &user.id.to_string(), group).await?;
            self.audit.set_provisional_entry(entry);
        }
        let before = view();
        let revision = self.propose(group, actor, command).await?;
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

/// Describes what `revision` changed, for the audit log. Returns nothing if other changes were made at the
/// same time, since the diff would include them.
fn config_diff(before: &Snapshot, after: &Snapshot, revision: u64) -> Vec<String> {
    if (before.revision + 1, after.revision) != (revision, revision) {
        return Vec::new();
    }
    // Parsing a long document would stall sessions on this thread, and most edits touch only resources.
    let rules =
        |view: &Snapshot| view.document.split_once("\ndestinations:").map(|(_, rules)| rules.to_owned());
    if rules(before) == rules(after) {
        return changed_resources(before, after).diff(&changed_resources(after, before));
    }
    let parse = |view: &Snapshot| GroupConfig::parse("config", &view.document).ok();
    parse(before).zip(parse(after)).map(|(before, after)| before.diff(&after)).unwrap_or_default()
}

/// Returns the resources in `view` that are absent or different in `other`.
fn changed_resources(view: &Snapshot, other: &Snapshot) -> GroupConfig {
    let in_other = |name| other.resources.get(name).map(|entry| &entry.resource);
    let changed = view.resources.iter().filter(|(name, entry)| in_other(*name) != Some(&entry.resource));
    let resources = changed.map(|(name, entry)| (name.clone(), entry.resource.clone())).collect();
    GroupConfig { resources, ..GroupConfig::default() }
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
