//! The delays with which an agent dials gateways.

use std::time::Duration;

use warren_core::timeouts;

timeouts! {
    /// Dialing, verifying and moving tunnels.
    pub struct UplinkTimeouts {
        /// A connected tunnel that the gateway has not used within this time is replaced.
        verify = Duration::from_secs(20),
        /// How long a draining gateway is avoided, provided that another gateway is available.
        draining_avoid_period = Duration::from_secs(30),
        /// Minimum delay before dialing an unused gateway to rebalance the tunnels.
        min_rebalance_delay = Duration::from_secs(2),
        /// The delay between the first dials of an agent's tunnels, so that they do not all connect
        /// at once.
        dial_stagger = Duration::from_millis(250),
        /// By default, the sessions of a broken tunnel wait this long for another tunnel.
        resume_window = timeouts::RESUME,
        /// Maximum dial delay while sessions are waiting to resume.
        max_delay_while_resuming = Duration::from_secs(4),
        /// Maximum dial delay after a rejection that can end, as when a gateway's clock or version is
        /// wrong, or another process has the agent's identity. The agent learns of that only by
        /// dialing.
        max_delay_while_rejected = Duration::from_secs(20),
    }
}
