//! Automatic group maintenance on the leader, like Consul's Autopilot: promotes learners, demotes
//! dead voters, raises the feature level and commits health changes.
//!
//! Pure functions choose the next task, and [`run`] performs one task at a time.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::time::Instant;
use warren_core::{
    config::feature_level::FeatureLevel,
    group::state::{GroupCommand, GroupState, HealthChange, HealthState},
    id::AgentId,
};
use warren_net::tick::shared_interval;

use crate::{
    local_member_state::LocalMember,
    membership::{self, JoiningMember},
    options::RaftProfile,
    proposals::{commit::commit_own_command, leader_message_types::LeaderError},
    raft::types::RaftMembership,
};

/// Maximum number of voters. With more, every change would wait for more disks.
pub(crate) const MAX_VOTERS: usize = 5;
/// Dead voters are demoted without a replacement only if this many live voters remain.
const MIN_LIVE_VOTERS: usize = 3;
/// A learner has caught up when it is fewer than this many entries behind the leader.
const MAX_LEARNER_LAG: u64 = 100;

/// One step of group maintenance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
enum MaintenanceTask {
    /// Create the missing record of an agent that is in the Raft membership.
    #[strum(serialize = "record_member")]
    WriteRecord(AgentId),
    /// Raise the group's feature level, because all members support a higher one.
    RaiseFeatureLevel(FeatureLevel),
    #[strum(serialize = "promote_learner")]
    Promote(AgentId),
    /// Demote a voter that has been down for a while, because a learner can replace it or the group
    /// tolerates more failures without it. The agent stays a member and can be promoted again.
    #[strum(serialize = "demote_voter")]
    Demote(AgentId),
    /// Finish removing an agent from the Raft membership, because the previous leader failed
    /// partway through.
    #[strum(serialize = "remove_member")]
    RemoveNode(AgentId),
}

/// What the leader has observed about the other members in one round.
#[derive(Debug, Clone, Copy, Default)]
struct Observations<'a> {
    /// The learners that are ready for promotion.
    caught_up: &'a [AgentId],
    /// The voters that no member can reach.
    down: &'a [AgentId],
    /// The voters that have been down long enough to be demoted.
    dead: &'a [AgentId],
}

impl Observations<'_> {
    /// Counts the voters that are not down. A voter that has only just failed is not dead yet, but
    /// cannot help to form a quorum either.
    fn count_live_voters(self, membership: &RaftMembership) -> usize {
        membership
            .voters
            .iter()
            .filter(|voter| !self.down.contains(voter))
            .count()
    }
}

/// Returns the most urgent maintenance task. `level` is the highest feature level that all members
/// support.
fn next_maintenance_task(
    membership: &RaftMembership,
    state: &GroupState,
    level: FeatureLevel,
    observed: Observations<'_>,
) -> Option<MaintenanceTask> {
    // A removed agent has no record either, but it needs its node removed, not a new record.
    let unrecorded = membership
        .nodes
        .keys()
        .find(|agent| !state.members.contains_key(agent) && !state.departed.contains(*agent));
    if let Some(agent) = unrecorded {
        return Some(MaintenanceTask::WriteRecord(*agent));
    }

    if level > state.level {
        return Some(MaintenanceTask::RaiseFeatureLevel(level));
    }

    if let Some(task) = next_voter_change(membership, state, observed) {
        return Some(task);
    }

    // Removal comes last, because it may have to wait for another voter.
    let leaver = membership
        .nodes
        .keys()
        .find(|agent| state.departed.contains(*agent))?;
    Some(MaintenanceTask::RemoveNode(*leaver))
}

/// Returns the promotion or demotion that is due, if any.
fn next_voter_change(
    membership: &RaftMembership,
    state: &GroupState,
    observed: Observations<'_>,
) -> Option<MaintenanceTask> {
    let voters = &membership.voters;
    let learner = observed.caught_up.iter().copied().find(|agent| {
        !voters.contains(agent)
            && membership.nodes.contains_key(agent)
            && !state.departed.contains(agent)
    });
    let dead_voter = observed
        .dead
        .iter()
        .copied()
        .find(|agent| voters.contains(agent));
    let live = observed.count_live_voters(membership);

    match (learner, dead_voter) {
        (Some(learner), _) if voters.len() < MAX_VOTERS => Some(MaintenanceTask::Promote(learner)),
        // Demote first, so that there are never more than `MAX_VOTERS`. A later round promotes the
        // learner.
        (Some(_), Some(voter)) => Some(MaintenanceTask::Demote(voter)),
        (None, Some(voter)) if demotion_improves_fault_tolerance(voters.len(), live) => {
            Some(MaintenanceTask::Demote(voter))
        }
        _ => None,
    }
}

