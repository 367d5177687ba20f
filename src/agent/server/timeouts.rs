//! The timeouts of a running agent. Those that admins can set are in its config.

use std::time::Duration;

use warren_core::{limits::backoff::Backoff, timeouts};

const PEER_CONNECT: Duration = Duration::from_secs(1);
const MAX_RELAY_DELAY: Duration = Duration::from_secs(2);
const BANDWIDTH_REPORT_INTERVAL: Duration = Duration::from_secs(1);

timeouts! {
    /// Stopping, after the drain.
    pub(crate) struct ShutdownTimeouts {
        /// Time allowed for telling the gateways that the tunnels are closing.
        tunnel_close = Duration::from_secs(1),
        /// Time allowed for sessions to end after they have been reset at the drain deadline.
        drain_grace_period = Duration::from_secs(1),
        /// Time allowed for flushing the reset frames of terminated sessions.
        reset_flush_delay = Duration::from_millis(200),
        /// Time allowed for background tasks to stop.
        tasks = Duration::from_secs(5),
    }
}

timeouts! {
    /// Taking over in a hot restart.
    pub(crate) struct HandoverTimeouts {
        /// How long a successor may take to open a tunnel. The group cannot tell the gateway of its
        /// config meanwhile.
        ready = timeouts::SUCCESSOR_READY,
        /// How long a successor that can serve waits for its other tunnels, and to catch up with
        /// its group.
        settle = Duration::from_secs(2),
        /// How long the predecessors take to report their sessions.
        session_report_delay = Duration::from_millis(500),
    }
}

timeouts! {
    /// Serving a gateway's control session.
    pub(crate) struct ControlServiceTimeouts {
        /// Minimum interval between snapshots. Changes within it are coalesced, except for a new
        /// config.
        min_snapshot_interval = Duration::from_millis(50),
        /// Interval at which a snapshot is built even if no change has been announced.
        snapshot_poll_interval = Duration::from_secs(5),
        /// Interval at which an agent with quorum sends a snapshot in which only its gauges have
        /// changed.
        gauge_interval = Duration::from_secs(30),
        /// Timeout for a proposal. It leaves ample time for a leader election.
        propose = timeouts::after(timeouts::PROPOSAL, 2_000),
    }
}

timeouts! {
    /// Storing and renewing the agent's certificate.
    pub(crate) struct IdentityTimeouts {
        /// How long a renewal or a hot restart waits for the certificate to be stored.
        save = Duration::from_secs(2),
        /// How often a lingering process reads the CA bundle that its successor maintains.
        bundle_poll_interval = Duration::from_secs(1),
        /// Maximum sleep before checking the wall clock again, since it can jump.
        clock_check_interval = Duration::from_secs(10),
        /// Delay before notifying a gateway again that the new certificate is in use.
        confirm_retry_delay = Duration::from_secs(5),
    }
}

timeouts! {
    /// Requests to a gateway's enrollment API.
    pub(crate) struct EnrollmentTimeouts {
        /// Timeout for the HTTP/2 handshake. Dialing has its own timeout.
        handshake = timeouts::HANDSHAKE,
        /// Timeout for one RPC.
        request = Duration::from_secs(10),
    }
}

timeouts! {
    /// Joining the group, and keeping this agent's address current.
    pub(crate) struct MembershipTimeouts {
        /// Interval between checks for a change of this host's address.
        address_check_interval = Duration::from_secs(2),
        /// Timeout for one attempt to join through the known peers.
        join = Duration::from_secs(10),
        /// How often an agent without quorum asks a gateway for its peers' current addresses.
        cut_off_discovery_interval = Duration::from_secs(4),
        /// How often an agent with quorum registers its address again. A clone or a restore of the
        /// gateway's store may have replaced it.
        discovery_interval = Duration::from_secs(300),
    }
}

timeouts! {
    /// Leaving the group for good.
    pub(crate) struct DecommissionTimeouts {
        /// Total time allowed for leaving the group. Several members may leave at once, and the
        /// group removes one at a time.
        leave_group = Duration::from_secs(8),
        /// Timeout for one leave request to the group.
        leave_request = Duration::from_secs(3),
        /// Delay between leave requests.
        retry_delay = Duration::from_millis(250),
        /// How long a gateway has to revoke this agent, or to say whether this process is a copy.
        /// That check waits for an echo, and for the store.
        gateway_request = timeouts::after(timeouts::LIVENESS_ECHO, 3_000),
    }
}

timeouts! {
    /// Direct connections to other agents.
    pub(crate) struct PeerDialTimeouts {
        /// Timeout for DNS, TCP and TLS together. Peers are normally on the same network.
        connect = PEER_CONNECT,
        /// The HTTP/2 keepalive interval and timeout.
        keepalive_interval = Duration::from_secs(2),
    }
}

