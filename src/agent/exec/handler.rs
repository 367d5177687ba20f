//! The HTTP API of a command set: `GET /` lists the commands, `POST /NAME` runs one, and
//! `POST /mcp` serves MCP.

use std::{fmt::Display, time::Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited, combinators::UnsyncBoxBody};
use hyper::{
    HeaderMap, Method, Request, Response, StatusCode,
    body::Incoming,
    header::{self, HeaderName, HeaderValue},
};
use serde_json::{Value, json, value::RawValue};
use warren_core::{
    id::Name,
    settings::{duplicate_keys::find_duplicate_key, text_file},
};
use warren_protocols::{
    command_result_header::{CANCEL_HEADER, CANCEL_KEY_HEADER, COMMAND_RESULT_HEADER},
    http::{ERROR_HEADER, caller_name, error_header_value},
};

use crate::{
    CommandSet, Executor,
    call_queue::{CallPermit, QueueError},
    command_spec::{CommandSpec, MCP_PATH, ParameterError, json_to_text},
    mcp,
    mcp_stream::{ToolReply, event_stream_body},
    ndjson_output::{RunningCommand, access_log_result_header, insert_output},
    process::{Invocation, ProcessEvent, Termination, spawn_command},
    worker_pool::WorkerError,
};

/// Maximum size of a request body, in bytes.
const MAX_REQUEST_SIZE: usize = 256 << 10;
/// Maximum number of bytes buffered from each of stdout and stderr. The rest is discarded.
const MAX_BUFFERED_OUTPUT: usize = 1 << 20;

/// The media type of streamed output, with one JSON object per line.
const NDJSON: &str = "application/x-ndjson";
const EVENT_STREAM: &str = "text/event-stream";
const MCP_SESSION_HEADER: HeaderName = HeaderName::from_static("mcp-session-id");
const NOT_RUN: &str = "not run";

pub(crate) type CommandResponse = Response<UnsyncBoxBody<Bytes, !>>;

