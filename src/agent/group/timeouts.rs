//! The timeouts of a group's members.

use std::time::Duration;

use warren_core::timeouts;

const PING_INTERVAL: Duration = Duration::from_millis(500);

timeouts! {
    /// A running member's requests to its peers, and its background tasks.
    pub(crate) struct MemberTimeouts {
        /// Timeout for one membership change.
        membership_change = Duration::from_secs(5),
        /// How often the leader checks for maintenance tasks.
        autopilot_interval = Duration::from_millis(200),
        /// Minimum time between two commits of health changes.
        health_commit_interval = Duration::from_secs(1),
        /// Timeout for bootstrapping, which writes only to the local disk.
        bootstrap = Duration::from_secs(15),
        /// How long bootstrapping waits for the first election before it continues like any other
        /// join.
        first_election = Duration::from_secs(1),
        /// Timeout for one join request.
        join_request = Duration::from_secs(6),
        /// Average delay between two rounds of join requests.
        join_retry_interval = Duration::from_millis(300),
        /// How long a member is cut off before it announces itself, and the delay between
        /// announcements. An election takes less.
        announce_interval = Duration::from_secs(2),
        /// How often a member checks whether it is cut off.
        cut_off_check_interval = Duration::from_millis(200),
        /// Timeout for announcing this member to all peers.
        announce = Duration::from_secs(20),
        /// How often a pending proposal checks who the leader is.
        leader_poll_interval = Duration::from_millis(20),
        /// A follower gives the leader this much less time than it has itself, so that the leader's
        /// error arrives before the follower times out.
        response_margin = Duration::from_millis(20),
        /// How often a member checks again whether it has a reason to campaign. The election timer
        /// itself is exact.
        election_poll_interval = Duration::from_millis(200),
        /// Keeps the election timer from spinning shortly before it expires.
        min_election_poll_interval = Duration::from_millis(5),
        /// Maximum delay between two election attempts. Long enough for disks that take a second to
        /// sync.
        max_election_delay = Duration::from_secs(6),
        /// Time between two pings to the same peer.
        ping_interval = PING_INTERVAL,
        /// Timeout for a ping or a bandwidth report. Both are repeated soon anyway.
        ping = timeouts::MEMBER_PING,
        /// Interval at which a peer's claim of a later epoch is checked with the others.
        epoch_probe_interval = Duration::from_secs(2),
        /// Timeout for that check. It leaves time to fall back to the relay.
        epoch_probe = Duration::from_secs(6),
        /// How often unsaved trust data is looked for. It exists only if it arrived while the disk
        /// was unwritable.
        unsaved_trust_interval = Duration::from_secs(1),
    }
}

timeouts! {
    /// Serving the requests of peers.
    pub(crate) struct PeerServiceTimeouts {
        /// Timeout for each chunk of a snapshot.
        snapshot_chunk = Duration::from_secs(10),
        /// Timeout for Raft to process a peer's RPC.
        raft = Duration::from_secs(10),
        /// How long a member has to respond at its current address before another address is
        /// accepted for it.
        incumbent = Duration::from_millis(500),
        /// Upper limit on the timeout that a forwarded proposal may request.
        max_proposal = timeouts::MAX_FORWARDED_PROPOSAL,
    }
}

timeouts! {
    /// Raft's messages to one peer.
    pub(crate) struct ReplicationTimeouts {
        /// Delay before an unreachable peer is retried. Shorter than every election timeout, so
        /// that a returning member hears from the leader before it campaigns.
        retry_interval = Duration::from_millis(150),
        /// Timeout for a pre-vote, a vote or a leadership transfer, each of which may wait for a
        /// disk sync. It can be generous, because they are sent to all voters in parallel.
        vote = Duration::from_secs(5),
    }
}

timeouts! {
    /// Judging a peer by its pings.
    pub(crate) struct ReachabilityTimeouts {
        /// A peer counts as reachable for this long after the last contact.
        reachable_window = Duration::from_secs(2),
        /// A running peer with a direct path pings this member at least this often, so a longer
        /// silence suggests that it has exited.
        exit_silence = PING_INTERVAL.saturating_mul(2),
        /// The longest time between two pings to a peer whose report does not change.
        max_ping_pause = timeouts::MAX_MEMBER_PING_PAUSE,
    }
}

timeouts! {
    /// Running and restarting the member.
    pub(crate) struct SupervisorTimeouts {
        /// How often the member is checked when there is no Raft event. A peer's failure raises
        /// none.
        refresh_interval = Duration::from_millis(200),
        /// Minimum time between two updates of the view. Raft's metrics change with every message.
        min_update_interval = Duration::from_millis(5),
        /// Minimum delay before a failed member is restarted. A random delay is added to it.
        min_restart_delay = Duration::from_secs(1),
        /// A member that ran for this long resets the backoff.
        stable_uptime = Duration::from_secs(60),
        /// How long stopping a member waits for each component.
        stop = Duration::from_secs(5),
    }
}

timeouts! {
    /// The operations of [`Group`](crate::Group).
    pub(crate) struct HandleTimeouts {
        /// How long shutdown waits for the member to stop.
        shutdown = Duration::from_secs(15),
        /// How long a join waits for the view to catch up with the log.
        view = Duration::from_secs(5),
        /// How long a trust update waits for the disk.
        save_trust = Duration::from_secs(3),
    }
}

timeouts! {
    /// Writing the Raft log.
    pub(crate) struct LogWriterTimeouts {
        /// The commit index is written with the next job, or on its own after this delay.
        commit_index_flush_delay = Duration::from_millis(100),
        /// Delay before a write to a full disk is retried.
        disk_full_retry_interval = Duration::from_millis(500),
    }
}

timeouts! {
    /// What gateways and peers claim about the group.
    pub(crate) struct TrustTimeouts {
        /// Minimum time between two warnings that a peer claims a later epoch. It keeps a peer from
        /// flooding the log.
        claim_log_interval = Duration::from_secs(10),
        /// How long a gateway's commit index blocks the election of a shorter log. A member with
        /// the missing entries has this long to return. After that they count as lost, and the
        /// gateway restores the config.
        commit_floor = Duration::from_secs(15),
    }
}
