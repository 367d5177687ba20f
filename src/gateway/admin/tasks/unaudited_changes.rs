//! Detects config revisions that no gateway requested.
//!
//! Agents own the Raft log, so a compromised leader could commit changes that no user made. Every change that
//! a gateway requests has an audit entry with its revision. This task looks up each new revision there, and
//! writes an entry for any that is missing, naming the agent that made it.

use std::{collections::BTreeMap, error::Error, time::Duration};

use thiserror::Error;
use tokio::time::sleep;
use tracing::warn;
use warren_api::v1::HistoryEntry;
use warren_core::{id::GroupId, state::HISTORY_MAX};
use warren_proxy::registry::{ProposeError, Registry};
use warren_store::{Store, StoreError, audit, clock::now_ms};

mod audit_scan;

use audit_scan::Asked;

/// Long enough for a change's audit entry to be written before its revision is checked.
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// How far back the audit log is searched, in milliseconds.
const LOOK_BACK_MS: u64 = 86_400_000;
/// The outcome of a change that an agent is allowed to make in its own name.
const OK: &str = "ok";
/// The prefix of the author of a change that an agent made in its own name.
const MEMBER: &str = "agent ";

#[derive(Debug, Error)]
enum LookError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("failed to read the group's config history")]
    History(#[from] ProposeError),
}

/// Checks the revisions that a majority of each group's voters report. Runs until it is dropped.
pub async fn run(registry: Registry, store: Store) {
    let (mut seen, mut looked) = (BTreeMap::new(), BTreeMap::new());
    loop {
        sleep(LOOK_EVERY).await;
        let settled = registry.settled();
        let now: BTreeMap<_, _> = settled.iter().map(|(group, own)| (*group, own.view.revision)).collect();
        for (group, revision) in std::mem::replace(&mut seen, now) {
            if looked.get(&group).is_some_and(|looked| *looked >= revision) {
                continue;
            }
            match look(&registry, &store, group, revision).await {
                Ok(()) => drop(looked.insert(group, revision)),
                Err(error) => {
                    warn!(%group, error = &error as &dyn Error, "failed to compare config changes with the audit log, retrying");
                }
            }
        }
        looked.retain(|group, _| seen.contains_key(group));
    }
}

async fn look(registry: &Registry, store: &Store, group: GroupId, to: u64) -> Result<(), LookError> {
    let from = store.snapshots().audited_revision(group).await?;
    if from >= to {
        return Ok(());
    }
    let since_ms = now_ms().saturating_sub(LOOK_BACK_MS);
    if from == 0 && store.groups().get(group).await?.is_none_or(|group| group.created_s * 1_000 < since_ms) {
        // The entries of older changes may have expired, so start checking from here.
        store.snapshots().advance_audited_revision(group, from, to).await?;
        return Ok(());
    }
    // Agents report the revision and could inflate it, so limit the number of entries.
    let revisions = from.max(to.saturating_sub(HISTORY_MAX as u64)) + 1..=to;
    let asked = Asked::read(store, group, since_ms, revisions.clone()).await?;
    if asked.has_all() {
        store.snapshots().advance_audited_revision(group, from, to).await?;
        return Ok(());
    }
    let history = registry.history(group, 0).await?;
    // Only the gateway that advances the revision writes the entries.
    if !store.snapshots().advance_audited_revision(group, from, to).await? {
        return Ok(());
    }
    for revision in revisions {
        let made = history.iter().find(|entry| entry.revision == revision);
        if let Some((who, outcome)) = unasked(revision, made, &asked) {
            if outcome != OK {
                warn!(%group, revision, actor = who, outcome, "detected a config change that did not come from a gateway");
            }
            let changes = made.map(|made| made.diff.clone()).unwrap_or_default();
            let subject = format!("{group} revision {revision}");
            audit::write_changes(store, &who, "config.write", &subject, &outcome, changes).await;
        }
    }
    Ok(())
}

/// Returns the actor and the outcome to audit for `revision`, or `None` if a gateway requested it.
fn unasked(revision: u64, made: Option<&HistoryEntry>, asked: &Asked) -> Option<(String, String)> {
    let author = made.map_or("", |made| made.author.as_str());
    if asked.explains(revision, author) {
        return None;
    }
    let through = made.map_or("", |made| made.via_agent.as_str());
    Some(match (author, through) {
        (own, _) if own.starts_with(MEMBER) => (own.to_owned(), OK.to_owned()),
        ("", _) => (
            "unknown agent".to_owned(),
            "no gateway requested this change, and it is missing from the config history".into(),
        ),
        (author, through) => {
            let who =
                if through.is_empty() { "unknown agent".to_owned() } else { format!("{MEMBER}{through}") };
            (
                who,
                format!(
                    "no gateway requested this change, although the config history attributes it to {author}"
                ),
            )
        }
    })
}

#[cfg(test)]
mod tests {
    use warren_store::AuditRecord;

    use super::*;

    #[test]
    fn only_what_no_gateway_asked_for_is_written_down() {
        let made = |author: &str, through: &str| HistoryEntry {
            revision: 7,
            author: author.into(),
            via_agent: through.into(),
            ..Default::default()
        };
        let entry = |who: &str, change: &str| AuditRecord {
            who: who.into(),
            changes: vec!["- weight 1".into(), change.into()],
            ..Default::default()
        };
        let audit =
            [entry("ann", "+ revision 6"), entry("bob", "+ revision 70"), entry("eve", audit::UNSURE)];
        let told = |made: Option<&HistoryEntry>, audit: &[AuditRecord]| {
            let mut asked = Asked::new(7..=7);
            audit.iter().for_each(|entry| asked.note(entry));
            unasked(7, made, &asked)
        };
        assert_eq!(told(Some(&made("ann", "agt-1")), &[entry("ann", "+ revision 7")]), None);
        assert_eq!(
            told(Some(&made("eve", "agt-1")), &audit),
            None,
            "this user has a change with an unknown outcome"
        );
        let (who, outcome) = told(Some(&made("ann", "agt-1")), &audit).unwrap();
        assert_eq!(who, "agent agt-1");
        assert!(outcome.ends_with("attributes it to ann"), "{outcome}");
        assert_eq!(told(Some(&made("agent agt-2", "")), &audit), Some(("agent agt-2".into(), "ok".into())));
        assert_eq!(told(None, &audit).unwrap().0, "unknown agent");
    }
}
