//! The adapters for openraft, and the decisions that it leaves to the application.

pub(crate) mod divergence;
pub(crate) mod election_timer;
pub(crate) mod leader_transfer;
pub(crate) mod network;
pub(crate) mod types;
