//! The rows about one agent in the output of `warren groups status`.

use std::collections::BTreeMap;

use warren_api::{enum_names::ApiEnum, v1};
use warren_core::condition::ConditionKind;

use super::{
    condition::{describe_tunnels, has_condition},
    format_labels,
};
use crate::{
    output::{TableRow, cells},
    timestamp::{millis, short_time},
};

pub(super) const TUNNEL_COLUMNS: &[&str] = &[
    "AGENT",
    "TUNNEL",
    "RTT",
    "OUTBOUND (RETRANSMITTED)",
    "INBOUND (RETRANSMITTED)",
];

impl TableRow for v1::GroupMember {
    const COLUMNS: &'static [&'static str] = &[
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

    fn cells(&self) -> Vec<String> {
        let weight = match self.tier {
            0 => self.weight.to_string(),
            tier => format!("{} (tier {tier})", self.weight),
        };
        let seen_by = match self.peers_reporting {
            0 => String::new(),
            reporting => format!("{} of {reporting}", self.reachable_from),
        };

        cells![
            self.id,
            self.name,
            self.status().label(),
            self.role().json_name(),
            self.revision,
            describe_tunnels(self.tunnels, &self.conditions),
            self.sessions,
            weight,
            millis(self.rtt),
            seen_by,
            peer_path(self),
            short_time(self.certificate_expire_time),
            self.display_name,
            self.external_id,
            format_labels(&self.labels)
        ]
    }
}

/// Returns how the agent sends to its peers. Empty if it is not connected or has no contact with one.
fn peer_path(member: &v1::GroupMember) -> &'static str {
    if has_condition(&member.conditions, ConditionKind::PeerRelayed) {
        "relay"
    } else if member.tunnels > 0 && member.reachable_from > 0 {
        "direct"
    } else {
        ""
    }
}

/// Returns a row for each tunnel, with the statistics of both directions.
pub(super) fn tunnel_rows(member: &v1::GroupMember) -> Vec<Vec<String>> {
    // The agent's own measurements come last, and so replace the gateway's.
    let all = member.inbound_tcp.iter().chain(&member.outbound_tcp);
    let tunnels: BTreeMap<_, _> = all.map(|stats| (&stats.tunnel, stats)).collect();

    let mut rows = Vec::new();
    for (tunnel, stats) in tunnels {
        let name = match stats.connections {
            0 | 1 => tunnel.clone(),
            count => format!("{tunnel} ({count} connections)"),
        };
        let outbound = describe_direction(&member.outbound_tcp, tunnel);
        let inbound = describe_direction(&member.inbound_tcp, tunnel);
        rows.push(cells![
            member.name,
            name,
            millis(stats.rtt),
            outbound,
            inbound
        ]);
    }
    rows
}

/// Formats the congestion control and the share of retransmitted segments, such as `bbr (0.5%)`.
fn describe_direction(all: &[v1::TcpStats], tunnel: &str) -> String {
    let Some(stats) = all.iter().find(|stats| stats.tunnel == tunnel) else {
        return String::new();
    };
    let percent = 100.0 * stats.segments_retransmitted as f64 / stats.segments_sent.max(1) as f64;
    format!("{} ({percent:.1}%)", stats.congestion_control)
}

/// Returns a row for each problem with the agent's status, its health as seen by peers, its system
/// usage and its resources.
pub(super) fn problem_rows(member: &v1::GroupMember) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    if !member.message.is_empty() {
        rows.push(cells![
            member.name,
            "agent",
            member.status().label(),
            short_time(member.since_time),
            member.message
        ]);
    }

    if let Some(health) = &member.health
        && is_unhealthy(health.status())
    {
        rows.push(health_row(member, "peers", health));
    }

    for usage in &member.usage {
        // Usage reports are stale while the agent has no tunnel.
        if member.tunnels > 0 && is_unhealthy(usage.status()) {
            let percent = u128::from(usage.used) * 100 / u128::from(usage.limit.max(1));
            let detail = format!("{percent}% used");
            rows.push(cells![
                member.name,
                usage.kind().json_name(),
                usage.status().json_name(),
                short_time(usage.since_time),
                detail
            ]);
        }
    }

    for problem in &member.problems {
        let health = problem.health.clone().unwrap_or_default();
        rows.push(health_row(member, &problem.resource, &health));
    }
    rows
}

fn health_row(member: &v1::GroupMember, check: &str, health: &v1::Health) -> Vec<String> {
    cells![
        member.name,
        check,
        health.status().json_name(),
        short_time(health.since_time),
        health.message
    ]
}

const fn is_unhealthy(status: v1::HealthStatus) -> bool {
    matches!(status, v1::HealthStatus::Suspect | v1::HealthStatus::Down)
}
