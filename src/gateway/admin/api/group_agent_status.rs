//! Computes the status of groups and agents from the store and the registry.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use tokio::task::yield_now;
use warren_api::{
    convert, time,
    v1::{self, AgentStatus, GroupMember, GroupStatus, MemberRole, ResourceHealth, UsageKind},
};
use warren_core::{
    condition::{Condition, ConditionKind, ConditionSet},
    group::{
        state::{DEFAULT_WEIGHT, HealthState, Revision},
        view::MembershipRole,
    },
    id::{AgentId, Name},
    status::{
        MemberAssessment, MemberStatus as Status,
        host_usage::{HostUsage, UsageMetric},
    },
};
use warren_fleet::registry::{
    AgentObservation, GroupHealthReport, GroupObservation, RemoteAgent, RoutingTable,
};
use warren_problem::{NO_AGENT_AVAILABLE, Problem};
use warren_store::{AgentRecord, GroupRecord, clock::now_ms};

use super::{ScopedApi, pagination::count_u32};

/// Everything that this gateway knows about a group at one point in time.
pub(crate) struct GroupOverview {
    pub(crate) group: GroupRecord,
    /// The group's enrolled agents, including revoked ones.
    pub(crate) agents: Vec<AgentRecord>,
    pub(crate) observed: Option<Arc<GroupObservation>>,
    pub(crate) table: Arc<RoutingTable>,
    pub(crate) health: GroupHealthReport,
    resource_errors: OnceLock<BTreeMap<Name, Vec<String>>>,
}

/// The reason code for a group that has no enrolled agents.
const NO_AGENTS: &str = "no_agents";
/// How many groups are evaluated before yielding, so that a long list does not stall sessions.
pub(crate) const GROUPS_PER_YIELD: usize = 64;

/// Loads the agents of all `groups` with one store query, and evaluates each group's health.
pub(crate) async fn load_overviews(
    api: &ScopedApi,
    groups: Vec<GroupRecord>,
) -> Result<Vec<GroupOverview>, Problem> {
    let ids: Vec<_> = groups.iter().map(|group| group.id).collect();
    let mut agents = BTreeMap::<_, Vec<_>>::new();
    for agent in api.store.agents_of_groups(&ids).await? {
        agents.entry(agent.group).or_default().push(agent);
    }
    let mut all = Vec::with_capacity(groups.len());
    for group in groups {
        if all.len() % GROUPS_PER_YIELD == 0 {
            yield_now().await;
        }
        let group_agents = agents.remove(&group.id).unwrap_or_default();
        all.push(build_overview(api, group, group_agents));
    }
    Ok(all)
}

pub(crate) async fn load_overview(
    api: &ScopedApi,
    group: GroupRecord,
) -> Result<GroupOverview, Problem> {
    let agents = api.store.agents_in(&group).await?;
    Ok(build_overview(api, group, agents))
}

/// Evaluates a group's health, given its enrolled agents.
pub(crate) fn build_overview(
    api: &ScopedApi,
    group: GroupRecord,
    agents: Vec<AgentRecord>,
) -> GroupOverview {
    let registry = &api.context.registry;
    let observed = registry.observe_group(group.id);

    registry.health().set_enrolled_agents(group.id, &agents);
    registry.health().set_expected_agents(&group);
    let health = registry.health().evaluate_health(group.id, now_ms());

    GroupOverview {
        table: routing_table(api, &group),
        group,
        agents,
        observed,
        health,
        resource_errors: OnceLock::new(),
    }
}

/// If `problem` says that no agent is connected and the group has none enrolled, returns an
/// error that asks the user to enroll one. Otherwise returns `problem`.
pub(crate) async fn refine_no_agent_error(
    api: &ScopedApi,
    group: &GroupRecord,
    problem: Problem,
) -> Problem {
    if problem.reason != NO_AGENT_AVAILABLE {
        return problem;
    }

    let has_no_agents = match api.store.agents_in(group).await {
        Ok(agents) => !agents.iter().any(AgentRecord::is_admitted),
        Err(_) => false,
    };
    if !has_no_agents {
        return problem;
    }

    let label = group.label();
    let message = format!("group `{label}` has no agents yet; enroll an agent first");
    Problem::failed_precondition(NO_AGENTS, message)
}

