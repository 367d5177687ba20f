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
use warren_core::{id::GroupId, state::MAX_HISTORY_ENTRIES};
use warren_proxy::registry::{GroupRequestError, Registry};
use warren_store::{Store, StoreError, audit_writer, clock::now_ms};

mod audit_scan;

use audit_scan::AuditScan;

/// Interval between checks. It leaves time for a change's audit entry to be written first.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The first check of a group that is older than this, in milliseconds, skips its past revisions.
const FIRST_CHECK_WINDOW_MS: u64 = 86_400_000;
/// The audit outcome recorded for a change that an agent legitimately made in its own name.
const OK: &str = "ok";
/// The prefix of a change's author field when an agent made the change in its own name.
const AGENT_AUTHOR_PREFIX: &str = "agent ";

#[derive(Debug, Error)]
enum ReconcileError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("failed to read the group's config history")]
    History(#[from] GroupRequestError),
}

/// Checks the revisions that a majority of each group's voters report. Runs until it is dropped.
pub async fn run(registry: Registry, store: Store) {
    let (mut previous, mut checked) = (BTreeMap::new(), BTreeMap::new());
    loop {
        sleep(POLL_INTERVAL).await;
        let settled = registry.agreed_views();
        let current: BTreeMap<_, _> =
            settled.iter().map(|(group, report)| (*group, report.view.revision)).collect();
        for (group, revision) in std::mem::replace(&mut previous, current) {
            if checked.get(&group).is_some_and(|checked| *checked >= revision) {
                continue;
            }
            match audit_missing_revisions(&registry, &store, group, revision).await {
                Ok(()) => drop(checked.insert(group, revision)),
                Err(error) => {
                    warn!(%group, error = &error as &dyn Error, "failed to compare config changes with the audit log, retrying");
                }
            }
        }
        checked.retain(|group, _| previous.contains_key(group));
    }
}

async fn audit_missing_revisions(
    registry: &Registry,
    store: &Store,
    group: GroupId,
    to: u64,
) -> Result<(), ReconcileError> {
    let from = store.snapshots().audited_revision(group).await?;
    if from >= to {
        return Ok(());
    }
    let since_ms = now_ms().saturating_sub(FIRST_CHECK_WINDOW_MS);
    if from == 0 && store.groups().get(group).await?.is_none_or(|group| group.created_s * 1_000 < since_ms) {
        // The entries of older changes may have expired, so start checking from here.
        store.snapshots().advance_audited_revision(group, from, to).await?;
        return Ok(());
    }
    // Agents report the revision and could inflate it, so limit the number of entries.
    let revisions = from.max(to.saturating_sub(MAX_HISTORY_ENTRIES as u64)) + 1..=to;
    // After a long outage of the store or the gateway, the entries can have any age.
    let scan = AuditScan::search(store, group, revisions.clone()).await?;
    if scan.found_all_revisions() {
        store.snapshots().advance_audited_revision(group, from, to).await?;
        return Ok(());
    }
    let history = registry.config_history(group, 0).await?;
    // Only the gateway that advances the revision writes the entries.
    if !store.snapshots().advance_audited_revision(group, from, to).await? {
        return Ok(());
    }
    for revision in revisions {
        let history_entry = history.iter().find(|entry| entry.revision == revision);
        if let Some((actor, outcome)) = attribute_unaudited_change(revision, history_entry, &scan) {
            if outcome != OK {
                warn!(%group, revision, actor = actor, outcome, "detected a config change that did not come from a gateway");
            }
            let changes = history_entry.map(|entry| entry.diff.clone()).unwrap_or_default();
            let subject = format!("{group} revision {revision}");
            audit_writer::write_entry_with_changes(
                store,
                &actor,
                "config.write",
                &subject,
                &outcome,
                changes,
            )
            .await;
        }
    }
    Ok(())
}

/// Returns the actor and the outcome for the audit entry of a config revision that no gateway requested.
/// Returns `None` if a gateway requested `revision`.
fn attribute_unaudited_change(
    revision: u64,
    history_entry: Option<&HistoryEntry>,
    scan: &AuditScan,
) -> Option<(String, String)> {
    let author = history_entry.map_or("", |entry| entry.author.as_str());
    if scan.explains_revision(revision, author) {
        return None;
    }
    let via_agent = history_entry.map_or("", |entry| entry.via_agent.as_str());
    Some(match (author, via_agent) {
        (agent, _) if agent.starts_with(AGENT_AUTHOR_PREFIX) => (agent.to_owned(), OK.to_owned()),
        ("", _) => (
            "unknown agent".to_owned(),
            "no gateway requested this change, and it is missing from the config history".into(),
        ),
        (author, via_agent) => {
            let actor = if via_agent.is_empty() {
                "unknown agent".to_owned()
            } else {
                format!("{AGENT_AUTHOR_PREFIX}{via_agent}")
            };
            (
                actor,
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
    fn only_revisions_without_audit_entry_are_reported() {
        let history_entry = |author: &str, via_agent: &str| HistoryEntry {
            revision: 7,
            author: author.into(),
            via_agent: via_agent.into(),
            ..Default::default()
        };
        let entry = |actor: &str, change: &str| AuditRecord {
            actor: actor.into(),
            changes: vec!["- weight 1".into(), change.into()],
            ..Default::default()
        };
        let audit = [
            entry("ann", "+ revision 6"),
            entry("bob", "+ revision 70"),
            entry("eve", audit_writer::MAYBE_APPLIED_LINE),
        ];
        let attribute = |history_entry: Option<&HistoryEntry>, audit: &[AuditRecord]| {
            let mut scan = AuditScan::new(7..=7);
            audit.iter().for_each(|entry| scan.process_entry(entry));
            attribute_unaudited_change(7, history_entry, &scan)
        };
        assert_eq!(attribute(Some(&history_entry("ann", "agt-1")), &[entry("ann", "+ revision 7")]), None);
        assert_eq!(
            attribute(Some(&history_entry("eve", "agt-1")), &audit),
            None,
            "this user has a change with an unknown outcome"
        );
        let (actor, outcome) = attribute(Some(&history_entry("ann", "agt-1")), &audit).unwrap();
        assert_eq!(actor, "agent agt-1");
        assert!(outcome.ends_with("attributes it to ann"), "{outcome}");
        assert_eq!(
            attribute(Some(&history_entry("agent agt-2", "")), &audit),
            Some(("agent agt-2".into(), "ok".into()))
        );
        assert_eq!(attribute(None, &audit).unwrap().0, "unknown agent");
    }
}
