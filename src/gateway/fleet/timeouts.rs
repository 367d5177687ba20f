//! The timeouts of a gateway's connections to agents and to its peers.

use std::time::Duration;

use warren_core::timeouts;

timeouts! {
    /// Accepting and checking an agent's tunnel.
    pub(crate) struct AgentTunnelTimeouts {
        /// Timeout for the hello exchange, and again for the first echo.
        handshake = timeouts::HANDSHAKE,
        /// Timeout for each periodic echo check.
        echo = Duration::from_secs(2),
    }
}

timeouts! {
    /// The control session on an agent's tunnel.
    pub(crate) struct ControlSessionTimeouts {
        /// How long the agent may send nothing before its first snapshot is complete.
        first_snapshot = Duration::from_secs(10),
        /// Delay before a failed control session or request is retried.
        retry_interval = Duration::from_secs(1),
        /// Timeout for a trust update, which the agent writes to disk.
        trust_update = Duration::from_secs(10),
        /// Delay before a failed trust update is retried, unless the group changes first.
        trust_retry_interval = Duration::from_secs(4),
        /// Timeout for an update of the busy targets.
        busy_update = Duration::from_secs(5),
        /// Minimum time between two such updates.
        min_busy_update_interval = Duration::from_millis(50),
        /// Further delay for each agent and each busy target, which bounds the work that a large
        /// group can cause.
        busy_update_interval_per_entry = Duration::from_millis(2),
    }
}

timeouts! {
    /// Telling an agent that has restarted from a copy of it.
    pub(crate) struct CloneCheckTimeouts {
        /// How long a process has to show that it is still running. A restart after a power loss
        /// waits this long.
        liveness = timeouts::LIVENESS_ECHO,
        /// How long a request waits for a store operation. A slow store must not delay tunnels.
        store_wait = Duration::from_millis(500),
    }
}

timeouts! {
    /// Recording which agents are online, and removing those that are gone.
    pub(crate) struct AgentMonitorTimeouts {
        /// Interval between rounds, and so the precision of an agent's time offline.
        tick_interval = Duration::from_secs(1),
        /// After a longer pause between two ticks, the gateway no longer knows how long agents have
        /// been offline.
        max_tick_gap = Duration::from_secs(15),
        /// Interval between the checks that neither a change nor a tunnel prompts.
        review_interval = Duration::from_secs(30),
        /// Interval between searches for groups whose voters the store has forgotten.
        address_check_interval = Duration::from_secs(3),
        /// Interval at which the last-seen time of connected agents is refreshed.
        last_seen_interval = Duration::from_secs(300),
        /// How long status shows that the store had gone back in time.
        rollback_condition_ttl = Duration::from_secs(3_600),
    }
}

timeouts! {
    /// The relay between agents that cannot reach each other.
    pub(crate) struct RelayTimeouts {
        /// How long an agent or a peer gateway has to accept a stream.
        open = Duration::from_secs(1),
        /// A stream is closed after a whole interval without data. Agents ping each other more
        /// often.
        idle_check_interval = Duration::from_secs(15),
        /// Minimum time between two requests on a member's tunnel.
        member_request_interval = Duration::from_millis(5),
        /// Minimum time between two requests on another agent's tunnel, each of which reads the
        /// store.
        non_member_request_interval = Duration::from_millis(250),
        /// Delay before an offer is repeated after it failed.
        offer_retry_interval = Duration::from_secs(1),
    }
}

timeouts! {
    /// Tunnels to peer gateways, and those that are forwarded to them.
    pub(crate) struct PeeringTimeouts {
        /// How often the list of gateways is read if the store sends no notification.
        list_interval = Duration::from_secs(2),
        /// Timeout for the echo check on a new tunnel.
        first_echo = timeouts::HANDSHAKE,
        /// How often a tunnel to a peer's old process is checked for sessions.
        idle_check_interval = Duration::from_secs(10),
        /// Delay before a predecessor is dialed again. It is short, because its sessions cannot be
        /// listed or canceled meanwhile.
        predecessor_retry_delay = Duration::from_millis(200),
        /// Timeout for reaching the peer to which a tunnel is forwarded. Well below the client's
        /// timeout for the upgrade.
        forward_dial = timeouts::before(timeouts::HANDSHAKE, 3_000),
        /// How long the second direction of a forwarded tunnel may continue after the first has
        /// ended.
        forward_close = timeouts::CLOSE,
        /// Interval between checks whether this gateway is isolated from the store.
        isolation_check_interval = Duration::from_millis(500),
    }
}
