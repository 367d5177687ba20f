//! Limits and times of one tunnel.

use std::time::Duration;

/// Payload bytes that fit one packet of the kernel, with the headers of frames and TLS records. Such a packet has a little less
/// than 64 KiB. So a write of a power of two leaves a tiny packet over, which takes the whole way through TCP, too.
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

/// State of the peer, judged by how long it has been silent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Liveness {
    Alive,
    /// Silent for [`Config::suspect_after`]: it gets no new sessions.
    Suspect,
    /// Silent for [`Config::dead_after`], or closed.
    Dead,
}

/// Limits and times. Both sides are tested with the defaults.
#[derive(Debug, Clone)]
pub struct Config {
    /// Bytes that a new session may receive before credit. Default 252 KiB.
    pub window_initial: u32,
    /// Where a session's window stops growing. Default 32 MiB: 640 MB/s over a round trip of 50 ms.
    pub window_max: u32,
    /// Most bytes accepted in one data frame. Default and maximum 64 KiB.
    pub max_frame: u32,
    /// Bytes of memory for the sessions of this tunnel. Default 128 MiB.
    pub budget: usize,
    /// Most sessions at once; an open beyond it is answered busy. Default 16,384.
    pub sessions_max: usize,
    /// Most opens without an answer at once; an open beyond it is answered busy. Default 1,024.
    pub pending_opens_max: usize,
    /// Most unsent bytes that a session accepts from its writer. Default 252 KiB.
    pub send_queue_max: usize,
    /// Most answers that may wait while the peer does not read. Beyond it the tunnel closes. Default 32,768.
    pub control_queue_max: usize,
    /// Most resets of unanswered opens in [`Self::premature_resets_window`]. Beyond it the tunnel closes.
    /// Default 10,000.
    pub premature_resets_max: u32,
    /// Default 10 s.
    pub premature_resets_window: Duration,
    /// How long the peer's hello may take. Default 5 s.
    pub hello_within: Duration,
    /// Default 2 s.
    pub ping_every: Duration,
    /// Default 4 s.
    pub suspect_after: Duration,
    /// Default 8 s.
    pub dead_after: Duration,
    /// An open is given up this long after its own deadline. Default 2 s.
    pub open_grace: Duration,
    /// How long the acknowledgement of a small read may wait. Default 100 ms.
    pub credit_delay: Duration,
    /// How long a session waits for another tunnel when its own has broken. With zero it is reset at once.
    /// Default 30 s.
    pub resume_timeout: Duration,
    /// How long the closing side waits until its last frame is sent. Default 1 s.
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
