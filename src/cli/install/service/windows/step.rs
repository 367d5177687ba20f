//! Describes and applies installation steps on Windows. Every step is idempotent.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context;
use serde::Deserialize;
use tokio::{
    process::Command,
    time::{Instant, sleep, timeout},
};
use warren_terminal::{exit::CliError, files::if_exists, output::print_stderr};

use super::{
    manager,
    paths::{BINARY_PATH, InstallPaths},
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// The Windows ACL editor. The path is absolute so that no other program can be substituted.
const ICACLS: &str = r"C:\Windows\System32\icacls.exe";
/// Full access for SYSTEM and Administrators, by SID because the names are localized.
const ADMIN_GRANTS: [&str; 2] = ["*S-1-5-18:(OI)(CI)F", "*S-1-5-32-544:(OI)(CI)F"];
const LOG_LINES: usize = 12;

#[derive(Debug)]
pub(super) enum WindowsStep {
    Stop,
    CreateDir(PathBuf),
    /// Restricts a directory to the service account, SYSTEM and Administrators.
    RestrictAccess(PathBuf),
    Copy {
        from: PathBuf,
        to: PathBuf,
    },
    Write(PathBuf, Vec<u8>),
    Register,
    Start,
    AwaitReady,
    VerifyLeftGroup {
        marker: PathBuf,
        id: String,
    },
    Unregister,
    Remove(PathBuf),
    Rename {
        from: PathBuf,
        to: PathBuf,
    },
}

/// The ready file of a running agent.
#[derive(Debug, Deserialize)]
pub(super) struct WindowsReadyFile {
    pub(super) id: String,
    pub(super) group: String,
}

impl WindowsStep {
    pub(super) fn describe(&self, paths: &InstallPaths) -> String {
        let service = paths.service();
        match self {
            Self::Stop => format!("stop {service} if it is running"),
            Self::CreateDir(path) => format!("create {}", path.display()),
            Self::RestrictAccess(path) => {
                let account = paths.account();
                format!(
                    "restrict {} to {account}, SYSTEM and Administrators",
                    path.display()
                )
            }
            Self::Copy { from, to } => format!("copy {} to {}", from.display(), to.display()),
            Self::Write(path, _) => format!("write {}", path.display()),
            Self::Register => format!("register service {service} to run {BINARY_PATH}"),
            Self::Start => format!("start {service}"),
            Self::AwaitReady => "wait for the service to become ready".to_owned(),
            Self::VerifyLeftGroup { .. } => "verify that the agent has left its group".to_owned(),
            Self::Unregister => format!("remove service {service}"),
            Self::Remove(path) => format!("remove {}", path.display()),
            Self::Rename { from, to } => format!("rename {} to {}", from.display(), to.display()),
        }
    }
}

/// Applies installation steps.
#[derive(Debug)]
pub(super) struct WindowsStepExecutor<'a> {
    pub(super) paths: &'a InstallPaths,
    pub(super) wait: Duration,
}

impl WindowsStepExecutor<'_> {
    /// Applies each step in order. Returns the agent's ready file if a step waits for it.
    pub(super) async fn apply(
        &self,
        steps: &[WindowsStep],
    ) -> anyhow::Result<Option<WindowsReadyFile>> {
        let mut ready = None;
        for (index, step) in steps.iter().enumerate() {
            let line = step.describe(self.paths);
            print_stderr(format_args!("[{}/{}] {line}", index + 1, steps.len()));
            match step {
                WindowsStep::AwaitReady => ready = Some(self.await_ready().await?),
                step => self
                    .apply_step(step)
                    .await
                    .with_context(|| format!("step {} failed: {line}", index + 1))?,
            }
        }
        Ok(ready)
    }

    async fn apply_step(&self, step: &WindowsStep) -> anyhow::Result<()> {
        let paths = self.paths;
        match step {
            WindowsStep::Stop => manager::stop(paths).await,
            WindowsStep::CreateDir(path) => Ok(fs::create_dir_all(path)?),
            WindowsStep::RestrictAccess(path) => self.restrict_access(path).await,
            WindowsStep::Copy { from, to } => {
                fs::create_dir_all(to.parent().context("the path has no parent directory")?)?;
                fs::copy(from, to)?;
                Ok(())
            }
            WindowsStep::Write(path, content) => Ok(
                warren_identity::owner_only_file::write_private(path, content)?,
            ),
            WindowsStep::Register => manager::register(paths),
            WindowsStep::Start => {
                if_exists(fs::remove_file(paths.ready_file()))?;
                manager::start(paths)
            }
            WindowsStep::VerifyLeftGroup { marker, id } => self.verify_left_group(marker, id),
            WindowsStep::Unregister => manager::unregister(paths),
            WindowsStep::Remove(path) => {
                if_exists(fs::remove_file(path))?;
                Ok(())
            }
            WindowsStep::Rename { from, to } => Ok(fs::rename(from, to)?),
            WindowsStep::AwaitReady => unreachable!("wait steps are handled by the caller"),
        }
    }

    async fn restrict_access(&self, dir: &Path) -> anyhow::Result<()> {
        let service = format!("{}:(OI)(CI)M", self.paths.account());
        let mut command = Command::new(ICACLS);
        command
            .arg(dir)
            .args(["/inheritance:r", "/grant:r"])
            .args(ADMIN_GRANTS)
            .arg(service)
            .args(["/Q"]);

        let result = timeout(COMMAND_TIMEOUT, command.kill_on_drop(true).output()).await;
        let result = result
            .context("icacls timed out")?
            .context("failed to run icacls")?;

        let message = String::from_utf8_lossy(&result.stdout);
        anyhow::ensure!(
            result.status.success(),
            "icacls failed ({}): {}",
            result.status,
            message.trim()
        );
        Ok(())
    }

    /// Waits until the agent has written its ready file.
    async fn await_ready(&self) -> anyhow::Result<WindowsReadyFile> {
        let service = self.paths.service();
        let deadline = Instant::now() + self.wait;
        loop {
            let ready = if_exists(fs::read(self.paths.ready_file()));
            if let Some(text) = ready.context("failed to read the ready file")? {
                return serde_json::from_slice(&text).context("failed to parse the ready file");
            }

            if let Some(exit) = manager::permanent_exit_code(&manager::status(self.paths)?) {
                return Err(
                    CliError::new(exit, self.append_log_tail(format!("{service} exited"))).into(),
                );
            }

            if Instant::now() > deadline {
                let message = format!(
                    "{service} is not ready after {}s but will keep retrying",
                    self.wait.as_secs_f64()
                );
                return Err(CliError::unreachable(self.append_log_tail(message)).into());
            }

            sleep(POLL_INTERVAL).await;
        }
    }

    /// Checks that the agent left its group. If it did not, restarts the agent and fails.
    fn verify_left_group(&self, marker: &Path, id: &str) -> anyhow::Result<()> {
        if fs::read_to_string(marker).is_ok_and(|text| text.trim() == id) {
            return Ok(());
        }
        let message = self.append_log_tail(
            "the agent could not leave its group and is being restarted".to_owned(),
        );
        manager::start(self.paths)?;
        Err(CliError::refused(message).into())
    }

    fn append_log_tail(&self, message: String) -> String {
        let log = self.paths.log();
        let text = fs::read_to_string(&log).unwrap_or_default();
        let lines: Vec<&str> = text.lines().rev().take(LOG_LINES).collect();
        let lines: String = lines
            .iter()
            .rev()
            .map(|line| format!("\n  {line}"))
            .collect();
        format!("{message}; last lines of {}:{lines}", log.display())
    }
}
