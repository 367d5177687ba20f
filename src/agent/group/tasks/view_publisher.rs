//! Builds and publishes this member's [`GroupView`], and the gauges derived from it.

use std::{collections::BTreeMap, sync::Arc};

use tokio::{sync::watch, time::Instant};
use warren_core::{
    condition::ConditionKind,
    group::{
        epoch_grant::RaftReport,
        state::{GroupState, HealthState},
        view::{GroupView, MembershipRole},
    },
    id::AgentId,
};

use crate::{
    local_member_state::{LocalMember, MemberContext, RaftStatus},
    metrics::{
        GROUP_MEMBERS, GROUP_QUORUM, GROUP_REVISION, GROUP_VOTERS, RAFT_APPLIED_INDEX,
        RAFT_COMMITTED_INDEX, RAFT_IS_LEADER, RAFT_LAST_LOG_INDEX, RAFT_LEADER_CHANGES_TOTAL,
        RAFT_TERM,
    },
    raft::types::{RaftMembership, StoredMembership, agent_id},
    store::StoredRaftState,
};

/// Publishes one view across restarts of the member.
#[derive(Debug)]
pub(crate) struct ViewPublisher {
    view: watch::Sender<Arc<GroupView>>,
    context: Arc<MemberContext>,
    last_leader: Option<AgentId>,
}