/// Returns whether demoting the dead voters lets the group survive more failures. If they were
/// never demoted, replacing machines one by one would eventually cost the group its quorum.
const fn demotion_improves_fault_tolerance(voters: usize, live: usize) -> bool {
    live >= MIN_LIVE_VOTERS && live / 2 < voters / 2
}

/// Returns the highest feature level that all members support. `own` is this member's level. A
/// member that is missing from `others` is assumed to support only the oldest level.
fn common_feature_level(
    membership: &RaftMembership,
    me: AgentId,
    own: FeatureLevel,
    others: &BTreeMap<AgentId, FeatureLevel>,
) -> FeatureLevel {
    let levels = membership.nodes.keys().map(|agent| {
        if *agent == me {
            own
        } else {
            others.get(agent).copied().unwrap_or_default()
        }
    });
    levels.min().unwrap_or_default()
}

/// Tracks how long a condition has held without interruption for each agent.
#[derive(Debug, Default)]
struct ConditionTimer(BTreeMap<AgentId, Instant>);

impl ConditionTimer {
    /// Records which agents meet the condition at `now`, and returns those that have met it for at
    /// least `min_duration`.
    fn update_and_list_sustained(
        &mut self,
        matching: &[AgentId],
        now: Instant,
        min_duration: Duration,
    ) -> Vec<AgentId> {
        self.0.retain(|agent, _| matching.contains(agent));
        for agent in matching {
            self.0.entry(*agent).or_insert(now);
        }
        let due = self
            .0
            .iter()
            .filter(|(_, since)| now.duration_since(**since) >= min_duration);
        due.map(|(agent, _)| *agent).collect()
    }
}

