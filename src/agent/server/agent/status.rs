//! What an agent shows its site, in `warren agent status` and on its status page. It is available
//! without a gateway and without quorum.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use warren_agent_config::ReloadableConfig;
use warren_agent_targets::{
    TargetDialer,
    probes::{HealthReport, HealthResults},
};
use warren_core::{
    condition::{ConditionKind, ConditionScope, ConditionSet, Severity},
    group::{
        state::{HealthState, MemberAdminState, MemberRecord},
        view::GroupView,
    },
    id::{AgentId, GroupId, Name},
    status::MemberStatus,
};

use crate::{
    gateway_list::GatewayList,
    peers::InboundConnections,
    sessions::{SessionHandler, SessionLists},
    uplink::GatewayOutage,
};

mod agent_status;
mod site_advice;
mod source;

pub use agent_status::{
    AgentStatus, EgressStatus, GroupSummary, Problem, ResourceHealth, ResourceSummary,
};
pub use source::StatusSource;

/// Maximum number of resources, and of open sessions, on the page.
const MAX_LISTED: usize = 500;
const MAX_PEERS_PER_RESOURCE: usize = 20;

/// The identity and peer address of a running agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentInfo {
    pub id: AgentId,
    pub group: GroupId,
    /// `NAME` or `CUSTOMER/NAME`, for display and for metric labels.
    pub group_name: String,
    /// The `host:port` at which peers reach this agent.
    pub peer_address: String,
}

/// Reads the current status of a running agent. Cheap to clone.
#[derive(Debug, Clone)]
pub struct StatusReader {
    pub(crate) info: AgentInfo,
    pub(crate) gateways: GatewayList,
    pub(crate) view: watch::Receiver<Arc<GroupView>>,
    pub(crate) config: watch::Receiver<Arc<ReloadableConfig>>,
    pub(crate) outage: watch::Receiver<Option<GatewayOutage>>,
    pub(crate) health_results: watch::Receiver<HealthResults>,
    pub(crate) health_report: watch::Receiver<HealthReport>,
    pub(crate) targets: TargetDialer,
    pub(crate) sessions: SessionHandler,
    pub(crate) inbound_peers: InboundConnections,
    pub(crate) conditions: watch::Receiver<ConditionSet>,
}

/// The group as this member sees it now. Field names follow the REST API.
#[derive(Debug, Serialize)]
pub struct LocalGroupStatus {
    group: String,
    agent_id: String,
    /// The configured and the learned gateway URLs.
    gateways: Vec<String>,
    /// The URLs that have a tunnel.
    gateway_urls: Vec<String>,
    /// The current gateway outage, or `None` while at least one tunnel is verified.
    gateway_outage: Option<GatewayOutage>,
    /// Whether the group has quorum, which config changes require.
    quorum: bool,
    leader: Option<String>,
    revision: u64,
    agents: Vec<LocalMemberStatus>,
    /// The first [`MAX_LISTED`] resources, sorted by name.
    resources: Vec<LocalResourceStatus>,
    total_resources: usize,
    #[serde(flatten)]
    sessions: SessionLists,
    total_active_sessions: usize,
    /// The names of the group's sealed secrets.
    secrets: Vec<String>,
}

/// An agent of the group, as this one sees it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LocalMemberStatus {
    pub id: String,
    pub name: String,
    /// The `host:port` at which peers reach it.
    pub peer_address: String,
    pub status: String,
    /// The reason for `status`. May be empty.
    pub message: String,
    /// `leader`, `voter`, `learner` or `none`.
    pub role: String,
    pub weight: u16,
    pub version: String,
}

/// A resource and its health as seen by each agent.
#[derive(Debug, Serialize)]
struct LocalResourceStatus {
    name: String,
    description: String,
    target: String,
    /// The resource's health on each agent, by agent ID. Includes this agent once it has probed the
    /// resource, and up to [`MAX_PEERS_PER_RESOURCE`] peers, preferring those that report a
    /// problem.
    agent_health: BTreeMap<String, LocalHealthStatus>,
}

#[derive(Debug, Serialize)]
struct LocalHealthStatus {
    /// `up`, `suspect` or `down`.
    health: &'static str,
    message: String,
}

/// The group's config document and its recent history.
#[derive(Debug, Serialize)]
pub struct LocalConfigStatus {
    revision: u64,
    document: String,
    /// The recent config changes, newest first.
    history: Vec<LocalHistoryEntry>,
}

