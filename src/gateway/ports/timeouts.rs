//! The timeouts of resource ports and dedicated ports.

use std::time::Duration;

use warren_core::timeouts;

timeouts! {
    /// Binding, checking and closing ports.
    pub(crate) struct PortTimeouts {
        /// How long a request waits for the sockets of stopped listeners to close.
        close = Duration::from_secs(1),
        /// How long after a hot restart the old process has closed its paused ports.
        handover_delay = Duration::from_millis(100),
        /// Interval between the checks that no change prompts.
        check_interval = Duration::from_secs(1),
        /// Delay that batches a burst of changes.
        debounce_delay = Duration::from_millis(100),
        /// Interval between checks for expired callers, and for ports that could not be bound.
        expiry_check_interval = Duration::from_millis(250),
        /// Interval between deletions of the records of expired leases.
        purge_interval = Duration::from_secs(30),
    }
}
