//! The demo's child processes, each with a data directory, a log and a ready file.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    fmt,
    fs::{self, OpenOptions},
    io,
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
};

use anyhow::Context;
use serde::de::DeserializeOwned;
use tokio::{
    process::{Child, Command},
    time::sleep,
};
use warren_core::timeouts;
use warren_terminal::{files::if_exists, ready_file};

#[cfg_attr(unix, path = "process/unix.rs")]
#[cfg_attr(windows, path = "process/windows.rs")]
mod system;

pub(super) use system::{kill_command, link_binary};

/// How many log lines are shown when a process exits unexpectedly.
const LOG_LINES: usize = 15;

/// The running `warren gateway` and `warren agent` processes, by name. They also exit if the demo
/// itself is killed, because their stdin closes.
#[derive(Debug)]
pub(super) struct ChildProcesses {
    directory: PathBuf,
    children: RefCell<BTreeMap<String, Child>>,
}

/// A process that exited without the demo killing it. Displays as an error message with the end of
/// its log.
#[derive(Debug)]
pub(super) struct ExitedProcess {
    pub(super) name: String,
    status: ExitStatus,
    log: String,
}

impl ChildProcesses {
    pub(super) fn new(directory: &Path) -> Self {
        Self {
            directory: directory.to_owned(),
            children: RefCell::default(),
        }
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Starts `warren ROLE ARGUMENTS` and returns its process ID.
    pub(super) fn spawn(&self, name: &str, role: &str, arguments: &[&str]) -> anyhow::Result<u32> {
        let log = self.file_path(name, "log");
        let ready_file = self.file_path(name, "ready");
        ready_file::remove(&ready_file)?;
        let log = (OpenOptions::new().create(true).append(true).open(&log))
            .with_context(|| format!("failed to open log file {}", log.display()))?;

        let mut command = Command::new(system::current_binary()?);
        // The user's own settings must not affect the demo's processes.
        let unprefixed = ["REGISTRATION_JWT", "NAME", "APP_HOST", "APP_PORT"];
        for (variable, _) in std::env::vars_os() {
            if variable.to_str().is_some_and(|name| {
                name.starts_with("WARREN_")
                    || name.starts_with("OTEL_")
                    || unprefixed.contains(&name)
            }) {
                command.env_remove(variable);
            }
        }

        command
            .arg(role)
            .args(["--data-dir".as_ref(), self.directory.join(name).as_os_str()])
            .args(["--ready-file".as_ref(), ready_file.as_os_str()])
            .args(["--metrics", "127.0.0.1:0", "--stop-with-stdin"])
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(log)
            .kill_on_drop(true);
        // Ctrl-C at the terminal must reach only the demo, which then stops its processes.
        system::use_new_process_group(&mut command);

        let child = command
            .spawn()
            .with_context(|| format!("failed to start {name}"))?;
        self.children.borrow_mut().insert(name.to_owned(), child);
        self.pid(name)
    }

    pub(super) fn pid(&self, name: &str) -> anyhow::Result<u32> {
        self.children
            .borrow()
            .get(name)
            .and_then(Child::id)
            .with_context(|| format!("{name} is not running"))
    }

    /// Waits for the process's ready file. Run this alongside [`Self::next_exit`], since it has no
    /// timeout.
    pub(super) async fn wait_ready<T: DeserializeOwned>(&self, name: &str) -> anyhow::Result<T> {
        let context = format!("failed to read the ready file for {name}");
        loop {
            match if_exists(fs::read(self.file_path(name, "ready"))) {
                Ok(Some(text)) => return serde_json::from_slice(&text).context(context),
                Ok(None) => sleep(timeouts::LOCAL_POLL).await,
                Err(error) => return Err(error).context(context),
            }
        }
    }

    /// Waits until a process exits that was not killed with [`Self::kill`]. Cancel safe.
    pub(super) async fn next_exit(&self) -> anyhow::Result<ExitedProcess> {
        loop {
            if let Some((name, status)) = self
                .take_exited_child()
                .context("failed to get the status of a child process")?
            {
                let log = fs::read_to_string(self.file_path(&name, "log")).unwrap_or_default();
                return Ok(ExitedProcess { name, status, log });
            }
            sleep(timeouts::LOCAL_POLL).await;
        }
    }

    /// Kills the process and waits until it has exited, so that its sockets are closed.
    pub(super) async fn kill(&self, name: &str) -> anyhow::Result<()> {
        let child = self.children.borrow_mut().remove(name);
        let mut child = child.with_context(|| format!("{name} is not running"))?;
        child
            .kill()
            .await
            .with_context(|| format!("failed to kill {name}"))
    }

    /// Kills all processes and waits until they have exited. Their data is about to be deleted, so
    /// a graceful shutdown would only keep the user waiting.
    pub(super) async fn kill_all(&self) {
        // An error means that the process has already exited.
        futures_util::future::join_all(self.children.take().values_mut().map(Child::kill)).await;
    }

    fn take_exited_child(&self) -> io::Result<Option<(String, ExitStatus)>> {
        let mut children = self.children.borrow_mut();
        for (name, child) in children.iter_mut() {
            if let Some(status) = child.try_wait()? {
                let name = name.clone();
                children.remove(&name);
                return Ok(Some((name, status)));
            }
        }
        Ok(None)
    }

    fn file_path(&self, name: &str, extension: &str) -> PathBuf {
        self.directory.join(format!("{name}.{extension}"))
    }
}

impl ExitedProcess {
    /// Whether the process was killed or shut down on request, as opposed to failing.
    pub(super) fn was_stopped_on_request(&self) -> bool {
        self.status.success() || system::was_killed(self.status)
    }
}

impl fmt::Display for ExitedProcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} exited unexpectedly ({})", self.name, self.status)?;
        let lines: Vec<_> = self.log.lines().rev().take(LOG_LINES).collect();
        if !lines.is_empty() {
            f.write_str("; last log lines:")?;
        }
        lines
            .iter()
            .rev()
            .try_for_each(|line| write!(f, "\n  {line}"))
    }
}
