//! Evaluates the health of a group and its agents for status displays, metrics and alerts.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, UNIX_EPOCH},
};

use warren_api::convert::{self, Snapshot};
use warren_core::{
    condition::{ConditionKind, ConditionSet},
    config::HealthCheckMode,
    group::{
        state::{HealthState, Revision},
        view::MembershipRole,
    },
    id::{AgentId, Name},
    release::{Version, rollout::Attempt},
    status::{
        CertificateState, ChangeTracker, GroupObservations, MemberAssessment, MemberObservations,
        MemberStatus, PeerReachability, ServiceState, SessionOutcomes, StateReason, assess_group,
        assess_member, assess_site, group_conditions,
    },
};
use warren_store::AgentRecord;

use super::{
    AgentObservation, AgentUsage, ConditionSubject, ConditionsBySubject, GroupObservation,
    RemoteAgent, ResourceOutcomes, RoutingTable, state_copies::count_u32,
};

mod failing_targets;
mod history;
mod resources;
mod versions;

use history::GroupHistory;
pub use resources::ResourceStatus;
use resources::{Expectation, ResourceEvaluator};

/// How long an agent may still appear to be online after its successor has enrolled, in seconds.
/// Two agents that overlap for longer are different hosts with the same name.
const MAX_SUCCESSOR_OVERLAP_S: u64 = 60;

type ObservedAgents = BTreeMap<AgentId, AgentObservation>;

/// What the store says about an agent that is not revoked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnrolledAgent {
    pub name: Name,
    /// When the agent enrolled, in Unix seconds.
    pub enrolled_s: u64,
    /// When a gateway last had a tunnel from the agent, in Unix seconds.
    pub last_seen_s: Option<u64>,
    /// When the agent's newest certificate expires, in Unix seconds.
    pub not_after_s: Option<u64>,
    pub cloned: bool,
    pub ephemeral: bool,
}

#[cfg(any(test, feature = "testing"))]
impl EnrolledAgent {
    /// Creates an agent of which only the name is known.
    pub const fn named(name: Name) -> Self {
        Self {
            name,
            enrolled_s: 0,
            last_seen_s: None,
            not_after_s: None,
            cloned: false,
            ephemeral: false,
        }
    }
}

/// The inputs of a health evaluation that do not come from the group's agents.
#[derive(Debug, Clone, Default)]
pub struct GroupFacts {
    /// The admitted agents, as last read from the store.
    pub enrolled: BTreeMap<AgentId, Box<EnrolledAgent>>,
    /// The names of the agents that are awaiting approval.
    pub awaiting_approval: BTreeMap<AgentId, Name>,
    /// The agents that have been revoked.
    pub revoked: BTreeSet<AgentId>,
    /// The number of agents that the group should have, or 0 if that is not set.
    pub expected_agents: u32,
    /// The conditions that the gateway's tasks have raised.
    pub raised: ConditionsBySubject,
    /// Why each resource's port is not listening, on this gateway or a peer.
    pub port_errors: BTreeMap<Name, String>,
    /// The kind of target whose lock covers the whole group, if there is one.
    pub locked_by: Option<&'static str>,
    pub locked_resources: BTreeSet<Name>,
    /// The agents that have a working tunnel to a peer gateway.
    pub remote_agents: BTreeMap<AgentId, RemoteAgent>,
    /// What all gateways have seen of each agent by routing sessions to it.
    pub usage: BTreeMap<AgentId, AgentUsage>,
    /// See [`GroupObservations::is_view_partial`].
    pub is_view_partial: bool,
    /// Peer gateways serve the group, and their reports have stopped arriving.
    pub lacks_peer_reports: bool,
    /// What the callers at all gateways have recently experienced.
    pub outcomes: ResourceOutcomes,
    /// The last evaluation's expectation for each resource in `outcomes`.
    pub expectations: BTreeMap<Name, Expectation>,
    pub history: GroupHistory,
    /// The resources that have opted out of alerts, which do not affect the group's state.
    pub opted_out: BTreeSet<Name>,
    /// The version that an operator has set for the group.
    pub wanted_version: Option<Box<Version>>,
    /// The update that has stopped the group's other updates.
    pub failed_update: Option<Box<Attempt>>,
    /// An agent certificate with fewer seconds left than this is overdue for renewal.
    pub renewal_overdue_s: u64,
    /// The current time, in Unix seconds.
    pub now_s: u64,
}

