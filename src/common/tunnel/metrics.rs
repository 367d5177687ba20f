//! The tunnel's metrics.

use std::time::Duration;

use metrics::{Counter, counter, gauge, histogram};
use warren_core::metric_description::{MetricInfo, MetricKind, metric};

use crate::frame::{CloseReason, OpenResult, ResetReason};

/// Tunnel bytes by direction, including framing but not TLS overhead.
pub const BYTES_TOTAL: &str = "warren_tunnel_bytes_total";
/// The data of sessions that use compression, by direction: its own size, and its size in the tunnel.
pub const UNCOMPRESSED_BYTES_TOTAL: &str = "warren_tunnel_uncompressed_bytes_total";
pub const COMPRESSED_BYTES_TOTAL: &str = "warren_tunnel_compressed_bytes_total";
/// Frames, by direction.
pub const FRAMES_TOTAL: &str = "warren_tunnel_frames_total";
/// Sessions opened or accepted, by result of the open.
pub const OPENS_TOTAL: &str = "warren_tunnel_opens_total";
/// Sessions reset, by reason.
pub const RESETS_TOTAL: &str = "warren_tunnel_resets_total";
/// Sessions resumed after their tunnel failed.
pub const RESUMED_TOTAL: &str = "warren_tunnel_sessions_resumed_total";
/// Tunnels closed, by reason.
pub const CLOSED_TOTAL: &str = "warren_tunnel_closed_total";
/// Round-trip times of pings.
pub const RTT_SECONDS: &str = "warren_tunnel_rtt_seconds";
/// The kernel's smoothed round-trip time of each tunnel.
pub const TCP_RTT_SECONDS: &str = "warren_tunnel_tcp_rtt_seconds";
/// TCP data segments sent.
pub const TCP_SEGMENTS_TOTAL: &str = "warren_tunnel_tcp_segments_total";
/// TCP segments retransmitted.
pub const TCP_RETRANSMITS_TOTAL: &str = "warren_tunnel_tcp_retransmits_total";
/// Open bulk connections.
pub const BULK_CONNECTIONS: &str = "warren_tunnel_bulk_connections";
/// Failed attempts to open a bulk connection.
pub const BULK_FAILURES_TOTAL: &str = "warren_tunnel_bulk_connection_failures_total";

/// All metrics of this crate.
pub const CATALOG: &[MetricInfo] = &[
    metric(
        BYTES_TOTAL,
        MetricKind::Counter,
        &["direction"],
        "Number of bytes received (in) and sent (out) over tunnels. Includes frame headers but excludes TLS overhead.",
    ),
    metric(
        UNCOMPRESSED_BYTES_TOTAL,
        MetricKind::Counter,
        &["direction"],
        "Number of bytes received (in) and sent (out) by the sessions of resources with compression, at their original size.",
    ),
    metric(
        COMPRESSED_BYTES_TOTAL,
        MetricKind::Counter,
        &["direction"],
        "Number of bytes that the sessions of resources with compression took in tunnels. Includes the data that was left uncompressed.",
    ),
    metric(
        FRAMES_TOTAL,
        MetricKind::Counter,
        &["direction"],
        "Number of frames received (in) and sent (out) over tunnels.",
    ),
    metric(
        OPENS_TOTAL,
        MetricKind::Counter,
        &["result"],
        "Number of requests to open a session over a tunnel, by result.",
    ),
    metric(
        RESETS_TOTAL,
        MetricKind::Counter,
        &["reason"],
        "Number of sessions reset, by reason. Includes resets caused by a lost tunnel.",
    ),
    metric(
        RESUMED_TOTAL,
        MetricKind::Counter,
        &[],
        "Number of sessions that moved to another tunnel after their own tunnel failed. Reported by gateways only.",
    ),
    metric(
        CLOSED_TOTAL,
        MetricKind::Counter,
        &["reason"],
        "Number of tunnels that have closed, by reason.",
    ),
    metric(
        RTT_SECONDS,
        MetricKind::Histogram,
        &[],
        "Round-trip time of tunnel pings in seconds.",
    ),
    metric(
        TCP_RTT_SECONDS,
        MetricKind::Gauge,
        &["tunnel", "congestion_control"],
        "The kernel's smoothed round-trip time of each tunnel, in seconds. Reported by agents on Linux only.",
    ),
    metric(
        TCP_SEGMENTS_TOTAL,
        MetricKind::Counter,
        &["tunnel", "congestion_control"],
        "Number of TCP data segments sent on agents' tunnels, including retransmissions. Linux only. The `tunnel` label is the tunnel's number or `bulk` on an agent, and `all` on a gateway.",
    ),
    metric(
        TCP_RETRANSMITS_TOTAL,
        MetricKind::Counter,
        &["tunnel", "congestion_control"],
        "Number of TCP segments retransmitted on agents' tunnels. Linux only.",
    ),
    metric(
        BULK_CONNECTIONS,
        MetricKind::Gauge,
        &[],
        "Number of open bulk connections, which carry large transfers beside the tunnels.",
    ),
    metric(
        BULK_FAILURES_TOTAL,
        MetricKind::Counter,
        &[],
        "Number of failed attempts to open a bulk connection. Reported by agents only.",
    ),
];

/// Cached handles to the counters of one direction.
#[derive(Debug, Clone)]
pub(crate) struct TrafficCounters {
    pub(crate) bytes: Counter,
    pub(crate) frames: Counter,
}

impl TrafficCounters {
    /// Returns the counters for `direction`, which is `"in"` or `"out"`.
    pub(crate) fn for_direction(direction: Direction) -> Self {
        let direction = direction.as_str();
        Self {
            bytes: counter!(BYTES_TOTAL, "direction" => direction),
            frames: counter!(FRAMES_TOTAL, "direction" => direction),
        }
    }
}

/// The value of the `direction` label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    In,
    Out,
}

impl Direction {
    const fn as_str(self) -> &'static str {
        match self {
            Self::In => "in",
            Self::Out => "out",
        }
    }
}

pub(crate) fn record_compression(direction: Direction, data_len: usize, wire_len: usize) {
    let direction = direction.as_str();
    counter!(UNCOMPRESSED_BYTES_TOTAL, "direction" => direction).increment(data_len as u64);
    counter!(COMPRESSED_BYTES_TOTAL, "direction" => direction).increment(wire_len as u64);
}

pub(crate) fn record_open(result: OpenResult) {
    counter!(OPENS_TOTAL, "result" => result.as_str()).increment(1);
}

pub(crate) fn record_reset(reason: ResetReason) {
    counter!(RESETS_TOTAL, "reason" => reason.as_str()).increment(1);
}

pub(crate) fn record_resume() {
    counter!(RESUMED_TOTAL).increment(1);
}

pub(crate) fn record_close(reason: CloseReason) {
    counter!(CLOSED_TOTAL, "reason" => reason.as_str()).increment(1);
}

pub(crate) fn add_bulk_connections(change: f64) {
    gauge!(BULK_CONNECTIONS).increment(change);
}

pub(crate) fn record_bulk_failure() {
    counter!(BULK_FAILURES_TOTAL).increment(1);
}

pub(crate) fn record_rtt(rtt: Duration) {
    histogram!(RTT_SECONDS).record(rtt.as_secs_f64());
}
