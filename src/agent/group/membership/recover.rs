//! Quorum recovery: makes one surviving member the only voter of a new epoch, in a single
//! transaction, when it receives an epoch grant.
//!
//! The survivor keeps the effect of its whole log, including entries that were not known to be
//! committed. The other members become learners. The new epoch fences them until they have
//! discarded their logs.

use std::sync::Arc;

use warren_core::{group::state::GroupState, id::AgentId};

use crate::{
    error::OpenLogError,
    raft::types::{RaftMembership, RaftNode},
    store::{AppliedState, OfflineLog, StoredRaftState},
    trust::persisted_gateway_trust::PersistedTrust,
};

/// Rewrites the log so that this member, given with its node, is the only voter of `epoch`. If the
/// log has not caught up since it was discarded, the group continues from `fallback`.
pub(crate) fn continue_alone(
    log: OfflineLog,
    epoch: u64,
    (me, node): (AgentId, RaftNode),
    fallback: Option<Arc<GroupState>>,
    trust: &PersistedTrust,
) -> Result<(), OpenLogError> {
    let (state, mut membership) = final_state(me, &log.stored, fallback);

    // Every record needs a node, and the fallback state comes without a Raft membership. These
    // members' log IDs are unknown until they join again.
    for (agent, record) in &state.members {
        let node = RaftNode {
            address: record.peer_address.clone(),
            name: record.name.clone(),
            log_id: RaftNode::UNKNOWN_LOG,
        };
        membership.nodes.entry(*agent).or_insert(node);
    }

    // The stored node may have an old address or the ID of an earlier log, so it is replaced.
    membership.nodes.insert(me, node);
    let nodes = membership
        .nodes
        .into_iter()
        .map(|(agent, node)| (agent.number(), node))
        .collect();
    log.start_epoch(epoch, &state, nodes, trust)
}

/// Returns the state and the membership after the whole log, or `fallback` if the log has not
/// caught up.
fn final_state(
    me: AgentId,
    stored: &StoredRaftState,
    fallback: Option<Arc<GroupState>>,
) -> (Arc<GroupState>, RaftMembership) {
    let replayed = stored.replay(u64::MAX);
    let has_caught_up = replayed.has_caught_up(stored.local_log(me));
    let AppliedState {
        state, membership, ..
    } = replayed;

    match fallback {
        Some(fallback) if !has_caught_up => (fallback, RaftMembership::default()),
        _ => (state, RaftMembership::from_stored(&membership)),
    }
}
