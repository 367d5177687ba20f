//! Agents that have a tunnel only to a peer gateway. Sessions reach them by forwarding, so they are
//! not down.
//!
//! Each gateway publishes its own agents in the store. It never republishes a peer's report, so a
//! stale entry cannot circulate between gateways.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use warren_api::v1::ReportedTargetFailure;
use warren_core::{
    condition::{Condition, ConditionKind, ConditionSet},
    group::state::{HealthRecord, HealthState, Revision},
    id::{AgentId, GatewayId, GroupId, Name},
    message_formatting::truncate,
};

use super::{
    AgentUsage, GroupObservation, HealthEvaluation, Registry, ResourceOutcomes, RoutingTable,
    group::{GroupEntry, GroupEntryState},
};
use crate::peering::PeerGateway;

/// How long the peers' reports count. They are read every second while the store is available.
pub(super) const MAX_REPORT_AGE: Duration = Duration::from_secs(5);
/// Limits on what one agent can add to a gateway's report, which all tenants share.
const MAX_FAILING_CHECKS: usize = 16;
const MAX_DETAIL_BYTES: usize = 200;

/// When the reports of the peer gateways were last known to be current.
#[derive(Debug, Default)]
pub(super) struct PeerReportClock(RwLock<Option<Instant>>);

impl PeerReportClock {
    pub(super) fn is_recent(&self, now: Instant) -> bool {
        self.0.read().is_some_and(|at| is_current(at, now))
    }

    /// Records that the reports are current at `now`. Returns whether they were recent before.
    fn confirm(&self, now: Instant) -> bool {
        let before = self.0.write().replace(now);
        before.is_some_and(|at| is_current(at, now))
    }

    /// Returns whether the reports have expired since the last call.
    fn expire(&self, now: Instant) -> bool {
        self.0.write().take_if(|at| !is_current(*at, now)).is_some()
    }
}

fn is_current(confirmed: Instant, now: Instant) -> bool {
    now < confirmed + MAX_REPORT_AGE
}

/// What all peer gateways together report about one group.
#[derive(Debug, Default)]
pub struct PeerGroupReports {
    /// The agents at the peers to which this gateway can forward sessions.
    pub agents: BTreeMap<AgentId, RemoteAgent>,
    /// The agents at the other peers, which serve only those peers' callers.
    pub unreachable_agents: Vec<AgentId>,
    pub usage: BTreeMap<AgentId, AgentUsage>,
    pub outcomes: ResourceOutcomes,
}

/// What a gateway publishes about an agent that has a working tunnel to it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteAgent {
    /// The config revision that the agent has applied.
    pub revision: Revision,
    /// The latest revision whose resources the agent has all probed, if it reports that.
    pub probed_revision: Option<Revision>,
    /// The version that the agent runs, if it reports that.
    pub version: Option<String>,
    /// The gateway that has published this. Its peers fill it in.
    #[serde(skip)]
    pub gateway: Option<GatewayId>,
    /// The details of the agent's conditions, by code.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub conditions: BTreeMap<String, String>,
    /// The agent's failing health checks, or `None` if there are too many. The Raft log has them
    /// later, and only with quorum.
    pub failing: Option<BTreeMap<Name, HealthRecord>>,
    /// The first of the failing targets that the agent reports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failing_targets: Vec<TargetReport>,
    /// The gateway URLs that the agent has dialed for its tunnels.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gateway_urls: Vec<String>,
    /// The members whose process or host the agent has lost.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dead_peers: Vec<AgentId>,
}

/// An agent's report that one of a resource's targets is failing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetReport {
    pub resource: String,
    pub target: String,
    /// The code of the condition.
    pub code: String,
    pub message: String,
}

impl TargetReport {
    /// Copies `reported`, passing each text through `copy`.
    pub(super) fn new(reported: &ReportedTargetFailure, copy: fn(&str) -> String) -> Self {
        Self {
            resource: copy(&reported.resource),
            target: copy(&reported.target),
            code: copy(&reported.code),
            message: copy(&reported.message),
        }
    }
}

impl RemoteAgent {
    /// Returns the agent's conditions, without those that only a later version knows.
    pub(super) fn known_conditions(&self) -> ConditionSet {
        self.conditions
            .iter()
            .filter_map(|(code, detail)| {
                Some(Condition::new(ConditionKind::from_code(code)?, detail))
            })
            .collect()
    }
}

