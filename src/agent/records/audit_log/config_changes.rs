//! Records each change to the group's config and members that this agent applies.

use std::{collections::BTreeMap, sync::Arc};

use tokio::sync::watch;
use warren_core::group::{signed_config::SignedConfig, state::GroupState, view::GroupView};

use super::{AuditEntry, AuditLog, entry::AuthorClaims};

/// Records the changes since `logged`, until the group stops.
pub async fn record_config_changes(
    log: AuditLog,
    mut logged: Arc<SignedConfig>,
    mut views: watch::Receiver<Arc<GroupView>>,
) {
    let mut logged_epoch = 0;
    let mut logged_members = BTreeMap::new();
    loop {
        let view = views.borrow_and_update().clone();

        if view.state.signed_config.version() != logged.version() {
            for entry in describe_changes(&logged, &view.state) {
                log.record(entry);
            }
            logged = view.state.signed_config.clone();
        }

        if view.epoch != logged_epoch || !view.state.members.keys().eq(logged_members.keys()) {
            let members: BTreeMap<_, _> = view
                .state
                .members
                .iter()
                .map(|(id, member)| (*id, member.name.clone()))
                .collect();
            log.record(AuditEntry::MembersChanged {
                epoch: view.epoch,
                members: members.clone(),
            });
            logged_epoch = view.epoch;
            logged_members = members;
        }

        drop(view);
        if views.changed().await.is_err() {
            return;
        }
    }
}

/// Returns an entry for each revision after `old`. The group keeps only the start of each
/// description, so the last entry has the agent's own comparison of `old` with the current config.
fn describe_changes(old: &SignedConfig, state: &GroupState) -> Vec<AuditEntry> {
    let mut entries = Vec::new();
    let mut previous_revision = old.revision();
    let mut latest_author = None;

    for change in state
        .recent_changes
        .iter()
        .filter(|change| change.revision > old.revision())
    {
        let gateway_claims = Some(AuthorClaims {
            author: change.author.clone(),
            time: change.at_ms,
        });
        if change.revision == state.revision {
            latest_author = gateway_claims;
            break;
        }

        let revision = change.revision;
        entries.push(AuditEntry::ConfigChanged {
            previous_revision,
            revision,
            changes: change.diff.clone(),
            gateway_claims,
        });
        previous_revision = revision;
    }

    entries.push(AuditEntry::ConfigChanged {
        previous_revision: old.revision(),
        revision: state.revision,
        changes: state.signed_config.diff_from(old),
        gateway_claims: latest_author,
    });
    entries
}
