//! The timeouts of the admin API.

use std::time::Duration;

use warren_core::timeouts;

timeouts! {
    /// Serving a request.
    pub struct ApiTimeouts {
        /// Deadline for authentication, and for a whole request that needs no API token.
        unauthenticated = Duration::from_secs(10),
        /// Deadline for an authenticated request, including its body. It exceeds the timeout of any
        /// proposal.
        request = timeouts::after(timeouts::API_CLIENT, 20_000),
        /// How long a request waits for the groups to install its changes.
        install = Duration::from_secs(5),
        /// How often the setup file is checked for changes.
        setup_file_poll_interval = Duration::from_secs(1),
        /// Interval between checks of the published CA. The CA may be rotated, and a deployment
        /// tool may recreate the ConfigMap.
        publish_ca_interval = Duration::from_secs(10),
        /// Delay after a failure to publish it. Agents cannot enroll without it.
        publish_ca_retry_interval = Duration::from_secs(2),
    }
}

timeouts! {
    /// What a method waits for.
    pub(crate) struct MethodTimeouts {
        /// How long a request waits for peer gateways.
        fanout = Duration::from_secs(3),
        /// How long after a failed request a predecessor that was exiting has closed its tunnel.
        predecessor_exit = Duration::from_secs(1),
        /// How long to wait for the other gateways to publish which agents they can reach.
        recovery_inquiry = Duration::from_secs(3),
        /// Time for a whole request to recover a group.
        recovery = timeouts::before(timeouts::API_CLIENT, 1_000),
        /// How long the response to a create request waits for the agents' first health check.
        first_probe = Duration::from_secs(3),
        /// How often it looks for the results meanwhile.
        first_probe_poll_interval = Duration::from_millis(20),
    }
}

timeouts! {
    /// Waiting for a share of the gateway's capacity.
    pub(crate) struct QueueTimeouts {
        /// How long a request waits for one of its tenant's earlier requests to finish.
        request_slot = Duration::from_secs(10),
        /// Slows down a client that retries at once, because TLS and HTTP run on the threads that
        /// move data.
        refusal_delay = Duration::from_secs(1),
        /// How long a document waits for a worker.
        document_worker = Duration::from_secs(20),
    }
}

timeouts! {
    /// Single sign-on.
    pub(crate) struct SsoTimeouts {
        /// Deadline for all requests to the provider that one browser request causes.
        provider = Duration::from_secs(9),
        /// How long the discovery document and the signing keys are cached.
        metadata_ttl = Duration::from_secs(3_600),
        /// Minimum interval between refreshes that an unknown key ID triggers.
        min_key_refresh_interval = Duration::from_secs(10),
        /// Minimum time for which an authorization code exchange holds its permits, even if it
        /// fails or is canceled. This turns the concurrency limits into rate limits: 80 exchanges
        /// per second for an address, and 320 in total.
        min_exchange_time = Duration::from_millis(100),
        /// How long an exchange waits for its permits.
        exchange_wait = Duration::from_secs(10),
    }
}