/// Returns the group's config and members, as far as this gateway knows them.
pub(crate) fn routing_table(api: &ScopedApi, group: &GroupRecord) -> Arc<RoutingTable> {
    api.context.registry.routing_table(group.id)
}

impl GroupOverview {
    pub(crate) fn snapshot(&self) -> Option<&RoutingTable> {
        self.observed.as_ref()?.view.as_deref()
    }

    /// Returns an agent's status. Revocation and pending approval take precedence over its health.
    pub(crate) fn agent_status(&self, agent: &AgentRecord) -> AgentStatus {
        if agent.is_revoked() {
            return AgentStatus::Revoked;
        }
        if agent.awaits_approval() {
            return AgentStatus::AwaitingApproval;
        }
        agent_health_to_proto(self.agent_health(agent.id))
    }

    /// Returns an agent's conditions. Revocation and pending approval take precedence over all
    /// others.
    pub(crate) fn agent_conditions(
        &self,
        id: AgentId,
        record: Option<&AgentRecord>,
    ) -> Vec<v1::Condition> {
        let kind = match record {
            Some(record) if record.is_revoked() => ConditionKind::Revoked,
            Some(record) if record.awaits_approval() => ConditionKind::AwaitingApproval,
            _ => {
                let health = self.agent_health(id);
                return health
                    .map(|health| convert::conditions_to_proto(&health.conditions))
                    .unwrap_or_default();
            }
        };
        convert::conditions_to_proto(&ConditionSet::from_iter([Condition::new(kind, "")]))
    }

    /// Returns a resource's conditions, and those of its group that stop every resource.
    pub(crate) fn resource_conditions(&self, resource: &Name) -> Vec<v1::Condition> {
        let evaluation = &self.health.evaluation;
        let mut conditions = evaluation
            .resources
            .get(resource)
            .map(|status| status.conditions.clone())
            .unwrap_or_default();
        let of_group = evaluation
            .conditions
            .iter()
            .filter(|one| one.kind.stops_service());
        conditions.extend(of_group.cloned());
        convert::conditions_to_proto(&conditions)
    }

    /// Returns what this gateway has observed of an agent's tunnels.
    fn observed_agent(&self, agent: AgentId) -> Option<&AgentObservation> {
        self.observed.as_ref()?.members.get(&agent)
    }

    /// Returns an agent's latest report to this gateway.
    pub(crate) fn report(&self, agent: AgentId) -> Option<&convert::Snapshot> {
        self.observed_agent(agent)?.snapshot.as_deref()
    }

    pub(crate) fn tunnel_count(&self, agent: AgentId) -> u32 {
        self.observed_agent(agent)
            .map_or(0, |observed| count_u32(&observed.tunnels))
    }

    /// Returns the gateway URLs that an agent has last dialed for its tunnels.
    pub(crate) fn gateway_urls(&self, agent: AgentId) -> Vec<String> {
        if let Some(remote) = self.remote_agent(agent) {
            return remote.gateway_urls.clone();
        }

        let reported = self
            .report(agent)
            .map(|report| &report.self_report.gateway_urls);
        let record = self.agents.iter().find(|record| record.id == agent);
        let stored = record.map(|record| &record.history.gateway_urls);
        reported
            .filter(|urls| !urls.is_empty())
            .or(stored)
            .cloned()
            .unwrap_or_default()
    }

    /// Returns the agent's sessions through all gateways. Those of peer gateways are a second or
    /// two old.
    pub(crate) fn session_count(&self, agent: AgentId) -> u32 {
        self.health
            .evaluation
            .usage
            .get(&agent)
            .map_or(0, |usage| usage.sessions)
    }

