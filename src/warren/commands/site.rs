//! The subcommands of `warren agent` that work on the agent's host, without a gateway.

#![allow(clippy::disallowed_methods, reason = "one-shot command")]

use clap::Subcommand;
use warren_agent::PauseRequest;
use warren_core::id::Name;
use warren_terminal::{output::OutputFormat, runtime::run_command};

mod accept_folder;
mod allow;
mod audit;
pub(crate) mod doctor;
mod local_agent;
mod pause;
pub(crate) mod site_key;
mod status;

use local_agent::AgentSelector;

#[derive(Debug, Subcommand)]
pub(crate) enum SiteCommand {
    /// Show whether the agent on this host is connected, and what to do about each problem
    ///
    /// Also lists the other agents of its group, and each resource as this agent sees it. It needs no
    /// login, and works while the gateway is unreachable.
    #[command(after_help = "\
Examples:
  sudo warren agent status
  docker exec warren-agent warren agent status --output json

Exit codes: 0 connected and serving, 1 connected but something fails, 4 not connected or not running.")]
    Status(AgentSelector),
    /// Let the agent on this host connect to another target
    ///
    /// Adds the target to the agent's egress allow list, and applies it without a restart. Run this on
    /// each agent's host. The gateway cannot change the list.
    #[command(after_help = "\
Examples:
  sudo warren agent allow crm.corp:443
  docker exec warren-agent warren agent allow 10.20.0.0/16")]
    Allow(allow::AllowArgs),
    /// End all sessions through this agent's group, and refuse new ones until you resume
    ///
    /// Run this on the agent's host. The pause spreads to the other agents and outlasts restarts.
    /// The cloud sees it and cannot lift it.
    #[command(
        after_help = "Examples:\n  sudo warren agent pause\n  docker exec warren-agent warren agent pause"
    )]
    Pause(AgentSelector),
    /// End a pause
    ///
    /// Run this on the host of the agent that was paused, or of any agent that has the same site
    /// key. On any other agent, it resumes that agent only.
    #[command(after_help = "Examples:\n  sudo warren agent resume")]
    Resume(AgentSelector),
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
        agent: AgentSelector,
    },
}

pub(crate) fn run(command: &SiteCommand, format: OutputFormat) -> anyhow::Result<()> {
    match command {
        SiteCommand::Status(agent) => status::show(agent, format),
        SiteCommand::Allow(args) => allow::run(args, format),
        SiteCommand::Pause(agent) => run_command(pause::request(
            PauseRequest::Pause,
            &agent.enter_data_dir()?,
            format,
        )),
        SiteCommand::Resume(agent) => run_command(pause::request(
            PauseRequest::Resume,
            &agent.enter_data_dir()?,
            format,
        )),
        #[cfg(unix)]
        SiteCommand::Upgrade(args) => {
            let default_dir = warren_agent_config::DEFAULT_DATA_DIR.as_ref();
            warren_process::serve::hot_restart::command::run(args, "agent", default_dir, format)
        }
        SiteCommand::Audit(args) => audit::search(args, format),
        SiteCommand::AcceptFolder { folder, agent } => {
            accept_folder::accept(folder, &agent.enter_data_dir()?, format)
        }
    }
}
