//! Stops a member whose group was recovered without it.

use std::sync::Arc;

use crate::local_member_state::LocalMember;

/// Stops Raft once it is confirmed that the group was recovered without this member. The group's new epoch is
/// persisted first, so that the member stays fenced after a restart.
pub(crate) async fn stop_when_superseded(member: Arc<LocalMember>) {
    let superseded =
        member.trust.wait_until_superseded(|| member.membership().voters, || member.log.identity().epoch);
    let Some(later) = member.stop.run_until_cancelled(superseded).await else { return };
    member.log.mark_superseded(later);
    if let Some(fenced) = member.fence_error() {
        tracing::error!(error = %fenced, "this agent has been fenced from its group");
    }
    if let Err(error) = member.log.save_superseded().await {
        tracing::error!(%error, "failed to record on disk that this agent is fenced");
    }
    if let Err(error) = member.raft.shutdown().await {
        tracing::error!(%error, "failed to stop Raft");
    }
}
