//! The control plane's waiting periods, in one value.
//!
//! These are the periods that pass by design before something is decided, such as a tie-break or an
//! alert. Timeouts of requests are not here: they bound how long a machine may take, which a test
//! must not shorten.

use std::{sync::OnceLock, time::Duration};

static CURRENT: OnceLock<Timing> = OnceLock::new();

/// How long the control plane waits. It is constant for the life of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// The longest delay between two of an agent's attempts to reach a gateway that is unavailable.
    pub max_redial_delay: Duration,
    /// How long the same survivor must qualify before it gets an epoch grant. An election or the
    /// restart of an agent takes less.
    pub grant_delay: Duration,
    /// How long a survivor must have been connected before it gets a grant. If it has only just
    /// arrived, the outage may have been the gateway's, and the other voter is about to reconnect
    /// too.
    pub grant_reconnect_grace: Duration,
    /// How long a replacement waits for an ephemeral agent that has just lost its tunnels. If that
    /// agent is running, it redials at least every four seconds.
    pub sweep_wait_while_redialing: Duration,
    /// How long a replacement waits for an ephemeral agent after a longer outage.
    pub sweep_wait_after_outage: Duration,
    /// How long a forgotten agent waits for the known agents of its group to connect. They know
    /// whether it is a member, or was revoked.
    pub witness_wait: Duration,
    /// How long an agent whose record was recreated may take to connect and report.
    pub adoption_timeout: Duration,
    /// Interval between checks for revoked agents that are still members of their group.
    pub revoked_member_check_interval: Duration,
    /// Time over which a member that joins a running group ramps up to its full weight.
    pub slow_start_window: Duration,
    /// Time constant with which the balancer forgets that a member was slow.
    pub latency_decay: Duration,
    /// How long agents have to reconnect after a gateway has started or disappeared, before that is
    /// reported.
    pub reconnect_grace: Duration,
    /// How long a warning state, a recovery or a store outage must last before it is reported.
    pub settle_delay: Duration,
    /// How long a condition must last, or be absent, to get an event of its own. Longer than
    /// `settle_delay`, so that a state change can name it first.
    pub condition_delay: Duration,
    /// How long an operation must keep failing before that is an outage, which only a success ends.
    /// The restart of a server takes less.
    pub lasting_failure: Duration,
    /// Maximum delay before a change to the CA takes effect.
    pub ca_reload_interval: Duration,
    /// How often an agent looks for a new CA at the configured URLs that it does not use.
    pub configured_url_check_interval: Duration,
    /// The first pause after a credential's initial attempts have failed. Later pauses are
    /// multiples of it.
    pub login_pause: Duration,
    /// The shortest `certificate_lifetime` that a gateway accepts.
    pub min_certificate_lifetime: Duration,
    /// How long an agent must be healthy after an update before it keeps the new version. It rolls
    /// back if that has not happened after ten times as long.
    pub update_trial: Duration,
}

impl Timing {
    /// The values for production.
    pub const DEFAULT: Self = Self {
        max_redial_delay: Duration::from_secs(30),
        grant_delay: Duration::from_secs(5),
        grant_reconnect_grace: Duration::from_secs(12),
        sweep_wait_while_redialing: Duration::from_secs(10),
        sweep_wait_after_outage: Duration::from_secs(45),
        witness_wait: Duration::from_secs(40),
        adoption_timeout: Duration::from_secs(60),
        revoked_member_check_interval: Duration::from_secs(5),
        slow_start_window: Duration::from_secs(30),
        latency_decay: Duration::from_secs(10),
        reconnect_grace: Duration::from_secs(60),
        settle_delay: Duration::from_secs(15),
        condition_delay: Duration::from_secs(30),
        lasting_failure: Duration::from_secs(60),
        ca_reload_interval: Duration::from_secs(5),
        configured_url_check_interval: Duration::from_secs(300),
        login_pause: Duration::from_secs(15),
        min_certificate_lifetime: Duration::from_secs(60),
        update_trial: Duration::from_secs(30),
    };

    /// The values for tests with real processes. All gateways and agents of a deployment must use
    /// the same.
    pub const SHORT: Self = Self {
        max_redial_delay: Duration::from_secs(1),
        grant_delay: Duration::from_secs(3),
        grant_reconnect_grace: Duration::from_secs(5),
        sweep_wait_while_redialing: Duration::from_secs(5),
        sweep_wait_after_outage: Duration::from_secs(8),
        witness_wait: Duration::from_secs(15),
        adoption_timeout: Duration::from_secs(30),
        revoked_member_check_interval: Duration::from_secs(1),
        slow_start_window: Duration::from_secs(3),
        latency_decay: Duration::from_secs(2),
        reconnect_grace: Duration::from_secs(15),
        settle_delay: Duration::from_secs(5),
        condition_delay: Duration::from_secs(12),
        lasting_failure: Duration::from_secs(15),
        ca_reload_interval: Duration::from_secs(1),
        configured_url_check_interval: Duration::from_secs(3),
        login_pause: Duration::from_secs(3),
        min_certificate_lifetime: Duration::from_secs(20),
        update_trial: Duration::from_secs(2),
    };

    /// Returns the values of this process: [`Self::DEFAULT`], unless it has called
    /// [`Self::install`].
    pub fn current() -> &'static Self {
        CURRENT.get().unwrap_or(&Self::DEFAULT)
    }

    /// Makes these the values of this process. Call this at startup. Only the first call has an
    /// effect.
    pub fn install(self) {
        CURRENT.get_or_init(|| self);
    }
}

/// Converts a period for a state machine that counts in milliseconds.
pub const fn millis(period: Duration) -> u64 {
    period.as_millis() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_agent_redials_before_it_is_given_up() {
        for timing in [Timing::DEFAULT, Timing::SHORT] {
            let after_outage = [
                timing.sweep_wait_after_outage,
                timing.witness_wait,
                timing.adoption_timeout,
                timing.reconnect_grace,
            ];
            assert!(
                after_outage
                    .iter()
                    .all(|wait| *wait > timing.max_redial_delay),
                "{timing:?}"
            );
            let after_break = [
                timing.grant_reconnect_grace,
                timing.sweep_wait_while_redialing,
            ];
            assert!(
                after_break
                    .iter()
                    .all(|wait| *wait > Duration::from_secs(4)),
                "{timing:?}"
            );
        }
    }
}