/// Describes the agents of `group` that accept sessions over a tunnel to this gateway, for its
/// peers.
pub fn describe_local_agents(
    group: &GroupObservation,
    health: &HealthEvaluation,
) -> BTreeMap<AgentId, RemoteAgent> {
    let mut described = BTreeMap::new();
    for (id, agent) in &group.members {
        if agent.serving_tunnels() == 0 {
            continue;
        }
        let (Some(report), Some(member)) = (&agent.snapshot, health.members.get(id)) else {
            continue;
        };

        // Each gateway derives these from the usage that all of them publish.
        let conditions = member.conditions.iter().filter(|condition| {
            !matches!(condition.kind, ConditionKind::Ejected | ConditionKind::Slow)
        });
        let failing_targets = report
            .self_report
            .failing_targets
            .iter()
            .take(MAX_FAILING_CHECKS);
        let remote = RemoteAgent {
            revision: report.config.revision,
            probed_revision: report.self_report.probed_revision,
            version: report.running_version().map(shorten),
            gateway: None,
            dead_peers: agent
                .dead_peers()
                .into_iter()
                .filter(|peer| health.members.contains_key(peer))
                .collect(),
            conditions: conditions
                .map(|condition| (condition.kind.code().to_owned(), shorten(&condition.detail)))
                .collect(),
            failing: group
                .view
                .as_deref()
                .and_then(|view| failing_checks(view, *id)),
            failing_targets: failing_targets
                .map(|reported| TargetReport::new(reported, shorten))
                .collect(),
            gateway_urls: report
                .self_report
                .gateway_urls
                .iter()
                .map(|url| shorten(url))
                .collect(),
        };
        described.insert(*id, remote);
    }
    described
}

impl Registry {
    /// Returns whether this gateway should handle the group's requests rather than forward them.
    /// That takes a tunnel from a member, or from any agent of the group if no peer gateway has a
    /// member.
    pub fn can_serve_locally(&self, group: GroupId) -> bool {
        self.get_group(group)
            .is_some_and(|entry| entry.can_serve_locally())
    }

    /// Returns whether a member of the group is connected to a peer gateway.
    pub fn has_member_at_peer(&self, group: GroupId) -> bool {
        self.get_group(group)
            .is_some_and(|entry| entry.state.lock().has_member_at_peer())
    }

    /// Returns whether a peer gateway has recently reported the agent.
    pub(crate) fn is_agent_at_peer(&self, group: GroupId, agent: AgentId) -> bool {
        self.get_group(group).is_some_and(|entry| {
            entry
                .state
                .lock()
                .remote_agent(agent, Instant::now())
                .is_some()
        })
    }

    /// Puts `peers` in the order in which to try them for a group: the one that has reported `agent`,
    /// those that have reported its other agents, and the rest. Old reports count too, since they
    /// are the best guess during a store outage.
    pub fn rank_peers(
        &self,
        mut peers: Vec<PeerGateway>,
        group: GroupId,
        agent: Option<AgentId>,
    ) -> Vec<PeerGateway> {
        let Some(entry) = self.get_group(group) else {
            return peers;
        };

        let reported = &entry.state.lock().remote_agents;
        let of_agent = agent.and_then(|id| reported.get(&id)?.gateway);
        peers.sort_by_key(|peer| {
            let gateway = Some(peer.gateway);
            let has_group = reported.values().any(|agent| agent.gateway == gateway);
            (gateway != of_agent, !has_group)
        });
        peers
    }

    /// Replaces what the peer gateways report about a group. Call it again after a local agent has
    /// disconnected, because the load balancer then forgets that agent.
    pub fn set_peer_reports(&self, group: GroupId, reports: PeerGroupReports) {
        let PeerGroupReports {
            agents,
            unreachable_agents,
            usage,
            outcomes,
        } = reports;

        let Some(entry) = self.get_group(group) else {
            return;
        };

        let mut state = entry.state.lock();
        let ids = agents.keys().copied().collect();
        state.balancer.set_remote_members(ids, Instant::now());

        if state.usage.peers != usage
            || state.outcomes.peers != outcomes
            || state.unreachable_agents != unreachable_agents
        {
            state.outcomes.peers = outcomes;
            state.unreachable_agents = unreachable_agents;
            state.usage.peers = usage;
            entry.mark_changed();
        }

        if state.remote_agents != agents {
            state.remote_agents = agents;
            state.rebuild_table();
            drop(state);
            self.notify_group_changed(group);
        }
    }

