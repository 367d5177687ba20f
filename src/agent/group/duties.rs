//! Automatic group maintenance on the leader, like Consul's Autopilot: promotes learners, demotes dead
//! voters, raises the feature level and commits health changes.
//!
//! Pure functions choose the next task, and [`run`] performs one task at a time.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::time::{Instant, MissedTickBehavior, interval};
use warren_core::{
    id::AgentId,
    state::{Command, GroupState, Level, Verdict, VerdictChange},
};

use crate::{
    change::{self, CHANGE_DEADLINE, Newcomer},
    commit::write_own,
    member::Member,
    options::Profile,
    raft::Roster,
    request::Denied,
};

/// Maximum number of voters. With more, every change would wait for more disks.
pub(crate) const VOTERS_MAX: usize = 5;
/// Dead voters are demoted without a replacement only if this many live voters remain.
const LIVE_MIN: usize = 3;
/// A learner has caught up when it is fewer than this many entries behind the leader.
const LAG_MAX: u64 = 100;
/// How often the leader checks for maintenance tasks.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Minimum time between two commits of health changes.
const VERDICTS_EVERY: Duration = Duration::from_secs(1);

/// One step of group maintenance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Duty {
    /// Finish a joint consensus that a previous leader started.
    EndJoint,
    /// Create the missing record of an agent that is in the Raft membership.
    Record(AgentId),
    /// Raise the group's feature level, because all members support a higher one.
    Raise(Level),
    Promote(AgentId),
    /// Demote a voter that has been down for a while, because a learner can replace it or the group tolerates
    /// more failures without it. The agent stays a member and can be promoted again.
    Demote(AgentId),
    /// Drop a removed agent from the Raft membership, after a leader died in the middle of the removal.
    Unseat(AgentId),
}

impl Duty {
    /// Returns the name that appears in logs.
    const fn as_str(self) -> &'static str {
        match self {
            Self::EndJoint => "leave_joint_consensus",
            Self::Record(_) => "record_member",
            Self::Raise(_) => "raise_feature_level",
            Self::Promote(_) => "promote_learner",
            Self::Demote(_) => "demote_voter",
            Self::Unseat(_) => "remove_member",
        }
    }
}

/// Returns the most urgent maintenance task.
///
/// `level` is the highest feature level that all members support. `caught_up` lists the learners that are
/// ready for promotion, `dead` the voters that have been down long enough to be demoted, and `live` counts
/// the voters that are not down.
fn due(
    roster: &Roster,
    state: &GroupState,
    level: Level,
    steady: &[AgentId],
    gone: &[AgentId],
    live: usize,
) -> Option<Duty> {
    if roster.joint {
        return Some(Duty::EndJoint);
    }
    let left = |agent: &AgentId| state.departed.contains(agent);
    let unseen = roster.seats.keys().find(|agent| !state.members.contains_key(agent) && !left(agent));
    let learner = |agent: &AgentId| !roster.voters.contains(agent) && roster.seats.contains_key(agent);
    let next = || steady.iter().find(|agent| learner(agent) && !left(agent));
    let full = roster.voters.len() >= VOTERS_MAX;
    let vote = || {
        let gone = gone.iter().find(|agent| roster.voters.contains(agent)).copied();
        match next() {
            Some(next) if !full => Some(Duty::Promote(*next)),
            Some(_) => gone.map(Duty::Demote),
            None => gone.filter(|_| is_safer_without(roster.voters.len(), live)).map(Duty::Demote),
        }
    };
    // Removal comes last, because it may have to wait for another voter.
    let leaver = || roster.seats.keys().find(|agent| left(agent));
    unseen
        .map(|agent| Duty::Record(*agent))
        .or_else(|| (level > state.level).then_some(Duty::Raise(level)))
        .or_else(vote)
        .or_else(|| leaver().map(|agent| Duty::Unseat(*agent)))
}

/// Returns whether demoting the dead voters lets the group survive more failures. Without this, replacing
/// machines one by one would eventually cost the group its quorum.
const fn is_safer_without(voters: usize, live: usize) -> bool {
    live >= LIVE_MIN && live / 2 < voters / 2
}

/// Returns the highest feature level that all members support. An unresponsive member counts as the oldest
/// level.
fn common_level(roster: &Roster, me: AgentId, own: Level, others: &BTreeMap<AgentId, Level>) -> Level {
    let of =
        |agent: &AgentId| if *agent == me { own } else { others.get(agent).copied().unwrap_or_default() };
    roster.seats.keys().map(of).min().unwrap_or_default()
}

