//! Flags for changes of the gateway's keys. Gateways may run meanwhile.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

#[derive(Debug, Args)]
pub(crate) struct KeyArgs {
    /// Run one step of a CA rotation and exit
    #[arg(long, value_name = "STEP", value_enum, help_heading = "Maintenance")]
    pub(in crate::serve) rotate_ca: Option<CaStep>,
    /// Add an operator key to the store from FILE (created if missing) and exit; gateways can then start with either key
    #[arg(long, value_name = "FILE", conflicts_with = "rotate_ca", help_heading = "Maintenance")]
    pub(in crate::serve) add_operator_key: Option<PathBuf>,
    /// Keep the configured operator key, remove all others from the store and exit
    #[arg(long, conflicts_with_all = ["rotate_ca", "add_operator_key"], help_heading = "Maintenance")]
    pub(in crate::serve) drop_other_operator_keys: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum CaStep {
    /// Create a new CA alongside the current one
    Begin,
    /// Show the current stage and the agents that have not completed it
    Status,
    /// Remove the old CA, unless that would lock out agents
    Finish,
    /// Remove the old CA even if that locks out agents
    ForceFinish,
}
