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
//! | `shell_proxy` | Offers the shell's proxy if the gateway is reachable only through it |
//! | `detect` | Inspects the host |
//! | `existing_agent` | Refuses a command that is meant for another agent |
//! | `plan`, `uninstall` | Compute the steps to install and to uninstall |
//! | `describe`, `apply` | Print a plan, or apply it through `machine` |
//! | `systemd_unit` | Renders the unit file |
//! | `gateway` | The same commands for a gateway |
//! | `hide_argv_secrets` | Removes secrets from the process's command line |

#![allow(clippy::disallowed_methods, reason = "one-shot command")]

use std::{path::Path, time::Duration};

use anyhow::Context;
use serde::Serialize;
use warren_agent_config::RegistrationToken;
use warren_terminal::{
    exit::CliError,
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
mod paths;
mod plan;
mod settings;
mod shell_proxy;
mod systemd_unit;
#[cfg(test)]
mod tests;
mod uninstall_plan;

pub use flags::AgentServiceCommand;
pub use gateway::{GatewayServiceCommand, run as run_gateway};
pub use hide_argv_secrets::hide_secrets;

use apply::{Installer, ServiceReadyFile};
use detect::HostState;
use flags::{AgentInstallArgs, AgentUninstallArgs, ServiceSelector};
use paths::InstallPaths;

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

pub async fn run(command: AgentServiceCommand, format: OutputFormat) -> anyhow::Result<()> {
    match command {
        AgentServiceCommand::Install(args) => install(*args, format).await,
        AgentServiceCommand::Uninstall(args) => uninstall(args, format).await,
    }
}

async fn install(mut args: AgentInstallArgs, format: OutputFormat) -> anyhow::Result<()> {
    let installer = agent_installer(&args.selector)?;
    let Installer { machine, paths } = &installer;

    let existing = installer.read_config()?;
    egress::require_choice(&mut args, existing.as_deref())?;
    let mut settings = settings::merge_settings(paths, &args, existing.as_deref())?;
    egress::refuse_replacement(&args, existing.as_deref())?;

    let token = match &args.site.token {
        Some(token) if !token.is_empty() => {
            Some(read_token(&RegistrationToken::from(token.clone()))?)
        }
        _ => None,
    };
    let host = HostState::detect(machine, paths, &settings.data_dir).await?;

    // An agent that is ready has a route that works.
    if !host.ready
        && !args.selector.dry_run
        && let Some(url) = shell_proxy::offer(&settings.text, &paths.unit()).await?
    {
        args.site.proxy = Some(url);
        settings = settings::merge_settings(paths, &args, existing.as_deref())?;
    }

    let data_dir = &settings.data_dir;
    if args.re_enroll && !is_agent_data_dir(&machine.resolve_path(data_dir))? {
        let message = format!(
            "directory `{}` contains files that do not belong to an agent; empty the directory manually",
            data_dir.display()
        );
        return Err(CliError::refused(message).into());
    }

    let options = plan::InstallOptions {
        settings,
        token,
        start: !args.no_start,
        force: args.force,
        re_enroll: args.re_enroll,
    };
    let plan = plan::plan_install(paths, &options, &host)?;
    if args.selector.dry_run {
        return output::print(&describe::describe_plan(&plan));
    }

    let ready = installer.apply(&plan, args.wait).await?;
    print_install_result(paths, &plan.changes, ready.as_ref(), format)
}

fn print_install_result(
    paths: &InstallPaths,
    changes: &[String],
    ready: Option<&ServiceReadyFile>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let unit = paths.unit();
    let view = InstallOutput {
        unit: &unit,
        changes,
        agent: ready.map(|ready| ready.id.as_str()),
        group: ready.map(|ready| ready.group.as_str()),
        ready: ready.is_some(),
    };

    if changes.is_empty() {
        print_stderr("  no changes");
    }
    let message = match ready {
        Some(ServiceReadyFile { id, group, .. }) => format!(
            "Agent {id} is running in group {group}.\n  Status: sudo warren agent status{}\n  Config file: {}\n  Logs: journalctl -u {unit}",
            paths.instance_flag(),
            paths.config().display()
        ),
        None => format!("Installed but not started. To start it, run: systemctl start {unit}"),
    };
    format.show_result(&view, message)
}

async fn uninstall(args: AgentUninstallArgs, format: OutputFormat) -> anyhow::Result<()> {
    let installer = agent_installer(&args.selector)?;
    let Installer { machine, paths } = &installer;
    let data_dir = installer.data_dir()?;
    let host = HostState::detect(machine, paths, &data_dir).await?;

    let options = uninstall_plan::UninstallOptions {
        leave: args.leave,
        purge: args.purge,
        is_agent_data_dir: is_agent_data_dir(&machine.resolve_path(&data_dir))?,
        data_dir,
    };
    let plan = uninstall_plan::plan_uninstall(paths, &options, &host)?;
    if args.selector.dry_run {
        return output::print(&describe::describe_plan(&plan));
    }

    installer.apply(&plan, Duration::ZERO).await?;
    let agent = host.enrollment.agent();
    let left = host.enrollment.has_left() || (args.leave && host.enrollment.is_enrolled());
    let unit = paths.unit();
    let view = UninstallOutput {
        unit: &unit,
        changes: &plan.changes,
        agent,
        left,
    };

    let message = match agent {
        _ if plan.changes.is_empty() => format!("{unit} is not installed. No changes made."),
        Some(id) if !left => format!(
            "Uninstalled. Agent {id} still belongs to its group. To remove it permanently, run `warren agents revoke {id}` from an admin machine."
        ),
        _ => "Uninstalled.".to_owned(),
    };
    format.show_result(&view, message)
}

fn agent_installer(selector: &ServiceSelector) -> Result<Installer, CliError> {
    let paths = InstallPaths::agent(selector.instance.clone());
    Installer::new(paths, selector.root.clone(), selector.dry_run)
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
    warren_fs::path_owner::as_owner(dir, || warren_agent::contains_only_agent_files(dir))
        .with_context(|| format!("failed to read `{}`", dir.display()))
}