/// Tracks how long a condition has held without interruption for each agent.
#[derive(Debug, Default)]
struct Steady(BTreeMap<AgentId, Instant>);

impl Steady {
    /// Records which agents meet the condition at `now`, and returns those that have met it for at least
    /// `min_duration`.
    fn note(&mut self, keeping_up: &[AgentId], now: Instant, long: Duration) -> Vec<AgentId> {
        self.0.retain(|agent, _| keeping_up.contains(agent));
        for agent in keeping_up {
            self.0.entry(*agent).or_insert(now);
        }
        let steady = self.0.iter().filter(|(_, since)| now.duration_since(**since) >= long);
        steady.map(|(agent, _)| *agent).collect()
    }
}

/// Returns the members whose observed health differs from their committed health. The leader is always up.
fn verdicts(
    state: &GroupState,
    me: AgentId,
    judged: &BTreeMap<AgentId, (Verdict, &'static str)>,
) -> Vec<VerdictChange> {
    let changes = state.members.iter().filter_map(|(agent, record)| {
        let (verdict, detail) =
            if *agent == me { (Verdict::Up, "group leader") } else { *judged.get(agent)? };
        let changed = record.verdict.verdict != verdict;
        changed.then(|| VerdictChange { member: *agent, resource: None, verdict, detail: detail.to_owned() })
    });
    changes.collect()
}

/// Performs maintenance whenever this member is the leader, until the member stops.
pub(crate) async fn run(member: Arc<Member>) {
    let mut tick = interval(LOOK_EVERY);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut steady, mut gone) = (Steady::default(), Steady::default());
    let mut verdicts_at = Instant::now();
    while member.stop.run_until_cancelled(tick.tick()).await.is_some() {
        if !member.leads() || member.resigns() {
            (steady, gone) = (Steady::default(), Steady::default());
            continue;
        }
        let now = Instant::now();
        if now.duration_since(verdicts_at) >= VERDICTS_EVERY {
            let changes = verdicts(&member.state(), member.me(), &member.watched.judged());
            if !changes.is_empty() {
                verdicts_at = now;
                tell(&member, changes).await;
            }
        }
        let long = promote_after(member.options.profile);
        let steady = steady.note(&keeping_up(&member), now, long);
        let down = down_voters(&member);
        let gone = gone.note(&down, now, member.tuning.replace_after);
        if let Err(denied) = act(&member, &steady, &gone, &down).await {
            tracing::debug!(error = %denied, "group maintenance failed, retrying");
        }
    }
}

async fn tell(member: &Arc<Member>, changes: Vec<VerdictChange>) {
    for change in &changes {
        tracing::info!(agent = %change.member, health = change.verdict.as_str(), reason = change.detail, "agent health changed");
    }
    let deadline = Instant::now() + CHANGE_DEADLINE;
    if let Err(denied) = write_own(member, Command::Verdicts { changes }, deadline).await {
        tracing::debug!(error = %denied, "failed to commit health changes, retrying");
    }
}

/// Returns the learners that respond to pings and have caught up with the log (Raft thesis, section 4.2.1).
fn keeping_up(member: &Member) -> Vec<AgentId> {
    let metrics = member.metrics();
    let roster = Roster::of(&metrics.membership_config);
    let judged = member.watched.judged();
    let (Some(last), Some(replication)) = (metrics.last_log_index, metrics.replication) else {
        return Vec::new();
    };
    let learners = roster.seats.keys().filter(|agent| !roster.voters.contains(agent));
    let keeping = learners.filter(|agent| {
        let matched = replication.get(&agent.number()).and_then(|id| id.map(|id| id.index));
        let close = matched.is_some_and(|matched| last.saturating_sub(matched) < LAG_MAX);
        close && judged.get(agent).is_some_and(|(verdict, _)| *verdict == Verdict::Up)
    });
    keeping.copied().collect()
}

/// Returns the voters that no member can reach.
fn down_voters(member: &Member) -> Vec<AgentId> {
    let judged = member.watched.judged();
    let down = |voter: &AgentId| judged.get(voter).is_some_and(|(verdict, _)| *verdict == Verdict::Down);
    member.roster().voters.into_iter().filter(down).collect()
}