impl GroupFacts {
    /// Replaces the agents with those in `records`. Returns whether anything has changed.
    pub(super) fn set_agents<'a>(
        &mut self,
        records: impl Iterator<Item = &'a AgentRecord>,
    ) -> bool {
        let enrolled = std::mem::take(&mut self.enrolled);
        let awaiting_approval = std::mem::take(&mut self.awaiting_approval);
        let revoked = std::mem::take(&mut self.revoked);

        for record in records {
            if record.is_revoked() {
                self.revoked.insert(record.id);
            } else if record.awaits_approval() {
                self.awaiting_approval
                    .insert(record.id, record.name.clone());
            } else if record.is_admitted() {
                let agent = EnrolledAgent {
                    name: record.name.clone(),
                    enrolled_s: record.enrolled_s,
                    last_seen_s: record.history.last_seen_s,
                    not_after_s: known_expiry(record.not_after_s),
                    cloned: record.cloned_s.is_some(),
                    ephemeral: record.ephemeral,
                };
                self.enrolled.insert(record.id, Box::new(agent));
            }
        }

        enrolled != self.enrolled
            || awaiting_approval != self.awaiting_approval
            || revoked != self.revoked
    }

    /// Returns when [`Self::certificate_state`] next changes for one of the group's agents, in Unix
    /// seconds.
    pub(super) fn next_certificate_change_s(&self, observed: &GroupObservation) -> Option<u64> {
        let snapshots = observed
            .members
            .values()
            .filter_map(|agent| agent.snapshot.as_ref());
        let reported =
            snapshots.filter_map(|own| known_expiry(own.self_report.certificate_expires_s));
        let stored = self.enrolled.values().filter_map(|agent| agent.not_after_s);
        stored
            .chain(reported)
            .map(|not_after_s| not_after_s.saturating_add(1))
            .flat_map(|expired_s| [expired_s.saturating_sub(self.renewal_overdue_s), expired_s])
            .filter(|at_s| *at_s > self.now_s)
            .min()
    }

    /// Returns whether a resource's state depends on the sessions at all gateways, because some of
    /// them fail, or its health checks fail or are off.
    pub(super) fn is_in_question(&self, resource: &Name, view: Option<&RoutingTable>) -> bool {
        let sessions = self.outcomes.get(resource);
        if sessions.is_some_and(SessionOutcomes::has_failures) {
            return true;
        }

        view.is_some_and(|view| {
            let known = view.resources.get(resource);
            let is_unchecked =
                known.is_some_and(|known| known.resource.probe == HealthCheckMode::Off);
            let mut members = view.members.keys();
            is_unchecked
                || members.any(|id| view.resource_status(*id, resource) == HealthState::Down)
        })
    }

    fn raised_for(&self, subject: &ConditionSubject) -> ConditionSet {
        self.raised.get(subject).cloned().unwrap_or_default()
    }

    fn is_ephemeral(&self, id: AgentId) -> bool {
        self.enrolled.get(&id).is_some_and(|agent| agent.ephemeral)
    }

    /// Returns the conditions that the gateway's tasks have raised for the group. Offline log
    /// holders need no repair if the gateway is about to remove them in favor of a connected agent.
    fn raised_for_group(&self, view: Option<&RoutingTable>, seen: &ObservedAgents) -> ConditionSet {
        let mut raised = self.raised_for(&ConditionSubject::Group);
        raised.set(
            ConditionKind::GroupLocked,
            self.locked_by
                .map(|kind| format!("the {kind} has a lock"))
                .as_deref(),
        );

        if raised.contains(ConditionKind::LogHoldersOffline)
            && self.are_members_being_replaced(view, seen)
        {
            raised.clear(ConditionKind::LogHoldersOffline);
        }
        raised
    }

    /// Returns whether no enrolled member is permanent, and an ephemeral agent is connected.
    fn are_members_being_replaced(
        &self,
        view: Option<&RoutingTable>,
        seen: &ObservedAgents,
    ) -> bool {
        let has_permanent_member = view.is_some_and(|view| {
            view.members
                .keys()
                .any(|id| self.enrolled.get(id).is_some_and(|agent| !agent.ephemeral))
        });
        let has_replacement = seen
            .iter()
            .any(|(id, agent)| !agent.tunnels.is_empty() && self.is_ephemeral(*id));
        has_replacement && !has_permanent_member
    }

    /// Returns the newest agent with the same name, if it enrolled once agent `id` had stopped
    /// being seen. Of those that enrolled in the same second, a connected one counts as newer.
    fn successor_of(&self, id: AgentId, is_connected: impl Fn(AgentId) -> bool) -> Option<AgentId> {
        let old = self.enrolled.get(&id)?;
        let (&newest_id, newest) = self
            .enrolled
            .iter()
            .filter(|(_, agent)| agent.name == old.name)
            .max_by_key(|(id, agent)| (agent.enrolled_s, is_connected(**id)))?;
        if (newest.enrolled_s, is_connected(newest_id)) <= (old.enrolled_s, is_connected(id)) {
            return None;
        }

        // Agents that have run side by side merely share a name.
        match old.last_seen_s {
            Some(seen_s) if seen_s > newest.enrolled_s + MAX_SUCCESSOR_OVERLAP_S => None,
            _ => Some(newest_id),
        }
    }

    /// Judges a certificate that expires at `not_after_s`. An unknown one counts as valid.
    fn certificate_state(&self, not_after_s: Option<u64>) -> CertificateState {
        // The time may come from an agent, and has to be bounded before it is converted.
        let overdue_before_s = self.now_s + self.renewal_overdue_s;
        let Some(not_after_s) = not_after_s.filter(|at_s| *at_s < overdue_before_s) else {
            return CertificateState::Valid;
        };

        let time = UNIX_EPOCH + Duration::from_secs(not_after_s);
        if not_after_s < self.now_s {
            CertificateState::Expired(time)
        } else {
            CertificateState::RenewalOverdue(time)
        }
    }
}