timeouts! {
    /// Connections from other agents.
    pub(crate) struct PeerListenerTimeouts {
        /// Timeout for the TLS handshake.
        handshake = timeouts::HANDSHAKE,
        /// The HTTP/2 keepalive interval and timeout.
        keepalive_interval = Duration::from_secs(10),
        /// Maximum lifetime of a connection, so that certificates are verified again periodically.
        max_connection_age = Duration::from_secs(3_600),
        /// Timeout for one RPC, long enough to transfer a snapshot or for a proposal to reach
        /// quorum.
        rpc = timeouts::after(timeouts::MAX_FORWARDED_PROPOSAL, 30_000),
    }
}

timeouts! {
    /// The link to one agent, which may use the gateway's relay.
    pub(crate) struct PeerLinkTimeouts {
        /// Timeout for a probe, which may have to connect first.
        probe = timeouts::after(PEER_CONNECT, 200),
        /// Timeout for opening a stream and completing the TLS handshake in it.
        relay_connect = Duration::from_secs(4),
        /// How long the copy of a request waits for the relay to connect.
        hedge_connect = Duration::from_secs(1),
        /// Timeout for the response to the copy of a request.
        hedge_response = Duration::from_secs(5),
        /// A request on a relay connection that has been silent for this long also sends an HTTP/2
        /// ping. It exceeds the time between relayed heartbeats.
        keepalive_interval = timeouts::after(MAX_RELAY_DELAY, 500),
        /// Timeout for the response to that ping.
        keepalive = Duration::from_secs(3),
        /// Interval at which the background task checks for work that no event announces.
        poll_interval = Duration::from_secs(1),
        /// A link is in use for this long after a request. Members ping each other more often.
        in_use_window = timeouts::after(timeouts::MAX_MEMBER_PING_PAUSE, 3_000),
        /// A link that has carried no request for this long is closed. It exceeds the delay between
        /// join attempts.
        idle = timeouts::after(Backoff::STANDARD.max_delay(), 15_000),
    }
}

timeouts! {
    /// Choosing between the direct path and the relay.
    pub(crate) struct PathTimeouts {
        /// How much longer than usual a direct response may take before the path is suspect.
        stall_margin = Duration::from_millis(50),
        /// Upper limit on the wait before a request is hedged. It is well below the timeout of a
        /// ping.
        max_hedge_delay = timeouts::before(timeouts::MEMBER_PING, 400),
        /// How long the relay stays connected after the direct path has recovered.
        relay_linger = Duration::from_secs(5),
        /// A fallback this soon after a return is a flap. Each flap doubles the probes needed for
        /// the next return.
        flap_window = Duration::from_secs(60),
        /// Delay after a successful probe of the direct path.
        probe_interval = Duration::from_secs(1),
        /// Delay after a failed probe. It exceeds the dial backoff, so that each probe really
        /// dials.
        failed_probe_interval = timeouts::after(Backoff::FAST.max_delay(), 500),
        /// Time added to Raft's timeouts besides the relay's round trips, for jitter and queueing
        /// in the tunnels.
        relay_jitter = Duration::from_millis(150),
        /// The most that a slow relay adds to Raft's timeouts.
        max_relay_delay = MAX_RELAY_DELAY,
    }
}

timeouts! {
    /// Dividing bandwidth limits among the agents.
    pub(crate) struct BandwidthTimeouts {
        /// How often the agent measures its demand while a limit is set.
        measurement_interval = Duration::from_millis(100),
        /// How often the agent repeats a report that has not changed.
        report_interval = BANDWIDTH_REPORT_INTERVAL,
        /// After this long without a report, an agent's share goes to the others.
        report_lifetime = BANDWIDTH_REPORT_INTERVAL.saturating_mul(3),
    }
}

timeouts! {
    /// Checking the data directory.
    pub(crate) struct DiskTimeouts {
        /// Interval between checks of the free space, and between test writes after a failure.
        probe_interval = Duration::from_secs(5),
        /// Time between test writes while the disk works and has room. Each one costs a journal
        /// commit.
        healthy_write_interval = Duration::from_secs(60),
    }
}

timeouts! {
    /// Receiving and trying a release.
    pub(crate) struct UpdateTimeouts {
        /// Timeout for each part of a binary.
        part = timeouts::RELEASE_PART,
        /// How long a rollback may take before the process exits instead.
        rollback = Duration::from_secs(90),
    }
}

timeouts! {
    /// Resuming the sessions of a broken tunnel.
    pub(crate) struct ResumeTimeouts {
        /// If a tunnel that breaks has received a session this recently, another may have been on
        /// its way.
        recent_session_window = Duration::from_secs(60),
        /// How long the URL of a broken tunnel is dialed at first, before one that works is tried.
        original_url_dial = Duration::from_secs(2),
    }
}