#[derive(Debug, Serialize)]
struct LocalHistoryEntry {
    revision: u64,
    author: String,
    #[serde(serialize_with = "warren_agent_records::time::serialize_rfc3339")]
    create_time: u64,
    diff: Vec<String>,
}

impl StatusReader {
    /// Returns the status of the group, its resources and this agent's sessions.
    pub fn group_status(&self) -> LocalGroupStatus {
        let view = self.view.borrow().clone();
        let state = &view.state;
        let gateway_outage = self.outage.borrow().clone();
        let leader = view.leader.and_then(|id| state.members.get(&id));

        LocalGroupStatus {
            group: self.info.group_name.clone(),
            agent_id: self.info.id.to_string(),
            gateways: self
                .gateways
                .addresses()
                .iter()
                .map(|address| address.url.to_string())
                .collect(),
            gateway_urls: self
                .gateways
                .urls_in_use()
                .iter()
                .map(ToString::to_string)
                .collect(),
            gateway_outage,
            quorum: view.quorum,
            leader: leader.map(|member| member.name.clone()),
            revision: state.revision,
            agents: self.member_statuses(&view),
            resources: self.resource_statuses(&view),
            total_resources: state.config.resources.len(),
            sessions: self.sessions.list_open_and_recent_sessions(MAX_LISTED),
            total_active_sessions: *self.sessions.watch_open_count().borrow(),
            secrets: state.secrets.keys().map(ToString::to_string).collect(),
        }
    }

    /// Returns the group's config and its recent changes.
    pub fn config_status(&self) -> LocalConfigStatus {
        let state = self.view.borrow().state.clone();
        let history = state
            .recent_changes
            .iter()
            .rev()
            .map(|entry| LocalHistoryEntry {
                revision: entry.revision,
                author: entry.author.clone(),
                create_time: entry.at_ms,
                diff: entry.diff.clone(),
            });
        LocalConfigStatus {
            revision: state.revision,
            document: state.config.to_yaml(),
            history: history.collect(),
        }
    }

    fn member_statuses(&self, view: &GroupView) -> Vec<LocalMemberStatus> {
        let conditions = self.conditions.borrow().clone();

        let mut members = Vec::new();
        for (id, member) in &view.state.members {
            let (status, message) = member_status(view, &conditions, *id, member);
            let role = match view.roles.get(id) {
                _ if view.leader == Some(*id) => "leader",
                Some(role) => role.into_str(),
                None => "none",
            };
            let version = if *id == view.me {
                warren_core::release::version()
            } else {
                &member.version
            };

            members.push(LocalMemberStatus {
                id: id.to_string(),
                name: member.name.clone(),
                peer_address: member.peer_address.clone(),
                status: status.as_str().to_owned(),
                message,
                role: role.to_owned(),
                weight: member.settings.weight,
                version: version.to_owned(),
            });
        }
        members
    }

    fn resource_statuses(&self, view: &GroupView) -> Vec<LocalResourceStatus> {
        let health_results = self.health_results.borrow();
        let resources = view.state.config.resources.iter().take(MAX_LISTED);

        resources
            .map(|(name, resource)| {
                let own = health_results
                    .health
                    .get(name)
                    .map(|health| (view.me, health.clone()));
                let by_agent = peer_health(view, name)
                    .take(MAX_PEERS_PER_RESOURCE)
                    .chain(own);
                let agent_health = by_agent.map(|(id, (health, message))| {
                    let status = LocalHealthStatus {
                        health: health.into_str(),
                        message,
                    };
                    (id.to_string(), status)
                });

                LocalResourceStatus {
                    name: name.to_string(),
                    description: resource.description.clone(),
                    target: resource.kind.to_string(),
                    agent_health: agent_health.collect(),
                }
            })
            .collect()
    }
}

