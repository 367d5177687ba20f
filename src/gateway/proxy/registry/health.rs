//! Evaluates the health of a group and its agents for status displays, metrics and alerts.

use std::collections::{BTreeMap, BTreeSet};

use warren_api::convert::Snapshot;
use warren_core::{
    group_view::MembershipRole,
    id::{AgentId, Name},
    state::HealthState,
    status::{
        ChangeTracker, ExplainedStatus, GroupAssessment, GroupHealth, GroupObservations, MemberObservations,
        MemberStatus, PeerReachability, assess_group, assess_member,
    },
};

use super::{AgentObservation, ConditionsBySubject, GroupObservation, state_copies::count_u32};

/// How long an evaluation may be reused, in milliseconds. The gateway evaluates each group once a second.
const MAX_EVALUATION_AGE_MS: u64 = 2_000;

type ObservedAgents = BTreeMap<AgentId, AgentObservation>;

/// The health of a group and of each of its agents.
#[derive(Debug, Clone)]
pub struct HealthEvaluation {
    pub group: GroupAssessment,
    /// The status of every agent that is a Raft member, connected or enrolled.
    pub members: BTreeMap<AgentId, ExplainedStatus<MemberStatus>>,
    /// Each agent's reachability, as its peers report it.
    pub reachability: BTreeMap<AgentId, PeerReachability>,
}

/// A health evaluation, and when each status last changed, in milliseconds since the Unix epoch.
#[derive(Debug, Clone)]
pub struct GroupHealthReport {
    pub evaluation: HealthEvaluation,
    pub since_ms: u64,
    pub members_since_ms: BTreeMap<AgentId, u64>,
}

/// Evaluates a group's health from what the gateway observes. `enrolled` lists its enrolled, unrevoked
/// agents.
pub fn evaluate_group(observed: Option<&GroupObservation>, enrolled: &[AgentId]) -> HealthEvaluation {
    let view = observed.and_then(|observed| observed.view.as_deref());
    let seen = observed.map(|observed| &observed.members);
    let mut ids: BTreeSet<AgentId> = enrolled.iter().copied().collect();
    ids.extend(view.iter().flat_map(|view| view.members.keys()));
    ids.extend(seen.iter().flat_map(|seen| seen.keys()));
    let path_failures = view.map(|view| count_unreachable_resources_by_agent(view, seen)).unwrap_or_default();
    let health: BTreeMap<_, _> = ids
        .into_iter()
        .map(|id| {
            let path_failures = path_failures.get(&id).copied().unwrap_or_default();
            let facts = member_observations(view, seen, path_failures, id);
            let health = assess_member(&facts);
            (id, (facts, health))
        })
        .collect();
    let serves = |id: &AgentId| health.get(id).is_some_and(|(_, health)| health.status.is_serving());
    let (unreachable_resources, single_agent_resources) =
        view.map_or((0, 0), |view| count_unreachable_resources(view, serves));
    let facts = GroupObservations {
        members: health.values().map(|(facts, health)| (facts.clone(), health.status)).collect(),
        has_reported: view.is_some(),
        quorum: view.is_some_and(|view| view.quorum),
        unreachable_resources,
        single_agent_resources,
    };
    let group = assess_group(&facts);
    let reachability = health.iter().map(|(id, (facts, _))| (*id, facts.reachability)).collect();
    let members = health.into_iter().map(|(id, (_, health))| (id, health)).collect();
    HealthEvaluation { group, members, reachability }
}

