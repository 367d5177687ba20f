//! Applies an install or uninstall plan step by step.

use std::{fs, io, path::Path, time::Duration};

use anyhow::Context;
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use super::{
    found,
    machine::Machine,
    paths::{InstallPaths, LEFT_GROUP_MARKER},
    plan::{Plan, Step},
    show,
};
use crate::{
    exit::{Exit, Failure},
    output::talk,
};

const LOOK: Duration = Duration::from_millis(200);
/// How often to print the service's latest log line while waiting for it. A normal start takes less time.
const TELL_EVERY: Duration = Duration::from_secs(3);

/// Applies a plan to a machine.
#[derive(Debug)]
pub(super) struct Acting<'a> {
    pub(super) machine: &'a Machine,
    pub(super) paths: &'a InstallPaths,
    pub(super) wait: Duration,
    pub(super) data_dir: &'a Path,
    /// The agent's ID, if it is enrolled.
    pub(super) agent: Option<String>,
}

/// The ready file of a running agent or gateway.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct Serving {
    pub(super) id: String,
    /// Agents only.
    #[serde(default)]
    pub(super) group: String,
    /// Gateways only, like `ca` and `token`, which are file paths.
    #[serde(default)]
    pub(super) url: String,
    #[serde(default)]
    pub(super) ca: String,
    #[serde(default)]
    pub(super) token: String,
}

impl Acting<'_> {
    /// Applies each step in order. Returns the service's ready file if the plan waits for it.
    pub(super) async fn carry_out(&self, plan: &Plan) -> anyhow::Result<Option<Serving>> {
        let count = plan.steps.len();
        let mut serving = None;
        for (index, step) in plan.steps.iter().enumerate() {
            talk(format_args!("[{}/{count}] {}", index + 1, show::line(step)));
            match step {
                Step::AwaitReady => serving = Some(self.await_ready().await?),
                Step::CheckLeft => self.check_left().await?,
                step => self.one(step).await.with_context(|| {
                    format!(
                        "step {} of {count} failed: {} (fix the problem and rerun the command)",
                        index + 1,
                        show::line(step)
                    )
                })?,
            }
        }
        Ok(serving)
    }

    async fn one(&self, step: &Step) -> anyhow::Result<()> {
        let machine = self.machine;
        match step {
            Step::Folder { path, mode, owner } => machine.folder(path, *mode, *owner).await,
            Step::Write { path, mode, owner, content } => machine.write(path, *mode, *owner, content).await,
            Step::Note(path) => machine.note(path).await,
            Step::Remove(path) => Ok(machine.remove(path)?),
            Step::RemoveFolder(path) => Ok(machine.remove_folder(path)?),
            Step::RemoveIfEmpty(path) => match fs::remove_dir(machine.real(path)) {
                Err(error)
                    if !matches!(
                        error.kind(),
                        io::ErrorKind::NotFound | io::ErrorKind::DirectoryNotEmpty
                    ) =>
                {
                    Err(error.into())
                }
                _ => Ok(()),
            },
            Step::Run(words) => match machine.run(words).await {
                Err(error) if words.iter().any(|word| word == "restart") => {
                    Err(error.context(self.with_log("the service failed to start".to_owned()).await))
                }
                ended => ended,
            },
            Step::AwaitReady | Step::CheckLeft => unreachable!("wait steps are handled by the caller"),
        }
    }

    /// Waits for the service's ready file, printing log lines meanwhile.
    async fn await_ready(&self) -> anyhow::Result<Serving> {
        let unit = self.paths.unit();
        let path = self.machine.real(&self.paths.ready_file());
        let deadline = Instant::now() + self.wait;
        let (mut told, mut tell_at) = (String::new(), Instant::now() + TELL_EVERY);
        loop {
            if let Some(serving) = read_ready(&path)? {
                return Ok(serving);
            }
            let state = self.machine.state(&unit).await?;
            if state.is_failed() {
                let exit = match state.status {
                    Some(2) => Exit::Usage,
                    Some(3) => Exit::Refused,
                    _ => Exit::Failed,
                };
                let told = self.with_log(format!("{unit} exited and will not be restarted")).await;
                return Err(Failure::new(exit, told).into());
            }
            if Instant::now() > deadline {
                let told = format!(
                    "{unit} is installed but not ready after {}s; the service will keep retrying (see `systemctl status {unit}`)",
                    self.wait.as_secs_f64()
                );
                return Err(Failure::unreachable(self.with_log(told).await).into());
            }
            if Instant::now() > tell_at {
                tell_at = Instant::now() + TELL_EVERY;
                let lines = self.machine.log_of_start(&unit).await;
                if let Some(cure) = cure(&lines) {
                    let told = format!("{unit} is installed but cannot connect: {cure}");
                    return Err(Failure::new(Exit::Refused, told).into());
                }
                let newest = lines.last().cloned().unwrap_or_default();
                if !newest.is_empty() && newest != told {
                    talk(format_args!("      {newest}"));
                    told = newest;
                }
            }
            sleep(LOOK).await;
        }
    }

    /// Checks that the agent left its group. If it did not, restarts the agent and fails.
    async fn check_left(&self) -> anyhow::Result<()> {
        let left = found::read(&self.machine.real(&self.data_dir.join(LEFT_GROUP_MARKER)))?;
        if let (Some(left), Some(agent)) = (left, &self.agent)
            && left.content.trim_ascii() == agent.as_bytes()
        {
            return Ok(());
        }
        let unit = self.paths.unit();
        let told =
            self.with_log("the agent could not leave its group and is being restarted".to_owned()).await;
        self.machine.run(&["systemctl", "start", &unit]).await?;
        Err(Failure::new(Exit::Refused, told).into())
    }

    async fn with_log(&self, told: String) -> String {
        let unit = self.paths.unit();
        let lines = self.machine.log(&unit).await;
        if lines.is_empty() {
            return format!("{told}; see `journalctl -u {unit}`");
        }
        let lines: String = lines.iter().map(|line| format!("\n  {line}")).collect();
        format!("{told}; last log lines:{lines}")
    }
}

/// Returns a hint if the log shows an error that waiting cannot fix.
fn cure(lines: &[String]) -> Option<&'static str> {
    let says = |words| lines.iter().any(|line| line.contains(words));
    if says(warren_agent::REVOKED) {
        return Some(
            "this agent was revoked; to enroll it as a new agent, run `warren agent install --re-enroll --token @FILE`",
        );
    }
    says(warren_agent::NEEDS_CA).then_some(
        "the gateway's certificate is not trusted; rerun this command and pass the gateway's ca.pem with --ca",
    )
}

fn read_ready(path: &Path) -> anyhow::Result<Option<Serving>> {
    let Some(file) = found::read(path)? else { return Ok(None) };
    serde_json::from_slice(&file.content)
        .map(Some)
        .with_context(|| format!("failed to parse ready file `{}`", path.display()))
}