/// Reads a certificate's expiry from the store or from an agent's report, where 0 means unknown.
fn known_expiry(not_after_s: u64) -> Option<u64> {
    (not_after_s != 0).then_some(not_after_s)
}

/// The health of a group and of each of its agents and resources.
#[derive(Debug, Clone)]
pub struct HealthEvaluation {
    pub group: StateReason,
    /// The state of the group without its resources.
    pub site: StateReason,
    /// The conditions of the group as a whole.
    pub conditions: ConditionSet,
    /// The status of every agent that is a Raft member, connected or enrolled.
    pub members: BTreeMap<AgentId, MemberAssessment>,
    /// Each agent's reachability, as its peers report it.
    pub reachability: BTreeMap<AgentId, PeerReachability>,
    /// The agents that sessions reach only through a peer gateway.
    pub remote_agents: BTreeMap<AgentId, RemoteAgent>,
    /// See [`GroupFacts::usage`].
    pub usage: BTreeMap<AgentId, AgentUsage>,
    /// Empty until an agent has joined the group.
    pub resources: BTreeMap<Name, ResourceStatus>,
    /// The names of the agents that are awaiting approval.
    pub awaiting_approval: BTreeMap<AgentId, Name>,
    /// The number of agents that have a working tunnel.
    pub online_agents: u32,
    /// The parts of the state whose changes the traffic history marks.
    pub marked_state: GroupStateSample,
}

/// The part of a [`HealthEvaluation`] that a list of groups shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HealthSummary {
    pub group: StateReason,
    /// The number of agents that have a working tunnel.
    pub online_agents: u32,
}

impl HealthEvaluation {
    pub const fn summary(&self) -> HealthSummary {
        HealthSummary {
            group: self.group,
            online_agents: self.online_agents,
        }
    }
}

/// A health evaluation, and when each status last changed, in milliseconds since the Unix epoch.
#[derive(Debug, Clone)]
pub struct GroupHealthReport {
    pub evaluation: HealthEvaluation,
    pub since_ms: u64,
    pub members_since_ms: BTreeMap<AgentId, u64>,
}

/// What is known of one agent, and the conclusion from it.
struct AssessedAgent {
    observations: MemberObservations,
    assessment: MemberAssessment,
}

impl AssessedAgent {
    fn new(observations: MemberObservations) -> Self {
        Self {
            assessment: assess_member(&observations),
            observations,
        }
    }

    fn is_online(&self) -> bool {
        self.observations.tunnels > 0 && self.assessment.status != MemberStatus::NoResponse
    }
}

/// Evaluates a group's health from what the gateway observes and knows.
pub fn evaluate_group(observed: &GroupObservation, facts: &GroupFacts) -> HealthEvaluation {
    let view = observed.view.as_deref();
    let seen = &observed.members;
    let mut ids: BTreeSet<AgentId> = facts.enrolled.keys().copied().collect();
    ids.extend(view.iter().flat_map(|view| view.members.keys()));
    ids.extend(seen.keys());

    let remote_agents = find_remote_agents(observed, facts);
    let path_failures = view
        .map(|view| count_unreachable_resources_by_agent(view, seen, &remote_agents))
        .unwrap_or_default();
    let agents: BTreeMap<_, _> = ids
        .into_iter()
        .map(|id| {
            let resources_down = path_failures.get(&id).copied().unwrap_or_default();
            let observations = MemberObservations {
                resources_down,
                ..member_observations(view, seen, facts, id, remote_agents.get(&id))
            };
            (id, AssessedAgent::new(observations))
        })
        .collect();

    let serving: BTreeSet<AgentId> = agents
        .iter()
        .filter(|(_, agent)| agent.assessment.status.is_serving())
        .map(|(id, _)| *id)
        .collect();

    let inputs = GroupObservations {
        members: agents
            .values()
            .map(|agent| (agent.observations.clone(), agent.assessment.status))
            .collect(),
        has_worked: !facts.history.is_empty(),
        is_view_partial: facts.is_view_partial,
        quorum: view.is_some_and(|view| view.quorum),
        raised: facts.raised_for_group(view, seen),
        expected_agents: facts.expected_agents,
    };

    let resources = match view {
        Some(view) => {
            let evaluator = ResourceEvaluator {
                view,
                seen,
                facts,
                group: &inputs,
                serving: &serving,
            };
            evaluator.evaluate_all()
        }
        None => BTreeMap::new(),
    };

    let site = assess_site(&inputs);
    let alerting = resources.values().filter(|status| !status.is_opted_out);
    let group = assess_group(site, alerting.map(|status| status.reason));
    let online = agents.values().filter(|agent| agent.is_online());

    HealthEvaluation {
        group,
        site,
        online_agents: count_u32(online),
        marked_state: GroupStateSample {
            agents: agents
                .iter()
                .map(|(id, agent)| (*id, agent.assessment.status))
                .collect(),
            revision: view.map(|view| view.revision),
            leader: view.and_then(|view| view.leader),
            quorum: inputs.quorum,
        },
        conditions: group_conditions(&inputs),
        reachability: agents
            .iter()
            .map(|(id, agent)| (*id, agent.observations.reachability))
            .collect(),
        members: agents
            .into_iter()
            .map(|(id, agent)| (id, agent.assessment))
            .collect(),
        remote_agents,
        usage: facts.usage.clone(),
        resources,
        awaiting_approval: facts.awaiting_approval.clone(),
    }
}