fn member_observations(
    view: Option<&Snapshot>,
    members: Option<&ObservedAgents>,
    resources_down: u32,
    id: AgentId,
) -> MemberObservations {
    let seen = members.and_then(|members| members.get(&id));
    let member = view.and_then(|view| view.members.get(&id));
    let tunnels = seen.map_or(0, |seen| count_u32(seen.tunnels.iter()));
    let snapshot = seen.and_then(|seen| seen.snapshot.as_ref());
    MemberObservations {
        admin_state: member.map(|member| member.admin_state),
        tunnels_serving: seen.map_or(0, AgentObservation::serving_tunnels),
        tunnels,
        draining: seen.is_some_and(|seen| seen.tunnels.iter().any(|tunnel| tunnel.draining)),
        in_drill: seen.is_some_and(|seen| seen.in_drill),
        health: member.map_or(HealthState::Up, |member| member.health.status),
        reachability: member.map(|_| peer_reachability(members, id)).unwrap_or_default(),
        usage: snapshot.map(|own| own.usage).unwrap_or_default(),
        resources_down,
        revisions_behind: view
            .zip(snapshot)
            .map_or(0, |(view, own)| view.revision.saturating_sub(own.revision)),
        voter: member.is_some_and(|member| member.role == Some(MembershipRole::Voter)),
        error: snapshot.map(|own| own.error.clone()).unwrap_or_default(),
    }
}

/// Summarizes what the other connected agents report about agent `id`.
fn peer_reachability(members: Option<&ObservedAgents>, id: AgentId) -> PeerReachability {
    let others =
        members.into_iter().flatten().filter(|(other, seen)| **other != id && seen.serving_tunnels() > 0);
    let reports = others.filter_map(|(_, seen)| {
        let own = seen.snapshot.as_deref()?;
        Some((own.reachable_peers.as_ref()?, &own.exited_peers))
    });
    reports.fold(PeerReachability::default(), |sum, (reachable, exited)| PeerReachability {
        reachable_from: sum.reachable_from + u32::from(reachable.contains(&id)),
        peers_reporting: sum.peers_reporting + 1,
        exit_reports: sum.exit_reports + u32::from(exited.contains(&id)),
    })
}

/// Returns each resource that is down for some agents, with those agents.
fn agents_down_by_resource(view: &Snapshot) -> BTreeMap<&Name, BTreeSet<AgentId>> {
    let mut down_by_resource: BTreeMap<&Name, BTreeSet<AgentId>> = BTreeMap::new();
    let down = view.resource_health.iter().filter(|(_, health)| health.status == HealthState::Down);
    for ((member, resource), _) in down.filter(|((_, resource), _)| view.resources.contains_key(resource)) {
        down_by_resource.entry(resource).or_default().insert(*member);
    }
    down_by_resource
}

/// Counts, for each agent, the resources that it cannot reach although another serving agent can. A target
/// that no agent reaches is not counted against any of them. All agents are counted in one pass, because a
/// group may have very many health entries.
fn count_unreachable_resources_by_agent(
    view: &Snapshot,
    seen: Option<&ObservedAgents>,
) -> BTreeMap<AgentId, u32> {
    let serving = seen.into_iter().flatten().filter(|(_, member)| member.serving_tunnels() > 0);
    let serving: BTreeSet<AgentId> = serving.map(|(id, _)| *id).collect();
    let mut without: BTreeMap<&Name, usize> = BTreeMap::new();
    for ((member, resource), health) in &view.resource_health {
        if health.status != HealthState::Up && serving.contains(member) {
            *without.entry(resource).or_default() += 1;
        }
    }
    let reached = |resource: &Name| without.get(resource).copied().unwrap_or_default() < serving.len();
    let mut path_failures = BTreeMap::new();
    for (_, down) in agents_down_by_resource(view).into_iter().filter(|(resource, _)| reached(resource)) {
        for member in down {
            *path_failures.entry(member).or_default() += 1;
        }
    }
    path_failures
}

/// Returns two counts: the resources that no serving agent can reach, and the resources that only one of
/// several serving agents can reach.
fn count_unreachable_resources(view: &Snapshot, serves: impl Fn(&AgentId) -> bool) -> (u32, u32) {
    let serving: BTreeSet<AgentId> = view.members.keys().copied().filter(serves).collect();
    let left = |down: &BTreeSet<AgentId>| serving.difference(down).count();
    let down_by_resource = agents_down_by_resource(view);
    let with = |count: usize| {
        count_u32(down_by_resource.values().filter(|down| serving.len() > count && left(down) == count))
    };
    (with(0), with(1))
}

