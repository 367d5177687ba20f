//! The timeouts of DNS lookups and of logins.

use std::time::Duration;

use warren_core::timeouts;

timeouts! {
    /// Serving earlier answers while DNS is slow or fails.
    pub(crate) struct DnsTimeouts {
        /// How long a caller waits for a lookup if there is an earlier answer.
        slow_lookup_threshold = Duration::from_millis(800),
        /// After a slow or failed lookup, callers get the last good answer at once for this long.
        trouble_period = Duration::from_secs(60),
        /// Meanwhile, lookups run in the background and are at least this far apart.
        retry_interval = Duration::from_secs(10),
        /// A lookup that takes this long counts as failing until it returns.
        stalled_lookup_threshold = Duration::from_secs(15),
        /// How long a stale answer may be served (RFC 8767, section 5).
        max_stale_age = Duration::from_secs(24 * 3_600),
    }
}

timeouts! {
    /// Taking turns with one credential, so that a wrong one does not lock its account.
    pub(crate) struct LoginTimeouts {
        /// Attempts run concurrently for this long after a success. After that, the server may have
        /// changed.
        success_ttl = Duration::from_secs(1),
        /// The longest wait for a turn, so that an attempt that hangs does not stop the others.
        turn = Duration::from_secs(3),
        /// The same, if the latest attempt has succeeded.
        working_turn = Duration::from_millis(500),
        /// How long a refused attempt is reported. A credential that has been replaced causes no
        /// more.
        refusal_ttl = Duration::from_secs(60),
    }
}
