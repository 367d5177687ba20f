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
    registry::{ProposeError, Registry},
    views,
};
use warren_store::{GroupRecord, Scope};

use super::Api;
use crate::{auth::Actor, error::Problem};

/// Timeout for a proposal. It leaves ample time for a leader election.
pub(crate) const PROPOSE_MAX: Duration = Duration::from_secs(8);
/// How long a group may take to activate a feature level that all its members support.
const RAISED_WITHIN: Duration = Duration::from_secs(3);
const RAISED_POLL: Duration = Duration::from_millis(300);
/// How long to wait for a committed change to be reported to this gateway.
const SEEN_MAX: Duration = Duration::from_secs(1);

/// Proposes `command` in the name of `author`. Returns the config revision after the change.
pub(crate) async fn propose(
    registry: &Registry,
    group: GroupId,
    author: &str,
    command: Command,
    timeout: Duration,
) -> Result<u64, Problem> {
    let request_id = RequestId(rand::rng().random()).to_string();
    let ask =
        ChangeRequest { request_id, author: author.to_owned(), command: Some(command), ..Default::default() };
    let response = registry.propose(group, ask, timeout).await?;
    match response.outcome {
        Some(Outcome::Revision(revision)) => Ok(revision),
        Some(Outcome::Refused(refused)) => Err(Problem::refused(refused)),
        Some(Outcome::Failed(failed)) => Err(Problem::failed(failed)),
        None => Err(Problem::new(
            Code::Internal,
            "invalid_agent_response",
            "the agent returned an empty response",
        )),
    }
}

impl Api {
    /// Proposes `command` on behalf of `actor`. Returns the config revision after the change.
    pub(crate) async fn propose(
        &self,
        group: &GroupRecord,
        actor: &Actor,
        command: Command,
    ) -> Result<u64, Problem> {
        let (until, author) = (Instant::now() + RAISED_WITHIN, actor.0.label());
        loop {
            match propose(&self.context.registry, group.id, &author, command.clone(), PROPOSE_MAX).await {
                // A new group needs a moment to learn which feature level all its members support.
                Err(problem) if problem.reason == "feature_level_too_low" && Instant::now() < until => {
                    sleep(RAISED_POLL).await
                }
                Err(problem) => return Err(self.explained(group, problem).await),
                done => return done,
            }
        }
    }

    /// Changes a group's config, and returns the new revision once this gateway applies it to new sessions.
    pub(crate) async fn change_config(
        &self,
        group: &GroupRecord,
        actor: &Actor,
        expected_revision: Option<u64>,
        change: Change,
    ) -> Result<u64, Problem> {
        let command = Command::Config(ConfigChange { expected_revision, change: Some(change) });
        let view = || self.context.registry.group(group.id).and_then(|observed| observed.view.clone());
        let before = view();
        let revision = self.propose(group, actor, command).await?;
        self.until_seen(group.id, |view| view.revision >= revision).await;
        if !self.context.neighbours.is_alone() {
            let store = self.records.within(&Scope::from(group))?;
            if let Err(error) = views::keep_now(&self.context.registry, store, group.id).await {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(group = %group.id, error, "failed to save group state, so peer gateways may briefly be out of date");
            }
        }
        self.notes.change(warren_store::audit::made(revision));
        if let (Some(before), Some(after)) = (before, view()) {
            differences(&before, &after, revision).into_iter().for_each(|line| self.notes.change(line));
        }
        Ok(revision)
    }

    /// Waits until the group's snapshot on this gateway satisfies `predicate`. A timeout is not an error,
    /// because the change is already committed.
    pub(crate) async fn until_seen(&self, group: GroupId, fits: impl Fn(&Snapshot) -> bool) {
        let mut changes = self.context.registry.changes_of(group);
        let seen = async {
            loop {
                let observed = self.context.registry.group(group);
                if observed.is_some_and(|observed| observed.view.as_deref().is_some_and(&fits)) {
                    return;
                }
                if changes.changed().await.is_err() {
                    return;
                }
            }
        };
        let _ = timeout(SEEN_MAX, seen).await;
    }
}

/// Describes what `revision` changed, for the audit log. Returns nothing if other changes were made at the
/// same time, since the diff would include them.
fn differences(before: &Snapshot, after: &Snapshot, revision: u64) -> Vec<String> {
    if (before.revision + 1, after.revision) != (revision, revision) {
        return Vec::new();
    }
    // Parsing a long document would stall sessions on this thread, and most edits touch only resources.
    let rules =
        |view: &Snapshot| view.document.split_once("\ndestinations:").map(|(_, rules)| rules.to_owned());
    if rules(before) == rules(after) {
        return resources(before, after).diff(&resources(after, before));
    }
    let read = |view: &Snapshot| GroupConfig::parse("config", &view.document).ok();
    read(before).zip(read(after)).map(|(before, after)| before.diff(&after)).unwrap_or_default()
}

/// Returns the resources in `view` that are absent or different in `other`.
fn resources(view: &Snapshot, other: &Snapshot) -> GroupConfig {
    let same = |name| other.resources.get(name).map(|known| &known.resource);
    let differ = view.resources.iter().filter(|(name, known)| same(*name) != Some(&known.resource));
    let resources = differ.map(|(name, known)| (name.clone(), known.resource.clone())).collect();
    GroupConfig { resources, ..GroupConfig::default() }
}

impl From<ProposeError> for Problem {
    fn from(error: ProposeError) -> Self {
        let (code, unsure) = match error {
            ProposeError::TimedOut { .. } => (Code::DeadlineExceeded, true),
            ProposeError::Unreachable { .. } => (Code::Unavailable, true),
            ProposeError::NoMember => (Code::Unavailable, false),
        };
        Self { unsure, ..Self::new(code, error.reason(), error.to_string()) }
    }
}
