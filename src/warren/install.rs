//! `warren agent install` and `uninstall`: manage an agent as a systemd service.
//!
//! The installer inspects the host, computes a plan without side effects, and then prints or
//! applies the plan.
//!
//! | Module | Purpose |
//! |---|---|
//! | `flags`, `egress` | Command-line flags, and the prompt for an egress allow list |
//! | `paths` | File, unit and user names of an installation |
//! | `settings` | Merges new settings into the existing config file |
//! | `detect` | Inspects the host |
//! | `existing_agent` | Refuses a command that is meant for another agent |
//! | `plan`, `uninstall` | Compute the steps to install and to uninstall |
//! | `describe`, `apply` | Print a plan, or apply it through `machine` |
//! | `systemd_unit`, `launchd` | Render service definitions |
//! | `gateway` | The same commands for a gateway |
//! | `hide_argv_secrets` | Removes secrets from the process's command line |

use std::path::Path;

use anyhow::Context;
use serde::Serialize;
use warren_agent::RegistrationToken;

use crate::{
    exit::{CliError, Exit},
    output::{self, OutputFormat, print_stderr},
};

mod apply;
mod describe;
mod detect;
mod egress;
mod existing_agent;
mod flags;
mod gateway;
mod hide_argv_secrets;
mod host_ops;
mod launchd_instructions;
mod paths;
mod plan;
mod settings;
mod systemd_unit;
#[cfg(test)]
mod tests;
mod uninstall_plan;

use apply::{PlanExecutor, ServiceReadyFile};
use detect::HostState;
use flags::{AgentInstallArgs, AgentUninstallArgs, ServiceManagerKind, ServiceSelector};
use host_ops::Machine;
use paths::InstallPaths;
pub(crate) use paths::PACKAGED_BINARY_PATH;
use plan::InstallPlan;

pub(crate) use flags::AgentServiceCommand;
pub(crate) use gateway::{GatewayServiceCommand, run as run_gateway};
pub(crate) use hide_argv_secrets::hide_secrets;

/// The JSON output of `agent install`.
#[derive(Debug, Serialize)]
struct InstallOutput<'a> {
    unit: &'a str,
    changes: &'a [String],
    agent: Option<&'a str>,
    group: Option<&'a str>,
    ready: bool,
}

/// The JSON output of `agent uninstall`.
#[derive(Debug, Serialize)]
struct UninstallOutput<'a> {
    unit: &'a str,
    changes: &'a [String],
    agent: Option<&'a str>,
    left: bool,
}

pub(crate) async fn run(command: AgentServiceCommand, format: OutputFormat) -> anyhow::Result<()> {
    match command {
        AgentServiceCommand::Install(args) => install(*args, format).await,
        AgentServiceCommand::Uninstall(args) => uninstall(args, format).await,
    }
}

async fn install(mut args: AgentInstallArgs, format: OutputFormat) -> anyhow::Result<()> {
    let (machine, paths) = resolve_machine_and_paths(&args.selector)?;
    let existing = read_text(&machine, &paths.config())?;
    egress::require_choice(&mut args, existing.as_deref())?;
    let settings = settings::merge_settings(&paths, &args, existing.as_deref())?;
    if args.manager == Some(ServiceManagerKind::Launchd) {
        return output::print(&launchd_instructions::instructions(&paths, &settings.text));
    }
    let token = args
        .site
        .token
        .clone()
        .filter(|token| !token.is_empty())
        .map(RegistrationToken::from);
    let token = token.map(|token| read_token(&token)).transpose()?;
    let data_dir = settings.data_dir.clone();
    let host = HostState::detect(&machine, &paths, &data_dir).await?;
    warn_about_proxy_variable(&args, &settings.text);
    if args.re_enroll && !is_agent_data_dir(&machine.resolve_path(&data_dir))? {
        let message = format!(
            "directory `{}` contains files that do not belong to an agent; empty the directory manually",
            data_dir.display()
        );
        return Err(CliError::new(Exit::Refused, message).into());
    }
    let AgentInstallArgs {
        no_start,
        force,
        re_enroll,
        ..
    } = args;
    let options = plan::InstallOptions {
        settings,
        token,
        start: !no_start,
        force,
        re_enroll,
    };
    let plan = plan::plan_install(&paths, &options, &host)?;
    if args.selector.dry_run {
        return output::print(&describe::describe_plan(&plan));
    }
    let wait = args.wait;
    let agent = host.agent;
    let executor = PlanExecutor {
        machine: &machine,
        paths: &paths,
        wait,
        data_dir: &data_dir,
        agent,
    };
    let ready = executor.apply(&plan).await?;
    print_install_result(&paths, &plan, ready.as_ref(), format)
}

