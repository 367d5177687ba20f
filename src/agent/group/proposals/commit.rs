//! Commits entries to the Raft log on the leader.

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use openraft::error::{ClientWriteError, RaftError};
use tokio::time::{Instant, sleep, timeout_at};
use warren_core::group::{
    state::{GroupCommand, Proposal, ProposalResult, RequestId},
    timing::millis,
};

use crate::{
    error::ProposeError,
    local_member_state::{LocalMember, RaftStatus},
    proposals::leader_message_types::LeaderError,
};

/// How often a pending write checks that this member is still the leader.
const LEADERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Appends a proposal to the log, and waits until it is committed and applied locally.
pub(crate) async fn commit_proposal(
    member: &Arc<LocalMember>,
    mut proposal: Proposal,
    deadline: Instant,
) -> Result<ProposalResult, LeaderError> {
    let Ok(_guard) = timeout_at(deadline, member.write_gate.read()).await else {
        return Err(LeaderError::Failed(ProposeError::Timeout));
    };
    // The earlier writes may have released the gate because the quorum is gone.
    if member.status() == RaftStatus::LeaderWithoutQuorum {
        return Err(LeaderError::Failed(member.no_quorum_error(false)));
    }
    // A transfer must not wait for the whole queue. The next leader gets these proposals.
    if member.is_transferring_leadership() {
        return Err(LeaderError::NotLeader { sent: false });
    }
    proposal.at_ms = now_ms();
    let written = await_while_leader(member, deadline, member.raft.client_write(proposal)).await?;
    // Only Raft's internal entries have no result, and a proposal is not one of them.
    written
        .map_err(map_write_error)?
        .data
        .ok_or(LeaderError::NotLeader { sent: true })
}

/// Commits a command that the leader issues on its own behalf.
pub(crate) async fn commit_own_command(
    member: &Arc<LocalMember>,
    command: GroupCommand,
    deadline: Instant,
) -> Result<ProposalResult, LeaderError> {
    let proposal = Proposal {
        request: RequestId(rand::random()),
        at_ms: 0,
        command,
    };
    commit_proposal(member, proposal, deadline).await
}

/// Awaits a Raft future until the deadline, or until this member loses leadership or quorum. The
/// future might never complete after that.
pub(crate) async fn await_while_leader<T>(
    member: &LocalMember,
    deadline: Instant,
    work: impl Future<Output = T>,
) -> Result<T, LeaderError> {
    let lost = async {
        loop {
            sleep(LEADERSHIP_POLL_INTERVAL).await;
            match member.status() {
                RaftStatus::Leader => {}
                RaftStatus::LeaderWithoutQuorum => {
                    return LeaderError::Failed(member.no_quorum_error(true));
                }
                RaftStatus::Stopped(cause) => {
                    return LeaderError::Failed(ProposeError::Stopped(cause));
                }
                RaftStatus::Uninitialized | RaftStatus::Follower(_) | RaftStatus::Leaderless => {
                    return LeaderError::NotLeader { sent: true };
                }
            }
        }
    };
    tokio::select! {
        biased;
        done = timeout_at(deadline, work) => done.map_err(|_| LeaderError::Failed(ProposeError::Timeout)),
        error = lost => Err(error),
    }
}

pub(crate) fn map_write_error<N: openraft::Node>(
    error: RaftError<u64, ClientWriteError<u64, N>>,
) -> LeaderError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => {
            LeaderError::NotLeader { sent: true }
        }
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => {
            tracing::warn!(%error, "membership change rejected");
            LeaderError::Failed(ProposeError::Busy)
        }
        RaftError::Fatal(fatal) => LeaderError::Failed(ProposeError::Stopped(fatal.to_string())),
    }
}

/// Returns the Unix time in milliseconds, which the leader stamps on each proposal.
fn now_ms() -> u64 {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    millis(since)
}
