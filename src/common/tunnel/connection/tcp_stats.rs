//! The kernel's TCP statistics for the connections of a bundle, and the metrics that are derived
//! from them.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use metrics::{counter, gauge};
use parking_lot::Mutex;
use warren_core::net::tcp_stats::TunnelTcpStats;
use warren_net::tcp_info::{TcpEndpoints, TcpInfo};

use crate::{
    frame::Hello,
    metrics::{TCP_RETRANSMITS_TOTAL, TCP_RTT_SECONDS, TCP_SEGMENTS_TOTAL},
};

/// How a sample is labeled in the metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MetricDetail {
    PerTunnel,
    /// For a gateway, whose peers would otherwise choose its label values.
    Total,
}

/// A connection's socket. Its transport holds the only strong reference.
#[derive(Debug)]
pub(super) struct TrackedSocket {
    endpoints: TcpEndpoints,
    tunnel: String,
    /// The previous sample, and how it was published.
    last: Mutex<Option<(TcpInfo, MetricDetail)>>,
}

/// The open sockets of a bundle.
#[derive(Debug, Default)]
pub(super) struct TrackedSockets(Mutex<Vec<Weak<TrackedSocket>>>);

impl TrackedSockets {
    pub(super) fn add(&self, socket: &Arc<TrackedSocket>) {
        let mut sockets = self.0.lock();
        sockets.retain(|socket| socket.strong_count() > 0);
        sockets.push(Arc::downgrade(socket));
    }

    pub(super) fn list(&self) -> Vec<Arc<TrackedSocket>> {
        self.0.lock().iter().filter_map(Weak::upgrade).collect()
    }
}

impl TrackedSocket {
    /// `agent_hello` is the hello of the side that has the agent's role.
    pub(super) fn new(endpoints: TcpEndpoints, agent_hello: &Hello) -> Arc<Self> {
        let tunnel = if agent_hello.is_bulk_connection() {
            "bulk".to_owned()
        } else {
            agent_hello.slot.to_string()
        };
        Arc::new(Self {
            endpoints,
            tunnel,
            last: Mutex::default(),
        })
    }

    /// Queries the kernel, and adds the change since the previous sample to the counters.
    fn sample(&self, detail: MetricDetail) -> Option<TcpInfo> {
        // Held during the query, so that concurrent samples are counted in order.
        let mut last = self.last.lock();
        let info = self.endpoints.info().ok()?;
        let (before, _) = last
            .replace((info.clone(), detail))
            .unwrap_or((TcpInfo::default(), detail));

        let tunnel = if detail == MetricDetail::PerTunnel {
            self.tunnel.as_str()
        } else {
            "all"
        };
        let labels = metric_labels(tunnel, &info.congestion_control);
        counter!(TCP_SEGMENTS_TOTAL, &labels)
            .increment(info.segments_sent.wrapping_sub(before.segments_sent).into());
        counter!(TCP_RETRANSMITS_TOTAL, &labels).increment(
            info.segments_retransmitted
                .wrapping_sub(before.segments_retransmitted)
                .into(),
        );
        Some(info)
    }
}

impl Drop for TrackedSocket {
    /// A gauge cannot be unregistered, but the exporter omits NaN values.
    fn drop(&mut self) {
        if let Some((info, MetricDetail::PerTunnel)) = &*self.last.get_mut() {
            gauge!(
                TCP_RTT_SECONDS,
                &metric_labels(&self.tunnel, &info.congestion_control)
            )
            .set(f64::NAN);
        }
    }
}

/// Samples the sockets and updates the metrics. Omits sockets for which the system has no
/// statistics.
pub(super) fn sample_sockets(
    sockets: &[Arc<TrackedSocket>],
    detail: MetricDetail,
) -> Vec<TunnelTcpStats> {
    let mut by_tunnel: BTreeMap<&str, TunnelTcpStats> = BTreeMap::new();
    for socket in sockets {
        let Some(info) = socket.sample(detail) else {
            continue;
        };

        let stats = by_tunnel.entry(socket.tunnel.as_str()).or_default();
        stats.tunnel.clone_from(&socket.tunnel);
        stats.connections += 1;
        stats.congestion_control = info.congestion_control;
        stats.rtt = stats.rtt.max(info.rtt);
        stats.segments_sent += u64::from(info.segments_sent);
        stats.segments_retransmitted += u64::from(info.segments_retransmitted);
    }

    if detail == MetricDetail::PerTunnel {
        for stats in by_tunnel.values() {
            let labels = metric_labels(&stats.tunnel, &stats.congestion_control);
            gauge!(TCP_RTT_SECONDS, &labels).set(stats.rtt.as_secs_f64());
        }
    }
    by_tunnel.into_values().collect()
}

fn metric_labels(tunnel: &str, congestion_control: &str) -> [(&'static str, String); 2] {
    [
        ("tunnel", tunnel.to_owned()),
        ("congestion_control", congestion_control.to_owned()),
    ]
}