/// Returns the health of `resource` on the other agents that serve it, with problems first.
fn peer_health(
    view: &GroupView,
    resource: &Name,
) -> impl Iterator<Item = (AgentId, (HealthState, String))> {
    let state = &view.state;
    let reports = state
        .members
        .keys()
        .copied()
        .filter(move |id| *id != view.me && state.selects(*id, resource))
        .map(move |id| {
            (
                id,
                state
                    .resource_health
                    .get(&id)
                    .and_then(|reports| reports.get(resource)),
            )
        });

    let unhealthy = reports.clone().filter_map(|(id, report)| {
        report.map(|report| (id, (report.status, report.detail.clone())))
    });
    // Agents report only problems, and only with quorum. So silence means healthy only if there is
    // quorum.
    let healthy = reports
        .filter(move |(_, report)| view.quorum && report.is_none())
        .map(|(id, _)| (id, (HealthState::Up, String::new())));

    unhealthy.chain(healthy)
}

/// Returns a member's status as this agent sees it, with an explanation. Ignores tunnels, because
/// an agent does not know the state of its peers' tunnels.
fn member_status(
    view: &GroupView,
    own: &ConditionSet,
    id: AgentId,
    member: &MemberRecord,
) -> (MemberStatus, String) {
    match member.settings.admin_state {
        MemberAdminState::Disabled => {
            return (MemberStatus::Disabled, "disabled by an operator".to_owned());
        }
        MemberAdminState::Draining => {
            return (MemberStatus::Draining, "drained by an operator".to_owned());
        }
        MemberAdminState::Enabled => {}
    }

    if id == view.me {
        return own_status(own);
    }

    if view.exited_peers.contains(&id) {
        return (MemberStatus::NoResponse, "process exited".to_owned());
    }
    if !view.reachable_peers.contains(&id) {
        return (
            MemberStatus::NoResponse,
            "unreachable from this agent".to_owned(),
        );
    }

    match member.health.status {
        HealthState::Up => (MemberStatus::Active, String::new()),
        health => (
            MemberStatus::Degraded,
            format!("reported as {} by its peers", health.into_str()),
        ),
    }
}

/// Returns the status that follows from this agent's own conditions, with an explanation.
fn own_status(conditions: &ConditionSet) -> (MemberStatus, String) {
    if let Some(pause) = conditions.get(ConditionKind::Paused) {
        return (MemberStatus::Paused, pause.to_string());
    }

    let problem = conditions
        .iter()
        .filter(|condition| condition.kind.scope() == ConditionScope::Agent)
        .find(|condition| {
            condition.kind.stops_service() || condition.kind.severity() > Severity::Info
        });
    match problem {
        Some(condition) => (MemberStatus::Degraded, condition.to_string()),
        None => (MemberStatus::Active, "this agent".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use warren_core::group::state::{GroupState, HealthRecord};

    use super::*;

    #[test]
    fn times_are_serialized_as_rfc_3339() {
        let change = LocalHistoryEntry {
            revision: 1,
            author: String::new(),
            create_time: 1_700_000_000_250,
            diff: Vec::new(),
        };
        assert_eq!(
            serde_json::to_value(change).unwrap()["create_time"],
            "2023-11-14T22:13:20.25Z"
        );
    }

    #[test]
    fn unreachable_member_is_not_shown_as_active() {
        let id = AgentId::from_random;
        let member = |admin_state, health| MemberRecord {
            name: "a".into(),
            peer_address: String::new(),
            settings: warren_core::group::signed_config::MemberSettings {
                admin_state,
                ..Default::default()
            },
            declared_at: 0,
            health: HealthRecord {
                status: health,
                ..HealthRecord::default()
            },
            version: String::new(),
            attributes: Default::default(),
        };
        let view = GroupView {
            reachable_peers: [id(2), id(4)].into(),
            exited_peers: [id(4)].into(),
            ..GroupView::new(id(1), Arc::new(GroupState::default()))
        };
        let status = |number, admin_state, health| {
            member_status(
                &view,
                &ConditionSet::default(),
                id(number),
                &member(admin_state, health),
            )
            .0
        };
        let on = MemberAdminState::Enabled;
        let up = HealthState::Up;
        assert_eq!(
            status(1, on, HealthState::Down),
            MemberStatus::Active,
            "an agent ignores reports about itself"
        );
        assert_eq!(status(2, on, up), MemberStatus::Active);
        assert_eq!(status(2, on, HealthState::Suspect), MemberStatus::Degraded);
        assert_eq!(status(3, on, up), MemberStatus::NoResponse);
        assert_eq!(status(4, on, up), MemberStatus::NoResponse);
        assert_eq!(
            status(3, MemberAdminState::Disabled, up),
            MemberStatus::Disabled
        );
    }
}