/// Returns the members whose observed health differs from their committed health. The leader is
/// always up.
fn health_changes(
    state: &GroupState,
    me: AgentId,
    observed: &BTreeMap<AgentId, (HealthState, &'static str)>,
) -> Vec<HealthChange> {
    let mut changes = Vec::new();
    for (agent, record) in &state.members {
        let (status, detail) = match observed.get(agent) {
            _ if *agent == me => (HealthState::Up, "group leader"),
            Some(health) => *health,
            None => continue,
        };

        if record.health.status != status {
            changes.push(HealthChange {
                member: *agent,
                resource: None,
                status,
                detail: detail.to_owned(),
            });
        }
    }
    changes
}

/// Performs maintenance whenever this member is the leader, until the member stops.
pub(crate) async fn run(member: Arc<LocalMember>) {
    let mut tick = shared_interval(member.timeouts.autopilot_interval);
    let mut caught_up_timer = ConditionTimer::default();
    let mut down_timer = ConditionTimer::default();
    let mut health_committed_at = Instant::now();

    while member.stop.run_until_cancelled(tick.tick()).await.is_some() {
        if !member.is_leader() {
            // The timers are not updated in the meantime. A stale start time would cause a
            // promotion or a demotion right after the next election.
            caught_up_timer = ConditionTimer::default();
            down_timer = ConditionTimer::default();
            continue;
        }

        let now = Instant::now();
        if now.duration_since(health_committed_at) >= member.timeouts.health_commit_interval {
            let changes = health_changes(&member.state(), member.me(), &member.peers.health());
            if !changes.is_empty() {
                health_committed_at = now;
                commit_health_changes(&member, changes).await;
            }
        }

        let min_duration = promotion_delay(member.options.profile);
        let caught_up = caught_up_timer.update_and_list_sustained(
            &caught_up_learners(&member),
            now,
            min_duration,
        );
        let down = down_voters(&member);
        let dead =
            down_timer.update_and_list_sustained(&down, now, member.tuning.dead_voter_timeout);

        let observed = Observations {
            caught_up: &caught_up,
            down: &down,
            dead: &dead,
        };
        if let Err(error) = run_next_task(&member, observed).await {
            tracing::debug!(error = %error, "group maintenance failed, retrying");
        }
    }
}

async fn commit_health_changes(member: &Arc<LocalMember>, changes: Vec<HealthChange>) {
    for change in &changes {
        tracing::info!(agent = %change.member, health = change.status.into_str(), reason = change.detail, "agent health changed");
    }
    let deadline = Instant::now() + member.timeouts.membership_change;
    if let Err(error) = commit_own_command(member, GroupCommand::Health { changes }, deadline).await
    {
        tracing::debug!(error = %error, "failed to commit health changes, retrying");
    }
}

/// Returns the learners that respond to pings and have caught up with the log (Raft thesis, section
/// 4.2.1).
fn caught_up_learners(member: &LocalMember) -> Vec<AgentId> {
    let metrics = member.metrics();
    let membership = RaftMembership::from_stored(&metrics.membership_config);
    let observed = member.peers.health();
    let (Some(last), Some(replication)) = (metrics.last_log_index, metrics.replication) else {
        return Vec::new();
    };

    let learners = membership
        .nodes
        .keys()
        .filter(|agent| !membership.voters.contains(agent));
    let caught_up = learners.filter(|agent| {
        let matched = replication
            .get(&agent.number())
            .and_then(|id| id.map(|id| id.index));
        let close = matched.is_some_and(|matched| last.saturating_sub(matched) < MAX_LEARNER_LAG);
        // A learner that dies keeps its match index, so in an idle group it would still look caught
        // up.
        close
            && observed
                .get(agent)
                .is_some_and(|(health, _)| *health == HealthState::Up)
    });
    caught_up.copied().collect()
}

/// Returns the voters that no member can reach.
fn down_voters(member: &LocalMember) -> Vec<AgentId> {
    let observed = member.peers.health();
    member
        .membership()
        .voters
        .into_iter()
        .filter(|voter| {
            observed
                .get(voter)
                .is_some_and(|(health, _)| *health == HealthState::Down)
        })
        .collect()
}

async fn run_next_task(
    member: &Arc<LocalMember>,
    observed: Observations<'_>,
) -> Result<(), LeaderError> {
    // Wait for a concurrent membership change, which may affect what is needed.
    let Ok(_guard) = member.membership_lock.try_lock() else {
        return Ok(());
    };

    let membership = member.membership();
    let level = common_feature_level(
        &membership,
        member.me(),
        member.offered_level(),
        &member.peers.feature_levels(),
    );

    let Some(task) = next_maintenance_task(&membership, &member.state(), level, observed) else {
        return Ok(());
    };

    tracing::debug!(task = task.into_str(), "running group maintenance");
    let deadline = Instant::now() + member.timeouts.membership_change;
    match task {
        MaintenanceTask::WriteRecord(agent) => {
            let node = membership.nodes.get(&agent).cloned().unwrap_or_default();
            // The leader does not know the agent's version. The agent reports it with its next join
            // request.
            let version = if agent == member.me() {
                member.options.version.clone()
            } else {
                String::new()
            };
            let joining = JoiningMember {
                agent,
                node,
                version,
                level,
            };
            membership::write_member_record(member, &joining, deadline)
                .await
                .map(drop)
        }
        MaintenanceTask::RaiseFeatureLevel(level) => {
            tracing::info!(feature_level = %level, "raising the group's feature level");
            commit_own_command(member, GroupCommand::Level { level }, deadline)
                .await
                .map(drop)
        }
        MaintenanceTask::RemoveNode(agent) => {
            membership::remove_raft_node(member, &membership, agent, deadline).await
        }
        MaintenanceTask::Promote(agent) => {
            membership::promote_learner(member, agent, deadline).await
        }
        MaintenanceTask::Demote(agent) => {
            membership::demote_voter(member, &membership, agent, deadline).await
        }
    }
}

/// Returns how long a learner must stay caught up before it is promoted.
fn promotion_delay(profile: RaftProfile) -> Duration {
    match profile {
        RaftProfile::Lan => Duration::from_secs(2),
        RaftProfile::Wan | RaftProfile::SlowDisk => Duration::from_secs(10),
    }
}

#[cfg(test)]
mod tests {
    use warren_core::group::state::{Proposal, RequestId};

    use super::*;
    use crate::raft::types::RaftNode;

    fn id(number: u64) -> AgentId {
        AgentId::from_random(number)
    }

    fn membership_of(nodes: &[u64], voters: &[u64]) -> RaftMembership {
        RaftMembership {
            nodes: nodes
                .iter()
                .map(|n| (id(*n), RaftNode::default()))
                .collect(),
            voters: voters.iter().map(|n| id(*n)).collect(),
        }
    }

    fn state(members: &[u64]) -> GroupState {
        let mut state = GroupState::default();
        for number in members {
            let command = GroupCommand::Join {
                member: id(*number),
                name: format!("a{number}"),
                peer_address: "h:1".into(),
                version: String::new(),
            };
            let request = RequestId(u128::from(*number));
            state
                .apply(&Proposal {
                    request,
                    at_ms: 1,
                    command,
                })
                .unwrap();
        }
        state
    }

    fn task_for(
        membership: &RaftMembership,
        state: &GroupState,
        caught_up: &[AgentId],
        dead: &[AgentId],
    ) -> Option<MaintenanceTask> {
        let observed = Observations {
            caught_up,
            down: dead,
            dead,
        };
        next_maintenance_task(membership, state, FeatureLevel::OLDEST, observed)
    }

    #[test]
    fn feature_level_is_minimum_of_all_members() {
        let two = membership_of(&[1, 2], &[1, 2]);
        let newest = FeatureLevel::NEWEST;
        let level = |others: &[(u64, FeatureLevel)]| {
            common_feature_level(
                &two,
                id(1),
                newest,
                &others.iter().map(|(n, level)| (id(*n), *level)).collect(),
            )
        };
        assert_eq!(level(&[(2, newest)]), newest);
        assert_eq!(level(&[(2, FeatureLevel::OLDEST)]), FeatureLevel::OLDEST);
        assert_eq!(
            level(&[]),
            FeatureLevel::OLDEST,
            "an unresponsive member counts as the oldest level"
        );
        assert_eq!(
            next_maintenance_task(&two, &state(&[1, 2]), newest, Observations::default()),
            Some(MaintenanceTask::RaiseFeatureLevel(newest))
        );
        let mut raised = state(&[1, 2]);
        raised.level = newest;
        assert_eq!(
            next_maintenance_task(&two, &raised, newest, Observations::default()),
            None
        );
    }

    #[test]
    fn unfinished_changes_come_before_promotion() {
        assert_eq!(
            task_for(&membership_of(&[1, 2], &[1]), &state(&[1]), &[id(2)], &[]),
            Some(MaintenanceTask::WriteRecord(id(2)))
        );
        assert_eq!(
            task_for(&membership_of(&[1], &[1]), &state(&[1, 2]), &[], &[]),
            None,
            "no member is removed without a request"
        );
        assert_eq!(
            task_for(
                &membership_of(&[1, 2], &[1]),
                &state(&[1, 2]),
                &[id(2)],
                &[]
            ),
            Some(MaintenanceTask::Promote(id(2)))
        );
        assert_eq!(
            task_for(&membership_of(&[1, 2], &[1]), &state(&[1, 2]), &[], &[]),
            None
        );
        assert_eq!(
            task_for(&membership_of(&[1, 2], &[1, 2]), &state(&[1, 2]), &[], &[]),
            None
        );
    }

    #[test]
    fn removed_member_is_not_recorded_again() {
        let mut state = state(&[1, 2]);
        let leave = GroupCommand::Leave { member: id(2) };
        let proposal = Proposal {
            request: RequestId(9),
            at_ms: 2,
            command: leave,
        };
        state.apply(&proposal).unwrap();
        assert_eq!(
            task_for(&membership_of(&[1, 2], &[1]), &state, &[id(2)], &[]),
            Some(MaintenanceTask::RemoveNode(id(2)))
        );
        // A removal that has to wait does not block promotions.
        let three = membership_of(&[1, 2, 3], &[1, 2]);
        assert_eq!(
            task_for(&three, &state, &[], &[]),
            Some(MaintenanceTask::WriteRecord(id(3)))
        );
        let request = RequestId(10);
        let name = "a3".to_owned();
        let peer_address = "h:1".to_owned();
        let join = GroupCommand::Join {
            member: id(3),
            name,
            peer_address,
            version: String::new(),
        };
        state
            .apply(&Proposal {
                request,
                at_ms: 3,
                command: join,
            })
            .unwrap();
        assert_eq!(
            task_for(&three, &state, &[id(3)], &[]),
            Some(MaintenanceTask::Promote(id(3)))
        );
        assert_eq!(
            task_for(&three, &state, &[], &[]),
            Some(MaintenanceTask::RemoveNode(id(2)))
        );
    }

    #[test]
    fn sixth_member_stays_learner() {
        let all = [1, 2, 3, 4, 5, 6];
        assert_eq!(
            task_for(&membership_of(&all, &all[..5]), &state(&all), &[id(6)], &[]),
            None
        );
        assert_eq!(
            task_for(&membership_of(&all, &all[..4]), &state(&all), &[id(6)], &[]),
            Some(MaintenanceTask::Promote(id(6)))
        );
    }

    #[test]
    fn dead_voter_is_replaced_by_learner() {
        let all = [1, 2, 3, 4, 5, 6];
        let full = membership_of(&all, &all[..5]);
        assert_eq!(
            task_for(&full, &state(&all), &[id(6)], &[id(2)]),
            Some(MaintenanceTask::Demote(id(2)))
        );
        assert_eq!(
            task_for(&full, &state(&all), &[], &[id(2)]),
            None,
            "no learner can replace it"
        );
        let freed = membership_of(&all, &[1, 3, 4, 5]);
        assert_eq!(
            task_for(&freed, &state(&all), &[id(6)], &[]),
            Some(MaintenanceTask::Promote(id(6)))
        );
        let small = membership_of(&[1, 2, 3], &[1, 2]);
        assert_eq!(
            task_for(&small, &state(&[1, 2, 3]), &[id(3)], &[id(2)]),
            Some(MaintenanceTask::Promote(id(3)))
        );
    }

    /// Machines were replaced, and the old ones were never removed from the group.
    #[test]
    fn dead_voter_is_demoted_if_fault_tolerance_improves() {
        let alone = |voters: &[u64], dead: &[u64]| {
            let dead: Vec<_> = dead.iter().map(|number| id(*number)).collect();
            task_for(&membership_of(voters, voters), &state(voters), &[], &dead)
        };
        assert_eq!(
            alone(&[1, 2, 3, 4], &[2]),
            Some(MaintenanceTask::Demote(id(2))),
            "three voters survive another failure, but three of four do not"
        );
        assert_eq!(
            alone(&[1, 2, 3, 4, 5], &[2, 3]),
            Some(MaintenanceTask::Demote(id(2)))
        );
        assert_eq!(
            alone(&[1, 2, 3, 4, 5], &[2]),
            None,
            "demotion would not improve fault tolerance"
        );
        assert_eq!(
            alone(&[1, 2, 3], &[2]),
            None,
            "two voters cannot survive a failure"
        );
    }

    #[test]
    fn interruption_resets_condition_timer() {
        let mut caught_up = ConditionTimer::default();
        let start = Instant::now();
        let min_duration = Duration::from_secs(2);
        let at = |ms| start + Duration::from_millis(ms);
        assert_eq!(
            caught_up.update_and_list_sustained(&[id(2)], at(0), min_duration),
            []
        );
        assert_eq!(
            caught_up.update_and_list_sustained(&[id(2)], at(1_900), min_duration),
            []
        );
        assert_eq!(
            caught_up.update_and_list_sustained(&[id(2)], at(2_000), min_duration),
            [id(2)]
        );
        assert_eq!(
            caught_up.update_and_list_sustained(&[], at(2_100), min_duration),
            []
        );
        assert_eq!(
            caught_up.update_and_list_sustained(&[id(2)], at(2_200), min_duration),
            []
        );
    }

    #[test]
    fn only_changed_health_is_committed() {
        let state = state(&[1, 2, 3]);
        let observed = BTreeMap::from([
            (id(1), (HealthState::Down, "ignored for the leader")),
            (id(2), (HealthState::Up, "")),
            (id(3), (HealthState::Down, "silent")),
        ]);
        let changes = health_changes(&state, id(1), &observed);
        assert_eq!(
            changes
                .iter()
                .map(|c| (c.member, c.status))
                .collect::<Vec<_>>(),
            [(id(3), HealthState::Down)]
        );
        assert_eq!(health_changes(&state, id(1), &BTreeMap::new()), []);
    }
}
