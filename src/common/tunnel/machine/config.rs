//! Limits and timeouts of a tunnel.

use std::time::Duration;

use crate::websocket::Side;

/// Payload bytes that fit in one kernel (GSO) packet along with frame and TLS headers. Such a packet is just
/// under 64 KiB, so a power-of-two write would leave a tiny extra packet that costs a full pass through the
/// TCP stack.
pub(crate) const PACKET: usize = 63 * 1024;

/// Which side of the tunnel this is. Only the gateway opens sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Gateway,
    Agent,
}

impl Role {
    /// The name used in logs.
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Gateway => "gateway",
            Self::Agent => "agent",
        }
    }
}

impl From<Role> for Side {
    fn from(role: Role) -> Self {
        match role {
            Role::Gateway => Self::Server,
            Role::Agent => Self::Client,
        }
    }
}

/// The peer's health, derived from how long it has been silent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Liveness {
    Alive,
    /// Silent for [`Config::suspect_timeout`]. The tunnel gets no new sessions.
    Suspect,
    /// Silent for [`Config::dead_timeout`], or closed.
    Dead,
}

/// A tunnel's limits and timeouts.
#[derive(Debug, Clone)]
pub struct Config {
    /// Bytes that a new session may receive before it sends credit. Default 252 KiB.
    pub window_initial: u32,
    /// Maximum size of a session's window, in bytes. Default 32 MiB, enough for 640 MB/s at a 50 ms RTT.
    pub window_max: u32,
    /// Maximum data accepted in one data frame, in bytes. Default and maximum 64 KiB.
    pub max_frame: u32,
    /// Memory for this tunnel's sessions, in bytes. Default 128 MiB.
    pub budget: usize,
    /// Maximum number of concurrent sessions. Further opens are rejected as busy. Default 16,384.
    pub sessions_max: usize,
    /// Maximum number of unacknowledged opens. Further opens are rejected as busy. Default 1,024.
    pub pending_opens_max: usize,
    /// Maximum unsent bytes that a session accepts from its writer. Default 252 KiB.
    pub send_queue_max: usize,
    /// Maximum number of control frames queued for a peer that is not reading. Exceeding it closes the
    /// tunnel. Default 32,768.
    pub control_queue_max: usize,
    /// Maximum number of pending opens that the peer may reset within [`Self::premature_resets_window`].
    /// Exceeding it closes the tunnel. Default 10,000.
    pub premature_resets_max: u32,
    /// The period over which premature resets are counted. Default 10 s.
    pub premature_resets_window: Duration,
    /// Timeout for the peer's hello. Default 5 s.
    pub hello_within: Duration,
    /// Time between pings. Default 2 s.
    pub ping_every: Duration,
    /// Silence after which the peer is suspect. Default 4 s.
    pub suspect_after: Duration,
    /// Silence after which the tunnel is closed. Default 8 s.
    pub dead_after: Duration,
    /// How long the gateway waits for an open beyond the request's own deadline. Default 2 s.
    pub open_grace: Duration,
    /// Maximum delay of the credit for a small read. Default 100 ms.
    pub credit_delay: Duration,
    /// How long a session waits for another tunnel after its own fails. Zero disables resumption. Default 30
    /// s.
    pub resume_timeout: Duration,
    /// How long a closing tunnel tries to send its last frames. Default 1 s.
    pub close_within: Duration,
    /// Leaves all TLS records to rustls, instead of using Warren's faster record layer. Default `false`.
    pub rustls_only: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            window_initial: 4 * PACKET as u32,
            window_max: 32 << 20,
            max_frame: 64 << 10,
            budget: 128 << 20,
            sessions_max: 16_384,
            pending_opens_max: 1024,
            send_queue_max: 4 * PACKET,
            control_queue_max: 32_768,
            premature_resets_max: 10_000,
            premature_resets_window: Duration::from_secs(10),
            hello_within: Duration::from_secs(5),
            ping_every: Duration::from_secs(2),
            suspect_after: Duration::from_secs(4),
            dead_after: Duration::from_secs(8),
            open_grace: Duration::from_secs(2),
            credit_delay: Duration::from_millis(100),
            resume_timeout: Duration::from_secs(30),
            close_within: Duration::from_secs(1),
            rustls_only: false,
        }
    }
}
