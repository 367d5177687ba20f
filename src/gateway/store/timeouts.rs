//! The timeouts of the store.

use std::time::Duration;

use warren_core::timeouts;

const ISOLATION_DELAY: Duration = Duration::from_secs(10);

timeouts! {
    /// Checking the database, and saving the view for its outages.
    pub(crate) struct MonitorTimeouts {
        /// Interval between test reads, and so the time until an outage is noticed.
        probe_interval = Duration::from_secs(1),
        /// Interval between test writes while the database accepts them.
        write_probe_interval = Duration::from_secs(4),
        /// Interval at which an outage file without changes is marked as current.
        renewal_interval = Duration::from_secs(5),
        /// Interval between attempts to write a file that could not be written.
        save_retry_interval = Duration::from_secs(30),
        /// The pause after saving, so that the file is synced once for many changes.
        save_pause = Duration::from_millis(100),
    }
}

timeouts! {
    /// The in-memory view of the store.
    pub(crate) struct ViewTimeouts {
        /// An older view is *stale*, as after the process was suspended. The feed is read more
        /// often.
        max_age = Duration::from_millis(900),
        /// How long a connection waits before it is served from a stale view.
        stale = Duration::from_millis(1_500),
        /// How long a request waits if it cannot do without the latest changes.
        refresh = Duration::from_secs(5),
        /// Time between two reads while many lookups find nothing, so that unknown tokens cannot
        /// keep the store busy.
        flood_pause = Duration::from_millis(100),
    }
}

timeouts! {
    /// Deciding that only other gateways have the store.
    pub(crate) struct StoreStateTimeouts {
        /// How long a peer must be ahead. Gateways notice the start and the end of an outage at
        /// different times.
        isolation_delay = ISOLATION_DELAY,
        /// Readiness fails sooner, so that load balancers send no caller that would be refused.
        unready_delay = timeouts::before(ISOLATION_DELAY, 5_000),
        /// After this long without a sign that a peer is ahead, both delays start over.
        evidence_gap = Duration::from_secs(5),
        /// How long an isolated gateway has to apply the changes that it has missed. A single read
        /// does not keep its view fresh for that long.
        catch_up_time = Duration::from_secs(3),
    }
}

timeouts! {
    /// Following the changes of other gateways.
    pub(crate) struct ChangeFeedTimeouts {
        /// Interval between reads without a notification, which can be lost.
        poll_interval = Duration::from_millis(250),
        /// The pause after each read, so that a stream of changes is read in batches.
        batch_pause = Duration::from_millis(50),
    }
}

timeouts! {
    /// Connections to PostgreSQL.
    pub(crate) struct PostgresTimeouts {
        /// Timeout for the first connection, including DNS and TLS.
        connect = Duration::from_secs(10),
        /// A connection is pinged before use only if it has been idle for this long.
        ping_after_idle = Duration::from_millis(200),
        /// Delay before a failed connection attempt is repeated, and the timeout for closing one.
        connect_retry_delay = Duration::from_millis(200),
        /// The same delay after a rejected login, while other connections are still open.
        login_retry_delay = Duration::from_secs(2),
        /// An unused connection is closed after this time, which frees its slot at the server.
        idle = Duration::from_secs(300),
        /// Connections are replaced at this age, so that they follow changes of DNS and
        /// credentials.
        max_connection_lifetime = Duration::from_secs(1_800),
    }
}
