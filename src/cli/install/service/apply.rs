//! Applies an install or uninstall plan step by step.

use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context;
use serde::Deserialize;
use tokio::time::{Instant, sleep};
use warren_agent_doctor::{BbrSupport, query_status};
use warren_fs::path_owner::{as_owner, as_parent_owner};
use warren_terminal::{
    exit::{CliError, Exit},
    files::if_exists,
    output::print_stderr,
    runtime::run_as_owner,
};

use super::{
    describe, detect,
    host_ops::Machine,
    paths::InstallPaths,
    plan::{InstallPlan, InstallStep},
    settings,
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often to print the service's latest log line while waiting for it. A normal start takes less
/// time.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// Inspects and changes one installation on a machine.
#[derive(Debug)]
pub(super) struct Installer {
    pub(super) machine: Machine,
    pub(super) paths: InstallPaths,
}

/// The ready file of a running agent or gateway.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct ServiceReadyFile {
    pub(super) id: String,
    /// The agent's group. Empty for a gateway.
    #[serde(default)]
    pub(super) group: String,
    /// The gateway's URL. Empty for an agent.
    #[serde(default)]
    pub(super) url: String,
    #[serde(default)]
    pub(super) ca: String,
    #[serde(default)]
    pub(super) token: String,
}

impl Installer {
    /// Except in a dry run, fails without root privileges or systemd.
    pub(super) fn new(
        paths: InstallPaths,
        root: Option<PathBuf>,
        is_dry_run: bool,
    ) -> Result<Self, CliError> {
        let machine = Machine::new(root, paths.user());
        if !is_dry_run {
            machine.check_prerequisites()?;
        }
        Ok(Self { machine, paths })
    }

    /// Returns the text of the installed config file, if there is one.
    pub(super) fn read_config(&self) -> anyhow::Result<Option<String>> {
        let path = self.paths.config();
        let Some(file) = detect::read_file(&self.machine.resolve_path(&path))? else {
            return Ok(None);
        };
        String::from_utf8(file.content)
            .map(Some)
            .with_context(|| format!("`{}` is not valid UTF-8", path.display()))
    }

    /// Returns the data directory of the installed service.
    pub(super) fn data_dir(&self) -> anyhow::Result<PathBuf> {
        settings::data_dir(&self.paths, &self.read_config()?.unwrap_or_default())
    }

    /// Applies each step in order, and prints the changes. Returns the service's ready file if the
    /// plan waits for it, which it does for up to `wait`.
    pub(super) async fn apply(
        &self,
        plan: &InstallPlan,
        wait: Duration,
    ) -> anyhow::Result<Option<ServiceReadyFile>> {
        let count = plan.steps.len();
        let mut ready = None;
        for (index, step) in plan.steps.iter().enumerate() {
            let number = index + 1;
            let line = describe::describe_step(step);
            print_stderr(format_args!("[{number}/{count}] {line}"));

            let applied = self.apply_step(step, wait, &mut ready).await;
            if step.is_check() {
                // Its error already says what to do.
                applied?;
            } else {
                applied.with_context(|| {
                    format!("step {number} of {count} failed: {line} (fix the problem and rerun the command)")
                })?;
            }
        }

        // Starting the service has loaded the kernel module, if that is possible.
        if ready.is_some()
            && let Some(advice) = BbrSupport::detect().advice()
        {
            print_stderr(format_args!(
                "note: BBR congestion control is not available, so packet loss will slow transfers; {advice}"
            ));
        }

        for change in &plan.changes {
            print_stderr(format_args!("  changed: {change}"));
        }
        Ok(ready)
    }

