//! The HTTP API of a command set: `GET /` lists the commands, `POST /NAME` runs one, and `POST /mcp` serves
//! MCP.

use std::{convert::Infallible, time::Instant};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited, combinators::UnsyncBoxBody};
use hyper::{
    HeaderMap, Method, Request, Response, StatusCode,
    body::Incoming,
    header::{self, HeaderValue},
};
use serde_json::{Value, json};
use warren_core::id::Name;
use warren_protocols::{commands::COMMAND_RESULT_HEADER, http::CALLER_HEADER};

use crate::{
    CommandSet, Executor,
    command::{CommandSpec, MCP_PATH},
    mcp,
    output::{RunningCommand, result_header},
    process::{Invocation, ProcessEvent, Termination, spawn_command},
    worker::WorkerError,
};

/// Maximum size of a request body, in bytes.
const MAX_REQUEST_SIZE: usize = 256 << 10;
/// Maximum number of bytes buffered from each of stdout and stderr. The rest is discarded.
const MAX_BUFFERED_OUTPUT: usize = 1 << 20;

/// The media type of streamed output, with one JSON object per line.
const NDJSON: &str = "application/x-ndjson";
const NOT_RUN: &str = "not run";

pub(crate) type CommandResponse = Response<UnsyncBoxBody<Bytes, Infallible>>;

/// The reason why a call produced no result.
enum CallError {
    InvalidParameters(String),
    /// A persistent command failed to produce a result.
    Worker(WorkerError),
    Busy(usize),
    Spawn(String),
}

/// The buffered output and exit status of a finished command.
struct CommandOutput {
    termination: Termination,
    stdout: OutputBuffer,
    stderr: OutputBuffer,
    duration_ms: u64,
}

#[derive(Default)]
struct OutputBuffer {
    bytes: Vec<u8>,
    is_truncated: bool,
}

pub(crate) async fn handle_request(
    executor: &Executor,
    set: &Name,
    commands: &CommandSet,
    request: Request<Incoming>,
) -> CommandResponse {
    let caller = request
        .headers()
        .get(CALLER_HEADER)
        .and_then(|name| name.to_str().ok())
        .unwrap_or_default()
        .to_owned();
    let wants_stream = request.headers().get(header::ACCEPT).and_then(|accepted| accepted.to_str().ok());
    let wants_stream = wants_stream.is_some_and(|accepted| accepted.contains(NDJSON));
    let (method, path) = (request.method().clone(), request.uri().path().trim_matches('/').to_owned());
    match (method, path.as_str()) {
        (Method::GET | Method::HEAD, "") => {
            let payload = commands.iter().map(|(name, command)| {
                json!({ "name": name, "description": command.description, "parameters": command.parameter_schema() })
            });
            json_response(StatusCode::OK, &json!({ "commands": payload.collect::<Vec<_>>() }))
        }
        (Method::POST, path) => {
            let message = match read_json_body(request).await {
                Ok(message) => message,
                Err(call_error) => return call_error,
            };
            if path == MCP_PATH {
                return handle_mcp(executor, set, commands, &message, &caller).await;
            }
            let name = path.parse::<Name>().ok().filter(|name| commands.contains_key(name));
            let Some(name) = name else {
                return error_response(StatusCode::NOT_FOUND, &format!("command `{path}` not found"));
            };
            if commands[&name].is_persistent() {
                let call_result = call_worker(executor, set, commands, &name, &message, &caller).await;
                let result_header = worker_result_header(&name, &call_result);
                let reply = call_result.map_or_else(CallError::into_response, |finished| {
                    json_response(StatusCode::OK, &finished)
                });
                return with_headers(result_header, reply);
            }
            match start_command(executor, set, commands, &name, &message, &caller) {
                Ok(running) if wants_stream => {
                    let mut response = Response::new(running.into_ndjson_body());
                    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(NDJSON));
                    response.headers_mut().insert(header::TRAILER, COMMAND_RESULT_HEADER.into());
                    response
                }
                Ok(running) => {
                    let finished = collect_output(running).await;
                    with_headers(result_header(&name, finished.termination), finished.into_response())
                }
                Err(call_error) => call_error.into_response(),
            }
        }
        (_, path) if path == MCP_PATH || commands.keys().any(|name| name.as_str() == path) => {
            error_response(StatusCode::METHOD_NOT_ALLOWED, "method not allowed; use POST to run a command")
        }
        _ => error_response(StatusCode::NOT_FOUND, "not found; use GET / to list the available commands"),
    }
}