impl ViewPublisher {
    pub(crate) fn new(me: AgentId, context: Arc<MemberContext>) -> Self {
        let view = watch::Sender::new(Arc::new(GroupView::new(me, Arc::default())));
        Self {
            view,
            context,
            last_leader: None,
        }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<GroupView>> {
        self.view.subscribe()
    }

    pub(crate) fn current(&self) -> Arc<GroupView> {
        self.view.borrow().clone()
    }

    /// Publishes the view of a running member.
    pub(crate) fn publish_running(&mut self, member: &LocalMember) {
        let has_caught_up = member.has_caught_up();
        let mut next = build_view(member);
        if has_caught_up {
            *self.context.fallback.lock() = None;
        } else {
            next = self.hide_incomplete_log(next);
        }

        if next.epoch > 0
            && member
                .trust
                .is_foreign_log(|id| next.roles.contains_key(id))
        {
            next.conditions.raise(
                ConditionKind::NotJoined,
                "its Raft log has none of the voters that the gateway knows",
            );
        }

        if next.leader.is_some() && next.leader != self.last_leader {
            self.last_leader = next.leader;
            metrics::counter!(RAFT_LEADER_CHANGES_TOTAL).increment(1);
            let leader = next.leader.map(tracing::field::display);
            tracing::info!(leader, term = next.term, "leader changed");
        }

        self.publish(next);
    }

    /// Publishes the committed state of a log on which Raft cannot start.
    pub(crate) fn publish_stored(&self, stored: &StoredRaftState) {
        let me = self.current().me;
        let log = stored.local_log(me);
        let committed = stored.replay(stored.committed);
        let has_caught_up = committed.has_caught_up(log);
        let membership = stored.replay(u64::MAX).membership;

        let next = GroupView {
            epoch: stored.identity.epoch,
            term: stored.term(),
            roles: member_roles(&committed.membership),
            last_log: stored.last.map_or(0, |last| last.index),
            committed: stored.committed,
            applied: stored.committed,
            raft: log.describe(stored.last, &membership),
            ..GroupView::new(me, committed.state)
        };

        self.publish(if has_caught_up {
            next
        } else {
            self.hide_incomplete_log(next)
        });
    }

    /// Publishes that Raft is not running, and keeps the last config. `failure` is `None` for a
    /// planned restart.
    pub(crate) fn publish_stopped(&self, failure: Option<&str>) {
        let mut next = GroupView::clone(&self.current());
        next.leader = None;
        next.quorum = false;
        next.reachable_peers.clear();
        next.exited_peers.clear();
        next.lost_peers.clear();
        set_failure(&mut next, failure);
        self.publish(next);
    }

    /// Replaces the state of a log that has not caught up with the fallback state, if there is one.
    /// Such a view has no epoch, so gateways do not count it as a vote on the group's members.
    fn hide_incomplete_log(&self, mut view: GroupView) -> GroupView {
        let Some(state) = self.context.fallback.lock().clone() else {
            // The entries that are being replayed may give this member the vote of its lost log.
            if let Some(role) = view.roles.get_mut(&view.me) {
                *role = MembershipRole::Learner;
            }
            return view;
        };

        let raft = RaftReport {
            log_id: view.raft.log_id,
            failed: view.raft.failed,
            ..RaftReport::default()
        };
        let mut hidden = GroupView {
            epoch: 0,
            quorum: false,
            roles: BTreeMap::new(),
            last_log: 0,
            committed: 0,
            applied: 0,
            replicated_config: state.signed_config.clone(),
            state,
            raft,
            ..view
        };
        hidden.conditions.raise(ConditionKind::Resynchronizing, "");
        hidden
    }

    fn publish(&self, mut next: GroupView) {
        next.raft.grant = self.context.trust.grant_for_epoch(next.epoch);
        next.known_voters = self.context.trust.known_voters();

        self.context.offer_config(&next.state.signed_config);
        let config = self.context.config.borrow().clone();
        if config.version() != next.state.signed_config.version() {
            let mut state = GroupState::clone(&next.state);
            state.set_config(config);
            let published = self.current().state.clone();
            next.state = if *published == state {
                published
            } else {
                Arc::new(state)
            };
        }

        self.view.send_if_modified(|published| {
            let changed = views_differ(published, &next);
            if changed {
                update_gauges(&next);
                *published = Arc::new(next);
            }
            changed
        });
    }
}

fn build_view(member: &LocalMember) -> GroupView {
    let metrics = member.metrics();
    let current = member.applied_state.borrow().clone();
    let status = member.status();
    let leader = match status {
        RaftStatus::Leader | RaftStatus::LeaderWithoutQuorum => Some(member.me()),
        RaftStatus::Follower(leader) => Some(leader),
        RaftStatus::Leaderless => metrics
            .current_leader
            .and_then(agent_id)
            .filter(|leader| *leader == member.me()),
        RaftStatus::Uninitialized | RaftStatus::Stopped(_) => None,
    };

    let mut view = GroupView {
        epoch: member.log.identity().epoch,
        leader,
        term: metrics.current_term,
        quorum: member.has_quorum(),
        // Use committed roles, because an uncommitted promotion is lost if the leader dies.
        roles: member_roles(&current.membership),
        reachable_peers: member
            .peers
            .reachable_peers(Instant::now())
            .into_iter()
            .collect(),
        exited_peers: member.peers.exited_peers(Instant::now()),
        lost_peers: member.peers.lost_peers(Instant::now()),
        last_log: metrics.last_log_index.unwrap_or(0),
        committed: member.log.commit_index(),
        applied: current.applied.map_or(0, |id| id.index),
        raft: member.describe_log(),
        ..GroupView::new(member.me(), current.state)
    };

    if let RaftStatus::Stopped(cause) = &status {
        set_failure(&mut view, Some(cause));
    }
    view
}

fn set_failure(view: &mut GroupView, failure: Option<&str>) {
    view.raft.failed = failure.is_some();
    view.error = failure.unwrap_or_default().into();
    view.conditions.set(ConditionKind::RaftStopped, failure);
}

/// Returns each member's role.
fn member_roles(membership: &Arc<StoredMembership>) -> BTreeMap<AgentId, MembershipRole> {
    let RaftMembership { nodes, voters } = RaftMembership::from_stored(membership);
    nodes
        .into_keys()
        .map(|agent| {
            let role = if voters.contains(&agent) {
                MembershipRole::Voter
            } else {
                MembershipRole::Learner
            };
            (agent, role)
        })
        .collect()
}

fn views_differ(one: &GroupView, two: &GroupView) -> bool {
    !Arc::ptr_eq(&one.state, &two.state)
        || one.epoch != two.epoch
        || one.leader != two.leader
        || one.quorum != two.quorum
        || one.term != two.term
        || one.last_log != two.last_log
        || one.committed != two.committed
        || one.applied != two.applied
        || one.roles != two.roles
        || one.error != two.error
        || one.raft != two.raft
        || one.known_voters != two.known_voters
        || one.replicated_config.version() != two.replicated_config.version()
        || one.conditions != two.conditions
        || one.reachable_peers != two.reachable_peers
        || one.exited_peers != two.exited_peers
        || one.lost_peers != two.lost_peers
}

#[expect(
    clippy::cast_precision_loss,
    reason = "gauges are floats; indexes stay far below 2^52"
)]
fn update_gauges(view: &GroupView) {
    metrics::gauge!(RAFT_TERM).set(view.term as f64);
    metrics::gauge!(RAFT_IS_LEADER).set(if view.is_leader() { 1.0 } else { 0.0 });
    metrics::gauge!(RAFT_LAST_LOG_INDEX).set(view.last_log as f64);
    metrics::gauge!(RAFT_COMMITTED_INDEX).set(view.committed as f64);
    metrics::gauge!(RAFT_APPLIED_INDEX).set(view.applied as f64);
    metrics::gauge!(GROUP_REVISION).set(view.state.revision as f64);
    metrics::gauge!(GROUP_QUORUM).set(if view.quorum { 1.0 } else { 0.0 });

    let voters = view
        .roles
        .values()
        .filter(|role| **role == MembershipRole::Voter)
        .count();
    metrics::gauge!(GROUP_VOTERS).set(voters as f64);

    for health in [HealthState::Up, HealthState::Suspect, HealthState::Down] {
        let members = view
            .state
            .members
            .values()
            .filter(|member| member.health.status == health)
            .count();
        metrics::gauge!(GROUP_MEMBERS, "health" => health.into_str()).set(members as f64);
    }
}
