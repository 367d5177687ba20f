//! The background tasks of a member, which the supervisor starts and stops.

pub(crate) mod bandwidth_exchange;
pub(crate) mod election_timer;
pub(crate) mod leader_transfer;
pub(crate) mod login_exchange;
pub(crate) mod metadata_persistence;
pub(crate) mod ping;
pub(crate) mod view_publisher;
