//! Describes and applies installation steps on Windows. Every step is idempotent.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context;
use serde::Deserialize;
use tokio::{
    process::Command,
    time::{Instant, sleep, timeout},
};

use super::{
    manager,
    place::{PROGRAM, Place},
};
use crate::{
    exit::{Exit, Failure},
    output::talk,
};

const LOOK: Duration = Duration::from_millis(200);
const COMMAND_WITHIN: Duration = Duration::from_secs(30);
/// The Windows ACL editor. The path is absolute so that no other program can be substituted.
const ICACLS: &str = r"C:\Windows\System32\icacls.exe";
/// Full access for SYSTEM and Administrators, by SID because the names are localized.
const OWNERS: [&str; 2] = ["*S-1-5-18:(OI)(CI)F", "*S-1-5-32-544:(OI)(CI)F"];
const LOG_LINES: usize = 12;

#[derive(Debug)]
pub(super) enum Step {
    Stop,
    Folder(PathBuf),
    /// Restricts a directory to the service account, SYSTEM and Administrators.
    Protect(PathBuf),
    Copy {
        from: PathBuf,
        to: PathBuf,
    },
    Write(PathBuf, Vec<u8>),
    Register,
    Start,
    AwaitReady,
    CheckLeft {
        note: PathBuf,
        id: String,
    },
    Unregister,
    Remove(PathBuf),
    /// Removes a data directory if it holds only an agent's files.
    RemoveAgents(PathBuf),
}

/// The ready file of a running agent.
#[derive(Debug, Deserialize)]
pub(super) struct Serving {
    pub(super) id: String,
    pub(super) group: String,
}

impl Step {
    pub(super) fn line(&self, place: &Place) -> String {
        let service = place.service();
        match self {
            Self::Stop => format!("stop {service} if it is running"),
            Self::Folder(path) => format!("create {}", path.display()),
            Self::Protect(path) => {
                let account = place.account();
                format!("restrict {} to {account}, SYSTEM and Administrators", path.display())
            }
            Self::Copy { from, to } => format!("copy {} to {}", from.display(), to.display()),
            Self::Write(path, _) => format!("write {}", path.display()),
            Self::Register => format!("register service {service} to run {PROGRAM}"),
            Self::Start => format!("start {service}"),
            Self::AwaitReady => "wait for the service to become ready".to_owned(),
            Self::CheckLeft { .. } => "verify that the agent has left its group".to_owned(),
            Self::Unregister => format!("remove service {service}"),
            Self::Remove(path) | Self::RemoveAgents(path) => format!("remove {}", path.display()),
        }
    }
}

/// Applies installation steps.
#[derive(Debug)]
pub(super) struct Acting<'a> {
    pub(super) place: &'a Place,
    pub(super) wait: Duration,
}

impl Acting<'_> {
    /// Applies each step in order. Returns the agent's ready file if a step waits for it.
    pub(super) async fn carry_out(&self, steps: &[Step]) -> anyhow::Result<Option<Serving>> {
        let mut serving = None;
        for (index, step) in steps.iter().enumerate() {
            let line = step.line(self.place);
            talk(format_args!("[{}/{}] {line}", index + 1, steps.len()));
            match step {
                Step::AwaitReady => serving = Some(self.await_ready().await?),
                step => self.one(step).await.with_context(|| format!("step {} failed: {line}", index + 1))?,
            }
        }
        Ok(serving)
    }

    async fn one(&self, step: &Step) -> anyhow::Result<()> {
        let place = self.place;
        match step {
            Step::Stop => manager::stop(place).await,
            Step::Folder(path) => Ok(fs::create_dir_all(path)?),
            Step::Protect(path) => self.protect(path).await,
            Step::Copy { from, to } => {
                fs::create_dir_all(to.parent().context("the path has no parent directory")?)?;
                fs::copy(from, to)?;
                Ok(())
            }
            Step::Write(path, content) => Ok(warren_identity::keyfile::write_private(path, content)?),
            Step::Register => manager::register(place),
            Step::Start => {
                gone(fs::remove_file(place.ready_file()))?;
                manager::start(place)
            }
            Step::CheckLeft { note, id } => self.check_left(note, id),
            Step::Unregister => manager::unregister(place),
            Step::Remove(path) => Ok(gone(fs::remove_file(path))?),
            Step::RemoveAgents(path) => remove_agents(path),
            Step::AwaitReady => unreachable!("wait steps are handled by the caller"),
        }
    }

    async fn protect(&self, folder: &Path) -> anyhow::Result<()> {
        let service = format!("{}:(OI)(CI)M", self.place.account());
        let mut command = Command::new(ICACLS);
        command.arg(folder).args(["/inheritance:r", "/grant:r"]).args(OWNERS).arg(service).args(["/Q"]);
        let said = timeout(COMMAND_WITHIN, command.kill_on_drop(true).output()).await;
        let said = said.context("icacls timed out")?.context("failed to run icacls")?;
        let told = String::from_utf8_lossy(&said.stdout);
        anyhow::ensure!(said.status.success(), "icacls failed ({}): {}", said.status, told.trim());
        Ok(())
    }

    /// Waits until the agent has written its ready file.
    async fn await_ready(&self) -> anyhow::Result<Serving> {
        let service = self.place.service();
        let deadline = Instant::now() + self.wait;
        loop {
            match fs::read(self.place.ready_file()) {
                Ok(text) => return serde_json::from_slice(&text).context("failed to parse the ready file"),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error).context("failed to read the ready file"),
            }
            if let Some(exit) = manager::gave_up(&manager::status(self.place)?) {
                return Err(Failure::new(exit, self.with_log(format!("{service} exited"))).into());
            }
            if Instant::now() > deadline {
                let told = format!(
                    "{service} is not ready after {}s but will keep retrying",
                    self.wait.as_secs_f64()
                );
                return Err(Failure::unreachable(self.with_log(told)).into());
            }
            sleep(LOOK).await;
        }
    }

    /// Checks that the agent left its group. If it did not, restarts the agent and fails.
    fn check_left(&self, note: &Path, id: &str) -> anyhow::Result<()> {
        if fs::read_to_string(note).is_ok_and(|text| text.trim() == id) {
            return Ok(());
        }
        let told = self.with_log("the agent could not leave its group and is being restarted".to_owned());
        manager::start(self.place)?;
        Err(Failure::new(Exit::Refused, told).into())
    }

    fn with_log(&self, told: String) -> String {
        let log = self.place.log();
        let text = fs::read_to_string(&log).unwrap_or_default();
        let lines: Vec<&str> = text.lines().rev().take(LOG_LINES).collect();
        let lines: String = lines.iter().rev().map(|line| format!("\n  {line}")).collect();
        format!("{told}; last lines of {}:{lines}", log.display())
    }
}

/// Removes `dir` only if it holds nothing but an agent's files, so that a mistyped path never deletes other
/// data.
fn remove_agents(folder: &Path) -> anyhow::Result<()> {
    anyhow::ensure!(
        warren_agent::is_agents(folder)?,
        "the directory contains files that do not belong to an agent"
    );
    Ok(gone(fs::remove_dir_all(folder))?)
}

fn gone(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