/// Returns the agents that have no tunnel to this gateway, but have one to a peer.
///
/// There are none unless some member is connected here. Otherwise this gateway's view is out of
/// date, and it forwards requests for the group's status.
fn find_remote_agents(
    observed: &GroupObservation,
    facts: &GroupFacts,
) -> BTreeMap<AgentId, RemoteAgent> {
    let Some(view) = observed.view.as_deref() else {
        return BTreeMap::new();
    };
    if facts.remote_agents.is_empty() || !view.members.keys().any(|id| observed.is_connected(id)) {
        return BTreeMap::new();
    }
    let remote = facts.remote_agents.iter().filter(|(id, _)| {
        // The members notice an exit sooner than a peer gateway's report arrives.
        (view.members.contains_key(*id) || facts.enrolled.contains_key(*id))
            && !observed.is_connected(id)
            && !peer_reachability(view, &observed.members, **id).has_exited()
    });
    remote.map(|(id, agent)| (*id, agent.clone())).collect()
}

fn member_observations(
    view: Option<&RoutingTable>,
    members: &ObservedAgents,
    facts: &GroupFacts,
    id: AgentId,
    remote: Option<&RemoteAgent>,
) -> MemberObservations {
    // What a remote agent reported over an earlier tunnel to this gateway is out of date.
    let seen = match remote {
        Some(_) => None,
        None => members.get(&id),
    };

    let member = view.and_then(|view| view.members.get(&id));
    let tunnels = match (seen, remote) {
        (Some(seen), _) => count_u32(seen.tunnels.iter()),
        (None, Some(_)) => 1,
        (None, None) => 0,
    };
    let snapshot = seen.and_then(|seen| seen.snapshot.as_deref());
    let enrolled = facts.enrolled.get(&id);

    let mut reported = match remote {
        Some(remote) => remote.known_conditions(),
        None => local_conditions(snapshot, facts, id),
    };
    reported.set(ConditionKind::ViaPeerGateway, remote.map(|_| ""));

    if let Some(member) = member {
        let report = snapshot.and_then(|own| own.self_report.update.as_ref());
        versions::set_version_conditions(&mut reported, facts, id, &member.version, report);
    }

    let usage = facts.usage.get(&id);
    reported.set(
        ConditionKind::Ejected,
        usage.and_then(AgentUsage::describe_ejection).as_deref(),
    );
    reported.set(
        ConditionKind::Slow,
        usage.and_then(AgentUsage::describe_slowness).as_deref(),
    );

    let stored_expiry_s = enrolled.and_then(|agent| agent.not_after_s);
    let not_after_s = match snapshot {
        // Either source may not have heard of the latest renewal yet.
        Some(own) => known_expiry(own.self_report.certificate_expires_s).max(stored_expiry_s),
        None if tunnels == 0 => stored_expiry_s,
        // Until a connected agent has reported, its record may be older than its certificate.
        None => None,
    };

    let successor = if tunnels == 0 {
        facts.successor_of(id, |other| {
            let seen = members.get(&other);
            seen.is_some_and(|seen| !seen.tunnels.is_empty())
                || facts.remote_agents.contains_key(&other)
        })
    } else {
        None
    };

    MemberObservations {
        admin_state: member.map(|member| member.admin_state),
        tunnels_serving: seen.map_or(tunnels, AgentObservation::serving_tunnels),
        tunnels,
        draining: seen.is_some_and(|seen| seen.tunnels.iter().any(|tunnel| tunnel.draining)),
        health: member.map_or(HealthState::Up, |member| member.health.status),
        reachability: match view {
            Some(view) if member.is_some() => peer_reachability(view, members, id),
            _ => PeerReachability::default(),
        },
        usage: snapshot.map(|own| own.usage).unwrap_or_default(),
        resources_down: 0,
        revisions_behind: match (view, snapshot) {
            (Some(view), Some(own)) => view.installed_revision.saturating_sub(own.config.revision),
            _ => 0,
        },
        voter: member.is_some_and(|member| member.role == Some(MembershipRole::Voter)),
        reported,
        revoked: facts.revoked.contains(&id),
        cloned: enrolled.is_some_and(|agent| agent.cloned),
        successor,
        is_removal_automatic: facts.is_ephemeral(id)
            && successor.is_some_and(|new| facts.is_ephemeral(new)),
        certificate: facts.certificate_state(not_after_s),
    }
}

