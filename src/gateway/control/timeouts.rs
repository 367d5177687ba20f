//! The timeouts of the groups' controllers and of rollouts.

use std::time::Duration;

use warren_core::timeouts;

timeouts! {
    /// The controllers, and their requests to agents.
    pub(crate) struct ControllerTimeouts {
        /// Interval between comparisons of the controllers with the registry. They differ only if a
        /// request has raced with the deletion of its group.
        cleanup_interval = Duration::from_secs(10),
        /// Interval at which gateways exchange which agents they can reach.
        contacts_interval = Duration::from_millis(500),
        /// How often an edit checks its group's progress if no change wakes it.
        edit_poll_interval = Duration::from_millis(250),
        /// Timeout for installing a config. A large config takes a while on a thin uplink.
        install = Duration::from_secs(10),
        /// What each KiB of the config adds to that. A quarter of a 128 kbit/s line is enough.
        install_per_kib = Duration::from_millis(250),
        /// Timeout for fetching a config from an agent, whose size is not known in advance.
        fetch = Duration::from_secs(120),
        /// How long a controller outlives a group that the registry does not have.
        unknown_group = Duration::from_secs(10),
    }
}

timeouts! {
    /// Sending releases to agents.
    pub(crate) struct RolloutTimeouts {
        /// Interval between rounds without changes in the store.
        round_interval = Duration::from_secs(1),
        /// How long a customer leaves its slot to the others after an attempt. Every gateway has a
        /// round meanwhile.
        yield_time = Duration::from_secs(2),
        /// How long agents and their gateways have to report, after a start or an outage of the
        /// store.
        report_grace = Duration::from_secs(120),
        /// Parts grow or shrink until each takes about this long.
        part_time = Duration::from_millis(250),
        /// Shorter than an agent waits for a part, so that the outcome says how much has arrived.
        part = timeouts::before(timeouts::RELEASE_PART, 10_000),
        /// After this long, a slow site leaves its slot to the others, and continues in another
        /// attempt.
        turn_time = Duration::from_secs(5 * 60),
    }
}