fn print_install_result(
    paths: &InstallPaths,
    plan: &InstallPlan,
    ready: Option<&ServiceReadyFile>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let unit = paths.unit();
    let changes = &plan.changes;
    let view = InstallOutput {
        unit: &unit,
        changes,
        agent: ready.map(|ready| ready.id.as_str()),
        group: ready.map(|ready| ready.group.as_str()),
        ready: ready.is_some(),
    };
    print_changes(changes);
    let message = match ready {
        Some(ServiceReadyFile { id, group, .. }) => format!(
            "Agent {id} is running in group {group}.\n  Config file: {}\n  Logs: journalctl -u {unit}\n  Status (from an admin machine): warren groups status {group}",
            paths.config().display()
        ),
        None => format!("Installed but not started. To start it, run: systemctl start {unit}"),
    };
    format.show_result(&view, message)
}

async fn uninstall(args: AgentUninstallArgs, format: OutputFormat) -> anyhow::Result<()> {
    let (machine, paths) = resolve_machine_and_paths(&args.selector)?;
    let settings = read_text(&machine, &paths.config())?.unwrap_or_default();
    let data_dir = settings::data_dir(&paths, &settings)?;
    let host = HostState::detect(&machine, &paths, &data_dir).await?;
    let options = uninstall_plan::UninstallOptions {
        leave: args.leave,
        purge: args.purge,
        is_agent_data_dir: is_agent_data_dir(&machine.resolve_path(&data_dir))?,
        data_dir: data_dir.clone(),
    };
    let plan = uninstall_plan::plan_uninstall(&paths, &options, &host)?;
    if args.selector.dry_run {
        return output::print(&describe::describe_plan(&plan));
    }
    let agent = host.agent.clone();
    let left = host.has_left || (args.leave && host.enrolled);
    let wait = std::time::Duration::ZERO;
    let data_dir = data_dir.as_path();
    PlanExecutor {
        machine: &machine,
        paths: &paths,
        wait,
        data_dir,
        agent: host.agent,
    }
    .apply(&plan)
    .await?;
    for change in &plan.changes {
        print_stderr(format_args!("  changed: {change}"));
    }
    let unit = paths.unit();
    let view = UninstallOutput {
        unit: &unit,
        changes: &plan.changes,
        agent: agent.as_deref(),
        left,
    };
    let message = match agent.as_deref().filter(|_| !left) {
        _ if plan.changes.is_empty() => format!("{unit} is not installed. No changes made."),
        Some(id) => format!(
            "Uninstalled. Agent {id} still belongs to its group. To remove it permanently, run `warren agents revoke {id}` from an admin machine."
        ),
        None => "Uninstalled.".to_owned(),
    };
    format.show_result(&view, message)
}

/// Returns the machine and the agent's paths. Except in a dry run, fails without root privileges or
/// systemd.
fn resolve_machine_and_paths(
    selector: &ServiceSelector,
) -> anyhow::Result<(Machine, InstallPaths)> {
    let paths = InstallPaths::agent(selector.instance.clone());
    let machine = Machine::new(selector.root.clone(), paths.user());
    if !selector.dry_run {
        machine.check_prerequisites()?;
    }
    Ok((machine, paths))
}

fn print_changes(changes: &[String]) {
    for change in changes {
        print_stderr(format_args!("  changed: {change}"));
    }
    if changes.is_empty() {
        print_stderr("  no changes");
    }
}

fn read_text(machine: &Machine, path: &Path) -> anyhow::Result<Option<String>> {
    let Some(file) = detect::read_file(&machine.resolve_path(path))? else {
        return Ok(None);
    };
    String::from_utf8(file.content)
        .map(Some)
        .with_context(|| format!("`{}` is not valid UTF-8", path.display()))
}

fn read_token(token: &RegistrationToken) -> anyhow::Result<String> {
    let text = token.read().with_context(|| match token.file() {
        Some(path) => format!("failed to read token file `{}`", path.display()),
        None => "failed to read the token".to_owned(),
    })?;
    if text.is_empty() || text.contains(char::is_whitespace) {
        return Err(CliError::usage(
            "invalid registration token: it is empty or contains whitespace",
        )
        .into());
    }
    Ok(text)
}

/// Returns whether `dir` holds only an agent's files, so that a mistyped path never deletes other
/// data.
fn is_agent_data_dir(dir: &Path) -> anyhow::Result<bool> {
    warren_agent::contains_only_agent_files(dir)
        .with_context(|| format!("failed to read `{}`", dir.display()))
}

fn warn_about_proxy_variable(args: &AgentInstallArgs, settings: &str) {
    let variable = ["HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"]
        .into_iter()
        .find(|name| std::env::var(name).is_ok_and(|value| !value.is_empty()));
    let is_configured =
        args.site.proxy.is_some() || settings.lines().any(|line| line.starts_with("proxy:"));
    if let Some(variable) = variable.filter(|_| !is_configured) {
        print_stderr(format_args!(
            "warning: the service does not inherit {variable}; pass --proxy if the agent needs a proxy to reach the gateway"
        ));
    }
}
