//! The timeouts of the gateway's startup, shutdown and background tasks.

use std::time::Duration;

use warren_core::timeouts;

timeouts! {
    /// Starting, running and stopping.
    pub(crate) struct GatewayTimeouts {
        /// How long the gateway delays its readiness for the first attempt to apply its setup file.
        first_apply = Duration::from_secs(2),
        /// How long a drain waits for already accepted callers to reach their targets before it
        /// drains the tunnels.
        pending_opens = Duration::from_secs(1),
        /// Timeout for each shutdown step, such as resetting the remaining sessions or closing the
        /// store.
        shutdown_step = timeouts::CLOSE,
        /// Interval between heartbeats, which show peer gateways that this one is alive.
        heartbeat_interval = Duration::from_secs(2),
        /// Interval between group status updates. Determines the precision of a status's start
        /// time.
        group_status_interval = Duration::from_secs(1),
        /// Interval between checks whether a certificate is due for renewal, or its file has
        /// changed. It is short because the wall clock jumps when a suspended host resumes.
        certificate_check_interval = Duration::from_secs(10),
        /// Interval and timeout of the test writes to the data directory.
        disk_probe_interval = Duration::from_secs(5),
        /// An older view counts as an outage, whatever the probes of the database find.
        max_view_age = Duration::from_secs(15),
        /// A crash loses at most this much usage, while the store is available.
        usage_save_interval = Duration::from_secs(60),
    }
}

timeouts! {
    /// The old process after a hot restart.
    pub(crate) struct LingerTimeouts {
        /// How much longer than [`warren_net::handover::MIN_LINGER_TIME`] it waits for callers that
        /// are still logging in, and then for their sessions to open.
        login = Duration::from_secs(3),
        /// Grace period for a request to open its session, after its HTTP connection begins a
        /// graceful shutdown.
        request_delay = Duration::from_secs(1),
        /// How long the response may take to an admin request that has ended the last session.
        response_delay = Duration::from_millis(500),
        /// How often it checks whether its last session has ended.
        poll_interval = timeouts::LOCAL_POLL,
    }
}

timeouts! {
    /// Deciding that only other gateways can reach agents.
    pub(crate) struct AgentIsolationTimeouts {
        /// How long every route must be lost. A peer that has crashed counts as having agents for
        /// 10 s, and its agents need this gateway to be ready.
        isolation_delay = Duration::from_secs(15),
        /// Without the store, an isolated gateway cannot tell whether its peers are any better off.
        /// After this time, it lets agents try to connect again. The time doubles with each round
        /// in which none does.
        first_unconfirmed_isolation = Duration::from_secs(60),
    }
}

timeouts! {
    /// Ordering certificates with ACME.
    pub(crate) struct AcmeTimeouts {
        /// How long an order waits for a peer gateway to load the challenges. One without ACME
        /// never does.
        peer = Duration::from_secs(20),
        /// How often it checks meanwhile.
        peer_poll_interval = Duration::from_millis(100),
        /// How often a gateway without ACME checks whether its peers have stopped using it.
        peer_use_interval = Duration::from_secs(3_600),
        /// Delay before an issued certificate is saved again. Another order would count against the
        /// CA's rate limits.
        save_retry_interval = Duration::from_secs(5),
    }
}