    /// Applies one step. [`InstallStep::AwaitReady`] waits for up to `wait`, and sets `ready`.
    async fn apply_step(
        &self,
        step: &InstallStep,
        wait: Duration,
        ready: &mut Option<ServiceReadyFile>,
    ) -> anyhow::Result<()> {
        let machine = &self.machine;
        match step {
            InstallStep::CreateDir { path, mode, owner } => {
                machine.create_dir(path, *mode, *owner).await
            }
            InstallStep::Write {
                path,
                mode,
                owner,
                content,
            } => machine.write_file(path, *mode, *owner, content).await,
            InstallStep::Touch(path) => machine.touch_as_service_user(path).await,
            InstallStep::BackUp { path, to } => machine.back_up(path, to).await,
            InstallStep::Remove(path) => {
                let path = machine.resolve_path(path);
                if_exists(as_parent_owner(path, |path| fs::remove_file(path)))?;
                Ok(())
            }
            InstallStep::RemoveDirAll(path) => {
                let path = machine.resolve_path(path);
                // Its owner can empty it, but may not be able to remove it from its parent.
                drop(as_owner(&path, || fs::remove_dir_all(&path)));
                if_exists(as_parent_owner(path, |path: &Path| {
                    fs::remove_dir(path).or_else(|_| fs::remove_dir_all(path))
                }))?;
                Ok(())
            }
            InstallStep::RemoveIfEmpty(path) => match fs::remove_dir(machine.resolve_path(path)) {
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::NotFound | ErrorKind::DirectoryNotEmpty
                    ) =>
                {
                    Ok(())
                }
                result => Ok(result?),
            },
            InstallStep::Run(argv) => machine.run(argv).await,
            InstallStep::Restart { unit } => {
                self.control_unit("restart", unit, "the service failed to start")
                    .await
            }
            InstallStep::Reload { unit } => {
                let message = "the service could not switch to the new binary or config";
                self.control_unit("reload", unit, message).await
            }
            InstallStep::AwaitReady => {
                *ready = Some(self.await_ready(wait).await?);
                Ok(())
            }
            InstallStep::VerifyLeftGroup { marker, agent } => {
                self.verify_left_group(marker, agent.as_deref()).await
            }
        }
    }

    /// Runs a `systemctl` command. If it fails, the error has `message` and the service's last log
    /// lines.
    async fn control_unit(&self, command: &str, unit: &str, message: &str) -> anyhow::Result<()> {
        match self.machine.run(&["systemctl", command, unit]).await {
            Ok(()) => Ok(()),
            Err(error) => Err(error.context(self.append_log_tail(message.to_owned()).await)),
        }
    }

    /// Waits for the service's ready file, printing log lines meanwhile.
    async fn await_ready(&self, wait: Duration) -> anyhow::Result<ServiceReadyFile> {
        let unit = self.paths.unit();
        let path = self.machine.resolve_path(&self.paths.ready_file());
        let deadline = Instant::now() + wait;
        let mut last_printed = None;
        let mut next_progress = Instant::now() + PROGRESS_INTERVAL;

        loop {
            if let Some(ready) = read_ready_file(&path)? {
                return Ok(ready);
            }

            let state = self.machine.unit_state(&unit).await?;
            if state.is_failed() {
                return Err(self.exit_error(&unit, state.exit_status).await.into());
            }

            if Instant::now() > deadline {
                let message = format!(
                    "{unit} is installed but not ready after {}s; the service will keep retrying (see `systemctl status {unit}`)",
                    wait.as_secs_f64()
                );
                let message = match self.describe_problems() {
                    Some(problems) => message + &problems,
                    None => self.append_log_tail(message).await,
                };
                return Err(CliError::unreachable(message).into());
            }

            if Instant::now() > next_progress {
                next_progress = Instant::now() + PROGRESS_INTERVAL;
                let lines = self.machine.journal_since_start(&unit).await;
                if let Some(hint) = permanent_failure_hint(&lines) {
                    let message = format!("{unit} is installed but cannot connect: {hint}");
                    return Err(CliError::refused(message).into());
                }

                if let Some(newest) = lines.last()
                    && !newest.is_empty()
                    && last_printed.as_ref() != Some(newest)
                {
                    print_stderr(format_args!("      {newest}"));
                    last_printed = Some(newest.clone());
                }
            }

            sleep(POLL_INTERVAL).await;
        }
    }

    /// Describes a service that has failed with the exit code `status`, which this command passes on.
    async fn exit_error(&self, unit: &str, status: Option<i32>) -> CliError {
        let exit = match status {
            Some(code) if code == Exit::Usage as i32 => Exit::Usage,
            Some(code) if code == Exit::Refused as i32 => Exit::Refused,
            _ => Exit::Failed,
        };
        let advice = match exit {
            Exit::Refused if !self.paths.is_gateway => {
                "ask the gateway's operator for a new install command"
            }
            _ => "to change a setting, install again with --force",
        };

        let message = format!("{unit} exited and will not be restarted ({advice})");
        CliError::new(exit, self.append_log_tail(message).await)
    }

    /// Checks that the agent left its group. If it did not, restarts the agent and fails.
    async fn verify_left_group(&self, marker: &Path, agent: Option<&str>) -> anyhow::Result<()> {
        let left = detect::read_file(&self.machine.resolve_path(marker))?;
        if let (Some(left), Some(agent)) = (left, agent)
            && left.content.trim_ascii() == agent.as_bytes()
        {
            return Ok(());
        }

        let unit = self.paths.unit();
        let message = "the agent could not leave its group and is being restarted";
        let message = self.append_log_tail(message.to_owned()).await;
        self.machine.run(&["systemctl", "start", &unit]).await?;
        Err(CliError::refused(message).into())
    }

    /// Returns the problems that the running agent reports, each on its own lines with its fix.
    fn describe_problems(&self) -> Option<String> {
        let data_dir = self.machine.resolve_path(&self.data_dir().ok()?);
        let status = run_as_owner(&data_dir, async || Ok(query_status(&data_dir, None).await?));

        let mut text = String::new();
        for problem in status.ok()?.problems {
            text += &format!("\n  {}\n  fix: {}", problem.describe(), problem.fix);
        }
        (!text.is_empty()).then_some(text)
    }

    async fn append_log_tail(&self, message: String) -> String {
        let unit = self.paths.unit();
        let lines = self.machine.journal_tail(&unit).await;
        if lines.is_empty() {
            return format!("{message}; see `journalctl -u {unit}`");
        }
        let lines: String = lines.iter().map(|line| format!("\n  {line}")).collect();
        format!("{message}; last log lines:{lines}")
    }
}

