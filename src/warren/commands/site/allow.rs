//! `warren agent allow`: adds to the egress allow list of the agent on this host.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use anyhow::Context;
use clap::Args;
use serde::Serialize;
use tokio::time::sleep;
use warren_agent::AgentStatus;
use warren_agent_config::{AllowListSource, approved_targets};
use warren_core::{
    net::destination::{DestinationPattern, Target},
    timeouts,
};
use warren_terminal::{
    exit::CliError,
    output::{OutputFormat, print_stderr},
    runtime::run_as_owner,
};

use super::local_agent::{AgentSelector, LocalAgent};

mod config_file;

/// How long the agent may take to load the new list.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub(crate) struct AllowArgs {
    /// HOST:PORT, or a pattern such as 10.20.0.0/16 or '*.corp:443'
    #[arg(required = true, value_name = "TARGET", value_delimiter = ',')]
    targets: Vec<DestinationPattern>,
    /// Allow a link-local or cloud metadata address too
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    agent: AgentSelector,
}

#[derive(Debug, Serialize)]
struct AllowResult {
    allowed: Vec<String>,
    /// The file that has the new entries.
    file: String,
    /// Whether a running agent has confirmed them.
    in_effect: bool,
}

pub(super) fn run(args: &AllowArgs, format: OutputFormat) -> anyhow::Result<()> {
    if !args.force {
        refuse_metadata_addresses(&args.targets)?;
    }

    let agent = args.agent.locate()?;
    let status = run_as_owner(&agent.data_dir, async || {
        Ok(agent.query_status().await.ok())
    })?;

    let file = match find_editable_config(&agent, status.as_ref())? {
        Some(file) => {
            config_file::add_to_allow_list(file, &args.targets)?;
            file.to_owned()
        }
        None => {
            run_as_owner(&agent.data_dir, async || {
                approve(&agent.data_dir, &args.targets)
            })?;
            approved_targets::path(&agent.data_dir)
        }
    };

    let allowed: Vec<_> = args.targets.iter().map(ToString::to_string).collect();
    let in_effect = run_as_owner(&agent.data_dir, async || reload(&agent, &allowed).await)?;

    let mut message = format!("Allowed {} in {}. ", allowed.join(", "), file.display());
    message += match (in_effect, &status) {
        (true, _) => "The agent uses the new list now.",
        (false, Some(_)) => "Restart the agent to use the new list.",
        (false, None) => "The agent will use the new list when it starts.",
    };
    if let Some(status) = &status {
        warn_about_deny_rules(status, &allowed);
        message += &describe_other_agents(status);
    }

    let result = AllowResult {
        allowed,
        file: file.display().to_string(),
        in_effect,
    };
    format.show_result(&result, message)
}

/// The command may come from the gateway's operator, and the admin may not know such an address.
fn refuse_metadata_addresses(patterns: &[DestinationPattern]) -> Result<(), CliError> {
    match patterns.iter().find(|it| it.unblocks_metadata()) {
        Some(pattern) => Err(CliError::refused(format!(
            "{pattern} is a link-local or cloud metadata address, which can give out this host's cloud \
             credentials; if you are sure, add --force"
        ))),
        None => Ok(()),
    }
}

/// Returns the config file if it has the agent's allow list, or `None` if approvals go to the data
/// directory.
fn find_editable_config<'a>(
    agent: &'a LocalAgent,
    status: Option<&AgentStatus>,
) -> anyhow::Result<Option<&'a Path>> {
    let selected = agent.config_file.as_deref();
    let Some(status) = status else {
        return match selected {
            Some(file) if config_file::has_allow_list(file)? => Ok(Some(file)),
            Some(_) => Ok(None),
            // A stopped agent might turn out to have a config file, and then ignore the approvals.
            None => {
                let message = format!(
                    "no agent is running with the data directory `{}`; start it, or pass --config or --data-dir",
                    agent.data_dir.display()
                );
                Err(CliError::unreachable(message).into())
            }
        };
    };

    match (status.egress.source, selected) {
        (AllowListSource::Startup, _) => Ok(None),
        (AllowListSource::ConfigFile, Some(file)) => Ok(Some(file)),
        // Root must not write to a path that the agent's user has chosen.
        (AllowListSource::ConfigFile, None) => {
            let file = status.config_file.clone().unwrap_or_default();
            let message = format!(
                "the agent's allow list is in its config file; pass --config {}",
                file.display()
            );
            Err(CliError::usage(message).into())
        }
    }
}

