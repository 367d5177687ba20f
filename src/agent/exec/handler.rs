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
use warren_protocols::{commands::RAN, http::CALLER};

use crate::{
    CommandSet, Executor,
    command::{Command, MCP},
    mcp,
    output::{Running, ran},
    process::{End, Event, Run, start},
    worker::Failure,
};

/// Maximum size of a request body, in bytes.
const REQUEST_MAX: usize = 256 << 10;
/// Maximum number of bytes buffered from each of stdout and stderr. The rest is discarded.
const OUTPUT_MAX: usize = 1 << 20;

/// The media type of streamed output, with one JSON object per line.
const LINES: &str = "application/x-ndjson";
const NOT_RUN: &str = "not run";

pub(crate) type Answer = Response<UnsyncBoxBody<Bytes, Infallible>>;

/// The reason why a call produced no result.
enum Refused {
    Values(String),
    /// A persistent command failed to produce a result.
    Failed(Failure),
    Busy(usize),
    Start(String),
}

/// The buffered output and exit status of a finished command.
struct Done {
    end: End,
    output: Said,
    errors: Said,
    took_ms: u64,
}

#[derive(Default)]
struct Said {
    text: Vec<u8>,
    is_cut: bool,
}

pub(crate) async fn answer(
    executor: &Executor,
    set: &Name,
    commands: &CommandSet,
    request: Request<Incoming>,
) -> Answer {
    let caller =
        request.headers().get(CALLER).and_then(|name| name.to_str().ok()).unwrap_or_default().to_owned();
    let wants_lines = request.headers().get(header::ACCEPT).and_then(|accepted| accepted.to_str().ok());
    let wants_lines = wants_lines.is_some_and(|accepted| accepted.contains(LINES));
    let (method, path) = (request.method().clone(), request.uri().path().trim_matches('/').to_owned());
    match (method, path.as_str()) {
        (Method::GET | Method::HEAD, "") => {
            let told = commands.iter().map(|(name, command)| {
                json!({ "name": name, "description": command.about, "parameters": command.schema() })
            });
            tell(StatusCode::OK, &json!({ "commands": told.collect::<Vec<_>>() }))
        }
        (Method::POST, path) => {
            let message = match read(request).await {
                Ok(message) => message,
                Err(refused) => return refused,
            };
            if path == MCP {
                return by_mcp(executor, set, commands, &message, &caller).await;
            }
            let name = path.parse::<Name>().ok().filter(|name| commands.contains_key(name));
            let Some(name) = name else {
                return refuse(StatusCode::NOT_FOUND, &format!("command `{path}` not found"));
            };
            if commands[&name].stays() {
                let asked = ask(executor, set, commands, &name, &message, &caller).await;
                let ran = answered(&name, &asked);
                let answer = asked.map_or_else(Refused::into_response, |done| tell(StatusCode::OK, &done));
                return with(ran, answer);
            }
            match begin(executor, set, commands, &name, &message, &caller) {
                Ok(running) if wants_lines => {
                    let mut response = Response::new(running.lines());
                    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(LINES));
                    response.headers_mut().insert(header::TRAILER, RAN.into());
                    response
                }
                Ok(running) => {
                    let done = finish(running).await;
                    with(ran(&name, done.end), done.into_response())
                }
                Err(refused) => refused.into_response(),
            }
        }
        (_, path) if path == MCP || commands.keys().any(|name| name.as_str() == path) => {
            refuse(StatusCode::METHOD_NOT_ALLOWED, "method not allowed; use POST to run a command")
        }
        _ => refuse(StatusCode::NOT_FOUND, "not found; use GET / to list the available commands"),
    }
}

async fn by_mcp(
    executor: &Executor,
    set: &Name,
    commands: &CommandSet,
    message: &Value,
    caller: &str,
) -> Answer {
    let call = match mcp::read(message, commands) {
        mcp::Reply::Now(answer) => return tell(StatusCode::OK, &answer),
        mcp::Reply::Taken => return tell(StatusCode::ACCEPTED, &Value::Null),
        mcp::Reply::Run(call) => call,
    };
    let Ok(name) = call.name.parse::<Name>() else { return refuse(StatusCode::BAD_REQUEST, "unknown tool") };
    let (said, ran) = if commands.get(&name).is_some_and(Command::stays) {
        let asked = ask(executor, set, commands, &name, &call.arguments, caller).await;
        let ran = answered(&name, &asked);
        let said = asked.map(|mut done| match done["result"].take() {
            Value::String(text) => (text, false),
            result => (result.to_string(), false),
        });
        (said, ran)
    } else {
        match begin(executor, set, commands, &name, &call.arguments, caller) {
            Ok(running) => {
                let done = finish(running).await;
                (Ok((done.in_words(), done.end != End::Exit(Some(0)))), ran(&name, done.end))
            }
            Err(refused) => (Err(refused), ran(&name, NOT_RUN)),
        }
    };
    let (text, is_error) = said.unwrap_or_else(|refused| (refused.told().1, true));
    with(ran, tell(StatusCode::OK, &call.answer(&text, is_error)))
}

/// Returns the access log header for a call to a persistent command. It never includes the command's output.
fn answered(name: &Name, asked: &Result<Value, Refused>) -> HeaderMap {
    match asked {
        Ok(_) => ran(name, "succeeded"),
        Err(Refused::Failed(_)) => ran(name, "failed"),
        Err(_) => ran(name, NOT_RUN),
    }
}

fn with(headers: HeaderMap, mut answer: Answer) -> Answer {
    answer.headers_mut().extend(headers);
    answer
}

