//! Builds and publishes this member's [`GroupView`], and the gauges derived from it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use warren_core::{
    id::AgentId,
    state::Verdict,
    view::{GroupView, Role},
};

use crate::{
    member::{Member, Standing},
    metrics::{
        GROUP_MEMBERS, GROUP_QUORUM, GROUP_REVISION, GROUP_VOTERS, RAFT_APPLIED_INDEX, RAFT_COMMITTED_INDEX,
        RAFT_IS_LEADER, RAFT_LAST_LOG_INDEX, RAFT_LEADER_CHANGES_TOTAL, RAFT_STOPPED, RAFT_TERM,
    },
    raft::{Metrics, Roster, StoredMembership, agent},
    store::Current,
};

/// The view is also rebuilt on a timer, because peer failures cause no Raft event.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Minimum time between two updates. Raft's metrics change with every message.
const AT_MOST_EVERY: Duration = Duration::from_millis(5);

/// `None` while the member runs. After it stops, holds the cause, or `Some(None)` if the stop was requested.
pub(crate) type Ended = Option<Option<String>>;

/// Publishes the view until the member stops, then reports why it stopped.
pub(crate) async fn run(
    member: Arc<Member>,
    view: watch::Sender<Arc<GroupView>>,
    ended: watch::Sender<Ended>,
) {
    let mut log = member.raft.metrics();
    let mut current = member.current.clone();
    let mut leader = None;
    loop {
        let metrics = log.borrow_and_update().clone();
        let now = current.borrow_and_update().clone();
        member.trust.elect(Roster::of(&metrics.membership_config).voters);
        let next = build(&member, &metrics, now);
        if next.leader.is_some() && next.leader != leader {
            leader = next.leader;
            metrics::counter!(RAFT_LEADER_CHANGES_TOTAL).increment(1);
            tracing::info!(leader = leader.map(tracing::field::display), term = next.term, "leader changed");
        }
        view.send_if_modified(|shown| {
            let changed = differs(shown, &next);
            if changed {
                gauges(&next);
                *shown = Arc::new(next);
            }
            changed
        });
        // Report the stop after publishing the last view, so that a stopped member never appears as the
        // leader.
        if let Err(fatal) = &metrics.running_state {
            let fenced = member.fenced();
            let cause = (!member.stop.is_cancelled())
                .then(|| fenced.map_or_else(|| fatal.to_string(), |fenced| fenced.to_string()));
            if let Some(cause) = &cause {
                tracing::error!(
                    error = cause,
                    "Raft stopped; this agent no longer participates in its group"
                );
            }
            ended.send_replace(Some(cause));
            return;
        }
        sleep(AT_MOST_EVERY).await;
        tokio::select! {
            // An error means that the Raft task has exited. The next iteration reads why from its metrics.
            _ = log.changed() => {}
            _ = current.changed() => {}
            () = sleep(LOOK_EVERY) => {}
            () = member.stop.cancelled() => {
                ended.send_replace(Some(None));
                return;
            }
        }
    }
}

/// Returns the view of a member that has just opened its log.
pub(crate) fn first(member: &Member) -> GroupView {
    let current = member.current.borrow().clone();
    GroupView {
        epoch: member.log.mark().epoch,
        roles: roles(&current.membership),
        applied: current.applied.map_or(0, |id| id.index),
        ..GroupView::new(member.me(), current.state)
    }
}

fn build(member: &Member, metrics: &Metrics, current: Current) -> GroupView {
    let standing = member.standing();
    let leader = match standing {
        Standing::Leads | Standing::Cut => Some(member.me()),
        Standing::Follows(leader) => Some(leader),
        Standing::Leaderless => {
            metrics.current_leader.and_then(agent).filter(|leader| *leader == member.me())
        }
        Standing::NotReady | Standing::Stopped(_) => None,
    };
    let trouble = match &standing {
        Standing::Stopped(cause) => cause.as_str().into(),
        _ => "".into(),
    };
    GroupView {
        me: member.me(),
        epoch: member.log.mark().epoch,
        leader,
        term: metrics.current_term,
        quorum: match standing {
            Standing::Leads => true,
            Standing::Follows(leader) => member.watched.has_majority(leader),
            Standing::NotReady | Standing::Cut | Standing::Leaderless | Standing::Stopped(_) => false,
        },
        // Use committed roles, because an uncommitted promotion is lost if the leader dies.
        roles: roles(&current.membership),
        hears: member.watched.hears(Instant::now()).into_iter().collect(),
        ended: member.watched.ended(Instant::now()),
        last_log: metrics.last_log_index.unwrap_or(0),
        committed: member.log.committed(),
        applied: current.applied.map_or(0, |id| id.index),
        trouble,
        state: current.state,
    }
}

/// Returns each member's role. A member that is being promoted or demoted counts as a learner.
fn roles(membership: &Arc<StoredMembership>) -> BTreeMap<AgentId, Role> {
    let voters = Roster::settled_voters(membership);
    let role = |agent| if voters.contains(agent) { Role::Voter } else { Role::Learner };
    Roster::of(membership).seats.keys().map(|agent| (*agent, role(agent))).collect()
}

fn differs(one: &GroupView, two: &GroupView) -> bool {
    let place = |view: &GroupView| {
        let log = (view.term, view.last_log, view.committed, view.applied);
        (view.epoch, view.leader, view.quorum, log)
    };
    !Arc::ptr_eq(&one.state, &two.state)
        || place(one) != place(two)
        || one.roles != two.roles
        || one.trouble != two.trouble
        || one.hears != two.hears
        || one.ended != two.ended
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floats; indexes stay far below 2^52")]
fn gauges(view: &GroupView) {
    metrics::gauge!(RAFT_TERM).set(view.term as f64);
    metrics::gauge!(RAFT_IS_LEADER).set(if view.leads() { 1.0 } else { 0.0 });
    metrics::gauge!(RAFT_LAST_LOG_INDEX).set(view.last_log as f64);
    metrics::gauge!(RAFT_COMMITTED_INDEX).set(view.committed as f64);
    metrics::gauge!(RAFT_APPLIED_INDEX).set(view.applied as f64);
    metrics::gauge!(GROUP_REVISION).set(view.state.revision as f64);
    metrics::gauge!(RAFT_STOPPED).set(if view.trouble.is_empty() { 0.0 } else { 1.0 });
    metrics::gauge!(GROUP_QUORUM).set(if view.quorum { 1.0 } else { 0.0 });
    let voters = view.roles.values().filter(|role| **role == Role::Voter).count();
    metrics::gauge!(GROUP_VOTERS).set(voters as f64);
    for verdict in [Verdict::Up, Verdict::Suspect, Verdict::Down] {
        let members = view.state.members.values().filter(|member| member.verdict.verdict == verdict).count();
        metrics::gauge!(GROUP_MEMBERS, "health" => verdict.as_str()).set(members as f64);
    }
}