/// The reason why a call produced no result.
#[derive(Debug, thiserror::Error)]
enum CallError {
    #[error(transparent)]
    InvalidParameters(#[from] ParameterError),
    /// A persistent command failed to produce a result.
    #[error(transparent)]
    Worker(#[from] WorkerError),
    #[error(transparent)]
    Busy(#[from] QueueError),
    #[error("failed to start command: {0}")]
    Spawn(String),
}

/// One caller's call of a command.
struct Call<'a> {
    executor: &'a Executor,
    set: &'a Name,
    name: &'a Name,
    command: &'a CommandSpec,
    /// The JSON text of the parameters. Parsing it would change numbers.
    values: &'a str,
    caller: &'a str,
}

/// One message from an MCP client.
struct McpRequest {
    text: String,
    message: Value,
    caller: String,
    session: Option<HeaderValue>,
    accepts_events: bool,
}

/// The result of a call to a persistent command.
struct WorkerReply {
    result: Box<RawValue>,
    duration_ms: u64,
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
    let caller = caller_name(request.headers()).to_owned();
    let wants_stream = accepts(&request, NDJSON);
    let accepts_events = accepts(&request, EVENT_STREAM);
    let session = request.headers().get(MCP_SESSION_HEADER).cloned();
    let method = request.method().clone();
    let path = request.uri().path().trim_matches('/').to_owned();

    match (method, path.as_str()) {
        (Method::GET | Method::HEAD, "") => {
            let payload = commands.iter().map(|(name, command)| {
                json!({ "name": name, "description": command.description, "parameters": command.parameter_schema() })
            });
            json_response(
                StatusCode::OK,
                &json!({ "commands": payload.collect::<Vec<_>>() }),
            )
        }
        (Method::POST, path) => {
            let (text, message) = match read_json_body(request).await {
                Ok(body) => body,
                Err(response) => return response,
            };

            if path == MCP_PATH {
                let request = McpRequest {
                    text,
                    message,
                    caller,
                    session,
                    accepts_events,
                };
                return handle_mcp(executor, set, commands, request).await;
            }

            let Some((name, command)) = path
                .parse::<Name>()
                .ok()
                .and_then(|name| commands.get_key_value(&name))
            else {
                return error_response(
                    StatusCode::NOT_FOUND,
                    &format!("command `{path}` not found"),
                );
            };
            let call = Call {
                executor,
                set,
                name,
                command,
                values: &text,
                caller: &caller,
            };
            if command.is_persistent() {
                respond_from_worker(&call).await
            } else {
                respond_from_process(&call, wants_stream).await
            }
        }
        (_, path) if path == MCP_PATH || commands.keys().any(|name| name.as_str() == path) => {
            error_response(
                StatusCode::METHOD_NOT_ALLOWED,
                "method not allowed; use POST to run a command",
            )
        }
        _ => error_response(
            StatusCode::NOT_FOUND,
            "not found; use GET / to list the available commands",
        ),
    }
}

/// Whether an `Accept` header of `request` mentions `media_type`.
fn accepts(request: &Request<Incoming>, media_type: &str) -> bool {
    let mut lines = request.headers().get_all(header::ACCEPT).iter();
    lines.any(|line| line.to_str().is_ok_and(|line| line.contains(media_type)))
}

/// Sends `call` to its persistent command, and responds with the result.
async fn respond_from_worker(call: &Call<'_>) -> CommandResponse {
    let reply = call.send_to_worker().await;
    let header = worker_access_log_header(call.name, &reply);

    let response = match reply {
        Ok(WorkerReply {
            result,
            duration_ms,
        }) => json_text_response(
            StatusCode::OK,
            format!("{{\"duration_ms\":{duration_ms},\"result\":{result}}}\n"),
        ),
        Err(error) => error.into_response(),
    };
    with_headers(header, response)
}

/// Starts a process for `call`, and responds with its output as it arrives or once it has ended.
async fn respond_from_process(call: &Call<'_>, wants_stream: bool) -> CommandResponse {
    let running = match call.spawn().await {
        Ok(running) => running,
        Err(error) => return error.into_response(),
    };
    if wants_stream {
        return streamed_response(NDJSON, running.into_ndjson_body());
    }

    let finished = collect_output(running).await;
    let header = access_log_result_header(call.name, finished.termination);
    with_headers(header, finished.into_response())
}

async fn handle_mcp(
    executor: &Executor,
    set: &Name,
    commands: &CommandSet,
    request: McpRequest,
) -> CommandResponse {
    let tool = match mcp::handle_message(&request.message, commands) {
        mcp::McpAction::Respond(reply) => {
            let response = json_response(StatusCode::OK, &reply);
            return if reply.get("error").is_some() {
                mark_as_error(response)
            } else {
                response
            };
        }
        mcp::McpAction::StartSession(reply) => {
            let session = format!("{:032x}", rand::random::<u128>()).parse().ok();
            return with_header(
                MCP_SESSION_HEADER,
                session,
                json_response(StatusCode::OK, &reply),
            );
        }
        mcp::McpAction::Cancel(id) => {
            let response = empty_response(StatusCode::ACCEPTED);
            return with_header(CANCEL_HEADER, request.cancel_key(&id), response);
        }
        mcp::McpAction::Acknowledge => return empty_response(StatusCode::ACCEPTED),
        mcp::McpAction::CallTool(tool) => tool,
    };

    let cancel_key = request.cancel_key(&tool.id);
    let progress_token = tool.progress_token.clone();
    let is_streamed = request.accepts_events && (cancel_key.is_some() || progress_token.is_some());

    let executor = executor.clone();
    let set = set.clone();
    let command = commands[&tool.name].clone();
    let mut call = Box::pin(async move {
        let call = Call {
            executor: &executor,
            set: &set,
            name: &tool.name,
            command: &command,
            values: mcp::tool_arguments(&request.text),
            caller: &request.caller,
        };
        if command.is_persistent() {
            call_tool_in_worker(&call, &tool).await
        } else {
            call_tool_in_process(&call, &tool).await
        }
    });

    if !is_streamed {
        return tool_response(call.await);
    }
    // The gateway can add its context to an error only in a JSON response.
    if let Some(refusal) = call.as_mut().now_or_never() {
        return tool_response(refusal);
    }

    let response = streamed_response(EVENT_STREAM, event_stream_body(call, progress_token));
    with_header(CANCEL_KEY_HEADER, cancel_key, response)
}

impl McpRequest {
    /// Returns the key of the request `id` among all of the caller's requests.
    fn cancel_key(&self, id: &Value) -> Option<HeaderValue> {
        let session = self.session.as_ref()?.to_str().ok()?;
        // The ID need not be ASCII.
        HeaderValue::from_bytes(json!([session, id]).to_string().as_bytes()).ok()
    }
}

async fn call_tool_in_worker(call: &Call<'_>, tool: &mcp::ToolCall) -> ToolReply {
    let result = call.send_to_worker().await;
    let access_log_header = worker_access_log_header(call.name, &result);

    match result {
        Ok(reply) => ToolReply {
            message: tool.response(&json_to_text(&reply.result), false),
            access_log_header,
            is_agent_error: false,
        },
        Err(error) => error.into_tool_reply(tool, access_log_header),
    }
}

async fn call_tool_in_process(call: &Call<'_>, tool: &mcp::ToolCall) -> ToolReply {
    let running = match call.spawn().await {
        Ok(running) => running,
        Err(error) => {
            return error.into_tool_reply(tool, access_log_result_header(call.name, NOT_RUN));
        }
    };

    let output = collect_output(running).await;
    let is_error = output.termination != Termination::SUCCESS;
    ToolReply {
        message: tool.response(&output.to_mcp_text(), is_error),
        access_log_header: access_log_result_header(call.name, output.termination),
        is_agent_error: false,
    }
}

fn tool_response(reply: ToolReply) -> CommandResponse {
    let response = with_headers(
        reply.access_log_header,
        json_response(StatusCode::OK, &reply.message),
    );
    if reply.is_agent_error {
        mark_as_error(response)
    } else {
        response
    }
}

/// Makes the gateway add the resource and the session ID to the error in the body, whatever the
/// status.
fn mark_as_error(mut response: CommandResponse) -> CommandResponse {
    response
        .headers_mut()
        .insert(ERROR_HEADER, error_header_value("request failed"));
    response
}

/// Returns the access log header for a call to a persistent command. It never includes the
/// command's output.
fn worker_access_log_header(name: &Name, result: &Result<WorkerReply, CallError>) -> HeaderMap {
    match result {
        Ok(_) => access_log_result_header(name, "succeeded"),
        Err(CallError::Worker(_)) => access_log_result_header(name, "failed"),
        Err(_) => access_log_result_header(name, NOT_RUN),
    }
}

fn with_headers(headers: HeaderMap, mut reply: CommandResponse) -> CommandResponse {
    reply.headers_mut().extend(headers);
    reply
}

fn with_header(
    name: HeaderName,
    value: Option<HeaderValue>,
    mut reply: CommandResponse,
) -> CommandResponse {
    reply.headers_mut().extend(value.map(|value| (name, value)));
    reply
}

/// Creates a response whose body ends with the command's result in a trailer.
fn streamed_response(media_type: &'static str, body: UnsyncBoxBody<Bytes, !>) -> CommandResponse {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    headers.insert(header::TRAILER, COMMAND_RESULT_HEADER.into());
    response
}

/// Returns the text and the value of a JSON body. An empty body is `null`.
async fn read_json_body(request: Request<Incoming>) -> Result<(String, Value), CommandResponse> {
    let collected = Limited::new(request.into_body(), MAX_REQUEST_SIZE)
        .collect()
        .await;
    let body = match collected {
        Ok(body) => body,
        Err(error) if error.is::<LengthLimitError>() => {
            let message = format!("request body exceeds the limit of {MAX_REQUEST_SIZE} bytes");
            return Err(error_response(StatusCode::PAYLOAD_TOO_LARGE, &message));
        }
        Err(_) => {
            return Err(error_response(
                StatusCode::BAD_REQUEST,
                "failed to read the request body",
            ));
        }
    };

    let text = text_file::decode(body.to_bytes().into()).map_err(invalid_json_response)?;

    if text.trim_ascii().is_empty() {
        return Ok(("null".to_owned(), Value::Null));
    }

    let value = serde_json::from_str(&text).map_err(invalid_json_response)?;
    match find_duplicate_key(text.as_bytes()) {
        Some(path) => Err(invalid_json_response(format_args!(
            "duplicate key `{path}`"
        ))),
        None => Ok((text, value)),
    }
}

fn invalid_json_response(cause: impl Display) -> CommandResponse {
    error_response(
        StatusCode::BAD_REQUEST,
        &format!("invalid JSON in request body: {cause}"),
    )
}

impl Call<'_> {
    /// Returns `SET/COMMAND`, which identifies the command's queue and worker.
    fn key(&self) -> String {
        format!("{}/{}", self.set, self.name)
    }

    /// Starts a new process for the call.
    async fn spawn(&self) -> Result<RunningCommand, CallError> {
        let Self {
            set,
            name,
            command,
            caller,
            ..
        } = *self;

        let arguments = command.build_arguments(&command.validate_parameters(self.values)?)?;
        let permit = self.acquire_permit().await?;

        let started_at = Instant::now();
        let run = Invocation {
            set: set.clone(),
            command: name.clone(),
            caller: caller.to_owned(),
            permit,
        };

        let events = spawn_command(command, &arguments, run)
            .map_err(|error| CallError::Spawn(format!("{}: {error}", command.executable())))?;
        Ok(RunningCommand {
            name: name.clone(),
            events,
            started_at,
        })
    }

    /// Sends the call to a persistent command, and waits for its result.
    async fn send_to_worker(&self) -> Result<WorkerReply, CallError> {
        let Self {
            set,
            name,
            command,
            caller,
            ..
        } = *self;

        let mut parameters = command.validate_parameters(self.values)?;
        for name in command.parameter_names() {
            parameters.entry(name.to_owned()).or_default();
        }

        let _permit = self.acquire_permit().await?;
        let call = json!({ "command": name, "caller": caller, "parameters": parameters });
        let started_at = Instant::now();
        let result = self.executor.workers.call(&self.key(), command, call).await;

        let duration_ms = u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        tracing::info!(command_set = %set, command = %name, caller, success = result.is_ok(), duration_ms, "command finished");
        Ok(WorkerReply {
            result: result?,
            duration_ms,
        })
    }

    async fn acquire_permit(&self) -> Result<CallPermit, QueueError> {
        self.executor
            .queues
            .acquire(&self.key(), &self.command.limits)
            .await
    }
}

async fn collect_output(mut running: RunningCommand) -> CommandOutput {
    let mut stdout = OutputBuffer::default();
    let mut stderr = OutputBuffer::default();
    let termination = loop {
        match running.next_event().await {
            ProcessEvent::Stdout(chunk) => stdout.append(&chunk),
            ProcessEvent::Stderr(chunk) => stderr.append(&chunk),
            ProcessEvent::Terminated(end) => break end,
        }
    };
    CommandOutput {
        termination,
        stdout,
        stderr,
        duration_ms: running.elapsed_ms(),
    }
}

impl OutputBuffer {
    fn append(&mut self, chunk: &[u8]) {
        let capacity = MAX_BUFFERED_OUTPUT - self.bytes.len();
        self.is_truncated |= chunk.len() > capacity;
        self.bytes
            .extend_from_slice(&chunk[..chunk.len().min(capacity)]);
    }

