//! Builds and publishes this member's [`GroupView`], and the gauges derived from it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use warren_core::{
    group_view::{GroupView, MembershipRole},
    id::AgentId,
    state::HealthState,
};

use crate::{
    local_member_state::{LocalMember, RaftStatus},
    metrics::{
        GROUP_MEMBERS, GROUP_QUORUM, GROUP_REVISION, GROUP_VOTERS, RAFT_APPLIED_INDEX, RAFT_COMMITTED_INDEX,
        RAFT_IS_LEADER, RAFT_LAST_LOG_INDEX, RAFT_LEADER_CHANGES_TOTAL, RAFT_STOPPED, RAFT_TERM,
    },
    raft_types::{RaftMembership, RaftMetrics, StoredMembership, agent_id},
    store::AppliedState,
};

/// How often the group view is rebuilt when there is no Raft event. A timer is needed because a peer's
/// failure raises no event.
const REFRESH_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum time between two updates. Raft's metrics change with every message.
const MIN_UPDATE_INTERVAL: Duration = Duration::from_millis(5);

/// Why the member stopped: `None` while it runs, `Some(None)` after a requested stop, and `Some(Some(cause))`
/// after a failure.
pub(crate) type StopCause = Option<Option<String>>;

/// Publishes the view until the member stops, then reports why it stopped.
pub(crate) async fn publish_updates(
    member: Arc<LocalMember>,
    view: watch::Sender<Arc<GroupView>>,
    stop_cause: watch::Sender<StopCause>,
) {
    let mut log = member.raft.metrics();
    let mut current = member.applied_state.clone();
    let mut leader = None;
    loop {
        let metrics = log.borrow_and_update().clone();
        let now = current.borrow_and_update().clone();
        member.trust.set_local_voters(RaftMembership::from_stored(&metrics.membership_config).voters);
        let next = build_view(&member, &metrics, now);
        if next.leader.is_some() && next.leader != leader {
            leader = next.leader;
            metrics::counter!(RAFT_LEADER_CHANGES_TOTAL).increment(1);
            tracing::info!(leader = leader.map(tracing::field::display), term = next.term, "leader changed");
        }
        view.send_if_modified(|published| {
            let changed = views_differ(published, &next);
            if changed {
                update_gauges(&next);
                *published = Arc::new(next);
            }
            changed
        });
        // Report the stop after publishing the last view, so that a stopped member never appears as the
        // leader.
        if let Err(fatal) = &metrics.running_state {
            let fenced = member.fence_error();
            let cause = (!member.stop.is_cancelled())
                .then(|| fenced.map_or_else(|| fatal.to_string(), |fenced| fenced.to_string()));
            if let Some(cause) = &cause {
                tracing::error!(
                    error = cause,
                    "Raft stopped; this agent no longer participates in its group"
                );
            }
            stop_cause.send_replace(Some(cause));
            return;
        }
        sleep(MIN_UPDATE_INTERVAL).await;
        tokio::select! {
            // An error means that the Raft task has exited. The next iteration reads why from its metrics.
            _ = log.changed() => {}
            _ = current.changed() => {}
            () = sleep(REFRESH_INTERVAL) => {}
            () = member.stop.cancelled() => {
                stop_cause.send_replace(Some(None));
                return;
            }
        }
    }
}

/// Returns the view of a member that has just opened its log.
pub(crate) fn initial_view(member: &LocalMember) -> GroupView {
    let current = member.applied_state.borrow().clone();
    GroupView {
        epoch: member.log.identity().epoch,
        roles: member_roles(&current.membership),
        applied: current.applied.map_or(0, |id| id.index),
        ..GroupView::new(member.me(), current.state)
    }
}

fn build_view(member: &LocalMember, metrics: &RaftMetrics, current: AppliedState) -> GroupView {
    let status = member.status();
    let leader = match status {
        RaftStatus::Leader | RaftStatus::LeaderWithoutQuorum => Some(member.me()),
        RaftStatus::Follower(leader) => Some(leader),
        RaftStatus::Leaderless => {
            metrics.current_leader.and_then(agent_id).filter(|leader| *leader == member.me())
        }
        RaftStatus::Uninitialized | RaftStatus::Stopped(_) => None,
    };
    let error = match &status {
        RaftStatus::Stopped(cause) => cause.as_str().into(),
        _ => "".into(),
    };
    GroupView {
        me: member.me(),
        epoch: member.log.identity().epoch,
        leader,
        term: metrics.current_term,
        quorum: match status {
            RaftStatus::Leader => true,
            RaftStatus::Follower(leader) => member.peers.leader_has_quorum(leader),
            RaftStatus::Uninitialized
            | RaftStatus::LeaderWithoutQuorum
            | RaftStatus::Leaderless
            | RaftStatus::Stopped(_) => false,
        },
        // Use committed roles, because an uncommitted promotion is lost if the leader dies.
        roles: member_roles(&current.membership),
        reachable_peers: member.peers.reachable_peers(Instant::now()).into_iter().collect(),
        exited_peers: member.peers.exited_peers(Instant::now()),
        last_log: metrics.last_log_index.unwrap_or(0),
        committed: member.log.commit_index(),
        applied: current.applied.map_or(0, |id| id.index),
        raft: Default::default(),
        error,
        conditions: Default::default(),
        state: current.state,
    }
}

/// Returns each member's role. A member that is being promoted or demoted counts as a learner.
fn member_roles(membership: &Arc<StoredMembership>) -> BTreeMap<AgentId, MembershipRole> {
    let voters = RaftMembership::stable_voters(membership);
    let role = |agent| if voters.contains(agent) { MembershipRole::Voter } else { MembershipRole::Learner };
    RaftMembership::from_stored(membership).nodes.keys().map(|agent| (*agent, role(agent))).collect()
}

fn views_differ(one: &GroupView, two: &GroupView) -> bool {
    let scalars = |view: &GroupView| {
        let log = (view.term, view.last_log, view.committed, view.applied);
        (view.epoch, view.leader, view.quorum, log)
    };
    !Arc::ptr_eq(&one.state, &two.state)
        || scalars(one) != scalars(two)
        || one.roles != two.roles
        || one.error != two.error
        || one.conditions != two.conditions
        || one.reachable_peers != two.reachable_peers
        || one.exited_peers != two.exited_peers
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floats; indexes stay far below 2^52")]
fn update_gauges(view: &GroupView) {
    metrics::gauge!(RAFT_TERM).set(view.term as f64);
    metrics::gauge!(RAFT_IS_LEADER).set(if view.is_leader() { 1.0 } else { 0.0 });
    metrics::gauge!(RAFT_LAST_LOG_INDEX).set(view.last_log as f64);
    metrics::gauge!(RAFT_COMMITTED_INDEX).set(view.committed as f64);
    metrics::gauge!(RAFT_APPLIED_INDEX).set(view.applied as f64);
    metrics::gauge!(GROUP_REVISION).set(view.state.revision as f64);
    metrics::gauge!(RAFT_STOPPED).set(if view.error.is_empty() { 0.0 } else { 1.0 });
    metrics::gauge!(GROUP_QUORUM).set(if view.quorum { 1.0 } else { 0.0 });
    let voters = view.roles.values().filter(|role| **role == MembershipRole::Voter).count();
    metrics::gauge!(GROUP_VOTERS).set(voters as f64);
    for health in [HealthState::Up, HealthState::Suspect, HealthState::Down] {
        let members = view.state.members.values().filter(|member| member.health.status == health).count();
        metrics::gauge!(GROUP_MEMBERS, "health" => health.as_str()).set(members as f64);
    }
}
