//! The subcommands of `warren agent` that work on the agent's host, without a gateway.

#![allow(clippy::disallowed_methods, reason = "one-shot command")]

use std::path::PathBuf;

use clap::{Args, Subcommand};
use warren_agent::PauseRequest;
use warren_agent_config::DEFAULT_DATA_DIR;
use warren_core::id::Name;
use warren_terminal::output::OutputFormat;

mod accept_folder;
mod audit;
pub(crate) mod doctor;
mod pause;
pub(crate) mod site_key;

#[derive(Debug, Subcommand)]
pub(crate) enum SiteCommand {
    /// End all sessions through this agent's group, and refuse new ones until you resume
    ///
    /// Run this on the agent's host. The pause spreads to the other agents and outlasts restarts.
    /// The cloud sees it and cannot lift it.
    #[command(
        after_help = "Examples:\n  sudo warren agent pause\n  docker exec warren-agent warren agent pause"
    )]
    Pause(DataDirArg),
    /// End a pause
    ///
    /// Run this on the host of the agent that was paused, or of any agent that has the same site
    /// key. On any other agent, it resumes that agent only.
    #[command(after_help = "Examples:\n  sudo warren agent resume")]
    Resume(DataDirArg),
    /// Switch the running agent to its current binary and config file without interrupting a
    /// session
    ///
    /// Replace the binary first, at the path from which the agent was started. A new process takes
    /// over, and the old one exits when its sessions have ended, after 24 hours at most. If the new
    /// process does not become ready, the old one carries on and this command fails. SIGUSR2 does
    /// the same.
    #[cfg(unix)]
    #[command(
        after_help = "Examples:\n  sudo warren agent upgrade\n  warren agent upgrade --data-dir ./agent"
    )]
    Upgrade(warren_process::serve::hot_restart::command::UpgradeArgs),
    /// Search this agent's audit log of sessions, config changes and uses of secrets
    ///
    /// Prints the matching entries, oldest first. With `--output json`, each is one line of JSON.
    /// The agent cannot verify the fields under `gateway_claims`.
    #[command(
        after_help = "Examples:\n  warren agent audit --since 1h\n  warren agent audit --resource orders --event session_closed --output json\n  warren agent audit --caller etl --search invoices"
    )]
    Audit(audit::SearchArgs),
    /// Accept a folder's directory after it was replaced on purpose
    ///
    /// An agent refuses a folder if another directory is at its path, because that usually means
    /// that a share is not mounted. Check that the path has the right files, then run this on the
    /// host of each agent that serves the folder.
    #[command(after_help = "Examples:\n  sudo warren agent accept-folder invoices")]
    AcceptFolder {
        /// The folder's name in the agent's config file
        folder: Name,
        #[command(flatten)]
        dir: DataDirArg,
    },
}

#[derive(Debug, Args)]
pub(crate) struct DataDirArg {
    /// The agent's data directory
    #[arg(long, env = "WARREN_DATA_DIR", value_name = "DIR", default_value = DEFAULT_DATA_DIR)]
    data_dir: PathBuf,
}

pub(crate) fn run(command: &SiteCommand, format: OutputFormat) -> anyhow::Result<()> {
    match command {
        SiteCommand::Pause(dir)
        | SiteCommand::Resume(dir)
        | SiteCommand::Audit(audit::SearchArgs { dir, .. })
        | SiteCommand::AcceptFolder { dir, .. } => {
            warren_net::path_owner::become_owner(&dir.data_dir)?
        }
        // It has to find its data directory first.
        #[cfg(unix)]
        SiteCommand::Upgrade(_) => {}
    }
    match command {
        SiteCommand::Pause(dir) => warren_terminal::runtime::run_command(pause::request(
            PauseRequest::Pause,
            &dir.data_dir,
            format,
        )),
        SiteCommand::Resume(dir) => warren_terminal::runtime::run_command(pause::request(
            PauseRequest::Resume,
            &dir.data_dir,
            format,
        )),
        #[cfg(unix)]
        SiteCommand::Upgrade(args) => {
            let default_dir = DEFAULT_DATA_DIR.as_ref();
            warren_process::serve::hot_restart::command::run(args, "agent", default_dir, format)
        }
        SiteCommand::Audit(args) => audit::search(args, format),
        SiteCommand::AcceptFolder { folder, dir } => {
            accept_folder::accept(folder, &dir.data_dir, format)
        }
    }
}
