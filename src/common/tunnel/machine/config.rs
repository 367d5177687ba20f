//! Limits and timeouts of a tunnel.

use std::time::{Duration, Instant};

use warren_core::timeouts;

use crate::websocket::WebSocketSide;

/// With fewer ticks, the pings of thousands of tunnels would hold up their sessions.
const TICKS_PER_PING: u32 = 40;

/// Number of payload bytes that fit in one 64 KiB kernel (GSO) packet along with frame and TLS
/// headers. Writing a full 64 KiB would spill into a tiny second packet, which costs another pass
/// through the TCP stack.
pub(crate) const PACKET_PAYLOAD_SIZE: usize = 63 * 1024;

/// The [`Config::max_bulk_connections`] between a gateway and an agent or `warren connect`.
pub const MAX_BULK_CONNECTIONS: u16 = 20;

/// Which side of the tunnel this is. Only the gateway opens sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum TunnelRole {
    Gateway,
    Agent,
}

impl From<TunnelRole> for WebSocketSide {
    fn from(role: TunnelRole) -> Self {
        match role {
            TunnelRole::Gateway => Self::Server,
            TunnelRole::Agent => Self::Client,
        }
    }
}

/// The peer's health, derived from how long it has been silent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Liveness {
    #[default]
    Alive,
    /// Silent for [`Config::suspect_timeout`]. The tunnel is only a last resort.
    Suspect,
    /// Silent for [`Config::dead_timeout`], or closed.
    Dead,
}

/// A tunnel's limits and timeouts. Waits for the peer are extended by [`super::Tunnel::slack`].
#[derive(Debug, Clone)]
pub struct Config {
    /// Bytes that a new session may receive before it sends credit. Default 252 KiB.
    pub initial_window: u32,
    /// Maximum size of a session's window, in bytes. Default 32 MiB, enough for 640 MB/s at a 50 ms
    /// RTT.
    pub max_window: u32,
    /// Maximum data accepted in one data frame, in bytes. Default and maximum 64 KiB.
    pub max_frame: u32,
    /// Memory for this tunnel's sessions, in bytes. Default 128 MiB.
    pub budget: usize,
    /// Maximum number of concurrent sessions. Further opens are rejected as busy. Default 16,384.
    pub max_sessions: usize,
    /// Maximum number of unacknowledged opens. Further opens are rejected as busy. Default 1,024.
    pub max_pending_opens: usize,
    /// Maximum unsent bytes that a session accepts from its writer. Default 252 KiB.
    pub max_send_queue: usize,
    /// Maximum number of control frames queued for a peer that is not reading. Exceeding it closes
    /// the tunnel. Default 32,768.
    pub max_control_queue: usize,
    /// Maximum number of pending opens that the peer may reset within
    /// [`Self::premature_resets_window`]. Exceeding it closes the tunnel. Default 10,000.
    pub max_premature_resets: u32,
    /// The period over which the peer's resets of not yet accepted sessions are counted. Default 10
    /// s.
    pub premature_resets_window: Duration,
    /// Timeout for the peer's hello. Default 5 s.
    pub hello_timeout: Duration,
    /// Time between pings. Default 2 s.
    pub ping_interval: Duration,
    /// Tunnels with the same epoch send their pings on a shared tick, so that a process with many
    /// wakes less often. Default `None`.
    pub ping_epoch: Option<Instant>,
    /// Silence after which the peer is suspect. Default 4 s.
    pub suspect_timeout: Duration,
    /// Silence after which the tunnel is closed. Default 8 s.
    pub dead_timeout: Duration,
    /// Extra time that the gateway waits for the agent to answer an open, after the request's own
    /// deadline. Default 1.5 s.
    pub open_grace: Duration,
    /// How long a flow control credit may be delayed when the application has read only a little.
    /// Default 100 ms.
    pub credit_delay: Duration,
    /// How long a session waits for another tunnel after its own fails. Zero disables resumption.
    /// Default 30 s.
    pub resume_timeout: Duration,
    /// How long a closing tunnel tries to send its last frames. Default 1 s.
    pub close_timeout: Duration,
    /// Selects BBR congestion control where the kernel allows it. Default `true`.
    pub bbr: bool,
    /// Maximum number of bulk connections to one peer process. Zero disables them, and so does a
    /// zero [`Self::resume_timeout`]. Default 0.
    pub max_bulk_connections: u16,
}

impl Config {
    /// Returns the period of the shared tick that starts at [`Self::ping_epoch`].
    pub fn ping_tick(&self) -> Duration {
        self.ping_interval / TICKS_PER_PING
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            initial_window: 4 * PACKET_PAYLOAD_SIZE as u32,
            max_window: 32 << 20,
            max_frame: 64 << 10,
            budget: 128 << 20,
            max_sessions: 16_384,
            max_pending_opens: 1024,
            max_send_queue: 4 * PACKET_PAYLOAD_SIZE,
            max_control_queue: 32_768,
            max_premature_resets: 10_000,
            premature_resets_window: Duration::from_secs(10),
            hello_timeout: Duration::from_secs(5),
            ping_interval: Duration::from_secs(2),
            ping_epoch: None,
            suspect_timeout: Duration::from_secs(4),
            dead_timeout: Duration::from_secs(8),
            open_grace: timeouts::OPEN_GRACE,
            credit_delay: Duration::from_millis(100),
            resume_timeout: timeouts::RESUME,
            close_timeout: Duration::from_secs(1),
            bbr: true,
            max_bulk_connections: 0,
        }
    }
}
