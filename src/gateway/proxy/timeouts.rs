//! The timeouts of the data path. Those that operators can set are in the gateway's config.

use std::time::Duration;

use warren_core::timeouts;

timeouts! {
    /// Opening and canceling sessions.
    pub(crate) struct DispatchTimeouts {
        /// No retry starts later than this after the caller connected, or after an agent was lost.
        retry_window = Duration::from_secs(8),
        /// How long a session waits for a resource that the connected agents have not reported. It
        /// may have just been created through a peer gateway.
        unknown_resource_wait = Duration::from_millis(500),
        /// How long a session waits for a server that speaks first. After that, it counts as open
        /// without a greeting.
        greeting = Duration::from_secs(1),
        /// Timeout for opening the session that cancels a query. A late cancellation could hit a
        /// later query.
        cancel_open = Duration::from_secs(1),
        /// Timeout for finding a cancel key at peer gateways, which is short for the same reason.
        cancel_lookup = Duration::from_secs(2),
        /// How long sessions wait for agents to reach this process after a hot restart.
        agent_reconnect = Duration::from_secs(10),
    }
}

timeouts! {
    /// Connections to the main port.
    pub(crate) struct MainPortTimeouts {
        /// Timeout for a connection's first request, for the headers of each request, and for the
        /// response to a keepalive ping.
        request_header = Duration::from_secs(5),
        /// A connection that has not authenticated by then is closed after its pending requests.
        /// Long enough for an enrollment.
        authentication = Duration::from_secs(15),
        /// Timeout for the response to an API request.
        api_response = Duration::from_secs(60),
        /// Interval of HTTP/2 keepalive pings.
        keepalive_interval = Duration::from_secs(20),
    }
}

timeouts! {
    /// Callers' connections to HTTP resources.
    pub(crate) struct HttpTimeouts {
        /// Timeout for the TLS handshake.
        handshake = timeouts::HANDSHAKE,
        /// A connection is closed after this time unless one of its requests has been authorized.
        authentication = Duration::from_secs(30),
        /// How long a connection may be idle before or between requests. Browsers open connections
        /// well before they use them.
        idle = Duration::from_secs(75),
        /// How long a request on a pooled session can outlast its access.
        access_watch_delay = Duration::from_millis(100),
        /// Timeout for reading the body of an agent's error response.
        error_body = Duration::from_secs(5),
        /// A response counts as paused once its caller has taken nothing for this long.
        min_pause = Duration::from_secs(120),
    }
}

timeouts! {
    /// The sessions that HTTP requests reuse.
    pub(crate) struct SessionPoolTimeouts {
        /// How long a session stays in the pool. This also delays an agent's drain.
        idle = Duration::from_secs(1),
        /// A session that is not ready this soon after its response is still sending the request
        /// body.
        ready = Duration::from_millis(100),
    }
}

timeouts! {
    /// The cache of database servers' greetings.
    pub(crate) struct GreetingTimeouts {
        /// Minimum time between two requests to the agents for one resource's server greeting.
        refresh_interval = Duration::from_secs(5),
        /// How long the client that causes a refresh waits for it, before it gets the old greeting.
        refresh = Duration::from_secs(1),
        /// Minimum time before a request that returned no greeting is retried.
        retry_interval = Duration::from_secs(1),
        /// How long the entry of an unused or deleted resource is kept.
        retention = Duration::from_secs(3_600),
        /// Timeout for reading a greeting from an agent.
        read = Duration::from_secs(5),
    }
}