/// Returns a hint if the log shows an error that waiting cannot fix.
fn permanent_failure_hint(lines: &[String]) -> Option<&'static str> {
    const HINTS: [(&str, &str); 3] = [
        (
            warren_agent::REVOKED_MESSAGE,
            "this agent was revoked; to enroll it as a new agent, run a new install command with --re-enroll at its end, or `warren agent install --re-enroll --token @FILE`",
        ),
        (
            warren_agent::TLS_TERMINATED_MESSAGE,
            "a proxy or load balancer terminates TLS; exempt the gateway from TLS inspection, enable TLS passthrough, or rerun this command with a wss:// gateway URL",
        ),
        (
            warren_agent::UNTRUSTED_CA_HINT,
            "the gateway's certificate is not trusted; rerun this command and pass the gateway's ca.pem with --ca",
        ),
    ];

    HINTS
        .into_iter()
        .find(|(message, _)| lines.iter().any(|line| line.contains(*message)))
        .map(|(_, hint)| hint)
}

fn read_ready_file(path: &Path) -> anyhow::Result<Option<ServiceReadyFile>> {
    let Some(file) = detect::read_file(path)? else {
        return Ok(None);
    };
    serde_json::from_slice(&file.content)
        .map(Some)
        .with_context(|| format!("failed to parse ready file `{}`", path.display()))
}