async fn read(request: Request<Incoming>) -> Result<Value, Answer> {
    let read = Limited::new(request.into_body(), REQUEST_MAX).collect().await;
    let body = read.map_err(|error| match error.is::<LengthLimitError>() {
        true => refuse(
            StatusCode::PAYLOAD_TOO_LARGE,
            &format!("request body exceeds the limit of {REQUEST_MAX} bytes"),
        ),
        false => refuse(StatusCode::BAD_REQUEST, "failed to read the request body"),
    })?;
    let body = body.to_bytes();
    if body.trim_ascii().is_empty() {
        return Ok(Value::Null);
    }
    serde_json::from_slice(&body)
        .map_err(|error| refuse(StatusCode::BAD_REQUEST, &format!("invalid JSON in request body: {error}")))
}

fn begin(
    executor: &Executor,
    set: &Name,
    commands: &CommandSet,
    name: &Name,
    values: &Value,
    caller: &str,
) -> Result<Running, Refused> {
    let Some(command) = commands.get(name) else {
        return Err(Refused::Values(format!("command `{name}` not found")));
    };
    let arguments = command.arguments(values).map_err(|error| Refused::Values(error.to_string()))?;
    let at_once = command.limits.at_once;
    let turn = executor
        .in_progress
        .try_acquire_up_to(format!("{set}/{name}"), at_once)
        .map_err(|_| Refused::Busy(at_once))?;
    let begun = Instant::now();
    let run = Run { set: set.clone(), command: name.clone(), caller: caller.to_owned(), turn };
    let started = start(command, &arguments, run);
    let events = started.map_err(|error| Refused::Start(format!("{}: {error}", command.program())))?;
    Ok(Running { name: name.clone(), events, begun })
}

/// Sends a call to a persistent command, and waits for its result.
async fn ask(
    executor: &Executor,
    set: &Name,
    commands: &CommandSet,
    name: &Name,
    values: &Value,
    caller: &str,
) -> Result<Value, Refused> {
    let command = &commands[name];
    let parameters = command.check(values).map_err(|error| Refused::Values(error.to_string()))?;
    let (of, at_once) = (format!("{set}/{name}"), command.limits.at_once);
    let _turn =
        executor.in_progress.try_acquire_up_to(of.clone(), at_once).map_err(|_| Refused::Busy(at_once))?;
    let call = json!({ "command": name, "caller": caller, "parameters": parameters });
    let begun = Instant::now();
    let result = executor.workers.ask(&of, command, call).await;
    let took_ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
    tracing::info!(command_set = %set, command = %name, caller, success = result.is_ok(), duration_ms = took_ms, "command finished");
    Ok(json!({ "result": result.map_err(Refused::Failed)?, "duration_ms": took_ms }))
}

async fn finish(mut running: Running) -> Done {
    let (mut output, mut errors) = (Said::default(), Said::default());
    let end = loop {
        match running.next().await {
            Event::Output(piece) => output.hear(&piece),
            Event::Errors(piece) => errors.hear(&piece),
            Event::End(end) => break end,
        }
    };
    Done { end, output, errors, took_ms: running.took_ms() }
}

impl Said {
    fn hear(&mut self, piece: &[u8]) {
        let room = OUTPUT_MAX - self.text.len();
        self.is_cut |= piece.len() > room;
        self.text.extend_from_slice(&piece[..piece.len().min(room)]);
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.text).into_owned()
    }
}

impl Done {
    fn into_response(self) -> Answer {
        let status = match self.end {
            End::Exit(Some(0)) => StatusCode::OK,
            End::Exit(_) | End::TooMuch => StatusCode::INTERNAL_SERVER_ERROR,
            End::TooLong => StatusCode::GATEWAY_TIMEOUT,
        };
        let told = json!({
            "exit_code": self.end.code(),
            "stdout": self.output.text(),
            "stderr": self.errors.text(),
            "truncated": self.output.is_cut || self.errors.is_cut || self.end == End::TooMuch,
            "duration_ms": self.took_ms,
        });
        tell(status, &told)
    }

    /// Formats the result as the text of an MCP tool response.
    fn in_words(&self) -> String {
        let mut text = self.output.text();
        let errors = self.errors.text();
        if !errors.is_empty() {
            text = format!("{text}\n[stderr]\n{errors}");
        }
        if self.output.is_cut || self.errors.is_cut {
            text = format!("{text}\n[truncated after {OUTPUT_MAX} bytes]");
        }
        match self.end {
            End::Exit(Some(0)) => text,
            end => format!("{text}\n[{end}]"),
        }
    }
}

impl Refused {
    fn told(self) -> (StatusCode, String) {
        match self {
            Self::Values(told) => (StatusCode::BAD_REQUEST, told),
            Self::Busy(at_once) => (
                StatusCode::TOO_MANY_REQUESTS,
                format!("the command's concurrency limit ({at_once}) has been reached; try again later"),
            ),
            Self::Start(told) => (StatusCode::BAD_GATEWAY, format!("failed to start command: {told}")),
            Self::Failed(failure) => (failure.status(), failure.to_string()),
        }
    }

    fn into_response(self) -> Answer {
        let (status, told) = self.told();
        let mut response = refuse(status, &told);
        if status == StatusCode::TOO_MANY_REQUESTS {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

fn refuse(status: StatusCode, why: &str) -> Answer {
    tell(status, &json!({ "error": why }))
}

/// Creates a JSON response. `null` produces an empty body.
fn tell(status: StatusCode, answer: &Value) -> Answer {
    let text = if answer.is_null() { String::new() } else { format!("{answer}\n") };
    let mut response = Response::new(Full::from(text).boxed_unsync());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