    fn to_text(&self) -> String {
        String::from_utf8_lossy(&self.bytes).into_owned()
    }
}

impl CommandOutput {
    fn into_response(self) -> CommandResponse {
        let status = match self.termination {
            Termination::SUCCESS => StatusCode::OK,
            Termination::Exited(_)
            | Termination::Signaled(_)
            | Termination::OutputLimitExceeded => StatusCode::INTERNAL_SERVER_ERROR,
            Termination::TimedOut => StatusCode::GATEWAY_TIMEOUT,
        };

        let is_truncated = self.stdout.is_truncated
            || self.stderr.is_truncated
            || self.termination == Termination::OutputLimitExceeded;
        let mut payload = json!({
            "truncated": is_truncated,
            "duration_ms": self.duration_ms,
        });
        self.termination.insert_into(&mut payload);
        insert_output(&mut payload, "stdout", &self.stdout.bytes);
        insert_output(&mut payload, "stderr", &self.stderr.bytes);
        json_response(status, &payload)
    }

    /// Formats the result as the text of an MCP tool response.
    fn to_mcp_text(&self) -> String {
        let mut text = self.stdout.to_text();
        let stderr = self.stderr.to_text();
        if !stderr.is_empty() {
            text = format!("{text}\n[stderr]\n{stderr}");
        }
        if [&self.stdout, &self.stderr]
            .iter()
            .any(|output| str::from_utf8(&output.bytes).is_err())
        {
            text = format!("{text}\n[bytes that are not UTF-8 were replaced]");
        }
        if self.stdout.is_truncated || self.stderr.is_truncated {
            text = format!("{text}\n[truncated after {MAX_BUFFERED_OUTPUT} bytes]");
        }

        match self.termination {
            Termination::SUCCESS => text,
            end => format!("{text}\n[{end}]"),
        }
    }
}

impl CallError {
    fn into_tool_reply(self, tool: &mcp::ToolCall, access_log_header: HeaderMap) -> ToolReply {
        ToolReply {
            message: tool.response(&self.to_string(), true),
            access_log_header,
            // An error that a persistent command reports is its own output.
            is_agent_error: !matches!(self, Self::Worker(WorkerError::Reported(_))),
        }
    }

