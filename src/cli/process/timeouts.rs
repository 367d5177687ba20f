//! The timeouts of hot restarts.

use std::time::Duration;

use warren_core::timeouts;

timeouts! {
    /// The old process's steps.
    pub(crate) struct OldProcessTimeouts {
        /// How long the new process may take to read its config and, for a gateway, to open its
        /// store and ports.
        prepare = Duration::from_secs(30),
        /// How long the rest of the handover may take. An agent gives up sooner by itself, and says
        /// why.
        ready = timeouts::after(timeouts::SUCCESSOR_READY, 10_000),
        /// How long to wait for a new process that was killed to exit, or for one that has taken
        /// over to serve.
        finish = Duration::from_secs(5),
        /// Timeout for a message that has either been sent already, or never will be.
        unread = Duration::from_millis(100),
    }
}