    /// Returns whether a gateway has ejected the agent from load balancing for `resource`.
    pub(crate) fn is_ejected(&self, agent: AgentId, resource: &Name) -> bool {
        let usage = self.health.evaluation.usage.get(&agent);
        usage.is_some_and(|usage| usage.is_ejected(resource))
    }

    pub(crate) fn accepts_sessions(&self, agent: AgentId) -> bool {
        self.agent_health(agent)
            .is_some_and(|health| health.status.is_serving())
    }

    /// Whether an agent has probed every resource in config revision `revision` or later. Also true
    /// for an agent that does not report its progress.
    pub(crate) fn has_probed_revision(&self, agent: AgentId, revision: Revision) -> bool {
        let probed = match self.remote_agent(agent) {
            Some(remote) => remote.probed_revision,
            None => self
                .report(agent)
                .and_then(|report| report.self_report.probed_revision),
        };
        probed.is_none_or(|probed| probed >= revision)
    }

    /// Returns the site keys that the connected agents report, sorted by agent name.
    pub(crate) fn site_keys(&self) -> Vec<v1::AgentSiteKey> {
        let members = self.observed.iter().flat_map(|observed| &observed.members);
        let reported = members.filter_map(|(id, member)| {
            let report = member.snapshot.as_deref()?;
            let record = self.agents.iter().find(|agent| agent.id == *id)?;
            Some(v1::AgentSiteKey {
                agent_name: record.name.to_string(),
                public_key: report.self_report.site_key.clone(),
            })
        });
        let mut keys: Vec<_> = reported.collect();
        keys.sort_by(|one, other| one.agent_name.cmp(&other.agent_name));
        keys
    }

    /// Returns one message for each agent that cannot reach `resource`.
    pub(crate) fn errors_for_resource(&self, resource: &Name) -> Vec<String> {
        // A group may have a thousand resources, so scan its health reports only once.
        let errors = self.resource_errors.get_or_init(|| {
            self.snapshot()
                .map(collect_resource_errors)
                .unwrap_or_default()
        });

        let mut messages = errors.get(resource).cloned().unwrap_or_default();
        for (id, usage) in &self.health.evaluation.usage {
            if let Some(member) = self.table.members.get(id)
                && let Some(reason) = usage.ejected.get(resource)
            {
                messages.push(format!("{}: ejected: {reason}", member.name));
            }
        }
        messages
    }

    /// Returns what a peer gateway reports about an agent that is connected only to that gateway.
    pub(crate) fn remote_agent(&self, agent: AgentId) -> Option<&RemoteAgent> {
        self.health.evaluation.remote_agents.get(&agent)
    }

    fn agent_health(&self, agent: AgentId) -> Option<&MemberAssessment> {
        self.health.evaluation.members.get(&agent)
    }

    pub(crate) fn to_group_status(&self, resources: Vec<v1::Resource>) -> GroupStatus {
        let view = self.snapshot();
        let health = self.health.evaluation.group;

        let mut members: Vec<_> = self
            .member_and_enrolled_ids()
            .into_iter()
            .map(|id| self.member_to_proto(id))
            .collect();
        members.sort_by(|a, b| a.name.cmp(&b.name));

        let settings = self.table.config.group_settings();
        GroupStatus {
            group: self.group.name.to_string(),
            group_id: self.group.id.to_string(),
            state: v1::ServiceState::from(health.state()).into(),
            severity: v1::Severity::from(health.severity()).into(),
            reason: health.as_str().to_owned(),
            message: health.to_string(),
            since_time: time::from_millis(self.health.since_ms),
            leader: view
                .and_then(|view| view.leader)
                .map(|leader| leader.to_string())
                .unwrap_or_default(),
            revision: self.table.revision,
            quorum: view.is_some_and(|view| view.quorum),
            term: view.map_or(0, |view| view.term),
            bandwidth: settings.bandwidth.to_optional_string(),
            members,
            resources,
            conditions: convert::conditions_to_proto(&self.health.evaluation.conditions),
            gateway_conditions: Vec::new(),
            expected_agents: self.group.expected_agents,
            display_name: self.group.metadata.display_name.clone(),
            external_id: self.group.metadata.external_id.clone(),
            labels: self.group.metadata.labels.clone().into_iter().collect(),
        }
    }