async fn handle_mcp(
    executor: &Executor,
    set: &Name,
    commands: &CommandSet,
    message: &Value,
    caller: &str,
) -> CommandResponse {
    let call = match mcp::handle_message(message, commands) {
        mcp::McpAction::Respond(reply) => return json_response(StatusCode::OK, &reply),
        mcp::McpAction::Acknowledge => return json_response(StatusCode::ACCEPTED, &Value::Null),
        mcp::McpAction::CallTool(call) => call,
    };
    let Ok(name) = call.name.parse::<Name>() else {
        return error_response(StatusCode::BAD_REQUEST, "unknown tool");
    };
    let (tool_result, result_header) = if commands.get(&name).is_some_and(CommandSpec::is_persistent) {
        let call_result = call_worker(executor, set, commands, &name, &call.arguments, caller).await;
        let result_header = worker_result_header(&name, &call_result);
        let tool_result = call_result.map(|mut finished| match finished["result"].take() {
            Value::String(text) => (text, false),
            result => (result.to_string(), false),
        });
        (tool_result, result_header)
    } else {
        match start_command(executor, set, commands, &name, &call.arguments, caller) {
            Ok(running) => {
                let finished = collect_output(running).await;
                (
                    Ok((finished.to_mcp_text(), finished.termination != Termination::Exited(Some(0)))),
                    result_header(&name, finished.termination),
                )
            }
            Err(call_error) => (Err(call_error), result_header(&name, NOT_RUN)),
        }
    };
    let (text, is_error) = tool_result.unwrap_or_else(|call_error| (call_error.status_and_message().1, true));
    with_headers(result_header, json_response(StatusCode::OK, &call.response(&text, is_error)))
}

/// Returns the access log header for a call to a persistent command. It never includes the command's output.
fn worker_result_header(name: &Name, call_result: &Result<Value, CallError>) -> HeaderMap {
    match call_result {
        Ok(_) => result_header(name, "succeeded"),
        Err(CallError::Worker(_)) => result_header(name, "failed"),
        Err(_) => result_header(name, NOT_RUN),
    }
}

fn with_headers(headers: HeaderMap, mut reply: CommandResponse) -> CommandResponse {
    reply.headers_mut().extend(headers);
    reply
}

async fn read_json_body(request: Request<Incoming>) -> Result<Value, CommandResponse> {
    let collected = Limited::new(request.into_body(), MAX_REQUEST_SIZE).collect().await;
    let body = collected.map_err(|error| match error.is::<LengthLimitError>() {
        true => error_response(
            StatusCode::PAYLOAD_TOO_LARGE,
            &format!("request body exceeds the limit of {MAX_REQUEST_SIZE} bytes"),
        ),
        false => error_response(StatusCode::BAD_REQUEST, "failed to read the request body"),
    })?;
    let body = body.to_bytes();
    if body.trim_ascii().is_empty() {
        return Ok(Value::Null);
    }
    serde_json::from_slice(&body).map_err(|error| {
        error_response(StatusCode::BAD_REQUEST, &format!("invalid JSON in request body: {error}"))
    })
}

fn start_command(
    executor: &Executor,
    set: &Name,
    commands: &CommandSet,
    name: &Name,
    values: &Value,
    caller: &str,
) -> Result<RunningCommand, CallError> {
    let Some(command) = commands.get(name) else {
        return Err(CallError::InvalidParameters(format!("command `{name}` not found")));
    };
    let arguments =
        command.build_arguments(values).map_err(|error| CallError::InvalidParameters(error.to_string()))?;
    let limit = command.limits.max_concurrency;
    let permit = executor
        .in_progress
        .try_acquire_up_to(format!("{set}/{name}"), limit)
        .map_err(|_| CallError::Busy(limit))?;
    let started_at = Instant::now();
    let run = Invocation { set: set.clone(), command: name.clone(), caller: caller.to_owned(), permit };
    let started = spawn_command(command, &arguments, run);
    let events = started.map_err(|error| CallError::Spawn(format!("{}: {error}", command.executable())))?;
    Ok(RunningCommand { name: name.clone(), events, started_at })
}

