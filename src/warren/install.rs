//! `warren agent install` and `uninstall`: manage an agent as a systemd service.
//!
//! The installer inspects the host, computes a plan without side effects, and then prints or applies the
//! plan.
//!
//! | Module | Purpose |
//! |---|---|
//! | `flags`, `egress` | Command-line flags, and the prompt for an egress allow list |
//! | `paths` | File, unit and user names of an installation |
//! | `settings` | Merges new settings into the existing config file |
//! | `detect` | Inspects the host |
//! | `plan`, `uninstall` | Compute the steps to install and to uninstall |
//! | `describe`, `apply` | Print a plan, or apply it through `machine` |
//! | `systemd_unit`, `launchd` | Render service definitions |
//! | `gateway` | The same commands for a gateway |
//! | `redact_args` | Removes secrets from the process's command line |

use std::path::Path;

use anyhow::Context;
use serde::Serialize;
use warren_agent::Token;

use crate::{
    exit::{Exit, Failure},
    output::{self, Format, talk},
};

mod act;
mod egress;
mod flags;
mod found;
mod gateway;
mod hide;
mod launchd;
mod leave;
mod machine;
mod paths;
mod plan;
mod settings;
mod show;
#[cfg(test)]
mod tests;
mod unit;

use act::{Acting, Serving};
use flags::{InstallArgs, Manager, UninstallArgs, WhichService};
use found::Found;
use machine::Machine;
use paths::InstallPaths;
use plan::Plan;

pub(crate) use flags::ServiceVerb;
pub(crate) use gateway::{GatewayVerb, run as run_gateway};
pub(crate) use hide::hide_secrets;

/// The JSON output of `agent install`.
#[derive(Debug, Serialize)]
struct Installed<'a> {
    unit: &'a str,
    changes: &'a [String],
    agent: Option<&'a str>,
    group: Option<&'a str>,
    ready: bool,
}

/// The JSON output of `agent uninstall`.
#[derive(Debug, Serialize)]
struct Uninstalled<'a> {
    unit: &'a str,
    changes: &'a [String],
    agent: Option<&'a str>,
    left: bool,
}

pub(crate) async fn run(verb: ServiceVerb, format: Format) -> anyhow::Result<()> {
    match verb {
        ServiceVerb::Install(args) => install(*args, format).await,
        ServiceVerb::Uninstall(args) => uninstall(args, format).await,
    }
}

async fn install(mut args: InstallArgs, format: Format) -> anyhow::Result<()> {
    let (machine, paths) = where_it_is(&args.which)?;
    let there = text_of(&machine, &paths.config())?;
    egress::prompt(&mut args, there.is_some())?;
    let settings = settings::settle(&paths, &args, there.as_deref())?;
    if args.manager == Some(Manager::Launchd) {
        return output::print(&launchd::sheet(&paths, &settings.text));
    }
    let token = args.site.token.clone().filter(|token| !token.is_empty()).map(Token::from);
    let token = token.map(|token| read_token(&token)).transpose()?;
    let data_dir = settings.data_dir.clone();
    let found = Found::gather(&machine, &paths, &data_dir).await?;
    tell_of_proxy(&args, &settings.text);
    if args.re_enroll && !is_agents(&machine.real(&data_dir))? {
        let told = format!(
            "directory `{}` contains files that do not belong to an agent; empty the directory manually",
            data_dir.display()
        );
        return Err(Failure::new(Exit::Refused, told).into());
    }
    let wish = plan::Wish { settings, token, start: !args.no_start, force: args.force, anew: args.re_enroll };
    let plan = plan::install(&paths, &wish, &found)?;
    if args.which.dry_run {
        return output::print(&show::whole(&plan));
    }
    let acting =
        Acting { machine: &machine, paths: &paths, wait: args.wait, data_dir: &data_dir, agent: found.agent };
    let serving = acting.carry_out(&plan).await?;
    told_installed(&paths, &plan, serving.as_ref(), format)
}

