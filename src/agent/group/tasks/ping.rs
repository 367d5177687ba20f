//! Pings every peer periodically and records the results in the peer table.

use std::{collections::BTreeSet, error::Error, io, sync::Arc, time::Duration};

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tokio_util::task::TaskTracker;
use tonic::{Request, Status};
use warren_api::v1;
use warren_core::id::AgentId;
use warren_net::tick::sleep_until_tick;

use crate::{
    local_member_state::{LocalMember, RaftStatus},
    peer::table::PeerReport,
    raft::{
        divergence::{AppliedDigest, LeaderLog, compare_with_leader},
        types::RaftNode,
    },
};

/// Pings all peers until the member stops.
pub(crate) async fn run(member: Arc<LocalMember>) {
    let pings = TaskTracker::new();
    let mut tick = interval(member.timeouts.ping_interval);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);

    while member.stop.run_until_cancelled(tick.tick()).await.is_some() {
        // A stopped member must not look alive to its peers.
        if matches!(member.status(), RaftStatus::Stopped(_)) {
            continue;
        }

        let nodes = member.membership().nodes;
        let others = nodes
            .keys()
            .copied()
            .filter(|peer| *peer != member.me())
            .collect();
        // Relayed pings use the site's uplink. They pause unless Raft has noticed a failure.
        let has_quorum = member.has_quorum();
        let due = member.peers.claim_peers_to_ping(
            &others,
            |peer| has_quorum && member.pool.is_relayed_and_responding(peer),
            Instant::now(),
        );

        // Each peer has at most one ping in flight, so the group's size bounds the number of tasks.
        for peer in due {
            if let Some(node) = nodes.get(&peer) {
                pings.spawn(ping_and_record(member.clone(), peer, node.clone()));
            }
        }

        member
            .stop
            .run_until_cancelled(wait_for_peers(&member))
            .await;
    }

    pings.close();
    pings.wait().await;
}

/// Pings `peer`, and records its response or the miss in the peer table.
async fn ping_and_record(member: Arc<LocalMember>, peer: AgentId, node: RaftNode) {
    let time_limit = member.timeouts.ping + member.pool.relay_delay([peer]) * 2;
    let request = ping_peer(&member, peer, &node, time_limit);
    let response = member.stop.run_until_cancelled(request).await.flatten();

    let now = Instant::now();
    match response {
        Some(response) => {
            let report =
                PeerReport::from_response(&response, member.pool.dialer().is_relayed(peer));
            member.peers.record_ping_response(peer, report, now);
        }
        None => member.peers.record_missed_ping(peer, now),
    }
}

/// Waits while the member is alone in its group, unless Raft stops.
async fn wait_for_peers(member: &LocalMember) {
    let mut metrics = member.raft.metrics();
    while member.is_alone() && metrics.changed().await.is_ok() {}
}

/// Asks the gateway's voters for their epoch while the gateway reports a later one, until the
/// member stops.
///
/// The members of a later epoch contact only the agents that they list, and a member with quorum
/// contacts only its own peers. Two logs without a common member would otherwise never learn of
/// each other.
pub(crate) async fn confirm_later_epoch(member: Arc<LocalMember>) {
    while member
        .stop
        .run_until_cancelled(sleep_until_tick(member.timeouts.epoch_probe_interval))
        .await
        .is_some()
    {
        let own = member.log.identity();
        if !member.trust.is_epoch_outdated(own.epoch) {
            continue;
        }

        let nodes = member.membership().nodes;
        let mut voters = member.context.peer_hints.lock().clone();
        voters.retain(|(peer, _)| {
            !nodes.contains_key(peer)
                && !member.trust.is_revoked(*peer)
                && member.trust.is_voter_per_gateway(*peer) == Some(true)
        });

        for (peer, address) in voters {
            let request = v1::PingRequest {
                envelope: member.pool.envelope(peer, own, RaftNode::UNKNOWN_LOG),
                leader: None,
            };
            let mut client = member.pool.unpooled_client(peer, &address);
            if let Ok(Err(status)) =
                timeout(member.timeouts.epoch_probe, client.ping(request)).await
            {
                member
                    .trust
                    .record_epoch_from_rejection(peer, &status, own.epoch);
            }
        }
    }
}

