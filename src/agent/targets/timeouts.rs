//! The timeouts of connections to targets. Those that admins can set are in the resource.

use std::time::Duration;

use warren_core::timeouts;

timeouts! {
    /// Connecting to a target.
    pub(crate) struct DialTimeouts {
        /// Extra time allowed for DNS resolution, because the system resolver waits 5 s before it
        /// tries the next server. It is less than the margin that gateways add to a session's
        /// deadline.
        dns_grace_period = timeouts::before(timeouts::OPEN_GRACE, 800),
        /// How long a check of an HTTP resource listens for the greeting of a MySQL server, which
        /// shows a wrong port.
        greeting = Duration::from_millis(500),
    }
}

timeouts! {
    /// Idle connections to an HTTP application.
    pub(crate) struct PoolTimeouts {
        /// How long an idle connection stays in the pool. Many servers close one after 5 s.
        idle = Duration::from_secs(4),
        /// How long [`ConnectionReuse::IfRecent`] requests get new connections after an early
        /// close.
        early_close_penalty = Duration::from_secs(300),
    }
}

timeouts! {
    /// Health checks, and their reports to the group.
    pub(crate) struct HealthCheckTimeouts {
        /// Health changes are batched for this long before they are reported.
        report_batch_delay = Duration::from_secs(1),
        /// How often the open sessions are sampled. Shorter sessions may never be reported to the
        /// other agents.
        session_sample_interval = Duration::from_millis(200),
        /// Timeout for one health report to the group.
        report = timeouts::PROPOSAL,
        /// How long a failed session marks a resource as suspect when its probes are disabled.
        session_failure_ttl = Duration::from_secs(30),
        /// A result counts for at least this long, because a probe can take longer than a short
        /// interval.
        min_result_ttl = Duration::from_secs(60),
    }
}
