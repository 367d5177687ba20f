//! The timeouts of the checks.

use std::time::Duration;

use warren_core::timeouts;

timeouts! {
    /// Every check ends, so that the report is complete even if a dependency hangs.
    pub(crate) struct CheckTimeouts {
        /// Timeout for a DNS lookup, a request, or reading a file or a secret.
        step = timeouts::after(timeouts::SECRET_READ, 2_000),
        /// The outer timeout for steps that already enforce a shorter timeout of their own.
        backstop = Duration::from_secs(60),
        /// Extra time for the check beyond the dial timeout, so that the dial times out first and
        /// its error is reported.
        dial_margin = Duration::from_secs(1),
        /// If the first probe takes longer than this, the others are sent. A probe needs three
        /// round trips, or five through a WebSocket.
        first_probe = Duration::from_secs(2),
        /// Timeout for the probe with full-size packets.
        full_size_probe = Duration::from_millis(4_500),
        /// Timeout for the probes with small packets, which start later.
        small_probe = Duration::from_millis(3_500),
    }
}
