//! One agent in the output of `warren groups status`.

use serde::Serialize;
use warren_api::enums::{ApiEnum, label};
use warren_api::time;
use warren_api::v1;

use super::Moment;

#[derive(Debug, Serialize)]
pub(crate) struct Member {
    pub(super) id: String,
    pub(super) name: String,
    status: String,
    message: String,
    since: Moment,
    role: String,
    revision: u64,
    tunnels: u32,
    sessions: u32,
    weight: u32,
    tier: u32,
    certificate_expires: Moment,
    version: String,
    rtt_us: Option<u64>,
    health: Health,
    /// How many of the `peers_reporting` other agents can reach this one.
    reachable_from: u32,
    peers_reporting: u32,
    usage: Vec<Usage>,
    problems: Vec<Problem>,
}

/// An agent's usage of a limited system resource, such as memory.
#[derive(Debug, Serialize)]
struct Usage {
    kind: String,
    used: u64,
    limit: u64,
    status: &'static str,
    since: Moment,
}

#[derive(Debug, Serialize)]
struct Health {
    status: &'static str,
    since: Moment,
    message: String,
}

/// A resource that is failing health checks on this agent.
#[derive(Debug, Serialize)]
struct Problem {
    resource: String,
    #[serde(flatten)]
    health: Health,
}

impl From<v1::GroupMember> for Member {
    fn from(member: v1::GroupMember) -> Self {
        let trouble = |trouble: v1::ResourceHealth| Problem {
            resource: trouble.resource,
            health: Health::from(trouble.health.unwrap_or_default()),
        };
        Self {
            status: member.status().json_name(),
            role: member.role().json_name(),
            id: member.id,
            name: member.name,
            message: member.message,
            since: Moment::from(member.since_time),

            revision: member.revision,
            tunnels: member.tunnels,
            sessions: member.sessions,
            weight: member.weight,
            tier: member.tier,
            certificate_expires: Moment::from(member.certificate_expire_time),
            version: member.version,
            rtt_us: member.rtt.map(|rtt| time::to_micros(Some(rtt))),
            health: Health::from(member.health.unwrap_or_default()),
            reachable_from: member.reachable_from,
            peers_reporting: member.peers_reporting,
            usage: member.usage.into_iter().map(Usage::from).collect(),
            problems: member.problems.into_iter().map(trouble).collect(),
        }
    }
}

impl From<v1::Health> for Health {
    fn from(judged: v1::Health) -> Self {
        Self {
            status: word(judged.status()),
            since: Moment::from(judged.since_time),
            message: judged.message,
        }
    }
}

impl From<v1::SystemUsage> for Usage {
    fn from(vital: v1::SystemUsage) -> Self {
        Self {
            kind: vital.kind().json_name(),
            used: vital.used,
            limit: vital.limit,
            status: word(vital.status()),
            since: Moment::from(vital.since_time),
        }
    }
}

impl Usage {
    fn told(&self) -> String {
        format!("{}% used", u128::from(self.used) * 100 / u128::from(self.limit.max(1)))
    }
}

const fn word(verdict: v1::HealthStatus) -> &'static str {
    match verdict {
        v1::HealthStatus::Unspecified => "unknown",
        v1::HealthStatus::Up => "up",
        v1::HealthStatus::Suspect => "suspect",
        v1::HealthStatus::Down => "down",
    }
}

fn is_trouble(verdict: &str) -> bool {
    matches!(verdict, "suspect" | "down")
}

impl Member {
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
        "CERT EXPIRES",
    ];

    pub(super) fn cells(&self) -> Vec<String> {
        vec![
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
            self.rtt_us.map(|rtt| format!("{:.1} ms", rtt as f64 / 1e3)).unwrap_or_default(),
            match self.peers_reporting {
                0 => String::new(),
                asked => format!("{} of {asked}", self.reachable_from),
            },
            self.certificate_expires.ago(),
        ]
    }

    /// Returns a table row for each problem with the agent's status, its health as seen by peers, its system
    /// usage and its resources.
    pub(super) fn told_troubles(&self) -> Vec<Vec<String>> {
        let line = |of: &str, verdict: &str, since: Moment, why: &str| {
            vec![self.name.clone(), of.to_owned(), verdict.to_owned(), since.ago(), why.to_owned()]
        };
        let judged =
            |of: &str, judged: &Health| line(of, judged.status, judged.since, judged.message.as_str());
        let status = (!self.message.is_empty())
            .then(|| line("agent", &label(&self.status), self.since, &self.message));
        let peers = is_trouble(self.health.status).then(|| judged("peers", &self.health));
        // Usage reports are stale while the agent has no tunnel.
        let vitals = self.usage.iter().filter(|vital| self.tunnels > 0 && is_trouble(vital.status));
        let vitals = vitals.map(|vital| line(&vital.kind, vital.status, vital.since, &vital.told()));
        let resources = self.problems.iter().map(|trouble| judged(&trouble.resource, &trouble.health));
        status.into_iter().chain(peers).chain(vitals).chain(resources).collect()
    }
}