async fn act(
    member: &Arc<Member>,
    steady: &[AgentId],
    gone: &[AgentId],
    down: &[AgentId],
) -> Result<(), Denied> {
    // Wait for a concurrent membership change, which may affect what is needed.
    let Ok(_changing) = member.changing.try_lock() else { return Ok(()) };
    let roster = member.roster();
    let level = common_level(&roster, member.me(), member.tuning.level, &member.watched.levels());
    let live = roster.voters.iter().filter(|voter| !down.contains(voter)).count();
    let Some(duty) = due(&roster, &member.state(), level, steady, gone, live) else { return Ok(()) };
    tracing::debug!(task = duty.as_str(), "running group maintenance");
    let deadline = Instant::now() + CHANGE_DEADLINE;
    match duty {
        Duty::EndJoint => change::end_joint(member, deadline).await,
        Duty::Record(agent) => {
            let seat = roster.seats.get(&agent).cloned().unwrap_or_default();
            // The leader does not know the agent's version. The agent reports it with its next join request.
            let version = if agent == member.me() { member.options.version.clone() } else { String::new() };
            change::record(member, &Newcomer { agent, seat, version, level }, deadline).await.map(drop)
        }
        Duty::Raise(level) => {
            tracing::info!(feature_level = %level, "raising the group's feature level");
            write_own(member, Command::Level { level }, deadline).await.map(drop)
        }
        Duty::Unseat(agent) => change::unseat(member, &roster, agent, deadline).await,
        Duty::Promote(agent) => change::promote(member, agent, deadline).await,
        Duty::Demote(agent) => change::demote(member, &roster, agent, deadline).await,
    }
}

/// Returns how long a learner must stay caught up before it is promoted.
fn promote_after(profile: Profile) -> Duration {
    match profile {
        Profile::Lan => Duration::from_secs(2),
        Profile::Wan | Profile::SlowDisk => Duration::from_secs(10),
    }
}

#[cfg(test)]
mod tests {
    use warren_core::state::{Proposal, RequestId};

    use super::*;
    use crate::raft::Seat;

    fn id(number: u64) -> AgentId {
        AgentId::from_random(number)
    }

    fn roster(seats: &[u64], voters: &[u64]) -> Roster {
        Roster {
            seats: seats.iter().map(|n| (id(*n), Seat::default())).collect(),
            voters: voters.iter().map(|n| id(*n)).collect(),
            joint: false,
        }
    }

    fn state(members: &[u64]) -> GroupState {
        let mut state = GroupState::default();
        for number in members {
            let command = Command::Join {
                member: id(*number),
                name: format!("a{number}"),
                peer_address: "h:1".into(),
                version: String::new(),
            };
            let request = RequestId(u128::from(*number));
            state.apply(&Proposal { request, author: "t".into(), through: None, at_ms: 1, command }).unwrap();
        }
        state
    }

    fn duty(roster: &Roster, state: &GroupState, steady: &[AgentId], gone: &[AgentId]) -> Option<Duty> {
        let live = roster.voters.iter().filter(|voter| !gone.contains(voter)).count();
        due(roster, state, Level::OLDEST, steady, gone, live)
    }

    #[test]
    fn the_level_is_that_of_the_lowest_member() {
        let (two, newest) = (roster(&[1, 2], &[1, 2]), Level::NEWEST);
        let level = |others: &[(u64, Level)]| {
            common_level(&two, id(1), newest, &others.iter().map(|(n, level)| (id(*n), *level)).collect())
        };
        assert_eq!(level(&[(2, newest)]), newest);
        assert_eq!(level(&[(2, Level::OLDEST)]), Level::OLDEST);
        assert_eq!(level(&[]), Level::OLDEST, "an unresponsive member counts as the oldest level");
        assert_eq!(due(&two, &state(&[1, 2]), newest, &[], &[], 2), Some(Duty::Raise(newest)));
        let mut raised = state(&[1, 2]);
        raised.level = newest;
        assert_eq!(due(&two, &raised, newest, &[], &[], 2), None);
    }

    #[test]
    fn one_thing_at_a_time_and_the_unfinished_first() {
        let joint = Roster { joint: true, ..roster(&[1, 2], &[1]) };
        assert_eq!(duty(&joint, &state(&[1]), &[id(2)], &[]), Some(Duty::EndJoint));
        assert_eq!(duty(&roster(&[1, 2], &[1]), &state(&[1]), &[id(2)], &[]), Some(Duty::Record(id(2))));
        assert_eq!(
            duty(&roster(&[1], &[1]), &state(&[1, 2]), &[], &[]),
            None,
            "no member is removed without a request"
        );
        assert_eq!(duty(&roster(&[1, 2], &[1]), &state(&[1, 2]), &[id(2)], &[]), Some(Duty::Promote(id(2))));
        assert_eq!(duty(&roster(&[1, 2], &[1]), &state(&[1, 2]), &[], &[]), None);
        assert_eq!(duty(&roster(&[1, 2], &[1, 2]), &state(&[1, 2]), &[], &[]), None);
    }

