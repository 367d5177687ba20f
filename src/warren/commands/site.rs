//! The subcommands of `warren agent` that work on the agent's host, without a gateway.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use warren_agent::config::DEFAULT_DATA_DIR;

use crate::output::OutputFormat;

mod audit;

#[derive(Debug, Subcommand)]
pub(crate) enum SiteCommand {
    /// Search this agent's audit log of sessions, config changes and uses of secrets
    ///
    /// Prints the matching entries, oldest first. With `--output json`, each is one line of JSON. The agent cannot verify the fields under `gateway_claims`.
    #[command(
        after_help = "Examples:\n  warren agent audit --since 1h\n  warren agent audit --resource orders --event session_closed --output json\n  warren agent audit --caller etl --search invoices"
    )]
    Audit(audit::SearchArgs),
}

#[derive(Debug, Args)]
pub(crate) struct DataDirArg {
    /// The agent's data directory
    #[arg(long, env = "WARREN_DATA_DIR", value_name = "DIR", default_value = DEFAULT_DATA_DIR)]
    data_dir: PathBuf,
}

pub(crate) fn run(command: &SiteCommand, format: OutputFormat) -> anyhow::Result<()> {
    match command {
        SiteCommand::Audit(args) => audit::search(args, format),
    }
}