    /// Records that the reports of all groups are current. They count for 5 s from now.
    pub fn confirm_peer_reports(&self) {
        let were_recent = self.inner.peer_reports.confirm(Instant::now());
        if were_recent {
            return;
        }

        for entry in self.groups_with_peer_reports() {
            entry.state.lock().rebuild_table();
            self.notify_group_changed(entry.id);
        }
    }

    /// Marks the groups whose reports have stopped counting. Call this every second.
    pub fn expire_peer_reports(&self, now: Instant) {
        if self.inner.peer_reports.expire(now) {
            for entry in self.groups_with_peer_reports() {
                entry.mark_changed();
            }
        }
    }

    fn groups_with_peer_reports(&self) -> Vec<Arc<GroupEntry>> {
        let mut groups = self.all_groups();
        groups.retain(|entry| entry.state.lock().is_reported_by_peers());
        groups
    }
}

impl GroupEntryState {
    /// Returns whether the peers' last reports, however old, mention the group.
    pub(super) fn is_reported_by_peers(&self) -> bool {
        !self.remote_agents.is_empty()
            || !self.usage.peers.is_empty()
            || !self.outcomes.peers.is_empty()
    }

    pub(crate) fn has_member_at_peer(&self) -> bool {
        self.recent_remote_agents(Instant::now())
            .any(|(id, _)| self.is_member(*id))
    }

    /// Returns whether agents may be serving at peer gateways, without counting in this gateway's
    /// evaluation.
    pub(super) fn is_view_partial(&self, now: Instant) -> bool {
        if !self.has_recent_peer_reports(now) {
            // The last reports are the best guess. A group that was down stays down.
            let mut reported = self.remote_agents.keys().chain(&self.unreachable_agents);
            return reported.any(|id| !self.is_connected(*id));
        }

        let has_hidden_agent = self
            .unreachable_agents
            .iter()
            .any(|id| !self.is_connected(*id) && !self.remote_agents.contains_key(id));
        let has_member = self.connected_agents().any(|(id, _)| self.is_member(*id));
        has_hidden_agent || (!has_member && self.has_member_at_peer())
    }

    pub(super) fn has_recent_peer_reports(&self, now: Instant) -> bool {
        self.peer_reports.is_recent(now)
    }

    pub(super) fn remote_agent(&self, agent: AgentId, now: Instant) -> Option<&RemoteAgent> {
        if !self.has_recent_peer_reports(now) {
            return None;
        }

        self.remote_agents.get(&agent)
    }

    pub(super) fn recent_remote_agents(
        &self,
        now: Instant,
    ) -> impl Iterator<Item = (&AgentId, &RemoteAgent)> + Clone {
        let is_recent = self.has_recent_peer_reports(now);
        self.remote_agents.iter().filter(move |_| is_recent)
    }

    /// Returns the agents that peer gateways have recently reported, including any that are
    /// connected here too.
    pub(super) fn agents_at_peers(&self, now: Instant) -> BTreeMap<AgentId, RemoteAgent> {
        self.recent_remote_agents(now)
            .map(|(id, agent)| (*id, agent.clone()))
            .collect()
    }
}

/// Returns an agent's failing health checks, or `None` if there are too many to publish.
fn failing_checks(view: &RoutingTable, agent: AgentId) -> Option<BTreeMap<Name, HealthRecord>> {
    let mut failing = BTreeMap::new();
    for ((of, resource), health) in &view.resource_health {
        if *of != agent || health.status == HealthState::Up {
            continue;
        }
        if failing.len() == MAX_FAILING_CHECKS {
            return None;
        }

        let record = HealthRecord {
            detail: shorten(&health.detail),
            ..*health
        };
        failing.insert(resource.clone(), record);
    }
    Some(failing)
}

fn shorten(detail: &str) -> String {
    truncate(detail, MAX_DETAIL_BYTES).replace(char::is_control, " ")
}