/// What the gateway remembers between health evaluations of a group.
#[derive(Debug, Default)]
pub(super) struct HealthTracker {
    /// The enrolled, unrevoked agents and their names, as last read from the store.
    pub(super) enrolled: BTreeMap<AgentId, Name>,
    /// The conditions that the gateway's tasks have raised.
    pub(super) raised: ConditionsBySubject,
    /// The latest result, its time in milliseconds, and the number of enrolled agents at that time.
    latest: Option<(GroupAssessment, u64, usize)>,
    group: ChangeTracker<GroupHealth>,
    members: BTreeMap<AgentId, ChangeTracker<MemberStatus>>,
}

impl HealthTracker {
    pub(super) fn fresh_assessment(&self, enrolled: usize, now_ms: u64) -> Option<GroupAssessment> {
        let (health, at_ms, counted) = self.latest?;
        (counted == enrolled && now_ms.abs_diff(at_ms) <= MAX_EVALUATION_AGE_MS).then_some(health)
    }

    pub(super) fn record(&mut self, evaluation: HealthEvaluation, now_ms: u64) -> GroupHealthReport {
        self.latest = Some((evaluation.group, now_ms, self.enrolled.len()));
        self.members.retain(|id, _| evaluation.members.contains_key(id));
        let since_ms = self.group.record(&evaluation.group.status, now_ms);
        let members = evaluation.members.iter().map(|(id, health)| {
            let since = self.members.entry(*id).or_default();
            (*id, since.record(&health.status, now_ms))
        });
        GroupHealthReport { since_ms, members_since_ms: members.collect(), evaluation }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Instant};

    use warren_core::state::HealthRecord as ReportedHealth;
    use warren_store::testing::{name, test_agent_id, test_group_id};
    use warren_tunnel::Liveness;

    use super::*;
    use crate::{registry::TunnelObservation, testing::snapshot};

    fn live_tunnel() -> TunnelObservation {
        TunnelObservation {
            slot: 0,
            since: Instant::now(),
            liveness: Liveness::Alive,
            rtt: None,
            draining: false,
        }
    }

    fn observed_group(view: Snapshot, members: [(bool, Option<&[u64]>); 3]) -> GroupObservation {
        let view = Arc::new(view);
        let member = |(connected, hears): (bool, Option<&[u64]>)| {
            let reachable_peers = hears.map(|hears| hears.iter().copied().map(test_agent_id).collect());
            let tunnels = if connected { vec![live_tunnel()] } else { Vec::new() };
            let snapshot = Snapshot { reachable_peers, ..(*view).clone() };
            AgentObservation { tunnels, snapshot: Some(Arc::new(snapshot)), ..Default::default() }
        };
        let members = (1..).map(test_agent_id).zip(members.map(member)).collect();
        GroupObservation { group: test_group_id(), label: "site".into(), view: Some(view), members }
    }

    /// Returns the status of the first two of three agents, given each one's health for a resource. The third
    /// agent is disconnected.
    fn status(reported: [HealthState; 3]) -> [MemberStatus; 2] {
        let mut view = snapshot(1, &[1, 2, 3], &["db"]);
        for (number, status) in (1..).zip(reported) {
            view.resource_health.insert(
                (test_agent_id(number), name("db")),
                ReportedHealth { status, ..ReportedHealth::default() },
            );
        }
        let observed = observed_group(view, [(true, None), (true, None), (false, None)]);
        let evaluation = evaluate_group(Some(&observed), &[]);
        [1, 2].map(|number| evaluation.members[&test_agent_id(number)].status)
    }

