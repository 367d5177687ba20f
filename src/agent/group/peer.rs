//! The RPCs between the members of a group, and what each member learns about its peers.

pub(crate) mod bandwidth_exchange;
pub(crate) mod channel;
mod failure_detector;
pub(crate) mod message_limits;
pub(crate) mod ping;
pub(crate) mod pool;
pub(crate) mod service;
pub(crate) mod table;
