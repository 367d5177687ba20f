//! Pings every peer periodically and records the results in the peer table.

use std::{error::Error, io, sync::Arc, time::Duration};

use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tokio_util::task::TaskTracker;
use tonic::{Request, Status};
use warren_api::v1;
use warren_core::id::AgentId;

use crate::{
    divergence::{AppliedDigest, LeaderLog, compare_with_leader},
    local_member_state::{LocalMember, RaftStatus},
    peer_table::PeerReport,
    raft_types::{LogId, RaftNode},
};

/// Time between two pings to the same peer.
const PING_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for a periodic ping.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// Pings all peers until the member stops.
pub(crate) async fn run(member: Arc<LocalMember>) {
    let pings = TaskTracker::new();
    let mut tick = interval(PING_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while member.stop.run_until_cancelled(tick.tick()).await.is_some() {
        // A stopped member must not look alive to its peers.
        if matches!(member.status(), RaftStatus::Stopped(_)) {
            continue;
        }
        let nodes = member.membership().nodes;
        let others = nodes.keys().copied().filter(|peer| *peer != member.me()).collect();
        // Each peer has at most one ping in flight, so the group's size bounds the number of tasks.
        for peer in member.peers.claim_peers_to_ping(&others, Instant::now()) {
            let Some(node) = nodes.get(&peer).cloned() else { continue };
            let member = member.clone();
            pings.spawn(async move {
                let committed = member.log.commit_index();
                let request = ping_peer(&member, peer, &node, PING_TIMEOUT);
                let response = member.stop.run_until_cancelled(request).await.flatten();
                let now = Instant::now();
                match response {
                    Some(response) => {
                        member.peers.record_ping_response(peer, PeerReport::from_response(&response), now);
                        check_leader_log(&member, peer, &response, committed).await;
                    }
                    None => member.peers.record_missed_ping(peer, now),
                }
            });
        }
    }
    pings.close();
    pings.wait().await;
}

/// If `peer` is this member's leader, checks that their logs agree. `committed` is this member's commit index
/// from before the ping.
async fn check_leader_log(member: &LocalMember, peer: AgentId, response: &v1::PingResponse, committed: u64) {
    let is_leader = member.status() == RaftStatus::Follower(peer)
        && response.leadership_confirmed == Some(true)
        && response.term == member.log.term();
    if !is_leader {
        return;
    }
    let Ok(leader_last) = serde_json::from_slice::<LogId>(&response.last_log) else { return };
    let leader = AppliedDigest { index: response.applied, digest: response.request_digest };
    match compare_with_leader(applied_digest(member), committed, leader, leader_last.index) {
        LeaderLog::Consistent => {}
        LeaderLog::Behind
            if member.log.last_log_id() > Some(leader_last) && member.trust.is_local_voter(member.me()) =>
        {
            tracing::warn!(leader = %peer, "leader has lost committed entries, starting an election");
            // An error means that Raft has stopped.
            let _ = member.raft.trigger().elect().await;
        }
        LeaderLog::Behind | LeaderLog::Diverged => {
            member.diverged_in_term.get_or_init(|| response.term);
        }
    }
}

pub(crate) fn applied_digest(member: &LocalMember) -> AppliedDigest {
    let current = member.applied_state.borrow();
    AppliedDigest { index: current.applied.map_or(0, |id| id.index), digest: current.state.request_digest() }
}

/// Pings one peer. Returns `None` if the peer is revoked, or if the RPC fails or times out.
pub(crate) async fn ping_peer(
    member: &LocalMember,
    peer: AgentId,
    node: &RaftNode,
    ping_timeout: Duration,
) -> Option<v1::PingResponse> {
    if member.trust.is_revoked(peer) {
        return None;
    }
    let mut client = member.pool.client(peer, &node.address);
    let envelope = member.pool.envelope(peer, member.log.identity(), node.log_id);
    let mut request = Request::new(v1::PingRequest { envelope });
    request.set_timeout(ping_timeout);
    let response = timeout(ping_timeout, client.ping(request)).await;
    member.pool.record_rpc_result(peer, matches!(response, Ok(Ok(_))));
    match response {
        Ok(Ok(response)) => Some(response.into_inner()),
        Ok(Err(status)) => {
            member.trust.record_epoch_from_rejection(peer, &status, member.log.identity().epoch);
            if is_connection_refused(&status) {
                member.peers.record_connection_refused(peer);
            }
            tracing::debug!(%peer, error = status.message(), "peer ping failed");
            None
        }
        Err(_) => None,
    }
}

/// Returns whether an RPC failed because no process listens on the peer's port.
fn is_connection_refused(status: &Status) -> bool {
    std::iter::successors(status.source(), |&error| error.source())
        .filter_map(|error| error.downcast_ref::<io::Error>())
        .any(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}
