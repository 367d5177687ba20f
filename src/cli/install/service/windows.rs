//! `warren agent install` and `uninstall` on Windows: manage an agent as a Windows service.
//!
//! | Module | Purpose |
//! |---|---|
//! | `flags`, `egress`, `settings`, `existing_agent` | Shared with the Unix installer |
//! | `paths` | File and service names of an installation |
//! | `step` | Describes and applies installation steps |
//! | `manager` | Calls the Service Control Manager |

use std::path::{Path, PathBuf};

use anyhow::Context;
use serde::Serialize;
use warren_agent::LEAVE_REQUEST_FILE;
use warren_agent_config::RegistrationToken;
use warren_terminal::{
    exit::CliError,
    files::if_exists,
    output::{self, OutputFormat, print_stderr},
};

mod egress;
mod existing_agent;
mod flags;
#[path = "windows/manager.rs"]
mod manager;
#[path = "windows/paths.rs"]
mod paths;
mod settings;
#[path = "windows/step.rs"]
mod step;

use crate::secret_flags::SecretFlags;
use existing_agent::AgentIdFile;
use flags::{AgentInstallArgs, AgentUninstallArgs, ServiceSelector};
use paths::{BINARY_PATH, InstallPaths, STATE_DIR};
use settings::MergedSettings;
use step::{WindowsStep, WindowsStepExecutor};

pub use flags::AgentServiceCommand;

/// The file in the data directory that an agent writes when it has left its group.
const LEFT_GROUP_MARKER: &str = "left-group";

/// The JSON output of `agent install` and `agent uninstall`.
#[derive(Debug, Serialize)]
struct WindowsInstallOutput {
    service: String,
    agent: Option<String>,
    group: Option<String>,
}

/// Does nothing: on Windows, only the same user and administrators can read a process's command
/// line.
pub fn hide_secrets(_: SecretFlags) -> anyhow::Result<()> {
    Ok(())
}

pub async fn run(command: AgentServiceCommand, format: OutputFormat) -> anyhow::Result<()> {
    match command {
        AgentServiceCommand::Install(args) => install(*args, format).await,
        AgentServiceCommand::Uninstall(args) => uninstall(args, format).await,
    }
}

async fn install(mut args: AgentInstallArgs, format: OutputFormat) -> anyhow::Result<()> {
    let paths = resolve_paths(&args.selector)?;
    let existing = read_text(&paths.config())?;
    egress::require_choice(&mut args, existing.as_deref())?;
    let settings = settings::merge_settings(&paths, &args, existing.as_deref())?;
    if args.re_enroll {
        let message = "--re-enroll is not supported on Windows; run `warren agent uninstall --purge`, then install again";
        return Err(CliError::usage(message).into());
    }

    let token = args.site.token.clone().filter(|token| !token.is_empty());
    let token = token
        .map(|token| RegistrationToken::from(token).read())
        .transpose();
    let token = token.context("failed to read the token")?;

    let enrolled = match read_agent_ids(&settings.data_dir)? {
        Some(ids) if !settings.data_dir.join(LEFT_GROUP_MARKER).exists() => Some(ids),
        _ => None,
    };
    existing_agent::check_token_group(token.as_deref(), enrolled.map(|ids| ids.group))?;

    let installed_key = read_text(&paths.site_key())?;
    let new_key = settings.site_key.as_deref().map(String::as_str);
    let replaces_key =
        existing_agent::replaces_site_key(new_key, installed_key.as_deref().map(str::as_bytes));
    if !args.force {
        if replaces_key {
            return Err(existing_agent::site_key_conflict().into());
        }
        check_conflicts(&settings)?;
    }

    let mut steps = registration_steps(&settings.data_dir)?;
    steps.extend(settings.ca.map(|ca| WindowsStep::Write(paths.ca(), ca)));
    if replaces_key {
        steps.push(move_to_backup(paths.site_key()));
    }
    if let Some(key) = settings.site_key {
        steps.push(WindowsStep::Write(
            paths.site_key(),
            key.as_bytes().to_vec(),
        ));
    }
    steps.extend(token.map(|text| WindowsStep::Write(paths.token(), text.into_bytes())));
    steps.push(WindowsStep::Write(
        paths.config(),
        settings.text.into_bytes(),
    ));

    if !args.no_start {
        steps.extend([
            WindowsStep::Start,
            WindowsStep::AwaitReady,
            WindowsStep::Remove(paths.token()),
        ]);
    }

    if args.selector.dry_run {
        return print_dry_run(&steps, &paths);
    }

    let ready = WindowsStepExecutor {
        paths: &paths,
        wait: args.wait,
    }
    .apply(&steps)
    .await?;

    let message = match &ready {
        Some(ready) => format!("Agent {} is running in group {}.", ready.id, ready.group),
        None => format!(
            "Installed but not started. To start it, run: net start {}",
            paths.service()
        ),
    };
    let (agent, group) = ready.map(|ready| (ready.id, ready.group)).unzip();
    format.show_result(
        &WindowsInstallOutput {
            service: paths.service(),
            agent,
            group,
        },
        message,
    )
}