    /// Returns the group's members and the agents that may still join. A revoked agent is included
    /// until the group has removed it.
    fn member_and_enrolled_ids(&self) -> BTreeSet<AgentId> {
        let enrolled = self
            .agents
            .iter()
            .filter(|agent| !agent.is_revoked())
            .map(|agent| agent.id);
        let members = self
            .snapshot()
            .into_iter()
            .flat_map(|view| view.members.keys().copied());
        enrolled.chain(members).collect()
    }

    fn member_to_proto(&self, id: AgentId) -> GroupMember {
        let record = self.agents.iter().find(|agent| agent.id == id);
        let view = self.snapshot();
        let replicated = view.and_then(|view| view.members.get(&id));

        let remote = self.remote_agent(id);
        let report = match remote {
            Some(_) => None,
            None => self.report(id),
        };

        let name = member_name(
            record,
            replicated.map(|replicated| replicated.name.as_str()),
        );
        let version = member_version(
            record,
            replicated.map(|replicated| replicated.version.as_str()),
        );

        let health = self.agent_health(id);
        let reachability = self
            .health
            .evaluation
            .reachability
            .get(&id)
            .copied()
            .unwrap_or_default();
        let status = match record {
            Some(record) => self.agent_status(record),
            None => agent_health_to_proto(health),
        };
        let metadata = record
            .map(|record| record.metadata.clone())
            .unwrap_or_default();

        GroupMember {
            id: id.to_string(),
            display_name: metadata.display_name,
            external_id: metadata.external_id,
            labels: metadata.labels.into_iter().collect(),
            name,
            status: status.into(),
            role: self.member_role(id).into(),
            revision: report
                .map(|report| report.config.revision)
                .or(remote.map(|remote| remote.revision))
                .unwrap_or(0),
            tunnels: self.tunnel_count(id),
            sessions: self.session_count(id),
            weight: replicated
                .map_or(DEFAULT_WEIGHT, |replicated| replicated.weight)
                .into(),
            certificate_expire_time: certificate_expiry_s(record, report)
                .and_then(time::from_seconds),
            version,
            health: replicated.map(|replicated| convert::health_to_proto(&replicated.health)),
            rtt: self
                .observed_agent(id)
                .and_then(AgentObservation::rtt)
                .map(time::duration),
            outbound_tcp: match report {
                Some(report) if self.tunnel_count(id) > 0 => report.self_report.tcp_stats.clone(),
                _ => Vec::new(),
            },
            inbound_tcp: Vec::new(),
            gateway_urls: self.gateway_urls(id),
            problems: view
                .map(|view| unhealthy_resources(view, id))
                .unwrap_or_default(),
            tier: replicated.map_or(0, |replicated| replicated.tier.into()),
            message: health
                .map(|health| health.reason.clone())
                .unwrap_or_default(),
            since_time: self
                .health
                .members_since_ms
                .get(&id)
                .copied()
                .and_then(time::from_millis),
            reachable_from: reachability.reachable_from,
            peers_reporting: reachability.peers_reporting,
            conditions: self.agent_conditions(id, record),
            bandwidth: report.and_then(|report| report.self_report.bandwidth.clone()),
            usage: report
                .map(|report| usage_to_proto(&report.usage))
                .unwrap_or_default(),
        }
    }

