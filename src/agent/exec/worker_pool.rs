//! Persistent commands: long-running worker processes that exchange JSON lines over stdin and
//! stdout.
//!
//! ```text
//! stdin:   {"id": 7, "command": "rate", "caller": "etl", "parameters": {"from": "EUR"}}
//! stdout:  {"id": 7, "result": 1.08}  or  {"id": 7, "error": "no such currency"}, in any order
//! ```
//! The first call starts the worker, and it is killed after an idle period. If it exits, the next
//! call starts it again.

use std::{collections::BTreeMap, io, path::PathBuf, process::Stdio, sync::Arc, time::Duration};

use bytes::BytesMut;
use hyper::StatusCode;
use parking_lot::Mutex;
use serde_json::{Value, json, value::RawValue};
use thiserror::Error;
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader},
    process::{Child, ChildStdin},
    sync::{mpsc, oneshot},
    time::{sleep, timeout},
};

use crate::{
    command_spec::{CommandArgument, CommandSpec, UnixUser, json_to_text},
    process::{ProcessGroupGuard, configure_process},
};

/// A worker that has been idle for this long is killed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for writing a call to the worker's stdin.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of a response line, in bytes.
const MAX_RESPONSE_SIZE: usize = 4 << 20;
/// Maximum number of bytes of stderr per log entry.
const MAX_STDERR_LINE_LEN: u64 = 1_000;
const CALL_QUEUE_LEN: usize = 16;

/// The running workers. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct WorkerPool(Arc<Mutex<BTreeMap<WorkerKey, mpsc::Sender<WorkerCall>>>>);

/// Everything that determines a worker's process. A changed definition gets a new worker, and the
/// old one stops when it becomes idle.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WorkerKey {
    name: String,
    argv: Vec<CommandArgument>,
    working_dir: PathBuf,
    user: Option<UnixUser>,
}

/// The JSON text of a call's result.
type WorkerResult = Result<Box<RawValue>, WorkerError>;
/// The callers that wait for a response, by request ID.
type PendingCalls = BTreeMap<u64, oneshot::Sender<WorkerResult>>;

#[derive(Debug)]
struct WorkerCall {
    request: Value,
    reply: oneshot::Sender<WorkerResult>,
}

/// A call to a worker failed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(crate) enum WorkerError {
    #[error("{0}")]
    Reported(String),
    #[error("failed to start command: {0}")]
    Spawn(String),
    #[error("the command exited without responding")]
    Exited,
    #[error("the command timed out")]
    Timeout,
}

impl WorkerError {
    pub(crate) const fn status(&self) -> StatusCode {
        match self {
            Self::Reported(_) => StatusCode::INTERNAL_SERVER_ERROR,
            Self::Spawn(_) | Self::Exited => StatusCode::BAD_GATEWAY,
            Self::Timeout => StatusCode::GATEWAY_TIMEOUT,
        }
    }
}

impl WorkerPool {
    /// Sends `request` to the worker called `name`, starting it if necessary, and waits for the
    /// result, which is the JSON text that the worker wrote.
    pub(crate) async fn call(
        &self,
        name: &str,
        command: &CommandSpec,
        request: Value,
    ) -> WorkerResult {
        let (reply, response) = oneshot::channel();
        let worker = self
            .get_or_spawn(name, command)
            .map_err(|error| WorkerError::Spawn(error.to_string()))?;
        let exchange = async {
            worker
                .send(WorkerCall { request, reply })
                .await
                .map_err(|_| WorkerError::Exited)?;
            response.await.map_err(|_| WorkerError::Exited)?
        };
        timeout(command.limits.timeout, exchange)
            .await
            .map_err(|_| WorkerError::Timeout)?
    }

    fn get_or_spawn(
        &self,
        name: &str,
        command: &CommandSpec,
    ) -> io::Result<mpsc::Sender<WorkerCall>> {
        let mut workers = self.0.lock();
        workers.retain(|_, worker| !worker.is_closed());

        let key = WorkerKey {
            name: name.to_owned(),
            argv: command.argv(),
            working_dir: command.limits.working_dir.clone(),
            user: command.limits.user.clone(),
        };
        if let Some(worker) = workers.get(&key) {
            return Ok(worker.clone());
        }

        let arguments = command
            .build_arguments(&BTreeMap::new())
            .map_err(io::Error::other)?;
        let child = configure_process(command)
            .args(arguments)
            .stdin(Stdio::piped())
            .spawn()?;

        let (worker, calls) = mpsc::channel(CALL_QUEUE_LEN);
        tokio::spawn(run_worker(child, calls, name.to_owned()));
        workers.insert(key, worker.clone());
        Ok(worker)
    }
}

