//! Spawns and supervises the process of a non-persistent command.

use std::{
    fmt, io,
    process::{ExitStatus, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    process::{Child, Command},
    sync::mpsc,
    time::timeout,
};
use tokio_util::sync::CancellationToken;
use warren_core::id::Name;
use warren_net::limiter::Permit;

use crate::{command, output_limit::Allowance};

/// How long to keep reading output after the process exits. A background child may hold the pipes open
/// forever.
const REST_WITHIN: Duration = Duration::from_millis(500);
/// Maximum number of bytes read after the process exits. It exceeds the capacity of a pipe.
const REST_MAX: usize = 2 << 20;
const PIECE: usize = 16 << 10;
/// Number of output chunks queued for a slow caller before backpressure reaches the process.
const PIECES_MAX: usize = 16;

#[derive(Debug)]
pub(crate) enum Event {
    Output(Bytes),
    Errors(Bytes),
    End(End),
}

/// How a command terminated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// The process exited with this code, or was killed by a signal (`None`).
    Exit(Option<i32>),
    TooLong,
    /// The process was killed for exceeding `max_output`.
    TooMuch,
}

impl End {
    /// Returns the exit code, or `None` if the process was killed.
    pub(crate) const fn code(self) -> Option<i32> {
        match self {
            Self::Exit(code) => code,
            Self::TooLong | Self::TooMuch => None,
        }
    }
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exit(Some(code)) => write!(f, "exit code {code}"),
            Self::Exit(None) => f.write_str("terminated by a signal"),
            Self::TooLong => f.write_str("timed out"),
            Self::TooMuch => f.write_str("output limit exceeded"),
        }
    }
}

/// Kills a process group when dropped. Does nothing on Windows, where child processes keep running.
pub(crate) struct Group(pub(crate) Option<u32>);

/// Identifies a call for logging, and holds its concurrency permit until the process exits.
pub(crate) struct Run {
    pub(crate) set: Name,
    pub(crate) command: Name,
    pub(crate) caller: String,
    pub(crate) turn: Permit<String>,
}

/// Spawns the command and returns its events. Dropping the receiver kills the process.
pub(crate) fn start(
    command: &command::Command,
    arguments: &[String],
    run: Run,
) -> io::Result<mpsc::Receiver<Event>> {
    let mut program = prepare(command);
    let child = program.args(arguments).env("WARREN_CALLER", &run.caller).spawn()?;
    let (events, told) = mpsc::channel(PIECES_MAX);
    tokio::spawn(follow(child, command.limits.clone(), events, run));
    Ok(told)
}

/// Configures the executable, environment, working directory, user and process group, but not the arguments.
pub(crate) fn prepare(command: &command::Command) -> Command {
    let mut program = Command::new(command.program());
    // The agent's environment may contain its registration token.
    program.env_clear();
    for name in ["PATH", "LANG", "HOME", "TZ"] {
        program.envs(std::env::var_os(name).map(|value| (name, value)));
    }
    program.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    program.kill_on_drop(true).current_dir(&command.limits.folder);
    #[cfg(unix)]
    program.process_group(0);
    #[cfg(unix)]
    if let Some(user) = &command.limits.user {
        // Setting the UID also drops the agent's supplementary groups.
        program.uid(user.id).gid(user.group).env("HOME", &user.home);
    }
    program
}

async fn follow(mut child: Child, limits: command::Limits, events: mpsc::Sender<Event>, run: Run) {
    let begun = Instant::now();
    let mut group = Group(child.id());
    let ended = CancellationToken::new();
    let allowance = Arc::new(Allowance::new(limits.max_output));
    let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
    let output = tokio::spawn(pass(stdout, events.clone(), Event::Output, ended.clone(), allowance.clone()));
    let errors = tokio::spawn(pass(stderr, events.clone(), Event::Errors, ended.clone(), allowance.clone()));
    let end = tokio::select! {
        // Check the output limit first, so that the whole process group is killed.
        biased;
        () = allowance.spent.cancelled() => Some(End::TooMuch),
        ended = timeout(limits.within, child.wait()) => match ended {
            Ok(status) => {
                // After a normal exit, leave background children running.
                group.0 = None;
                Some(End::Exit(status.ok().and_then(|status: ExitStatus| status.code())))
            }
            Err(_) => Some(End::TooLong),
        },
        () = events.closed() => None,
    };
    drop(group);
    ended.cancel();
    run.tell(end, begun.elapsed());
    let Some(end) = end else { return };
    // Let a slow caller receive all remaining output.
    let _ = tokio::join!(output, errors);
    // The process may have exited before its excess output was read.
    let end = if allowance.spent.is_cancelled() { End::TooMuch } else { end };
    // This fails only if the caller has disconnected.
    let _ = events.send(Event::End(end)).await;
}

impl Run {
    /// Releases the concurrency permit and logs the outcome.
    fn tell(self, end: Option<End>, took: Duration) {
        let Self { set, command, caller, turn } = self;
        drop(turn);
        let took_ms = took.as_millis();
        match end {
            Some(end) => {
                tracing::info!(command_set = %set, %command, caller, result = end.to_string(), duration_ms = took_ms, "command finished")
            }
            None => {
                tracing::info!(command_set = %set, %command, caller, duration_ms = took_ms, "caller disconnected, command terminated")
            }
        }
    }
}

/// Forwards one output pipe as events. After the process exits, reads only for a limited time and size.
async fn pass(
    from: Option<impl AsyncRead + Unpin>,
    events: mpsc::Sender<Event>,
    event: impl Fn(Bytes) -> Event,
    ended: CancellationToken,
    allowance: Arc<Allowance>,
) {
    let Some(mut from) = from else { return };
    let (mut patience, mut room) = (REST_WITHIN, REST_MAX);
    loop {
        let mut piece = BytesMut::with_capacity(PIECE);
        let read = tokio::select! {
            biased;
            read = from.read_buf(&mut piece) => read,
            () = ended.cancelled() => {
                // Time spent waiting for a slow caller does not count toward the timeout.
                let begun = Instant::now();
                let read = timeout(patience, from.read_buf(&mut piece)).await;
                patience = patience.saturating_sub(begun.elapsed());
                read.unwrap_or(Ok(0))
            }
        };
        if ended.is_cancelled() {
            room = room.saturating_sub(piece.len());
        }
        piece.truncate(allowance.take(piece.len()));
        let said = read.is_ok() && !piece.is_empty() && room > 0;
        if !said || events.send(event(piece.freeze())).await.is_err() {
            return;
        }
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        #[cfg(unix)]
        if let Some(group) = self.0.and_then(|id| rustix::process::Pid::from_raw(id.cast_signed())) {
            // This fails if the group has already exited.
            let _ = rustix::process::kill_process_group(group, rustix::process::Signal::KILL);
        }
    }
}