/// Sends a call to a persistent command, and waits for its result.
async fn call_worker(
    executor: &Executor,
    set: &Name,
    commands: &CommandSet,
    name: &Name,
    values: &Value,
    caller: &str,
) -> Result<Value, CallError> {
    let command = &commands[name];
    let parameters = command
        .validate_parameters(values)
        .map_err(|error| CallError::InvalidParameters(error.to_string()))?;
    let (key, limit) = (format!("{set}/{name}"), command.limits.max_concurrency);
    let _permit =
        executor.in_progress.try_acquire_up_to(key.clone(), limit).map_err(|_| CallError::Busy(limit))?;
    let call = json!({ "command": name, "caller": caller, "parameters": parameters });
    let started_at = Instant::now();
    let result = executor.workers.call(&key, command, call).await;
    let duration_ms = u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
    tracing::info!(command_set = %set, command = %name, caller, success = result.is_ok(), duration_ms = duration_ms, "command finished");
    Ok(json!({ "result": result.map_err(CallError::Worker)?, "duration_ms": duration_ms }))
}

async fn collect_output(mut running: RunningCommand) -> CommandOutput {
    let (mut stdout, mut stderr) = (OutputBuffer::default(), OutputBuffer::default());
    let termination = loop {
        match running.next_event().await {
            ProcessEvent::Stdout(chunk) => stdout.append(&chunk),
            ProcessEvent::Stderr(chunk) => stderr.append(&chunk),
            ProcessEvent::Terminated(end) => break end,
        }
    };
    CommandOutput { termination, stdout, stderr, duration_ms: running.elapsed_ms() }
}

impl OutputBuffer {
    fn append(&mut self, chunk: &[u8]) {
        let capacity = MAX_BUFFERED_OUTPUT - self.bytes.len();
        self.is_truncated |= chunk.len() > capacity;
        self.bytes.extend_from_slice(&chunk[..chunk.len().min(capacity)]);
    }

    fn to_text(&self) -> String {
        String::from_utf8_lossy(&self.bytes).into_owned()
    }
}

impl CommandOutput {
    fn into_response(self) -> CommandResponse {
        let status = match self.termination {
            Termination::Exited(Some(0)) => StatusCode::OK,
            Termination::Exited(_) | Termination::OutputLimitExceeded => StatusCode::INTERNAL_SERVER_ERROR,
            Termination::TimedOut => StatusCode::GATEWAY_TIMEOUT,
        };
        let payload = json!({
            "exit_code": self.termination.exit_code(),
            "stdout": self.stdout.to_text(),
            "stderr": self.stderr.to_text(),
            "truncated": self.stdout.is_truncated || self.stderr.is_truncated || self.termination == Termination::OutputLimitExceeded,
            "duration_ms": self.duration_ms,
        });
        json_response(status, &payload)
    }

    /// Formats the result as the text of an MCP tool response.
    fn to_mcp_text(&self) -> String {
        let mut text = self.stdout.to_text();
        let stderr = self.stderr.to_text();
        if !stderr.is_empty() {
            text = format!("{text}\n[stderr]\n{stderr}");
        }
        if self.stdout.is_truncated || self.stderr.is_truncated {
            text = format!("{text}\n[truncated after {MAX_BUFFERED_OUTPUT} bytes]");
        }
        match self.termination {
            Termination::Exited(Some(0)) => text,
            end => format!("{text}\n[{end}]"),
        }
    }
}

impl CallError {
    fn status_and_message(self) -> (StatusCode, String) {
        match self {
            Self::InvalidParameters(payload) => (StatusCode::BAD_REQUEST, payload),
            Self::Busy(limit) => (
                StatusCode::TOO_MANY_REQUESTS,
                format!("the command's concurrency limit ({limit}) has been reached; try again later"),
            ),
            Self::Spawn(payload) => (StatusCode::BAD_GATEWAY, format!("failed to start command: {payload}")),
            Self::Worker(failure) => (failure.status(), failure.to_string()),
        }
    }

    fn into_response(self) -> CommandResponse {
        let (status, payload) = self.status_and_message();
        let mut response = error_response(status, &payload);
        if status == StatusCode::TOO_MANY_REQUESTS {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

fn error_response(status: StatusCode, message: &str) -> CommandResponse {
    json_response(status, &json!({ "error": message }))
}

/// Creates a JSON response. `null` produces an empty body.
fn json_response(status: StatusCode, reply: &Value) -> CommandResponse {
    let text = if reply.is_null() { String::new() } else { format!("{reply}\n") };
    let mut response = Response::new(Full::from(text).boxed_unsync());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