async fn run_worker(mut child: Child, mut calls: mpsc::Receiver<WorkerCall>, name: String) {
    tracing::info!(command = name, "persistent command started");
    let group = ProcessGroupGuard(child.id());
    let (Some(mut stdin), Some(mut stdout)) = (child.stdin.take(), child.stdout.take()) else {
        return;
    };
    tokio::spawn(log_stderr(child.stderr.take(), name.clone()));

    let mut pending = PendingCalls::new();
    let mut last_id = 0;
    let mut buffer = BytesMut::new();
    let reason = loop {
        tokio::select! {
            call = calls.recv() => {
                let Some(WorkerCall { mut request, reply }) = call else { break "shutting down" };
                last_id += 1;
                request["id"] = json!(last_id);
                // Forget calls whose callers have disconnected.
                pending.retain(|_, reply| !reply.is_closed());
                pending.insert(last_id, reply);
                if write_request(&mut stdin, &request).await.is_err() {
                    break "not reading stdin";
                }
            }
            read = stdout.read_buf(&mut buffer) => {
                if !matches!(read, Ok(1..)) {
                    break "stdout closed";
                }
                while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
                    complete_pending_call(&buffer.split_to(end + 1), &mut pending, &name);
                }
                if buffer.len() > MAX_RESPONSE_SIZE {
                    break "response too large";
                }
            }
            () = sleep(IDLE_TIMEOUT) => {
                // A call that timed out stays pending, and must not keep the worker forever.
                if pending.values().all(oneshot::Sender::is_closed) {
                    break "idle timeout";
                }
            }
        }
    };

    // Dropping the senders fails all pending calls.
    drop((calls, pending, group));
    let status = child
        .wait()
        .await
        .map(|status| status.to_string())
        .unwrap_or_default();
    tracing::info!(command = name, reason, status, "persistent command stopped");
}

async fn write_request(stdin: &mut ChildStdin, request: &Value) -> io::Result<()> {
    let line = format!("{request}\n");
    let write = async {
        stdin.write_all(line.as_bytes()).await?;
        stdin.flush().await
    };
    timeout(WRITE_TIMEOUT, write).await?
}

/// Returns the request ID and the result in a line of output, or `None` if it is not a response.
fn parse_response(line: &[u8]) -> Option<(u64, WorkerResult)> {
    let mut response: BTreeMap<String, Box<RawValue>> = serde_json::from_slice(line).ok()?;
    let id = response.get("id")?.get().parse().ok()?;

    let result = match response.remove("error") {
        Some(error) if error.get() != "null" => Err(WorkerError::Reported(json_to_text(&error))),
        _ => Ok(response.remove("result").unwrap_or_default()),
    };
    Some((id, result))
}

fn complete_pending_call(line: &[u8], pending: &mut PendingCalls, name: &str) {
    if let Some((id, result)) = parse_response(line)
        && let Some(reply) = pending.remove(&id)
    {
        // This fails only if the caller has disconnected.
        let _ = reply.send(result);
    } else {
        tracing::warn!(
            command = name,
            "ignoring persistent command output that does not match any pending request"
        );
    }
}

/// Copies the worker's stderr to the agent's log.
async fn log_stderr(stderr: Option<impl AsyncRead + Unpin>, name: String) {
    let Some(stderr) = stderr else { return };
    let mut stderr = BufReader::new(stderr);
    let mut line = Vec::new();
    while let Ok(1..) = (&mut stderr)
        .take(MAX_STDERR_LINE_LEN)
        .read_until(b'\n', &mut line)
        .await
    {
        tracing::info!(command = name, line = %String::from_utf8_lossy(line.trim_ascii()), "persistent command wrote to stderr");
        line.clear();
    }
}

#[cfg(all(test, unix))]
mod tests {
    use tokio::process::Command;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn silent_worker_stops_once_its_caller_has_given_up() {
        let child = Command::new("sh")
            .args(["-c", "while read -r line; do :; done"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0)
            .spawn()
            .unwrap();
        let (worker, calls) = mpsc::channel(1);
        tokio::spawn(run_worker(child, calls, "silent".to_owned()));

        let (reply, response) = oneshot::channel();
        let request = json!({});
        worker.send(WorkerCall { request, reply }).await.unwrap();
        assert!(timeout(2 * IDLE_TIMEOUT, worker.closed()).await.is_err());

        drop(response);
        assert!(timeout(2 * IDLE_TIMEOUT, worker.closed()).await.is_ok());
    }
}
