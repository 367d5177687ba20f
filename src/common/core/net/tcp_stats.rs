//! A summary of the kernel's TCP statistics for a tunnel.

use std::time::Duration;

/// What this side has sent on one tunnel, or on all bulk connections together, since they were
/// opened.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TunnelTcpStats {
    /// The tunnel's slot number, or `bulk`.
    pub tunnel: String,
    pub connections: u32,
    pub congestion_control: String,
    /// The highest smoothed round-trip time among the connections.
    pub rtt: Duration,
    /// Data segments, including retransmissions.
    pub segments_sent: u64,
    pub segments_retransmitted: u64,
}
