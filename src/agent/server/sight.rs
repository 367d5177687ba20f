//! The data behind the agent's local status page. It is available without a gateway and without quorum.

use std::{collections::BTreeMap, sync::Arc};

use serde::Serialize;
use tokio::sync::watch;
use warren_core::{
    id::{AgentId, GroupId},
    state::{Intent, Member, Verdict},
    status::MemberStatus,
    view::GroupView,
};

use crate::{
    config::{GatewayUrl, Live, StatusPage},
    probes::Findings,
    sessions::{Latest, Sessions},
    uplink::Away,
};

/// Maximum number of resources, and of open sessions, on the page.
const SHOWN_MAX: usize = 500;
const OTHERS_MAX: usize = 20;
const HISTORY_MAX: usize = 20;

/// The identity and peer address of a running agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ready {
    pub id: AgentId,
    pub group: GroupId,
    /// `NAME` or `CUSTOMER/NAME`, for display and for metric labels.
    pub group_name: String,
    /// The `host:port` at which peers reach this agent.
    pub peer: String,
}

/// Reads the current status of a running agent. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Sight {
    pub(crate) facts: Ready,
    pub(crate) gateways: Vec<GatewayUrl>,
    pub(crate) view: watch::Receiver<Arc<GroupView>>,
    pub(crate) live: watch::Receiver<Arc<Live>>,
    pub(crate) away: watch::Receiver<Option<Away>>,
    pub(crate) findings: watch::Receiver<Findings>,
    pub(crate) sessions: Sessions,
}

/// The group as this member sees it now. Field names follow the REST API.
#[derive(Debug, Serialize)]
pub struct Seen {
    group: String,
    agent_id: String,
    gateways: Vec<String>,
    /// `None` while at least one tunnel is verified.
    gateway_outage: Option<Away>,
    /// Whether the group has quorum, which config changes require.
    quorum: bool,
    leader: Option<String>,
    revision: u64,
    /// Why Raft is not running normally on this agent. Empty if it is.
    raft_error: String,
    agents: Vec<SeenMember>,
    /// The first [`MAX_LISTED`] resources, sorted by name.
    resources: Vec<SeenResource>,
    total_resources: usize,
    #[serde(flatten)]
    sessions: Latest,
    total_active_sessions: usize,
    /// The names of the group's sealed secrets.
    secrets: Vec<String>,
}

#[derive(Debug, Serialize)]
struct SeenMember {
    id: String,
    name: String,
    status: &'static str,
    message: String,
    role: &'static str,
    weight: u16,
    version: String,
}

/// A resource and its health as seen by each agent.
#[derive(Debug, Serialize)]
struct SeenResource {
    name: String,
    description: String,
    target: String,
    /// Keyed by agent ID. Includes this agent once it has probed, and up to [`MAX_PEERS_PER_RESOURCE`]
    /// others, preferring those that report a problem.
    agent_health: BTreeMap<String, SeenVerdict>,
}

#[derive(Debug, Serialize)]
struct SeenVerdict {
    /// `up`, `suspect` or `down`.
    health: &'static str,
    message: String,
}

/// The group's config document and its recent history.
#[derive(Debug, Serialize)]
pub struct SeenConfig {
    revision: u64,
    document: String,
    /// Newest first.
    history: Vec<SeenChange>,
}

#[derive(Debug, Serialize)]
struct SeenChange {
    revision: u64,
    author: String,
    #[serde(serialize_with = "crate::time::serialize_rfc3339")]
    create_time: u64,
    diff: Vec<String>,
}

impl Sight {
    /// Returns who may view the status page.
    pub fn page(&self) -> StatusPage {
        self.live.borrow().status_page
    }

    /// Returns the status of the group, its resources and this agent's sessions.
    pub fn group(&self) -> Seen {
        let view = self.view.borrow().clone();
        let state = &view.state;
        let name = |id| state.members.get(id).map(|member| member.name.clone());
        let sessions = self.sessions.newest(SHOWN_MAX);
        Seen {
            group: self.facts.group_name.clone(),
            agent_id: self.facts.id.to_string(),
            gateways: self.gateways.iter().map(ToString::to_string).collect(),
            gateway_outage: self.away.borrow().clone(),
            quorum: view.quorum,
            leader: view.leader.as_ref().and_then(name),
            revision: state.revision,
            raft_error: view.trouble.to_string(),
            agents: state
                .members
                .iter()
                .map(|(id, member)| {
                    let (status, message) = judge(&view, *id, member);
                    let role = if view.leader == Some(*id) {
                        "leader"
                    } else {
                        view.roles.get(id).map_or("none", |role| role.as_str())
                    };
                    let (id, name, version) = (id.to_string(), member.name.clone(), member.version.clone());
                    SeenMember {
                        id,
                        name,
                        status: status.as_str(),
                        message,
                        role,
                        weight: member.weight,
                        version,
                    }
                })
                .collect(),
            resources: self.resources(&view),
            total_resources: state.config.resources.len(),
            sessions,
            total_active_sessions: *self.sessions.carried().borrow(),
            secrets: state.secrets.keys().map(ToString::to_string).collect(),
        }
    }

