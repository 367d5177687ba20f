//! The timeouts of `warren connect`.

use std::time::Duration;

use warren_core::timeouts;

timeouts! {
    /// The client's tunnel to a gateway.
    pub(crate) struct ConnectTimeouts {
        /// How long a new session waits for the tunnel to reconnect.
        reconnect_wait = Duration::from_secs(10),
        /// Timeout for a control request.
        control = Duration::from_secs(20),
        /// How often the token is reread. Well below the time for which a tunnel outlives a rotated
        /// token.
        token_poll_interval = Duration::from_millis(200),
        /// Delay before a new token is offered again on a tunnel that did not switch to it.
        renewal_retry_delay = Duration::from_secs(5),
        /// Delay before a rejected token is tried again, in case the rejection was temporary.
        rejected_retry_delay = Duration::from_secs(30),
        /// How often a tunnel that was opened to resume sessions is checked for being idle.
        idle_check_interval = Duration::from_secs(5),
        /// How long open sessions can continue after a signal, as at an agent or a gateway by
        /// default.
        drain = Duration::from_secs(30),
        /// How often an exiting client checks whether its last data has been delivered.
        flush_poll_interval = Duration::from_millis(10),
        /// How long to wait for the final frames to reach the gateway.
        close = timeouts::CLOSE,
    }
}
