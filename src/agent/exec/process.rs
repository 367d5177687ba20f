//! Spawns and supervises the process of a non-persistent command.

use std::{
    fmt, io,
    process::{ExitStatus, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use serde_json::Value;
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    process::{Child, Command},
    sync::mpsc,
    time::timeout,
};
use tokio_util::sync::CancellationToken;
use warren_core::id::Name;

use crate::{
    call_queue::CallPermit,
    command_spec::{CommandLimits, CommandSpec},
    output_limit::OutputLimit,
};

/// How long to keep reading output after the process exits. A background child may hold the pipes
/// open forever.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of bytes read from an output pipe after the process exits. This is more than a
/// pipe can hold.
const MAX_DRAIN_BYTES: usize = 2 << 20;
const CHUNK_SIZE: usize = 16 << 10;
/// Number of output chunks queued for a slow caller before backpressure reaches the process.
const EVENT_QUEUE_LEN: usize = 16;

#[derive(Debug)]
pub(crate) enum ProcessEvent {
    Stdout(Bytes),
    Stderr(Bytes),
    Terminated(Termination),
}

/// How a command terminated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Termination {
    /// The process exited with this code, or its status is unknown (`None`).
    Exited(Option<i32>),
    /// The process was killed by this signal, which the agent did not send.
    #[cfg_attr(not(unix), expect(dead_code))]
    Signaled(i32),
    TimedOut,
    /// The process was killed for exceeding `max_output`.
    OutputLimitExceeded,
}

impl Termination {
    /// The process has exited with code 0.
    pub(crate) const SUCCESS: Self = Self::Exited(Some(0));

    fn from_status(status: ExitStatus) -> Self {
        #[cfg(unix)]
        if let Some(signal) = std::os::unix::process::ExitStatusExt::signal(&status) {
            return Self::Signaled(signal);
        }
        Self::Exited(status.code())
    }

    /// Adds `exit_code`, which is null if the process was killed, and any `signal` to a JSON
    /// result.
    pub(crate) fn insert_into(self, result: &mut Value) {
        result["exit_code"] = Value::Null;
        match self {
            Self::Exited(code) => result["exit_code"] = code.into(),
            Self::Signaled(signal) => result["signal"] = signal.into(),
            Self::TimedOut | Self::OutputLimitExceeded => {}
        }
    }
}

impl fmt::Display for Termination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exited(Some(code)) => write!(f, "exit code {code}"),
            Self::Exited(None) => f.write_str("unknown exit status"),
            Self::Signaled(signal) => write!(f, "terminated by signal {signal}"),
            Self::TimedOut => f.write_str("timed out"),
            Self::OutputLimitExceeded => f.write_str("output limit exceeded"),
        }
    }
}

/// Kills a process group when dropped. Does nothing on Windows, where child processes keep running.
pub(crate) struct ProcessGroupGuard(pub(crate) Option<u32>);

impl ProcessGroupGuard {
    /// Leaves the group's processes running when the guard is dropped.
    const fn disarm(&mut self) {
        self.0 = None;
    }
}

/// Identifies a call for logging, and holds its concurrency permit until the process exits.
pub(crate) struct Invocation {
    pub(crate) set: Name,
    pub(crate) command: Name,
    pub(crate) caller: String,
    pub(crate) permit: CallPermit,
}

/// Spawns the command and returns its events. Dropping the receiver kills the process.
pub(crate) fn spawn_command(
    command: &CommandSpec,
    arguments: &[String],
    invocation: Invocation,
) -> io::Result<mpsc::Receiver<ProcessEvent>> {
    let mut process = configure_process(command);
    let child = process
        .args(arguments)
        .env("WARREN_CALLER", &invocation.caller)
        .spawn()?;
    let (events, receiver) = mpsc::channel(EVENT_QUEUE_LEN);
    tokio::spawn(supervise(child, command.limits.clone(), events, invocation));
    Ok(receiver)
}

/// Configures the executable, environment, working directory, user and process group, but not the
/// arguments.
pub(crate) fn configure_process(command: &CommandSpec) -> Command {
    let mut process = Command::new(command.executable());
    // The agent's environment may contain its registration token.
    process.env_clear();
    for name in ["PATH", "LANG", "HOME", "TZ"] {
        process.envs(std::env::var_os(name).map(|value| (name, value)));
    }

    process
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    process
        .kill_on_drop(true)
        .current_dir(&command.limits.working_dir);

    #[cfg(unix)]
    process.process_group(0);
    #[cfg(unix)]
    if let Some(user) = &command.limits.user {
        // Setting the UID also drops the agent's supplementary groups.
        process.uid(user.uid).gid(user.gid).env("HOME", &user.home);
    }

    process
}