fn told_installed(
    paths: &InstallPaths,
    plan: &Plan,
    serving: Option<&Serving>,
    format: Format,
) -> anyhow::Result<()> {
    let unit = paths.unit();
    let changes = &plan.changes;
    let view = Installed {
        unit: &unit,
        changes,
        agent: serving.map(|serving| serving.id.as_str()),
        group: serving.map(|serving| serving.group.as_str()),
        ready: serving.is_some(),
    };
    for change in changes {
        talk(format_args!("  changed: {change}"));
    }
    if changes.is_empty() {
        talk("  no changes");
    }
    let told = match serving {
        Some(Serving { id, group, .. }) => format!(
            "Agent {id} is running in group {group}.\n  Config file: {}\n  Logs: journalctl -u {unit}\n  Status (from an admin machine): warren groups status {group}",
            paths.config().display()
        ),
        None => format!("Installed but not started. To start it, run: systemctl start {unit}"),
    };
    format.done(&view, told)
}

async fn uninstall(args: UninstallArgs, format: Format) -> anyhow::Result<()> {
    let (machine, paths) = where_it_is(&args.which)?;
    let settings = text_of(&machine, &paths.config())?.unwrap_or_default();
    let data_dir = settings::data_dir(&paths, &settings)?;
    let found = Found::gather(&machine, &paths, &data_dir).await?;
    let wish = leave::Wish {
        leave: args.leave,
        purge: args.purge,
        data_is_agents: is_agents(&machine.real(&data_dir))?,
        data_dir: data_dir.clone(),
    };
    let plan = leave::uninstall(&paths, &wish, &found)?;
    if args.which.dry_run {
        return output::print(&show::whole(&plan));
    }
    let agent = found.agent.clone();
    let left = found.has_left || (args.leave && found.enrolled);
    let acting = Acting {
        machine: &machine,
        paths: &paths,
        wait: std::time::Duration::ZERO,
        data_dir: &data_dir,
        agent: found.agent,
    };
    acting.carry_out(&plan).await?;
    for change in &plan.changes {
        talk(format_args!("  changed: {change}"));
    }
    let unit = paths.unit();
    let view = Uninstalled { unit: &unit, changes: &plan.changes, agent: agent.as_deref(), left };
    let told = match agent.as_deref().filter(|_| !left) {
        _ if plan.changes.is_empty() => format!("{unit} is not installed. No changes made."),
        Some(id) => format!(
            "Uninstalled. Agent {id} still belongs to its group. To remove it permanently, run `warren agents revoke {id}` from an admin machine."
        ),
        None => "Uninstalled.".to_owned(),
    };
    format.done(&view, told)
}

/// Returns the machine and the agent's paths. Except in a dry run, fails without root privileges or systemd.
fn where_it_is(which: &WhichService) -> anyhow::Result<(Machine, InstallPaths)> {
    let paths = InstallPaths::agent(which.instance.clone());
    let machine = Machine::new(which.root.clone(), paths.user());
    if !which.dry_run {
        machine.check()?;
    }
    Ok((machine, paths))
}

fn text_of(machine: &Machine, path: &Path) -> anyhow::Result<Option<String>> {
    let Some(file) = found::read(&machine.real(path))? else { return Ok(None) };
    String::from_utf8(file.content)
        .map(Some)
        .with_context(|| format!("`{}` is not valid UTF-8", path.display()))
}

fn read_token(token: &Token) -> anyhow::Result<String> {
    let text = token.read().with_context(|| match token.file() {
        Some(path) => format!("failed to read token file `{}`", path.display()),
        None => "failed to read the token".to_owned(),
    })?;
    if text.is_empty() || text.contains(char::is_whitespace) {
        return Err(Failure::usage("invalid registration token: it is empty or contains whitespace").into());
    }
    Ok(text)
}

/// Returns whether `dir` holds only an agent's files, so that a mistyped path never deletes other data.
fn is_agents(folder: &Path) -> anyhow::Result<bool> {
    warren_agent::is_agents(folder).with_context(|| format!("failed to read `{}`", folder.display()))
}

fn tell_of_proxy(args: &InstallArgs, settings: &str) {
    let variable = ["HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"]
        .into_iter()
        .find(|name| std::env::var(name).is_ok_and(|value| !value.is_empty()));
    let named = args.site.proxy.is_some() || settings.lines().any(|line| line.starts_with("proxy:"));
    if let Some(variable) = variable.filter(|_| !named) {
        talk(format_args!(
            "warning: the service does not inherit {variable}; pass --proxy if the agent needs a proxy to reach the gateway"
        ));
    }
}
