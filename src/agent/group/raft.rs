//! The adapters for openraft, and the parts of Raft that it lacks.

pub(crate) mod divergence;
pub(crate) mod leader_transfer;
pub(crate) mod network;
pub(crate) mod pre_vote;
mod runtime;
pub(crate) mod types;
