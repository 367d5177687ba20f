//! Implementations of the CLI commands, one module per top-level command.

use clap::{Args, Subcommand};

use crate::client::ConnectionArgs;

pub(crate) mod agents;
pub(crate) mod apply;
pub(crate) mod audit;
pub(crate) mod ca;
pub(crate) mod callers;
pub(crate) mod completion;
pub(crate) mod config;
pub(crate) mod connect;
pub(crate) mod contexts;
pub(crate) mod customers;
pub(crate) mod doctor;
pub(crate) mod drill;
pub(crate) mod events;
pub(crate) mod groups;
pub(crate) mod import;
pub(crate) mod locks;
pub(crate) mod login;
pub(crate) mod man;
mod metadata_flags;
pub(crate) mod notifications;
pub(crate) mod readiness_probe;
pub(crate) mod recover;
pub(crate) mod resources;
pub(crate) mod secrets;
pub(crate) mod sessions;
pub(crate) mod site;
pub(crate) mod site_key;
pub(crate) mod status;
pub(crate) mod tokens;
pub(crate) mod top;
pub(crate) mod users;
pub(crate) mod version;
pub(crate) mod webhooks;
pub(crate) mod whoami;

/// The subcommands of one admin API service, together with the connection options.
#[derive(Debug, Args)]
pub(crate) struct ApiCommand<V: Subcommand> {
    #[command(flatten)]
    pub(crate) api: ConnectionArgs,
    #[command(subcommand)]
    pub(crate) subcommand: V,
}
