//! Flags that rotate the gateway's CA and operator key. They are safe to use while gateways are
//! running.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

#[derive(Debug, Args)]
pub(crate) struct KeyRotationArgs {
    /// Run one step of a CA rotation and exit
    #[arg(long, value_name = "STEP", value_enum, help_heading = "Maintenance")]
    pub(in crate::serve) rotate_ca: Option<CaRotationStep>,
    /// Add the operator key in FILE to the store and exit. FILE is created if it does not exist.
    /// Gateways can then start with either the old key or the new one
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with = "rotate_ca",
        help_heading = "Maintenance"
    )]
    pub(in crate::serve) add_operator_key: Option<PathBuf>,
    /// Remove all operator keys except the configured one from the store, then exit
    #[arg(long, conflicts_with_all = ["rotate_ca", "add_operator_key"], help_heading = "Maintenance")]
    pub(in crate::serve) drop_other_operator_keys: bool,
    /// After a breach, replace the CA and every key at once, and exit. FILE is the new operator key,
    /// and is created if it does not exist. Running gateways stop
    #[arg(long, value_name = "FILE", conflicts_with_all = ["rotate_ca", "add_operator_key", "drop_other_operator_keys"], help_heading = "Maintenance")]
    pub(in crate::serve) rotate_keys: Option<PathBuf>,
    /// With --rotate-keys, also revoke the tokens of all users and callers
    #[arg(long, requires = "rotate_keys", help_heading = "Maintenance")]
    pub(in crate::serve) revoke_tokens: bool,
    /// Print the CA certificate for trust stores, constrained to the gateway's names, and exit
    #[arg(long, help_heading = "Maintenance")]
    pub(in crate::serve) caller_ca: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum CaRotationStep {
    /// Create a new CA alongside the current one
    Begin,
    /// Show the current stage and the agents that have not completed it
    Status,
    /// Remove the old CA, unless doing so would lock agents out
    Finish,
    /// Remove the old CA even if some agents would be locked out
    ForceFinish,
}
