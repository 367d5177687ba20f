//! Carries the members' reports about failed logins. It does not use the Raft log, so it works
//! without quorum.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;
use warren_api::v1;
use warren_core::{group::state::HealthState, id::AgentId};

use crate::local_member_state::LocalMember;

/// Maximum size of a report, in bytes.
pub(crate) const MAX_REPORT_BYTES: usize = 128 << 10;

/// Takes in a member's report and returns this agent's, or `None` if the report is malformed.
pub type LoginResponder = fn(AgentId, &[u8]) -> Option<Vec<u8>>;

/// Sends `report` to all other members, and returns the responses that arrive within `time_limit`.
pub(crate) async fn exchange(
    member: &LocalMember,
    report: Vec<u8>,
    time_limit: Duration,
) -> Vec<(AgentId, Vec<u8>)> {
    // A login is waiting, so it does not wait for a peer that is known to be gone.
    let health = member.peers.health();
    let mut nodes = member.membership().nodes;
    nodes.retain(|peer, _| {
        *peer != member.me() && !matches!(health.get(peer), Some((HealthState::Down, _)))
    });

    let exchanges = nodes.into_iter().map(|(peer, node)| {
        let mut client = member.pool.client(peer, &node.address);
        let request = v1::ExchangeLoginsRequest {
            envelope: member
                .pool
                .envelope(peer, member.log.identity(), node.log_id),
            report: report.clone().into(),
        };

        async move {
            let error = match timeout(time_limit, client.exchange_logins(request)).await {
                Ok(Ok(response)) if response.get_ref().report.len() <= MAX_REPORT_BYTES => {
                    return Some((peer, response.into_inner().report.into()));
                }
                Ok(Ok(_)) => "the report is too large".to_owned(),
                Ok(Err(status)) => status.message().to_owned(),
                Err(_) => "timed out".to_owned(),
            };
            tracing::debug!(%peer, error, "failed to exchange login reports");
            None
        }
    });

    join_all(exchanges).await.into_iter().flatten().collect()
}