    /// Returns the group's config and its recent changes.
    pub fn config(&self) -> SeenConfig {
        let state = self.view.borrow().state.clone();
        let history = state.history.iter().rev().take(HISTORY_MAX).map(|entry| SeenChange {
            revision: entry.revision,
            author: entry.author.clone(),
            create_time: entry.at_ms,
            diff: entry.diff.clone(),
        });
        SeenConfig { revision: state.revision, document: state.config.to_yaml(), history: history.collect() }
    }

    fn resources(&self, view: &GroupView) -> Vec<SeenResource> {
        let findings = self.findings.borrow();
        let resources = view.state.config.resources.iter().take(SHOWN_MAX);
        let seen = resources.map(|(name, resource)| {
            let own = findings.verdicts.get(name).map(|found| (&view.me, found.clone()));
            let others = view.state.members.keys().filter(|id| **id != view.me);
            let told = |id| view.state.resource_verdicts.get(id)?.get(name);
            let troubled = others
                .clone()
                .filter_map(|id| told(id).map(|told| (id, (told.verdict, told.detail.clone()))));
            // Agents report only problems, and only with quorum. So silence means healthy only if there is
            // quorum.
            let silent = others
                .filter(|id| view.quorum && told(id).is_none())
                .map(|id| (id, (Verdict::Up, String::new())));
            let verdicts =
                troubled.chain(silent).take(OTHERS_MAX).chain(own).map(|(id, (verdict, detail))| {
                    (id.to_string(), SeenVerdict { health: verdict.as_str(), message: detail })
                });
            SeenResource {
                name: name.to_string(),
                description: resource.description.clone(),
                target: resource.kind.to_string(),
                agent_health: verdicts.collect(),
            }
        });
        seen.collect()
    }
}

/// Returns a member's status as this agent sees it. Tunnel state is not considered, because an agent knows
/// only its own.
fn judge(view: &GroupView, id: AgentId, member: &Member) -> (MemberStatus, String) {
    let told = |status, reason: &str| (status, reason.to_owned());
    match member.intent {
        Intent::Disabled => return told(MemberStatus::Disabled, "disabled by an operator"),
        Intent::Draining => return told(MemberStatus::Draining, "drained by an operator"),
        Intent::Enabled => {}
    }
    if id == view.me {
        return match &*view.trouble {
            "" => told(MemberStatus::Active, "this agent"),
            trouble => told(MemberStatus::Degraded, trouble),
        };
    }
    if view.ended.contains(&id) {
        return told(MemberStatus::NoResponse, "process exited");
    }
    if !view.hears.contains(&id) {
        return told(MemberStatus::NoResponse, "unreachable from this agent");
    }
    match member.verdict.verdict {
        Verdict::Up => told(MemberStatus::Active, ""),
        verdict => (MemberStatus::Degraded, format!("reported as {} by its peers", verdict.as_str())),
    }
}

#[cfg(test)]
mod tests {
    use warren_core::state::{GroupState, Judged, WEIGHT_DEFAULT};

    use super::*;

    #[test]
    fn times_are_serialized_as_rfc_3339() {
        let change = SeenChange {
            revision: 1,
            author: String::new(),
            create_time: 1_700_000_000_250,
            diff: Vec::new(),
        };
        assert_eq!(serde_json::to_value(change).unwrap()["create_time"], "2023-11-14T22:13:20.25Z");
    }

    #[test]
    fn a_member_that_is_not_heard_does_not_count_as_well() {
        let id = AgentId::from_random;
        let member = |intent, verdict| Member {
            name: "a".into(),
            peer_address: String::new(),
            intent,
            weight: WEIGHT_DEFAULT,
            tier: 0,
            verdict: Judged { verdict, ..Judged::default() },
            version: String::new(),
        };
        let view = GroupView {
            hears: [id(2), id(4)].into(),
            ended: [id(4)].into(),
            ..GroupView::new(id(1), Arc::new(GroupState::default()))
        };
        let status = |number, intent, verdict| judge(&view, id(number), &member(intent, verdict)).0;
        let (on, up) = (Intent::Enabled, Verdict::Up);
        assert_eq!(
            status(1, on, Verdict::Down),
            MemberStatus::Active,
            "an agent ignores reports about itself"
        );
        assert_eq!(status(2, on, up), MemberStatus::Active);
        assert_eq!(status(2, on, Verdict::Suspect), MemberStatus::Degraded);
        assert_eq!(status(3, on, up), MemberStatus::NoResponse);
        assert_eq!(status(4, on, up), MemberStatus::NoResponse);
        assert_eq!(status(3, Intent::Disabled, up), MemberStatus::Disabled);
    }
}
