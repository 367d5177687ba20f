//! Persists the group's feature level, so that versions that do not support it refuse to open the log.

use std::sync::Arc;

use crate::local_member_state::LocalMember;

/// Persists each increase of the feature level until the member stops.
pub(crate) async fn persist_changes(member: Arc<LocalMember>) {
    let mut current = member.applied_state.clone();
    loop {
        let level = current.borrow_and_update().state.level;
        if let Err(error) = member.log.save_feature_level(level).await {
            tracing::error!(%error, "failed to persist the group's feature level");
            return;
        }
        if !matches!(member.stop.run_until_cancelled(current.changed()).await, Some(Ok(()))) {
            return;
        }
    }
}