    #[test]
    fn disconnected_agent_status_cites_peer_reachability() {
        let health_of_third = |members| {
            let evaluation =
                evaluate_group(Some(&observed_group(snapshot(1, &[1, 2, 3], &[]), members)), &[]);
            evaluation.members[&test_agent_id(3)].clone()
        };
        let table: [(_, &str); 4] = [
            ([(true, Some(&[2][..])), (true, Some(&[1])), (false, None)], "unreachable from 2 peers"),
            ([(true, Some(&[2, 3])), (true, Some(&[1])), (false, None)], "reachable from 1 of 2 peers"),
            // The report of an agent without a tunnel is stale and does not count.
            ([(false, Some(&[2, 3])), (true, Some(&[1])), (false, None)], "unreachable from 1 peer"),
            ([(true, None), (true, None), (false, None)], "no peers are available"),
        ];
        for (members, expected) in table {
            let health_of_third = health_of_third(members);
            assert_eq!(health_of_third.status, MemberStatus::NoResponse);
            assert!(health_of_third.reason.contains(expected), "{} {expected}", health_of_third.reason);
        }
        let cut_off = health_of_third([(true, Some(&[2])), (true, Some(&[1])), (true, Some(&[]))]);
        assert_eq!(cut_off.status, MemberStatus::Degraded, "{}", cut_off.reason);
    }

    #[test]
    fn resource_is_at_risk_on_one_agent_and_unreachable_on_none() {
        let of = |down: &[u64]| {
            let mut view = snapshot(1, &[1, 2, 3], &["db"]);
            for number in down {
                let reported = ReportedHealth { status: HealthState::Down, ..ReportedHealth::default() };
                view.resource_health.insert((test_agent_id(*number), name("db")), reported);
            }
            evaluate_group(Some(&observed_group(view, [(true, None); 3])), &[]).group.reason.as_str()
        };
        assert_eq!(of(&[1]), "all_agents_serving");
        assert_eq!(of(&[1, 2]), "resources_at_risk");
        assert_eq!(of(&[1, 2, 3]), "resources_unreachable");
    }

    #[test]
    fn report_tracks_time_of_last_status_change() {
        let mut tracker = HealthTracker::default();
        let mut at = |connected: bool, now_ms| {
            let members = [(true, None), (true, None), (connected, None)];
            let observed = observed_group(snapshot(1, &[1, 2, 3], &[]), members);
            let report = tracker.record(evaluate_group(Some(&observed), &[]), now_ms);
            (
                report.since_ms,
                report.members_since_ms[&test_agent_id(3)],
                report.members_since_ms[&test_agent_id(1)],
            )
        };
        assert_eq!(at(true, 10), (10, 10, 10));
        assert_eq!(at(true, 20), (10, 10, 10));
        assert_eq!(at(false, 30), (30, 30, 10));
        assert_eq!(at(false, 40), (30, 30, 10));
    }

    #[test]
    fn evaluation_is_reused_while_recent_and_agent_count_matches() {
        let mut tracker = HealthTracker::default();
        assert_eq!(tracker.fresh_assessment(0, 0), None);
        let health = tracker.record(evaluate_group(None, &[]), 5_000).evaluation.group;
        assert_eq!(tracker.fresh_assessment(0, 7_000), Some(health));
        assert_eq!(
            [
                tracker.fresh_assessment(0, 7_001),
                tracker.fresh_assessment(0, 0),
                tracker.fresh_assessment(1, 5_000)
            ],
            [None; 3]
        );
    }

    #[test]
    fn target_down_everywhere_degrades_no_agent() {
        use HealthState::{Down, Suspect, Up};
        use MemberStatus::{Active, Degraded};
        assert_eq!(status([Down, Up, Up]), [Degraded, Active]);
        assert_eq!(status([Down, Down, Down]), [Active, Active]);
        // Neither a disconnected agent's stale report nor a suspect result proves that the target is
        // reachable.
        assert_eq!(status([Down, Down, Up]), [Active, Active]);
        assert_eq!(status([Down, Suspect, Down]), [Active, Active]);
    }
}
