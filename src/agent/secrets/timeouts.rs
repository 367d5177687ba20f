//! The timeouts of secrets' sources.

use std::time::Duration;

use warren_core::timeouts;

timeouts! {
    /// The command of an `exec:` source.
    pub(crate) struct CommandTimeouts {
        /// How long its output is cached.
        cache_ttl = Duration::from_secs(60),
        /// How long the earlier output is used after a run has failed.
        retry_delay = Duration::from_secs(10),
        /// Minimum time between two runs that rejections or failures cause. Without it, callers
        /// could make the agent run the command at any rate.
        min_run_interval = Duration::from_secs(1),
    }
}

timeouts! {
    /// Vault and OpenBao.
    pub(crate) struct VaultTimeouts {
        /// How long a lookup waits for an uncached secret. It is shorter than the default health
        /// check timeout of 3 s.
        lookup = Duration::from_secs(2),
        /// Interval between checks for due refreshes and renewals.
        maintenance_interval = Duration::from_secs(1),
        /// Timeout for revoking the token and leases at shutdown.
        revoke = Duration::from_secs(2),
        /// Interval at which a static secret is read again.
        refresh_interval = Duration::from_secs(60),
        /// Minimum interval between two reads of a static secret that rejections cause. Without it,
        /// callers could make the agent query Vault at any rate.
        min_refresh_interval = Duration::from_secs(1),
        /// Minimum interval between replacements of dynamic credentials when a target rejects them.
        /// The interval doubles with each consecutive replacement, up to about an hour.
        min_dynamic_refresh_interval = Duration::from_secs(15),
        /// Delay before a failed read, login or renewal is retried.
        retry_delay = Duration::from_secs(10),
    }
}