fn approve(data_dir: &Path, targets: &[DestinationPattern]) -> anyhow::Result<()> {
    add_approved_targets(data_dir, targets).with_context(|| {
        let path = approved_targets::path(data_dir);
        format!("failed to update `{}`", path.display())
    })
}

fn add_approved_targets(data_dir: &Path, targets: &[DestinationPattern]) -> anyhow::Result<()> {
    let _lock = config_file::lock_directory(data_dir)?;

    let mut approved = approved_targets::load(data_dir)?;
    for target in targets {
        if !approved.contains(target) {
            approved.push(target.clone());
        }
    }

    approved_targets::store(data_dir, &approved)?;
    Ok(())
}

/// Reloads the agent, and waits until it has `patterns`. Returns `false` if no agent can be reloaded.
async fn reload(agent: &LocalAgent, patterns: &[String]) -> anyhow::Result<bool> {
    // Elsewhere, there is no signal to send, or no socket at which to see the result.
    #[cfg(target_os = "linux")]
    let is_reloading =
        warren_process::serve::hot_restart::command::request_reload(&agent.data_dir)?;
    #[cfg(not(target_os = "linux"))]
    let is_reloading = false;
    if !is_reloading {
        return Ok(false);
    }

    let deadline = Instant::now() + RELOAD_TIMEOUT;
    while Instant::now() < deadline {
        if let Ok(status) = agent.query_status().await
            && patterns.iter().all(|it| status.egress.allow.contains(it))
        {
            return Ok(true);
        }
        sleep(timeouts::LOCAL_POLL).await;
    }
    anyhow::bail!(
        "the new list is saved, but the agent has not loaded it; run `warren doctor` to check its config file"
    )
}

/// A deny rule takes precedence, so the command would otherwise seem to have no effect.
fn warn_about_deny_rules(status: &AgentStatus, allowed: &[String]) {
    for target in allowed.iter().flat_map(|text| text.parse::<Target>()) {
        let mut rules = status
            .egress
            .deny
            .iter()
            .flat_map(|text| text.parse::<DestinationPattern>());
        if let Some(rule) = rules.find(|rule| rule.matches(target.host(), None, target.port())) {
            print_stderr(format_args!(
                "warning: {target} stays denied until you remove {rule} from `egress.deny`"
            ));
        }
    }
}

/// Each host has its own policy, which neither the gateway nor another agent can change.
fn describe_other_agents(status: &AgentStatus) -> String {
    let Some(group) = &status.group else {
        return String::new();
    };

    let others = group
        .agents
        .iter()
        .filter(|agent| agent.id != group.agent_id);
    let names: Vec<_> = others.map(|agent| agent.name.as_str()).collect();
    if names.is_empty() {
        return String::new();
    }
    format!(
        "\nRun the same command on the hosts of the other agents: {}.",
        names.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_patterns_that_unblock_metadata_addresses_are_refused() {
        let is_refused = |text: &str| refuse_metadata_addresses(&[text.parse().unwrap()]).is_err();

        for text in ["169.254.7.1:80", "169.254.0.0/16"] {
            assert!(is_refused(text), "{text}");
        }
        for text in [
            "*",
            "0.0.0.0/0",
            "169.254.0.0/15",
            "10.0.0.1:80",
            "db.corp:5432",
        ] {
            assert!(!is_refused(text), "{text}");
        }
    }
}
