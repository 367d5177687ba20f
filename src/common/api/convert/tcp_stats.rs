//! Encodes the TCP statistics of tunnels.

use warren_core::net::tcp_stats::TunnelTcpStats;

use super::bound_list;
use crate::{time, v1};

/// Maximum number of tunnels in an agent's report.
const MAX_REPORTED_TUNNELS: usize = 16;
/// Linux limits the name of a congestion control algorithm to this many bytes.
const MAX_NAME_LEN: usize = 16;

pub fn tcp_stats_to_proto(all: Vec<TunnelTcpStats>) -> Vec<v1::TcpStats> {
    all.into_iter()
        .map(|stats| v1::TcpStats {
            tunnel: stats.tunnel,
            connections: stats.connections,
            congestion_control: stats.congestion_control,
            rtt: Some(time::duration(stats.rtt)),
            segments_sent: stats.segments_sent,
            segments_retransmitted: stats.segments_retransmitted,
        })
        .collect()
}

/// Drops the entries of an agent's report that no honest agent would send.
pub(super) fn bound_tcp_stats(all: &mut Vec<v1::TcpStats>) {
    bound_list(all, MAX_REPORTED_TUNNELS, |stats| {
        is_name(&stats.tunnel)
            && is_name(&stats.congestion_control)
            && stats.rtt.is_some_and(is_plausible_rtt)
    });
}

fn is_name(text: &str) -> bool {
    text.len() <= MAX_NAME_LEN && text.bytes().all(|byte| byte.is_ascii_graphic())
}

fn is_plausible_rtt(rtt: prost_types::Duration) -> bool {
    (0..3_600).contains(&rtt.seconds) && (0..1_000_000_000).contains(&rtt.nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostile_reports_are_bounded() {
        let named = |name: &str| TunnelTcpStats {
            congestion_control: name.into(),
            ..TunnelTcpStats::default()
        };
        let mut all = tcp_stats_to_proto(
            ["\x1b[2J", &"x".repeat(17), "bbr", "bbr"]
                .map(named)
                .to_vec(),
        );
        all[2].rtt = Some(prost_types::Duration {
            seconds: i64::MAX,
            nanos: -1,
        });
        all.resize(100, all[3].clone());
        bound_tcp_stats(&mut all);
        assert_eq!(all.len(), MAX_REPORTED_TUNNELS - 3);
    }
}
