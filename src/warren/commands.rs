//! Implementations of the CLI commands, one module per top-level command.

use clap::{Args, Subcommand};
use warren_client::ConnectionArgs;

pub(crate) mod access;
pub(crate) mod agents;
pub(crate) mod apply;
pub(crate) mod config;
pub(crate) mod connect;
pub(crate) mod customers;
pub(crate) mod groups;
mod metadata_flags;
pub(crate) mod monitoring;
mod polling;
pub(crate) mod resources;
pub(crate) mod secrets;
pub(crate) mod sessions;
pub(crate) mod site;
pub(crate) mod updates;
pub(crate) mod version;

/// The subcommands of one admin API service, together with the connection options.
#[derive(Debug, Args)]
pub(crate) struct ApiCommand<V: Subcommand> {
    #[command(flatten)]
    pub(crate) api: ConnectionArgs,
    #[command(subcommand)]
    pub(crate) subcommand: V,
}