    fn into_response(self) -> CommandResponse {
        let status = match &self {
            Self::InvalidParameters(_) => StatusCode::BAD_REQUEST,
            Self::Busy(_) => StatusCode::TOO_MANY_REQUESTS,
            Self::Spawn(_) => StatusCode::BAD_GATEWAY,
            Self::Worker(error) => error.status(),
        };
        let mut response = error_response(status, &self.to_string());
        if status == StatusCode::TOO_MANY_REQUESTS {
            response
                .headers_mut()
                .insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

fn error_response(status: StatusCode, message: &str) -> CommandResponse {
    let response = json_response(status, &json!({ "error": message }));
    // Status 500 carries a persistent command's own error.
    if status.is_client_error() {
        mark_as_error(response)
    } else {
        response
    }
}

fn empty_response(status: StatusCode) -> CommandResponse {
    json_text_response(status, String::new())
}

fn json_response(status: StatusCode, reply: &Value) -> CommandResponse {
    json_text_response(status, format!("{reply}\n"))
}

fn json_text_response(status: StatusCode, text: String) -> CommandResponse {
    let mut response = Response::new(Full::from(text).boxed_unsync());
    *response.status_mut() = status;
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/json"),
    );
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn call_with_an_id_that_is_not_ascii_can_be_canceled() {
        let request = McpRequest {
            text: String::new(),
            message: Value::Null,
            caller: String::new(),
            session: Some(HeaderValue::from_static("1")),
            accepts_events: true,
        };
        assert!(request.cancel_key(&json!("K\u{f6}ln")).is_some());
    }
}
