//! Commits entries to the Raft log on the leader.

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use openraft::error::{ClientWriteError, RaftError};
use tokio::time::{Instant, sleep, timeout_at};
use warren_core::state::{Answer, Command, Proposal, RequestId};

use crate::{
    error::ProposeError,
    mandate,
    member::{Member, Standing},
    raft::Applied,
    request::Denied,
};

/// How often a pending write checks that this member is still the leader.
const LEADERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Appends a proposal to the log, and waits until it is committed and applied locally.
pub(crate) async fn write(
    member: &Arc<Member>,
    mut proposal: Proposal,
    deadline: Instant,
) -> Result<Answer, Denied> {
    proposal.at_ms = now_ms();
    let writing = member.write(member.raft.client_write(proposal));
    let written = while_leading(member, deadline, writing).await?;
    match written {
        Ok(response) => match response.data {
            Applied(Some(answer)) => Ok(answer),
            // Only Raft's internal entries have no result, and a proposal is not one of them.
            Applied(None) => Err(Denied::NotLeader { sent: true }),
        },
        Err(error) => Err(denied(error)),
    }
}

/// Commits a command that the leader issues on its own behalf.
pub(crate) async fn write_own(
    member: &Arc<Member>,
    command: Command,
    deadline: Instant,
) -> Result<Answer, Denied> {
    let author = mandate::sign(member.me());
    let proposal = Proposal { request: RequestId(rand::random()), author, through: None, at_ms: 0, command };
    write(member, proposal, deadline).await
}

/// Awaits a Raft future until the deadline, or until this member loses leadership or quorum. The future might
/// never complete after that.
pub(crate) async fn while_leading<T>(
    member: &Member,
    deadline: Instant,
    work: impl Future<Output = T>,
) -> Result<T, Denied> {
    let lost = async {
        loop {
            sleep(LEADERSHIP_POLL_INTERVAL).await;
            match member.standing() {
                Standing::Leads => {}
                Standing::Cut => return Denied::Final(member.cut(true)),
                Standing::Stopped(cause) => return Denied::Final(ProposeError::Stopped(cause)),
                Standing::NotReady | Standing::Follows(_) | Standing::Leaderless => {
                    return Denied::NotLeader { sent: true };
                }
            }
        }
    };
    tokio::select! {
        biased;
        done = timeout_at(deadline, work) => done.map_err(|_| Denied::Final(ProposeError::Timeout)),
        denied = lost => Err(denied),
    }
}

pub(crate) fn denied<N: openraft::Node>(error: RaftError<u64, ClientWriteError<u64, N>>) -> Denied {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => Denied::NotLeader { sent: true },
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => {
            tracing::warn!(%error, "membership change rejected");
            Denied::Final(ProposeError::Busy)
        }
        RaftError::Fatal(fatal) => Denied::Final(ProposeError::Stopped(fatal.to_string())),
    }
}

/// Returns the Unix time in milliseconds, which the leader stamps on each proposal.
fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
