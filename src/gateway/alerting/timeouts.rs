//! The timeouts of events and their delivery.

use std::time::Duration;

use warren_core::timeouts;

timeouts! {
    /// Detecting and delivering events.
    pub struct EventTimeouts {
        /// Interval between evaluations of changed groups, polls for due deliveries, and attempts
        /// to acquire the lease.
        tick_interval = Duration::from_secs(1),
        /// Another gateway takes over if the lease is not renewed within this time.
        lease_ttl = Duration::from_secs(12),
        /// Timeout for one attempt, from DNS resolution to the response's head.
        attempt = Duration::from_secs(15),
        /// Interval at which the pending deliveries are counted for the metrics.
        gauge_interval = Duration::from_secs(10),
    }
}

timeouts! {
    /// How long a change must last before it is an event. Others are in `Timing`.
    pub(crate) struct DebounceTimeouts {
        /// How long an agent must be disconnected, or a resource or group in a critical state.
        outage_delay = Duration::from_secs(5),
        /// How long a warning must last while agents are being restarted or installed.
        maintenance_delay = Duration::from_secs(300),
        /// A new resource's metadata is saved just after the resource itself.
        up_delay = Duration::from_millis(500),
        /// A gateway that has just taken over may not have the latest config yet.
        deletion_delay = Duration::from_millis(2_500),
    }
}