/// Returns the conditions that agent `id` reports, and those that this gateway has raised for it.
fn local_conditions(snapshot: Option<&Snapshot>, facts: &GroupFacts, id: AgentId) -> ConditionSet {
    let mut conditions = snapshot
        .map(|own| convert::reported_conditions_from_proto(&own.self_report.conditions))
        .unwrap_or_default();
    let raised = facts.raised_for(&ConditionSubject::Agent(id));
    conditions.extend(raised.iter().cloned());
    conditions
}

/// Summarizes what the other connected members report about agent `id`.
fn peer_reachability(
    view: &RoutingTable,
    members: &ObservedAgents,
    id: AgentId,
) -> PeerReachability {
    let others = members.iter().filter(|(other, seen)| {
        **other != id && view.members.contains_key(*other) && seen.serving_tunnels() > 0
    });
    let reports = others.filter_map(|(_, seen)| {
        let own = seen.snapshot.as_deref()?;
        Some((own.reachable_peers.as_ref()?, &own.exited_peers))
    });
    reports.fold(PeerReachability::default(), |sum, (reachable, exited)| {
        PeerReachability {
            reachable_from: sum.reachable_from + u32::from(reachable.contains(&id)),
            peers_reporting: sum.peers_reporting + 1,
            exit_reports: sum.exit_reports + u32::from(exited.contains(&id)),
        }
    })
}

/// Returns each resource that is down for some agents, with those agents.
fn agents_down_by_resource(view: &RoutingTable) -> BTreeMap<&Name, BTreeSet<AgentId>> {
    let mut down_by_resource: BTreeMap<&Name, BTreeSet<AgentId>> = BTreeMap::new();
    let down = view
        .resource_health
        .iter()
        .filter(|(_, health)| health.status == HealthState::Down);
    for ((member, resource), _) in
        down.filter(|((_, resource), _)| view.resources.contains_key(resource))
    {
        down_by_resource
            .entry(resource)
            .or_default()
            .insert(*member);
    }
    down_by_resource
}

/// Returns the agents among `agents` that the resource selects.
fn selected_agents(
    view: &RoutingTable,
    resource: &Name,
    agents: &BTreeSet<AgentId>,
) -> Vec<AgentId> {
    agents
        .iter()
        .copied()
        .filter(|id| view.selects(*id, resource))
        .collect()
}

/// Counts, for each agent, the resources that it cannot reach although another serving agent can. A
/// target that no agent reaches is not counted against any of them.
fn count_unreachable_resources_by_agent(
    view: &RoutingTable,
    seen: &ObservedAgents,
    remote: &BTreeMap<AgentId, RemoteAgent>,
) -> BTreeMap<AgentId, u32> {
    let down_by_resource = agents_down_by_resource(view);
    if down_by_resource.is_empty() {
        return BTreeMap::new();
    }

    let serving: BTreeSet<AgentId> = seen
        .iter()
        .filter(|(_, member)| member.serving_tunnels() > 0)
        .map(|(id, _)| id)
        .chain(remote.keys())
        .copied()
        .filter(|id| view.members.contains_key(id))
        .collect();

    let mut path_failures = BTreeMap::new();
    for (resource, down) in down_by_resource {
        let selected = selected_agents(view, resource, &serving);
        let is_reachable = selected
            .iter()
            .any(|id| view.resource_status(*id, resource) == HealthState::Up);
        if !is_reachable {
            continue;
        }

        for member in selected.into_iter().filter(|id| down.contains(id)) {
            *path_failures.entry(member).or_default() += 1;
        }
    }
    path_failures
}

/// What the gateway remembers between health evaluations of a group.
#[derive(Debug, Default)]
pub struct HealthTracker {
    pub facts: GroupFacts,
    /// The latest result, and the number of enrolled agents at that time.
    pub(super) latest: Option<(HealthSummary, usize)>,
    group: ChangeTracker<ServiceState>,
    /// Not a map, whose smallest allocation is several times what a typical group needs.
    members: Vec<(AgentId, ChangeTracker<MemberStatus>)>,
}

