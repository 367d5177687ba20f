//! Commits entries to the Raft log on the leader.

use std::{
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use tokio::time::{Instant, sleep, timeout_at};
use warren_core::group::{
    state::{GroupCommand, Proposal, ProposalResult, RequestId},
    timing::millis,
};

use crate::{
    error::ProposeError,
    local_member_state::{LocalMember, RaftStatus},
    proposals::leader_message_types::LeaderError,
    raft::types::Types,
};

/// Appends a proposal to the log, and waits until it is committed and applied locally.
pub(crate) async fn commit_proposal(
    member: &Arc<LocalMember>,
    mut proposal: Proposal,
    deadline: Instant,
) -> Result<ProposalResult, LeaderError> {
    proposal.at_ms = now_ms();
    let written = await_while_leader(member, deadline, member.raft.client_write(proposal)).await?;
    match written {
        // Only Raft's internal entries have no result, and a proposal is not one of them.
        Ok(written) => written.data.ok_or(LeaderError::NotLeader { sent: true }),
        // Raft appended nothing. It also responds like this during a leadership transfer, and while
        // its heartbeats are acknowledged late.
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
            Err(LeaderError::NotLeader { sent: false })
        }
        Err(error) => Err(map_write_error(error)),
    }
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
            sleep(member.timeouts.leader_poll_interval).await;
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

pub(crate) fn map_write_error(error: RaftError<Types, ClientWriteError<Types>>) -> LeaderError {
    match error {
        // An earlier step of the same request may be in the log.
        RaftError::APIError(
            ClientWriteError::ForwardToLeader(_) | ClientWriteError::LogEntryDiscarded(_),
        ) => LeaderError::NotLeader { sent: true },
        // A new leader must commit an entry of its own first, so the caller retries.
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::UncommittedLeaderLog(_),
        )) => LeaderError::NotLeader { sent: true },
        RaftError::APIError(error) => {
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