    #[test]
    fn one_that_left_for_good_gets_no_record_again() {
        let mut state = state(&[1, 2]);
        let leave = Command::Leave { member: id(2) };
        let proposal =
            Proposal { request: RequestId(9), author: "t".into(), through: None, at_ms: 2, command: leave };
        state.apply(&proposal).unwrap();
        assert_eq!(duty(&roster(&[1, 2], &[1]), &state, &[id(2)], &[]), Some(Duty::Unseat(id(2))));
        // A removal that has to wait does not block promotions.
        let three = roster(&[1, 2, 3], &[1, 2]);
        assert_eq!(duty(&three, &state, &[], &[]), Some(Duty::Record(id(3))));
        let request = RequestId(10);
        let (name, peer_address) = ("a3".to_owned(), "h:1".to_owned());
        let join = Command::Join { member: id(3), name, peer_address, version: String::new() };
        state
            .apply(&Proposal { request, author: "t".into(), through: None, at_ms: 3, command: join })
            .unwrap();
        assert_eq!(duty(&three, &state, &[id(3)], &[]), Some(Duty::Promote(id(3))));
        assert_eq!(duty(&three, &state, &[], &[]), Some(Duty::Unseat(id(2))));
    }

    #[test]
    fn the_sixth_member_stays_a_learner() {
        let all = [1, 2, 3, 4, 5, 6];
        assert_eq!(duty(&roster(&all, &all[..5]), &state(&all), &[id(6)], &[]), None);
        assert_eq!(duty(&roster(&all, &all[..4]), &state(&all), &[id(6)], &[]), Some(Duty::Promote(id(6))));
    }

    #[test]
    fn a_dead_voters_place_goes_to_one_that_waits() {
        let all = [1, 2, 3, 4, 5, 6];
        let full = roster(&all, &all[..5]);
        assert_eq!(duty(&full, &state(&all), &[id(6)], &[id(2)]), Some(Duty::Demote(id(2))));
        assert_eq!(duty(&full, &state(&all), &[], &[id(2)]), None, "no learner can replace it");
        let freed = roster(&all, &[1, 3, 4, 5]);
        assert_eq!(duty(&freed, &state(&all), &[id(6)], &[]), Some(Duty::Promote(id(6))));
        let small = roster(&[1, 2, 3], &[1, 2]);
        assert_eq!(duty(&small, &state(&[1, 2, 3]), &[id(3)], &[id(2)]), Some(Duty::Promote(id(3))));
    }

    /// Machines were replaced, and the old ones were never removed from the group.
    #[test]
    fn the_vote_of_a_dead_voter_goes_when_the_group_is_safer_without() {
        let alone = |voters: &[u64], gone: &[u64]| {
            let gone: Vec<_> = gone.iter().map(|number| id(*number)).collect();
            duty(&roster(voters, voters), &state(voters), &[], &gone)
        };
        assert_eq!(
            alone(&[1, 2, 3, 4], &[2]),
            Some(Duty::Demote(id(2))),
            "three voters survive another failure, but three of four do not"
        );
        assert_eq!(alone(&[1, 2, 3, 4, 5], &[2, 3]), Some(Duty::Demote(id(2))));
        assert_eq!(alone(&[1, 2, 3, 4, 5], &[2]), None, "demotion would not improve fault tolerance");
        assert_eq!(alone(&[1, 2, 3], &[2]), None, "two voters cannot survive a failure");
    }

    #[test]
    fn a_break_starts_the_wait_anew() {
        let (mut steady, start, long) = (Steady::default(), Instant::now(), Duration::from_secs(2));
        let at = |ms| start + Duration::from_millis(ms);
        assert_eq!(steady.note(&[id(2)], at(0), long), []);
        assert_eq!(steady.note(&[id(2)], at(1_900), long), []);
        assert_eq!(steady.note(&[id(2)], at(2_000), long), [id(2)]);
        assert_eq!(steady.note(&[], at(2_100), long), []);
        assert_eq!(steady.note(&[id(2)], at(2_200), long), []);
    }

    #[test]
    fn only_changes_of_verdict_are_told() {
        let state = state(&[1, 2, 3]);
        let judged = BTreeMap::from([
            (id(1), (Verdict::Down, "ignored for the leader")),
            (id(2), (Verdict::Up, "")),
            (id(3), (Verdict::Down, "silent")),
        ]);
        let changes = verdicts(&state, id(1), &judged);
        assert_eq!(
            changes.iter().map(|c| (c.member, c.verdict)).collect::<Vec<_>>(),
            [(id(3), Verdict::Down)]
        );
        assert_eq!(verdicts(&state, id(1), &BTreeMap::new()), []);
    }
}
