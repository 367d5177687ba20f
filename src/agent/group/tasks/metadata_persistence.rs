//! Persists what a member learns outside of Raft's own writes.

use std::sync::Arc;

use warren_net::tick::sleep_until_tick;

use crate::local_member_state::LocalMember;

/// Until the member stops, persists the gateways' trust data and the group's feature level, and
/// deletes the fallback state once the log has caught up. Versions that do not support the level
/// refuse to open the log.
pub(crate) async fn run(member: Arc<LocalMember>) {
    let mut current = member.applied_state.clone();
    loop {
        let level = current.borrow_and_update().state.level;
        let saved = async {
            member.log.save_feature_level(level).await?;
            member.log.save_trust(|| member.trust.persisted()).await?;
            if member.has_caught_up() {
                member.log.delete_fallback().await
            } else {
                Ok(())
            }
        };

        // After a failed write, the supervisor restarts the member and reports the cause.
        if !matches!(member.stop.run_until_cancelled(saved).await, Some(Ok(()))) {
            return;
        }

        tokio::select! {
            Ok(()) = current.changed() => {}
            () = sleep_until_tick(member.timeouts.unsaved_trust_interval) => {}
            () = member.stop.cancelled() => return,
        }
    }
}
