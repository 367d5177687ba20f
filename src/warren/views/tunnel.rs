//! The TCP statistics of one tunnel in the output of `warren groups status`.

use std::collections::BTreeMap;

use serde::Serialize;
use warren_api::{time, v1};

#[derive(Debug, Default, Serialize)]
pub(super) struct TunnelView {
    /// The tunnel's number, or `bulk` for all bulk connections.
    tunnel: String,
    /// From the site to the gateway, as measured by the agent.
    outbound: Option<TcpStatsView>,
    /// From the gateway to the site, as measured by the gateway.
    inbound: Option<TcpStatsView>,
}

#[derive(Debug, Serialize)]
struct TcpStatsView {
    connections: u32,
    congestion_control: String,
    rtt_us: u64,
    segments_sent: u64,
    segments_retransmitted: u64,
}

impl TunnelView {
    pub(super) const COLUMNS: &'static [&'static str] = &[
        "AGENT",
        "TUNNEL",
        "RTT",
        "OUTBOUND (RETRANSMITTED)",
        "INBOUND (RETRANSMITTED)",
    ];

    /// Pairs the two directions of each tunnel.
    pub(super) fn list(member: &v1::GroupMember) -> Vec<Self> {
        let mut tunnels: BTreeMap<&str, Self> = BTreeMap::new();
        for stats in &member.outbound_tcp {
            tunnels.entry(stats.tunnel.as_str()).or_default().outbound = Some(stats.into());
        }
        for stats in &member.inbound_tcp {
            tunnels.entry(stats.tunnel.as_str()).or_default().inbound = Some(stats.into());
        }
        tunnels
            .into_iter()
            .map(|(tunnel, view)| Self {
                tunnel: tunnel.to_owned(),
                ..view
            })
            .collect()
    }

    pub(super) fn cells(&self, agent: &str) -> Vec<String> {
        let either = self.outbound.as_ref().or(self.inbound.as_ref());
        let (connections, rtt_us) =
            either.map_or((1, 0), |stats| (stats.connections, stats.rtt_us));
        let describe =
            |stats: Option<&TcpStatsView>| stats.map(TcpStatsView::describe).unwrap_or_default();
        vec![
            agent.to_owned(),
            if connections > 1 {
                format!("{} ({connections} connections)", self.tunnel)
            } else {
                self.tunnel.clone()
            },
            format!("{:.1} ms", rtt_us as f64 / 1e3),
            describe(self.outbound.as_ref()),
            describe(self.inbound.as_ref()),
        ]
    }
}

impl TcpStatsView {
    fn describe(&self) -> String {
        let percent = 100.0 * self.segments_retransmitted as f64 / self.segments_sent.max(1) as f64;
        format!("{} ({percent:.1}%)", self.congestion_control)
    }
}

impl From<&v1::TcpStats> for TcpStatsView {
    fn from(stats: &v1::TcpStats) -> Self {
        Self {
            connections: stats.connections,
            congestion_control: stats.congestion_control.clone(),
            rtt_us: time::to_micros(stats.rtt),
            segments_sent: stats.segments_sent,
            segments_retransmitted: stats.segments_retransmitted,
        }
    }
}
