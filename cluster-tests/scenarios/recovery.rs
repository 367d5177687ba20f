//! Restores, and the repair of a group's Raft log.

pub(crate) mod config_restore;
mod online_recovery;
mod raft_repair;
mod rebootstrap;