async fn supervise(
    mut child: Child,
    limits: CommandLimits,
    events: mpsc::Sender<ProcessEvent>,
    invocation: Invocation,
) {
    let start = Instant::now();
    let mut group = ProcessGroupGuard(child.id());
    let exited = CancellationToken::new();
    let output_limit = Arc::new(OutputLimit::new(limits.max_output));

    let stdout = child.stdout.take();
    let stderr = child.stderr.take();
    let forwarder = Forwarder {
        events: events.clone(),
        exited: exited.clone(),
        limit: output_limit.clone(),
    };
    let stdout_task = tokio::spawn(forwarder.clone().run(stdout, ProcessEvent::Stdout));
    let stderr_task = tokio::spawn(forwarder.run(stderr, ProcessEvent::Stderr));

    let termination = tokio::select! {
        // Check the output limit first, so that the whole process group is killed.
        biased;
        () = output_limit.exceeded.cancelled() => Some(Termination::OutputLimitExceeded),
        exited = timeout(limits.timeout, child.wait()) => match exited {
            Ok(status) => {
                // After a normal exit, leave background children running.
                group.disarm();
                Some(status.map_or(Termination::Exited(None), Termination::from_status))
            }
            Err(_) => Some(Termination::TimedOut),
        },
        () = events.closed() => None,
    };

    drop(group);
    exited.cancel();
    invocation.finish(termination, start.elapsed());
    let Some(termination) = termination else {
        return;
    };

    // Let a slow caller receive all remaining output.
    let _ = tokio::join!(stdout_task, stderr_task);
    // The process may have exited before its excess output was read.
    let termination = if output_limit.exceeded.is_cancelled() {
        Termination::OutputLimitExceeded
    } else {
        termination
    };
    // This fails only if the caller has disconnected.
    let _ = events.send(ProcessEvent::Terminated(termination)).await;
}

impl Invocation {
    /// Releases the concurrency permit and logs the outcome.
    fn finish(self, termination: Option<Termination>, elapsed: Duration) {
        let Self {
            set,
            command,
            caller,
            permit,
        } = self;
        drop(permit);

        let duration_ms = elapsed.as_millis();
        match termination {
            Some(termination) => {
                tracing::info!(command_set = %set, %command, caller, result = termination.to_string(), duration_ms, "command finished")
            }
            None => {
                tracing::info!(command_set = %set, %command, caller, duration_ms, "caller disconnected, command terminated")
            }
        }
    }
}

/// Forwards a process's output as events.
#[derive(Clone)]
struct Forwarder {
    events: mpsc::Sender<ProcessEvent>,
    exited: CancellationToken,
    limit: Arc<OutputLimit>,
}

impl Forwarder {
    /// Sends the output from `pipe` as events. After the process exits, limits how long and how
    /// much it reads.
    async fn run(self, pipe: Option<impl AsyncRead + Unpin>, event: fn(Bytes) -> ProcessEvent) {
        let Self {
            events,
            exited,
            limit,
        } = self;
        let Some(mut pipe) = pipe else { return };

        let mut time_left = DRAIN_TIMEOUT;
        let mut bytes_left = MAX_DRAIN_BYTES;
        loop {
            let mut chunk = BytesMut::with_capacity(CHUNK_SIZE);
            let read = tokio::select! {
                biased;
                read = pipe.read_buf(&mut chunk) => read,
                () = exited.cancelled() => {
                    // Time spent waiting for a slow caller does not count toward the timeout.
                    let start = Instant::now();
                    let read = timeout(time_left, pipe.read_buf(&mut chunk)).await;
                    time_left = time_left.saturating_sub(start.elapsed());
                    read.unwrap_or(Ok(0))
                }
            };

            if exited.is_cancelled() {
                bytes_left = bytes_left.saturating_sub(chunk.len());
            }
            chunk.truncate(limit.consume(chunk.len()));

            let has_output = read.is_ok() && !chunk.is_empty() && bytes_left > 0;
            if !has_output || events.send(event(chunk.freeze())).await.is_err() {
                return;
            }
        }
    }
}

impl Drop for ProcessGroupGuard {
    fn drop(&mut self) {
        #[cfg(unix)]
        if let Some(group) = self
            .0
            .and_then(|id| rustix::process::Pid::from_raw(id.cast_signed()))
        {
            // This fails if the group has already exited.
            let _ = rustix::process::kill_process_group(group, rustix::process::Signal::KILL);
        }
    }
}
