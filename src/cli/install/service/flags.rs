//! Flags of `warren agent install` and `uninstall`. Settings stay unparsed here; the agent's config
//! loader validates them before anything is written.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use warren_core::id::Name;
use warren_process::serve::SiteArgs;
use warren_terminal::value_parsers::parse_timeout;

#[derive(Debug, Subcommand)]
pub enum AgentServiceCommand {
    /// Install the agent as a system service, start it and wait until it is ready
    ///
    /// Creates the `warren` user and installs the binary, the config file, the CA certificate and a
    /// hardened systemd unit. The registration token is deleted once the agent has enrolled.
    ///
    /// To upgrade or repair the installation, run the command again. To roll back, run the command
    /// using an older binary. The agent's identity and existing settings are preserved. Changing an
    /// existing setting requires --force.
    Install(Box<AgentInstallArgs>),
    /// Stop and remove the agent service, keeping its identity and config file
    ///
    /// Drains the agent, stops it and removes its systemd unit. The agent's data and config file
    /// are kept so that you can reinstall later. The agent remains in its group and is shown as
    /// offline. Use --leave to remove the agent from the group, and --purge to delete its files.
    Uninstall(AgentUninstallArgs),
}

/// Flags of `warren agent install`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  warren agent install --gateway https://gateway.example.com --token @site-1.jwt --egress-allow db.corp:5432
  warren agent install --gateway https://gateway.example.com --token @/dev/stdin --egress-allow '*' < site-1.jwt
  warren agent install --gateway https://gateway.example.com --token @site-1.jwt --dry-run
  warren agent install

Exit codes:
  0  Success
  1  An installation step failed
  2  Invalid configuration
  3  Refused (not run as root, conflicting installation, or invalid token)
  4  The service is running but not ready, or systemd is not available")]
pub struct AgentInstallArgs {
    #[command(flatten)]
    pub(super) site: SiteArgs,
    /// YAML file with additional settings, such as an egress policy; flags take precedence
    #[arg(long, env = "WARREN_CONFIG", value_name = "FILE")]
    pub(super) config: Option<PathBuf>,
    /// Install the service without starting it
    #[arg(long)]
    pub(super) no_start: bool,
    /// How long to wait for the service to become ready [default: 60s]
    #[arg(long, value_name = "DURATION", default_value = "60s", hide_default_value = true, value_parser = parse_timeout)]
    pub(super) wait: Duration,
    /// Overwrite a conflicting installation; settings that you do not specify are kept, and a
    /// replaced site key is backed up
    #[arg(long)]
    pub(super) force: bool,
    /// Back up and discard the agent's identity, and enroll as a new agent, for example after a
    /// revocation; requires --token
    #[arg(long)]
    pub(super) re_enroll: bool,
    #[command(flatten)]
    pub(super) selector: ServiceSelector,
}

/// Flags of `warren agent uninstall`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  warren agent uninstall
  warren agent uninstall --leave --purge

Exit codes:
  0  Success
  1  An uninstallation step failed
  3  Refused (not run as root, or the agent could not leave its group)")]
pub struct AgentUninstallArgs {
    /// Permanently remove the agent from its group; if removal fails, the agent keeps running
    #[arg(long)]
    pub(super) leave: bool,
    /// Also delete the agent's identity, data, config file, system user and binary; keys and data
    /// are backed up first
    #[arg(long)]
    pub(super) purge: bool,
    #[command(flatten)]
    pub(super) selector: ServiceSelector,
}

/// Selects one of the agents on this machine.
#[derive(Debug, Args)]
pub(crate) struct ServiceSelector {
    /// Instance name, for running several agents on one machine; each agent needs its own
    /// --peer-listen port
    #[arg(long, value_name = "NAME", value_parser = parse_instance_name)]
    pub(super) instance: Option<Name>,
    /// Print the planned changes without applying them. Root privileges are required only if an
    /// agent is already installed
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Alternative root directory, for tests
    #[arg(long, hide = true, value_name = "DIR")]
    pub(super) root: Option<PathBuf>,
}

/// Parses an instance name, which becomes part of a user name and a systemd unit name. Periods are
/// rejected, because systemd uses one to separate the unit type.
fn parse_instance_name(text: &str) -> anyhow::Result<Name> {
    // With its prefix, this is the longest valid user name.
    const MAX_LENGTH: usize = 24;
    if text.contains('.') || text.len() > MAX_LENGTH {
        anyhow::bail!("must be at most {MAX_LENGTH} characters and must not contain a period");
    }
    Ok(text.parse()?)
}
