//! Stops a member whose group was recovered without it.

use std::sync::Arc;

use crate::member::Member;

/// Waits until a later epoch is confirmed, then stops Raft. The epoch is persisted first, so that the member
/// stays fenced after a restart.
pub(crate) async fn run(member: Arc<Member>) {
    let outlived = member.trust.outlived(|| member.roster().voters, || member.log.mark().epoch);
    let Some(later) = member.stop.run_until_cancelled(outlived).await else { return };
    member.log.supersede(later);
    if let Some(fenced) = member.fenced() {
        tracing::error!(error = %fenced, "this agent has been fenced from its group");
    }
    if let Err(error) = member.log.keep_superseded().await {
        tracing::error!(%error, "failed to record on disk that this agent is fenced");
    }
    if let Err(error) = member.raft.shutdown().await {
        tracing::error!(%error, "failed to stop Raft");
    }
}
