//! One agent in the output of `warren groups status`.

use serde::Serialize;
use warren_api::enum_names::{ApiEnum, label};
use warren_api::time;
use warren_api::v1;
use warren_core::status::ConditionKind;

use super::{ConditionView, DisplayTime, metadata::MetadataView, tunnel::TunnelView};

#[derive(Debug, Serialize)]
pub(crate) struct MemberView {
    pub(super) id: String,
    pub(super) name: String,
    #[serde(flatten)]
    metadata: MetadataView,
    status: String,
    message: String,
    since: DisplayTime,
    role: String,
    revision: u64,
    tunnels: u32,
    gateway_urls: Vec<String>,
    sessions: u32,
    weight: u32,
    tier: u32,
    certificate_expires: DisplayTime,
    version: String,
    rtt_us: Option<u64>,
    pub(super) tunnel_stats: Vec<TunnelView>,
    health: HealthView,
    /// Number of peers that can reach this agent, out of `peers_reporting`.
    reachable_from: u32,
    peers_reporting: u32,
    /// `relay` if the agent sends to any peer through the gateway, otherwise `direct`. `None` if
    /// the agent is not connected or not in contact with a peer.
    peer_path: Option<&'static str>,
    usage: Vec<UsageView>,
    /// The bandwidth limit in the agent's config file.
    pub(super) bandwidth: Option<String>,
    problems: Vec<ResourceProblemView>,
    pub(super) conditions: Vec<ConditionView>,
}

/// An agent's usage of a limited system resource, such as memory.
#[derive(Debug, Serialize)]
struct UsageView {
    kind: String,
    used: u64,
    limit: u64,
    status: &'static str,
    since: DisplayTime,
}

#[derive(Debug, Serialize)]
struct HealthView {
    status: &'static str,
    since: DisplayTime,
    message: String,
}

/// A resource that is failing health checks on this agent.
#[derive(Debug, Serialize)]
struct ResourceProblemView {
    resource: String,
    #[serde(flatten)]
    health: HealthView,
}

impl MemberView {
    /// Converts a member of the group with the label or ID `group`.
    pub(super) fn new(member: v1::GroupMember, group: &str) -> Self {
        let problem = |problem: v1::ResourceHealth| ResourceProblemView {
            resource: problem.resource,
            health: HealthView::from(problem.health.unwrap_or_default()),
        };
        Self {
            status: member.status().json_name(),
            role: member.role().json_name(),
            peer_path: peer_path(&member),
            tunnel_stats: TunnelView::list(&member),
            conditions: ConditionView::list(&member.conditions, group, &member.id),
            id: member.id,
            name: member.name,
            metadata: MetadataView::new(member.display_name, member.external_id, member.labels),
            message: member.message,
            since: DisplayTime::from(member.since_time),

            revision: member.revision,
            tunnels: member.tunnels,
            gateway_urls: member.gateway_urls,
            sessions: member.sessions,
            weight: member.weight,
            tier: member.tier,
            certificate_expires: DisplayTime::from(member.certificate_expire_time),
            version: member.version,
            rtt_us: member.rtt.map(|rtt| time::to_micros(Some(rtt))),
            health: HealthView::from(member.health.unwrap_or_default()),
            reachable_from: member.reachable_from,
            peers_reporting: member.peers_reporting,
            bandwidth: member.bandwidth,
            usage: member.usage.into_iter().map(UsageView::from).collect(),
            problems: member.problems.into_iter().map(problem).collect(),
        }
    }
}

fn peer_path(member: &v1::GroupMember) -> Option<&'static str> {
    if member
        .conditions
        .iter()
        .any(|condition| condition.code == ConditionKind::PeerRelayed.code())
    {
        return Some("relay");
    }
    (member.tunnels > 0 && member.reachable_from > 0).then_some("direct")
}

impl From<v1::Health> for HealthView {
    fn from(health: v1::Health) -> Self {
        Self {
            status: health_label(health.status()),
            since: DisplayTime::from(health.since_time),
            message: health.message,
        }
    }
}

impl From<v1::SystemUsage> for UsageView {
    fn from(usage: v1::SystemUsage) -> Self {
        Self {
            kind: usage.kind().json_name(),
            used: usage.used,
            limit: usage.limit,
            status: health_label(usage.status()),
            since: DisplayTime::from(usage.since_time),
        }
    }
}

impl UsageView {
    fn percent_used(&self) -> String {
        format!(
            "{}% used",
            u128::from(self.used) * 100 / u128::from(self.limit.max(1))
        )
    }
}

const fn health_label(status: v1::HealthStatus) -> &'static str {
    match status {
        v1::HealthStatus::Unspecified => "unknown",
        v1::HealthStatus::Up => "up",
        v1::HealthStatus::Suspect => "suspect",
        v1::HealthStatus::Down => "down",
    }
}

fn is_unhealthy(status: &str) -> bool {
    matches!(status, "suspect" | "down")
}

impl MemberView {
    pub(super) const COLUMNS: &'static [&'static str] = &[
        "ID",
        "NAME",
        "STATUS",
        "ROLE",
        "REVISION",
        "TUNNELS",
        "SESSIONS",
        "WEIGHT",
        "RTT",
        "SEEN BY PEERS",
        "PEER PATH",
        "CERT EXPIRES",
        "DISPLAY NAME",
        "EXTERNAL ID",
        "LABELS",
    ];

    pub(super) fn cells(&self) -> Vec<String> {
        self.metadata.append_cells(vec![
            self.id.clone(),
            self.name.clone(),
            label(&self.status),
            self.role.clone(),
            self.revision.to_string(),
            self.tunnels.to_string(),
            self.sessions.to_string(),
            match self.tier {
                0 => self.weight.to_string(),
                tier => format!("{} (tier {tier})", self.weight),
            },
            self.rtt_us
                .map(|rtt| format!("{:.1} ms", rtt as f64 / 1e3))
                .unwrap_or_default(),
            match self.peers_reporting {
                0 => String::new(),
                reporting => format!("{} of {reporting}", self.reachable_from),
            },
            self.peer_path.unwrap_or_default().to_owned(),
            self.certificate_expires.relative(),
        ])
    }

    /// Returns a table row for each problem with the agent's status, its health as seen by peers,
    /// its system usage and its resources.
    pub(super) fn problem_rows(&self) -> Vec<Vec<String>> {
        let line = |check: &str, status: &str, since: DisplayTime, detail: &str| {
            vec![
                self.name.clone(),
                check.to_owned(),
                status.to_owned(),
                since.relative(),
                detail.to_owned(),
            ]
        };
        let health = |check: &str, health: &HealthView| {
            line(check, health.status, health.since, health.message.as_str())
        };
        let status = (!self.message.is_empty())
            .then(|| line("agent", &label(&self.status), self.since, &self.message));
        let peers = is_unhealthy(self.health.status).then(|| health("peers", &self.health));
        // Usage reports are stale while the agent has no tunnel.
        let usage_rows = self
            .usage
            .iter()
            .filter(|usage| self.tunnels > 0 && is_unhealthy(usage.status));
        let usage_rows = usage_rows.map(|usage| {
            line(
                &usage.kind,
                usage.status,
                usage.since,
                &usage.percent_used(),
            )
        });
        let resources = self
            .problems
            .iter()
            .map(|problem| health(&problem.resource, &problem.health));
        status
            .into_iter()
            .chain(peers)
            .chain(usage_rows)
            .chain(resources)
            .collect()
    }
}