    fn member_role(&self, id: AgentId) -> MemberRole {
        let Some(view) = self.snapshot() else {
            return MemberRole::None;
        };
        let Some(member) = view.members.get(&id) else {
            return MemberRole::None;
        };

        if view.leader == Some(id) {
            return MemberRole::Leader;
        }
        match member.role {
            Some(MembershipRole::Voter) => MemberRole::Voter,
            Some(MembershipRole::Learner) => MemberRole::Learner,
            _ => MemberRole::None,
        }
    }
}

/// Prefers the enrolled name, which lists and commands also use, to the `replicated` one.
fn member_name(record: Option<&AgentRecord>, replicated: Option<&str>) -> String {
    match record {
        Some(record) => record.name.to_string(),
        None => replicated.unwrap_or_default().to_owned(),
    }
}

/// Prefers the `replicated` version, if the agent has reported one, to the stored one.
fn member_version(record: Option<&AgentRecord>, replicated: Option<&str>) -> String {
    match (replicated, record) {
        (Some(version), _) if !version.is_empty() => version.to_owned(),
        (_, Some(record)) => record.version.clone(),
        (_, None) => String::new(),
    }
}

/// Prefers the expiry that the agent reports to the stored one.
fn certificate_expiry_s(
    record: Option<&AgentRecord>,
    report: Option<&convert::Snapshot>,
) -> Option<u64> {
    match report.map(|report| report.self_report.certificate_expires_s) {
        None | Some(0) => record.map(|record| record.not_after_s),
        reported => reported,
    }
}

fn agent_health_to_proto(health: Option<&MemberAssessment>) -> AgentStatus {
    match health.map_or(Status::AwaitingSetup, |health| health.status) {
        Status::AwaitingSetup => AgentStatus::AwaitingSetup,
        Status::Active => AgentStatus::Active,
        Status::Degraded => AgentStatus::Degraded,
        Status::NoResponse => AgentStatus::NoResponse,
        Status::Draining => AgentStatus::Draining,
        Status::Disabled => AgentStatus::Disabled,
        Status::Paused => AgentStatus::Paused,
    }
}

fn usage_to_proto(usage: &HostUsage) -> Vec<v1::SystemUsage> {
    let measured = UsageMetric::ALL
        .into_iter()
        .filter(|metric| usage.get(*metric).limit > 0);
    measured
        .map(|metric| metric_to_proto(usage, metric))
        .collect()
}

fn metric_to_proto(usage: &HostUsage, metric: UsageMetric) -> v1::SystemUsage {
    let v1::Usage {
        used,
        limit,
        status,
        since_time,
    } = convert::usage_to_proto(usage.get(metric));
    let kind = match metric {
        UsageMetric::Cpu => UsageKind::Cpu,
        UsageMetric::Memory => UsageKind::Memory,
        UsageMetric::FileDescriptors => UsageKind::Files,
        UsageMetric::Disk => UsageKind::Disk,
    };
    v1::SystemUsage {
        kind: kind.into(),
        used,
        limit,
        status,
        since_time,
    }
}

fn unhealthy_resources(view: &RoutingTable, id: AgentId) -> Vec<ResourceHealth> {
    let unhealthy = view
        .resource_health
        .iter()
        .filter(|((member, _), health)| *member == id && health.status != HealthState::Up);
    unhealthy
        .map(|((member, resource), health)| ResourceHealth {
            agent_id: member.to_string(),
            resource: resource.to_string(),
            health: Some(convert::health_to_proto(health)),
        })
        .collect()
}

/// Collects, per resource, the errors of the agents that cannot reach it.
fn collect_resource_errors(view: &RoutingTable) -> BTreeMap<Name, Vec<String>> {
    let mut errors = BTreeMap::<_, Vec<_>>::new();
    for ((member, resource), health) in &view.resource_health {
        if health.status == HealthState::Up {
            continue;
        }
        let Some(agent) = view.members.get(member) else {
            continue;
        };

        let reason = if health.detail.is_empty() {
            health.status.into_str()
        } else {
            &health.detail
        };
        errors
            .entry(resource.clone())
            .or_default()
            .push(format!("{}: {reason}", agent.name));
    }
    errors
}