impl HealthTracker {
    pub(super) fn record(
        &mut self,
        evaluation: HealthEvaluation,
        now_ms: u64,
    ) -> GroupHealthReport {
        self.latest = Some((evaluation.summary(), self.facts.enrolled.len()));
        self.facts.raised.retain(|subject, _| match subject {
            ConditionSubject::Agent(id) => evaluation.members.contains_key(id),
            ConditionSubject::Resource(name) => evaluation.resources.contains_key(name),
            ConditionSubject::Group => true,
        });

        let history = &mut self.facts.history;
        history.retain_resources(|name| evaluation.resources.contains_key(name));
        let used = self.facts.outcomes.keys();
        self.facts.expectations = used
            .filter_map(|name| Some((name.clone(), evaluation.resources.get(name)?.expectation)))
            .collect();

        let since_ms = self.group.record(&evaluation.group.state(), now_ms);
        let mut previous: BTreeMap<_, _> = std::mem::take(&mut self.members).into_iter().collect();
        self.members.reserve_exact(evaluation.members.len());
        let mut members_since_ms = BTreeMap::new();
        for (id, health) in &evaluation.members {
            let mut since = previous.remove(id).unwrap_or_default();
            members_since_ms.insert(*id, since.record(&health.status, now_ms));
            self.members.push((*id, since));
        }

        GroupHealthReport {
            since_ms,
            members_since_ms,
            evaluation,
        }
    }
}

