//! Child processes: the tunnels under test and the benchmark's own helpers. Dropping a handle kills
//! the process and its descendants.

use std::{
    env,
    fs::{self, File},
    io::{BufRead, BufReader, Read, Write},
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{ChildStdout, Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde_json::Value;
use warren_testkit::{ChildGuard, wait::sleep};

use crate::SESSIONS_OPEN_LINE;

/// Number of bytes from the end of a log to include in an error message.
const LOG_TAIL_BYTES: usize = 400;
/// The pause between two checks of a child.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A program that runs until its handle is dropped.
#[derive(Debug)]
pub(crate) struct ChildProcess {
    name: String,
    process: ChildGuard,
    log: PathBuf,
}

impl ChildProcess {
    /// Starts the program and redirects its output to `dir`/`name`.log.
    pub(crate) fn start(name: &str, command: &mut Command, dir: &Path) -> Result<Self> {
        let log = dir.join(format!("{name}.log"));
        let output = File::create(&log).with_context(|| format!("creating {}", log.display()))?;
        command
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output);
        let process = ChildGuard::spawn(command).with_context(|| format!("starting {name}"))?;
        Ok(Self {
            name: name.to_owned(),
            process,
            log,
        })
    }

    pub(crate) fn id(&self) -> u32 {
        self.process.id()
    }

    /// Returns an error with the tail of the log if the process has exited.
    pub(crate) fn ensure_running(&mut self) -> Result<()> {
        match self.process.try_wait()? {
            None => Ok(()),
            Some(status) => bail!(
                "{} exited with {status}: {}",
                self.name,
                log_tail(&self.log)
            ),
        }
    }
}

/// A `bench target` process. It exits when its stdin closes, so it never outlives the benchmark.
#[derive(Debug)]
pub(crate) struct HelperProcess {
    _process: ChildGuard,
    pub(crate) address: SocketAddr,
}

impl HelperProcess {
    pub(crate) fn start(args: &[String]) -> Result<Self> {
        let mut process = ChildGuard::spawn(bench_command()?.args(args))
            .with_context(|| format!("starting bench {args:?}"))?;
        let mut line = String::new();
        let stdout = process.stdout.take().context("the helper has no stdout")?;
        BufReader::new(stdout).read_line(&mut line)?;
        let address = line
            .trim()
            .parse()
            .with_context(|| format!("bench {args:?} did not print its address"))?;
        Ok(Self {
            _process: process,
            address,
        })
    }
}

/// Runs `bench load …` with a timeout and parses the JSON object that it prints.
pub(crate) fn run_load(args: &[String], timeout: Duration) -> Result<Value> {
    LoadProcess::start(args, timeout)?.wait_for_result()
}

/// A running `bench load` process.
#[derive(Debug)]
pub(crate) struct LoadProcess {
    process: ChildGuard,

    stdout: BufReader<ChildStdout>,
    stderr_file: tempfile::NamedTempFile,
    deadline: Instant,
}

impl LoadProcess {
    pub(crate) fn start(args: &[String], timeout: Duration) -> Result<Self> {
        let stderr_file = tempfile::NamedTempFile::new()?;
        let mut process = ChildGuard::spawn(
            bench_command()?
                .arg("load")
                .args(args)
                .stderr(stderr_file.reopen()?),
        )?;
        let stdout = BufReader::new(process.stdout.take().context("the load has no stdout")?);
        Ok(Self {
            process,
            stdout,
            stderr_file,
            deadline: Instant::now() + timeout,
        })
    }

    /// Waits until the idle load has opened all of its sessions.
    pub(crate) fn wait_until_open(&mut self) -> Result<()> {
        // No timeout is needed: the load times out each of its own steps, so we get either the line
        // or EOF.
        let mut line = String::new();
        self.stdout.read_line(&mut line)?;
        ensure!(
            line.trim() == SESSIONS_OPEN_LINE,
            "failed to open the idle sessions: {}",
            log_tail(self.stderr_file.path())
        );
        Ok(())
    }

    /// Tells the idle load to verify its sessions and exit.
    pub(crate) fn release(&mut self) -> Result<()> {
        self.process
            .stdin
            .take()
            .context("the load was already released")?
            .write_all(b"\n")?;
        Ok(())
    }

    pub(crate) fn wait_for_result(mut self) -> Result<Value> {
        // The output fits in the pipe buffer, so it is safe to wait for the exit before reading.
        while self.process.try_wait()?.is_none() {
            ensure!(Instant::now() < self.deadline, "the load timed out");
            sleep(POLL_INTERVAL);
        }
        let mut output = String::new();
        self.stdout.read_to_string(&mut output)?;
        serde_json::from_str(&output).map_err(|_| anyhow!("{}", log_tail(self.stderr_file.path())))
    }
}

fn bench_command() -> Result<Command> {
    let mut command =
        Command::new(env::current_exe().context("failed to locate the bench executable")?);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    Ok(command)
}

/// The end of a log, for an error message.
fn log_tail(log: &Path) -> String {
    let text = fs::read_to_string(log).unwrap_or_default();
    let text = text.trim();
    let from = (text.len().saturating_sub(LOG_TAIL_BYTES)..)
        .find(|at| text.is_char_boundary(*at))
        .unwrap_or(0);
    text[from..].replace('\n', " | ")
}
