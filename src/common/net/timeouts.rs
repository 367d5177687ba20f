//! The timeouts of DNS lookups and of logins.

use std::time::Duration;

use warren_core::timeouts;

timeouts! {
    /// Serving earlier answers while DNS is slow or fails.
    pub(crate) struct DnsTimeouts {
        /// After this much of a lookup, its callers get the last good answer (RFC 8767, section 5).
        slow_lookup_threshold = Duration::from_millis(1_800),
        /// How long a failed lookup is reported if no other follows it.
        failure_ttl = Duration::from_secs(60),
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
        turn = Duration::from_secs(2),
        /// The same, for a login with a password that is likely to fail.
        suspect_turn = Duration::from_secs(10),
        /// The same, if the credential is likely to work.
        working_turn = Duration::from_millis(500),
        /// How long an attempt waits for the reports of other agents.
        exchange = Duration::from_millis(500),
        /// How long a refused attempt is reported. A credential that has been replaced causes no
        /// more.
        refusal_ttl = Duration::from_secs(60),
    }
}