/// The parts of a group's state whose changes are marked.
#[derive(Debug, Clone, Default)]
pub struct GroupStateSample {
    pub agents: BTreeMap<AgentId, MemberStatus>,
    /// `None` until an agent has reported.
    pub revision: Option<Revision>,
    pub leader: Option<AgentId>,
    pub quorum: bool,
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Instant};

    use warren_api::convert::Snapshot;
    use warren_core::group::state::HealthRecord as ReportedHealth;
    use warren_store::testing::{name, test_agent_id, test_group_id};
    use warren_tunnel::Liveness;

    use super::*;
    use crate::{
        registry::TunnelObservation,
        testing::{TestGroup, group_at},
    };

    fn live_tunnel() -> TunnelObservation {
        TunnelObservation {
            since: Instant::now(),
            liveness: Liveness::Alive,
            rtt: None,
            draining: false,
        }
    }

    fn observed_group(view: &TestGroup, members: [(bool, Option<&[u64]>); 3]) -> GroupObservation {
        let member = |(connected, hears): (bool, Option<&[u64]>)| {
            let reachable_peers =
                hears.map(|hears| hears.iter().copied().map(test_agent_id).collect());
            let tunnels = if connected {
                vec![live_tunnel()]
            } else {
                Vec::new()
            };
            let snapshot = Snapshot {
                reachable_peers,
                ..view.snapshot.clone()
            };
            AgentObservation {
                tunnels,
                snapshot: Some(Arc::new(snapshot)),
                ..Default::default()
            }
        };
        let members = (1..).map(test_agent_id).zip(members.map(member)).collect();
        GroupObservation {
            group: test_group_id(),
            label: "site".into(),
            view: Some(view.table().into()),
            members,
        }
    }

    /// Returns the status of the first two of three agents, given each one's health for a resource.
    /// The third agent is disconnected.
    fn status(reported: [HealthState; 3]) -> [MemberStatus; 2] {
        let mut view = group_at(1, &[1, 2, 3], &["db"]);
        for (number, status) in (1..).zip(reported) {
            view.snapshot.resource_health.insert(
                (test_agent_id(number), name("db")),
                ReportedHealth {
                    status,
                    ..ReportedHealth::default()
                },
            );
        }
        let observed = observed_group(&view, [(true, None), (true, None), (false, None)]);
        let evaluation = evaluate_group(&observed, &Default::default());
        [1, 2].map(|number| evaluation.members[&test_agent_id(number)].status)
    }

    #[test]
    fn disconnected_agent_status_cites_peer_reachability() {
        let health_of_third = |members| {
            let evaluation = evaluate_group(
                &observed_group(&group_at(1, &[1, 2, 3], &[]), members),
                &Default::default(),
            );
            evaluation.members[&test_agent_id(3)].clone()
        };
        let table: [(_, &str); 4] = [
            (
                [(true, Some(&[2][..])), (true, Some(&[1])), (false, None)],
                "unreachable from 2 peers",
            ),
            (
                [(true, Some(&[2, 3])), (true, Some(&[1])), (false, None)],
                "reachable from 1 of 2 peers",
            ),
            // The report of an agent without a tunnel is stale and does not count.
            (
                [(false, Some(&[2, 3])), (true, Some(&[1])), (false, None)],
                "unreachable from 1 peer",
            ),
            (
                [(true, None), (true, None), (false, None)],
                "no peers are available",
            ),
        ];
        for (members, expected) in table {
            let health_of_third = health_of_third(members);
            assert_eq!(health_of_third.status, MemberStatus::NoResponse);
            assert!(
                health_of_third.reason.contains(expected),
                "{} {expected}",
                health_of_third.reason
            );
        }
        let cut_off = health_of_third([(true, Some(&[2])), (true, Some(&[1])), (true, Some(&[]))]);
        assert_eq!(cut_off.status, MemberStatus::Degraded, "{}", cut_off.reason);
    }

    #[test]
    fn agent_at_a_peer_gateway_has_the_status_that_the_peer_reports() {
        let of_third = |members, conditions: &[&str]| {
            let conditions = conditions
                .iter()
                .map(|code| ((*code).to_owned(), String::new()))
                .collect();
            let remote_agents = [(
                test_agent_id(3),
                RemoteAgent {
                    conditions,
                    ..Default::default()
                },
            )]
            .into();
            let observed = observed_group(&group_at(1, &[1, 2, 3], &[]), members);
            let evaluation = evaluate_group(
                &observed,
                &GroupFacts {
                    remote_agents,
                    ..Default::default()
                },
            );
            let third = &evaluation.members[&test_agent_id(3)];
            (
                third.status,
                third.conditions.contains(ConditionKind::ViaPeerGateway),
                evaluation.group.state(),
            )
        };
        let split = [(true, None), (true, None), (false, None)];
        assert_eq!(
            of_third(split, &["from_a_later_version"]),
            (MemberStatus::Active, true, ServiceState::Healthy)
        );
        assert_eq!(
            of_third(split, &["disk_unwritable"]).0,
            MemberStatus::Degraded
        );
        let local = of_third([(true, None); 3], &["disk_unwritable"]);
        assert_eq!(
            local,
            (MemberStatus::Active, false, ServiceState::Healthy),
            "its own tunnel decides"
        );
        assert_eq!(
            of_third([(false, None); 3], &[]),
            (MemberStatus::NoResponse, false, ServiceState::Down)
        );
    }

    #[test]
    fn outsider_cannot_call_a_member_unreachable() {
        let reports = [(true, None), (true, None), (true, Some(&[][..]))];
        let observed = observed_group(&group_at(1, &[1, 2], &[]), reports);
        let evaluation = evaluate_group(&observed, &Default::default());
        assert_eq!(
            evaluation.reachability[&test_agent_id(1)].peers_reporting,
            0
        );
    }

    #[test]
    fn resource_is_at_risk_on_one_agent_and_unreachable_on_none() {
        let of = |down: &[u64]| {
            let mut view = group_at(1, &[1, 2, 3], &["db"]);
            for number in down {
                let reported = ReportedHealth {
                    status: HealthState::Down,
                    ..ReportedHealth::default()
                };
                view.snapshot
                    .resource_health
                    .insert((test_agent_id(*number), name("db")), reported);
            }
            let mut facts = GroupFacts::default();
            facts.history.set(name("db"), Default::default());
            evaluate_group(&observed_group(&view, [(true, None); 3]), &facts)
                .group
                .as_str()
        };
        assert_eq!(of(&[1]), "ok");
        assert_eq!(of(&[1, 2]), "resources_at_risk");
        assert_eq!(of(&[1, 2, 3]), "all_resources_down");
    }

    #[test]
    fn resource_conditions_name_the_cause() {
        let mut view = group_at(1, &[1, 2, 3], &["db", "web"]);
        for number in 1..=3 {
            let reported = ReportedHealth {
                status: HealthState::Down,
                ..ReportedHealth::default()
            };
            view.snapshot
                .resource_health
                .insert((test_agent_id(number), name("db")), reported);
        }
        view.snapshot
            .self_report
            .resource_conditions
            .insert("db".into(), "egress_denied".into());
        let mut facts = GroupFacts {
            port_errors: [(name("web"), "in use".into())].into(),
            ..Default::default()
        };
        facts.history.set(name("db"), Default::default());
        let evaluation = evaluate_group(&observed_group(&view, [(true, None); 3]), &facts);
        let worst = |resource| {
            evaluation.resources[&name(resource)]
                .conditions
                .worst()
                .unwrap()
                .kind
        };
        assert_eq!(
            [worst("db"), worst("web")],
            [ConditionKind::EgressDenied, ConditionKind::PortUnavailable]
        );
        assert_eq!(evaluation.group.state(), ServiceState::Down);
    }

    #[test]
    fn down_target_of_a_served_resource_is_a_warning_but_a_standby_is_not() {
        let evaluate = |code: &str, is_configured: bool| {
            let mut view = group_at(1, &[1, 2, 3], &["db"]);
            let configured = view
                .table()
                .resources
                .get(&name("db"))
                .unwrap()
                .resource
                .kind
                .to_string();
            view.snapshot
                .self_report
                .failing_targets
                .push(warren_api::v1::ReportedTargetFailure {
                    resource: "db".into(),
                    target: if is_configured {
                        configured
                    } else {
                        "other:1".into()
                    },
                    code: code.into(),
                    message: String::new(),
                });
            let observed = observed_group(&view, [(true, None), (true, None), (false, None)]);
            let evaluation = evaluate_group(&observed, &Default::default());
            let status = &evaluation.resources[&name("db")];
            (
                status.failing_targets.len(),
                status.conditions.worst().map(|one| one.kind),
            )
        };
        assert_eq!(
            evaluate("target_down", true),
            (2, Some(ConditionKind::SomeTargetsDown))
        );
        assert_eq!(evaluate("target_not_writable", true), (2, None));
        assert_eq!(evaluate("target_down", false), (0, None));
    }

    #[test]
    fn namesakes_that_ran_side_by_side_do_not_replace_each_other() {
        let successor = |last_seen_s, of| {
            let old = EnrolledAgent {
                enrolled_s: 10,
                last_seen_s,
                ..EnrolledAgent::named(name("a"))
            };
            let new = EnrolledAgent {
                enrolled_s: 1_000,
                ..EnrolledAgent::named(name("a"))
            };
            let enrolled = [
                (test_agent_id(1), old.into()),
                (test_agent_id(2), new.into()),
            ]
            .into();
            GroupFacts {
                enrolled,
                ..Default::default()
            }
            .successor_of(test_agent_id(of), |_| false)
        };
        assert_eq!(successor(Some(990), 1), Some(test_agent_id(2)));
        assert_eq!(
            [successor(Some(5_000), 1), successor(Some(990), 2)],
            [None; 2]
        );
    }

    #[test]
    fn connected_namesake_replaces_one_that_enrolled_in_the_same_second() {
        let ids = [1, 2].map(test_agent_id);
        let enrolled = ids.map(|id| (id, EnrolledAgent::named(name("a")).into()));
        let facts = GroupFacts {
            enrolled: enrolled.into(),
            ..Default::default()
        };
        for [old, new] in [ids, [ids[1], ids[0]]] {
            assert_eq!(facts.successor_of(old, |id| id == new), Some(new));
            assert_eq!(facts.successor_of(old, |_| false), None);
        }
    }

    #[test]
    fn nobody_is_asked_to_revoke_ephemeral_agents_that_are_being_replaced() {
        let worst = |old_is_ephemeral, new_is_ephemeral| {
            let agent = |enrolled_s, ephemeral| EnrolledAgent {
                enrolled_s,
                ephemeral,
                ..EnrolledAgent::named(name("a"))
            };
            let old = agent(1, old_is_ephemeral);
            let new = agent(2, new_is_ephemeral);
            let mut facts = GroupFacts {
                enrolled: [
                    (test_agent_id(1), old.into()),
                    (test_agent_id(2), new.into()),
                ]
                .into(),
                ..Default::default()
            };
            facts
                .raised
                .entry(ConditionSubject::Group)
                .or_default()
                .raise(ConditionKind::LogHoldersOffline, "");
            let observed = observed_group(
                &group_at(1, &[1], &[]),
                [(false, None), (true, None), (false, None)],
            );
            let evaluation = evaluate_group(&observed, &facts);
            [
                &evaluation.conditions,
                &evaluation.members[&test_agent_id(1)].conditions,
            ]
            .map(|set| set.worst().unwrap().kind.code())
        };
        assert_eq!(worst(true, true), ["no_agents_serving", "being_replaced"]);
        assert_eq!(
            [worst(true, false), worst(false, true)],
            [["log_holders_offline", "replaced"]; 2]
        );
    }

    #[test]
    fn stored_view_shows_that_offline_agents_had_joined() {
        let observed = GroupObservation {
            members: BTreeMap::new(),
            ..observed_group(&group_at(1, &[1], &[]), [(false, None); 3])
        };
        let agent = EnrolledAgent {
            not_after_s: Some(5),
            ..EnrolledAgent::named(name("a"))
        };
        let facts = GroupFacts {
            enrolled: [(test_agent_id(1), agent.into())].into(),
            now_s: 9,
            ..Default::default()
        };
        let member = &evaluate_group(&observed, &facts).members[&test_agent_id(1)];
        assert_eq!(member.status, MemberStatus::NoResponse);
        assert!(
            member
                .conditions
                .contains(ConditionKind::CertificateExpired)
        );
    }

    #[test]
    fn report_tracks_time_of_last_status_change() {
        let mut tracker = HealthTracker::default();
        let mut at = |connected: bool, now_ms| {
            let members = [(true, None), (true, None), (connected, None)];
            let observed = observed_group(&group_at(1, &[1, 2, 3], &[]), members);
            let report = tracker.record(evaluate_group(&observed, &Default::default()), now_ms);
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
    fn target_down_everywhere_degrades_no_agent() {
        use HealthState::{Down, Suspect, Up};
        use MemberStatus::{Active, Degraded};
        assert_eq!(status([Down, Up, Up]), [Degraded, Active]);
        assert_eq!(status([Down, Down, Down]), [Active, Active]);
        // Neither a disconnected agent's stale report nor a suspect result proves that the target
        // is reachable.
        assert_eq!(status([Down, Down, Up]), [Active, Active]);
        assert_eq!(status([Down, Suspect, Down]), [Active, Active]);
    }
}
