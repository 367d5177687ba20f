//! Persistent commands: long-running worker processes that exchange JSON lines over stdin and stdout.
//!
//! ```text
//! stdin:   {"id": 7, "command": "rate", "caller": "etl", "parameters": {"from": "EUR"}}
//! stdout:  {"id": 7, "result": 1.08}  or  {"id": 7, "error": "no such currency"}, in any order
//! ```
//! The first call starts the worker, and it is killed after an idle period. If it exits, the next call starts
//! it again.

use std::{collections::BTreeMap, io, process::Stdio, sync::Arc, time::Duration};

use bytes::BytesMut;
use hyper::StatusCode;
use parking_lot::Mutex;
use serde_json::{Value, json};
use thiserror::Error;
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader},
    process::{Child, ChildStdin},
    sync::{mpsc, oneshot},
    time::{sleep, timeout},
};

use crate::{
    command::Command,
    process::{Group, prepare},
};

/// A worker that has been idle for this long is killed.
const IDLE: Duration = Duration::from_secs(600);
/// Timeout for writing a call to the worker's stdin.
const READS_WITHIN: Duration = Duration::from_secs(10);
/// Maximum length of a response line, in bytes.
const ANSWER_MAX: usize = 4 << 20;
/// Maximum number of bytes of stderr per log entry.
const ERROR_MAX: u64 = 1_000;
const CALLS_MAX: usize = 16;

/// The running workers. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Residents(Arc<Mutex<BTreeMap<String, mpsc::Sender<Call>>>>);

#[derive(Debug)]
struct Call {
    request: Value,
    answer: oneshot::Sender<Result<Value, Failure>>,
}

/// A call to a worker failed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(crate) enum Failure {
    #[error("{0}")]
    Told(String),
    #[error("failed to start command: {0}")]
    Start(String),
    #[error("the command exited without responding")]
    Ended,
    #[error("the command timed out")]
    TooLong,
}

impl Failure {
    pub(crate) const fn status(&self) -> StatusCode {
        match self {
            Self::Told(_) => StatusCode::INTERNAL_SERVER_ERROR,
            Self::Start(_) | Self::Ended => StatusCode::BAD_GATEWAY,
            Self::TooLong => StatusCode::GATEWAY_TIMEOUT,
        }
    }
}

impl Residents {
    /// Sends `request` to the worker called `name`, starting it if necessary, and waits for the result.
    pub(crate) async fn ask(&self, of: &str, command: &Command, request: Value) -> Result<Value, Failure> {
        let (answer, told) = oneshot::channel();
        let program = self.find(of, command).map_err(|error| Failure::Start(error.to_string()))?;
        let asked = async {
            program.send(Call { request, answer }).await.map_err(|_| Failure::Ended)?;
            told.await.map_err(|_| Failure::Ended)?
        };
        timeout(command.limits.within, asked).await.map_err(|_| Failure::TooLong)?
    }

    fn find(&self, of: &str, command: &Command) -> io::Result<mpsc::Sender<Call>> {
        let mut all = self.0.lock();
        all.retain(|_, program| !program.is_closed());
        // A changed definition gets a new worker. The old one stops when it becomes idle.
        let key = format!("{of} {:?} {:?} {:?}", command.run(), command.limits.folder, command.limits.user);
        if let Some(program) = all.get(&key) {
            return Ok(program.clone());
        }
        let child = prepare(command).args(&command.run()[1..]).stdin(Stdio::piped()).spawn()?;
        let (program, calls) = mpsc::channel(CALLS_MAX);
        tokio::spawn(serve(child, calls, of.to_owned()));
        all.insert(key, program.clone());
        Ok(program)
    }
}

async fn serve(mut child: Child, mut calls: mpsc::Receiver<Call>, of: String) {
    tracing::info!(command = of, "persistent command started");
    let group = Group(child.id());
    let (Some(mut input), Some(mut output)) = (child.stdin.take(), child.stdout.take()) else { return };
    tokio::spawn(log(child.stderr.take(), of.clone()));
    let mut waiting: BTreeMap<u64, oneshot::Sender<Result<Value, Failure>>> = BTreeMap::new();
    let (mut number, mut heard) = (0, BytesMut::new());
    let why = loop {
        tokio::select! {
            call = calls.recv() => {
                let Some(Call { mut request, answer }) = call else { break "shutting down" };
                number += 1;
                request["id"] = json!(number);
                // Forget calls whose callers have disconnected.
                waiting.retain(|_, answer| !answer.is_closed());
                waiting.insert(number, answer);
                if !say(&mut input, &request).await {
                    break "not reading stdin";
                }
            }
            read = output.read_buf(&mut heard) => {
                if !matches!(read, Ok(1..)) {
                    break "stdout closed";
                }
                while let Some(end) = heard.iter().position(|byte| *byte == b'\n') {
                    hear(&heard.split_to(end + 1), &mut waiting, &of);
                }
                if heard.len() > ANSWER_MAX {
                    break "response too large";
                }
            }
            () = sleep(IDLE), if waiting.is_empty() => break "idle timeout",
        }
    };
    // Dropping the senders fails all pending calls.
    drop((calls, waiting, group));
    let status = child.wait().await.map(|status| status.to_string()).unwrap_or_default();
    tracing::info!(command = of, reason = why, status, "persistent command stopped");
}

async fn say(input: &mut ChildStdin, request: &Value) -> bool {
    let line = format!("{request}\n");
    let said = async {
        input.write_all(line.as_bytes()).await?;
        input.flush().await
    };
    matches!(timeout(READS_WITHIN, said).await, Ok(Ok(())))
}

fn hear(line: &[u8], waiting: &mut BTreeMap<u64, oneshot::Sender<Result<Value, Failure>>>, of: &str) {
    let answer: Value = serde_json::from_slice(line).unwrap_or_default();
    let Some(asked) = answer["id"].as_u64().and_then(|id| waiting.remove(&id)) else {
        tracing::warn!(
            command = of,
            "ignoring persistent command output that does not match any pending request"
        );
        return;
    };
    let result = match &answer["error"] {
        Value::Null => Ok(answer["result"].clone()),
        Value::String(error) => Err(Failure::Told(error.clone())),
        error => Err(Failure::Told(error.to_string())),
    };
    // This fails only if the caller has disconnected.
    let _ = asked.send(result);
}

/// Copies the worker's stderr to the agent's log.
async fn log(errors: Option<impl AsyncRead + Unpin>, of: String) {
    let Some(errors) = errors else { return };
    let (mut errors, mut line) = (BufReader::new(errors), Vec::new());
    while let Ok(1..) = (&mut errors).take(ERROR_MAX).read_until(b'\n', &mut line).await {
        tracing::info!(command = of, line = %String::from_utf8_lossy(line.trim_ascii()), "persistent command wrote to stderr");
        line.clear();
    }
}