/// Pings all peers now, and returns those that respond, have a tunnel, and are not shutting down.
pub(crate) async fn find_serving_peers(member: &LocalMember) -> BTreeSet<AgentId> {
    let mut nodes = member.membership().nodes;
    nodes.remove(&member.me());
    let pings = nodes
        .iter()
        .map(|(peer, node)| ping_peer(member, *peer, node, member.timeouts.ping));
    let responses = join_all(pings).await;
    let mut serving = BTreeSet::new();
    for (peer, response) in nodes.keys().zip(responses) {
        if response.is_some_and(|response| !response.shutting_down && !response.disconnected) {
            serving.insert(*peer);
        }
    }
    serving
}

/// Returns what a ping tells `peer` about this member's log, if this member is the leader.
fn leader_progress(member: &LocalMember, peer: AgentId) -> Option<v1::LeaderProgress> {
    if member.status() != RaftStatus::Leader {
        return None;
    }

    let recipient_applied = member.peers.applied_by(peer);
    let AppliedDigest {
        index: applied,
        digest: request_digest,
    } = applied_digest(member);
    let term = member.log.term();
    let last_index = member.log.last_log_id()?.index;
    Some(v1::LeaderProgress {
        term,
        last_index,
        applied,
        request_digest,
        recipient_applied,
    })
}

/// If `peer` is this member's leader, checks that their logs agree.
///
/// The leader sends its progress unasked, because a follower may be unable to call it: the log of a
/// follower of a leader's clone has the clone's address.
pub(crate) async fn check_leader_log(
    member: &LocalMember,
    peer: AgentId,
    progress: v1::LeaderProgress,
) {
    if member.status() != RaftStatus::Follower(peer) || progress.term != member.log.term() {
        return;
    }

    let own = applied_digest(member);
    // This member may have replaced its log since its previous response.
    let committed = progress.recipient_applied.min(own.index);
    let leader = AppliedDigest {
        index: progress.applied,
        digest: progress.request_digest,
    };

    match compare_with_leader(own, committed, leader, progress.last_index) {
        LeaderLog::Consistent => {}
        // Only a log that is as recent as the leader's, and longer, can win an election.
        LeaderLog::Behind
            if has_entry_since_term(member, progress.term)
                && member.trust.is_local_voter(member.me()) =>
        {
            tracing::warn!(leader = %peer, "leader has lost committed entries, starting an election");
            // The leader is alive, so a pre-vote would fail.
            let with_pre_vote = false;
            // An error means that Raft has stopped.
            let _ = member.raft.trigger().elect(with_pre_vote).await;
        }
        LeaderLog::Behind | LeaderLog::Diverged => {
            member.diverged_in_term.get_or_init(|| progress.term);
        }
    }
}

/// Whether this member's last entry is from `term` or a later one.
fn has_entry_since_term(member: &LocalMember, term: u64) -> bool {
    member
        .log
        .last_log_id()
        .is_some_and(|last| last.leader_id.term >= term)
}

fn applied_digest(member: &LocalMember) -> AppliedDigest {
    let current = member.applied_state.borrow();
    AppliedDigest {
        index: current.applied.map_or(0, |id| id.index),
        digest: current.state.request_digest(),
    }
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
    let envelope = member
        .pool
        .envelope(peer, member.log.identity(), node.log_id);
    let mut request = Request::new(v1::PingRequest {
        envelope,
        leader: leader_progress(member, peer),
    });
    request.set_timeout(ping_timeout);

    let response = timeout(ping_timeout, client.ping(request)).await;
    member
        .pool
        .record_rpc_result(peer, matches!(response, Ok(Ok(_))));

    match response {
        Ok(Ok(response)) => Some(response.into_inner()),
        Ok(Err(status)) => {
            member
                .trust
                .record_epoch_from_rejection(peer, &status, member.log.identity().epoch);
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