/// Fails if the installation would overwrite an installed setting.
fn check_conflicts(settings: &MergedSettings) -> Result<(), CliError> {
    if settings.conflicts.is_empty() {
        return Ok(());
    }

    Err(CliError::refused(format!(
        "an agent is already installed with different settings ({}); use --force to install anyway",
        settings.conflicts.join("; ")
    )))
}

/// Returns the steps that install the binary, register the service and prepare its directories.
fn registration_steps(data_dir: &Path) -> anyhow::Result<Vec<WindowsStep>> {
    let mut steps = vec![
        WindowsStep::Stop,
        WindowsStep::CreateDir(STATE_DIR.into()),
        WindowsStep::CreateDir(data_dir.to_owned()),
    ];

    let current_exe = std::env::current_exe().context("failed to locate the warren binary")?;
    if current_exe != Path::new(BINARY_PATH) {
        steps.push(WindowsStep::Copy {
            from: current_exe,
            to: BINARY_PATH.into(),
        });
    }

    // Registration creates the service account. Restrict the directories before writing any secret.
    steps.push(WindowsStep::Register);
    steps.extend([STATE_DIR.into(), data_dir.to_owned()].map(WindowsStep::RestrictAccess));
    Ok(steps)
}

async fn uninstall(args: AgentUninstallArgs, format: OutputFormat) -> anyhow::Result<()> {
    let paths = resolve_paths(&args.selector)?;
    let settings = read_text(&paths.config())?.unwrap_or_default();
    let data_dir = settings::data_dir(&paths, &settings)?;
    let agent = read_agent_ids(&data_dir)?.map(|ids| ids.agent);

    let steps = uninstall_steps(&args, &paths, data_dir, agent.as_deref())?;
    if args.selector.dry_run {
        return print_dry_run(&steps, &paths);
    }

    WindowsStepExecutor {
        paths: &paths,
        wait: std::time::Duration::ZERO,
    }
    .apply(&steps)
    .await?;

    let message = match agent.as_deref() {
        Some(id) if !args.leave => format!(
            "Uninstalled. Agent {id} still belongs to its group. To remove it permanently, run `warren agents revoke {id}` from an admin machine."
        ),
        _ => "Uninstalled.".to_owned(),
    };
    format.show_result(
        &WindowsInstallOutput {
            service: paths.service(),
            agent,
            group: None,
        },
        message,
    )
}

/// Returns the steps that remove the service. `agent` is the agent's ID, if it is enrolled.
fn uninstall_steps(
    args: &AgentUninstallArgs,
    paths: &InstallPaths,
    data_dir: PathBuf,
    agent: Option<&str>,
) -> anyhow::Result<Vec<WindowsStep>> {
    let mut steps = Vec::new();
    if args.leave
        && let Some(id) = agent
    {
        steps.extend([
            WindowsStep::Write(data_dir.join(LEAVE_REQUEST_FILE), Vec::new()),
            WindowsStep::Stop,
            WindowsStep::VerifyLeftGroup {
                marker: data_dir.join(LEFT_GROUP_MARKER),
                id: id.to_owned(),
            },
        ]);
    }

    steps.extend([
        WindowsStep::Stop,
        WindowsStep::Unregister,
        WindowsStep::Remove(paths.ready_file()),
    ]);

    if args.purge {
        anyhow::ensure!(
            warren_agent::contains_only_agent_files(&data_dir)?,
            "`{}` contains files that do not belong to an agent",
            data_dir.display()
        );
        let kept = [data_dir, paths.site_key(), paths.config()];
        steps.extend(
            kept.into_iter()
                .filter(|path| path.exists())
                .map(move_to_backup),
        );
        steps.extend(paths.files().map(WindowsStep::Remove));
    }
    Ok(steps)
}

fn read_agent_ids(data_dir: &Path) -> anyhow::Result<Option<AgentIdFile>> {
    Ok(read_text(&data_dir.join("agent.json"))?.and_then(|text| serde_json::from_str(&text).ok()))
}

/// Returns the step that renames `path` within its directory, where it keeps its access control
/// list.
fn move_to_backup(path: PathBuf) -> WindowsStep {
    let to = path.with_added_extension(format!("{}.bak", existing_agent::backup_timestamp()));
    WindowsStep::Rename { from: path, to }
}

fn resolve_paths(selector: &ServiceSelector) -> anyhow::Result<InstallPaths> {
    if selector.root.is_some() {
        return Err(CliError::usage("--root is not supported on Windows").into());
    }
    Ok(InstallPaths {
        instance: selector.instance.clone(),
    })
}

fn print_dry_run(steps: &[WindowsStep], paths: &InstallPaths) -> anyhow::Result<()> {
    for step in steps {
        output::print(&step.describe(paths))?;
    }
    print_stderr(format_args!("Dry run: no changes made."));
    Ok(())
}

fn read_text(path: &Path) -> anyhow::Result<Option<String>> {
    if_exists(warren_fs::text_file::read(path))
        .with_context(|| format!("failed to read `{}`", path.display()))
}
