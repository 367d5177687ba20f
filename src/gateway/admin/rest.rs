//! Transcodes REST requests with JSON bodies to gRPC.
//!
//! ```text
//! PATCH /v1/groups/site/resources/db  {"target": …} ─▶ UpdateResourceRequest ─▶ auth, forward, services
//!                                200  {"name": …}   ◀─ ResourceView          ◀──────────┘
//! ```
//! Each request becomes the gRPC method that declares its path in `proto/admin.proto`, so both APIs have the
//! same permissions, audit entries and errors. The body is read only after the user is authenticated.

use std::{
    convert::Infallible,
    io,
    sync::{Arc, OnceLock},
};

use axum::{
    Router,
    body::Body,
    extract::{RawPathParams, Request, rejection::RawPathParamsRejection},
    http::{
        HeaderMap, HeaderValue, Method, StatusCode, Version,
        header::{AUTHORIZATION, CONTENT_TYPE, ETAG, IF_MATCH, TE},
        request::Parts,
    },
    middleware::from_fn_with_state,
    response::{IntoResponse, Response},
    routing::{MethodFilter, any, get, on},
};
use futures_util::stream;
use http_body_util::{BodyExt, Limited};
use prost::bytes::Bytes;
use prost_reflect::{DynamicMessage, MessageDescriptor};
use serde_json::{Map, Value};
use tokio::task::spawn_blocking;
use tonic::{Code, Status};
use tower::ServiceExt;

use crate::{
    error::Problem,
    framing::{ANSWER_BYTES_MAX, FRAME_HEAD, REQUEST_BYTES_MAX, encode_frame, unreadable_body},
    state::Door,
};
use operations::Call;
pub(super) use operations::DESCRIPTORS;

mod constraints;
mod duplicate_keys;
mod events;
mod examples;
mod idempotency;
pub(super) mod json;
pub(super) mod openapi;
pub(super) mod operations;
mod problem;

/// The response fields that supply the `ETag`, in order of preference. A resource has its own `revision`
/// besides the config's.
const REVISIONS: [&str; 2] = ["config_revision", "revision"];
/// Responses of at least this many bytes are converted to JSON on the blocking thread pool.
const LONG: usize = 16 << 10;
const UNKNOWN_PATH: &str = "unknown_path";
const EXPECTED_REVISION: &str = "expected_revision";

/// Builds the REST routes, which send their transcoded requests to `grpc`.
pub(super) fn router(grpc: &Router, door: &Door) -> Router {
    // The OpenAPI document needs no authentication, so render it only once.
    let calls = operations::all();
    let described = Bytes::from(openapi::document(&calls).to_string());
    let described = async move || ([(CONTENT_TYPE, "application/json")], described.clone());
    let mut router = Router::new().route("/v1/", any(unknown)).route("/v1/{*path}", any(unknown));
    for call in calls {
        // A test checks that this conversion succeeds for every operation.
        let Ok(filter) = MethodFilter::try_from(call.verb.clone()) else { continue };
        let (grpc, path, call) = (grpc.clone(), call.path.clone(), Arc::new(call));
        let once = from_fn_with_state((door.clone(), call.clone()), idempotency::guard);
        let handler = async move |named: Result<RawPathParams, RawPathParamsRejection>, request: Request| {
            let named = match named {
                Ok(named) => named.iter().map(|(name, text)| (name.to_owned(), text.to_owned())).collect(),
                Err(_) => return problem::respond(invalid_path(&call, request.uri().path()).into(), false),
            };
            answer(call.clone(), grpc.clone(), named, request).await
        };
        router = router.route(&path, on(filter, handler).route_layer(once));
    }
    // An event stream can watch only the operations that were added so far.
    let events = events::route(door.clone(), router.clone().method_not_allowed_fallback(other_method));
    router
        .route(events::PATH, events)
        .route("/v1/openapi.json", get(described))
        .method_not_allowed_fallback(other_method)
}

/// The error for a path parameter that is not valid UTF-8.
fn invalid_path(call: &Call, path: &str) -> Problem {
    let mut segments = call.path.split('/').zip(path.split('/'));
    let invalid =
        segments.find(|(_, text)| percent_encoding::percent_decode_str(text).decode_utf8().is_err());
    Problem::field(invalid.map_or("path", |(name, _)| name.trim_matches(['{', '}'])), "must be valid UTF-8")
}

async fn other_method(request: Request) -> Response {
    let (method, path) = (request.method(), request.uri().path());
    let message = format!("method {method} is not allowed for `{path}`; see /v1/openapi.json");
    problem::respond(Problem::new(Code::Unimplemented, problem::METHOD, message).into(), false)
}

async fn unknown(request: Request) -> Response {
    let message = format!("unknown API path `{}`; see /v1/openapi.json", request.uri().path());
    problem::respond(Problem::new(Code::NotFound, UNKNOWN_PATH, message).into(), false)
}

async fn answer(call: Arc<Call>, grpc: Router, named: Vec<(String, String)>, request: Request) -> Response {
    let (mut head, body) = request.into_parts();
    let is_conditional = head.headers.contains_key(IF_MATCH);
    let asked = Asked {
        named,
        query: head.uri.query().unwrap_or_default().to_owned(),
        revision: head.headers.get(IF_MATCH).cloned(),
        body,
    };
    head.headers = grpc_headers(&head);
    (head.method, head.uri, head.version) = (Method::POST, call.rpc.clone(), Version::HTTP_2);
    // The auth middleware rejects unauthenticated clients before this future is polled.
    let fault = Arc::new(OnceLock::new());
    let message = {
        let (call, fault) = (call.clone(), fault.clone());
        async move {
            asked.message(&call).await.map_err(|problem| {
                let _ = fault.set(problem);
                io::Error::other("invalid request")
            })
        }
    };
    let request = Request::from_parts(head, Body::from_stream(stream::once(message)));
    let answered: Result<Response, Infallible> = grpc.oneshot(request).await;
    let Ok(response) = answered;
    let outcome = match fault.get() {
        Some(problem) => Err(Status::from(problem.clone())),
        None => reply(&call, response).await,
    };
    outcome.unwrap_or_else(|status| problem::respond(status, is_conditional))
}

fn grpc_headers(head: &Parts) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.extend(head.headers.get(AUTHORIZATION).map(|token| (AUTHORIZATION, token.clone())));
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(TE, HeaderValue::from_static("trailers"));
    headers
}

/// A REST request whose body has not been read yet.
struct Asked {
    /// The path parameters.
    named: Vec<(String, String)>,
    query: String,
    revision: Option<HeaderValue>,
    body: Body,
}

impl Asked {
    /// Reads the request and encodes it as a gRPC frame with the operation's input message.
    async fn message(self, call: &Call) -> Result<Bytes, Problem> {
        let (body, query) = (read_body(self.body).await?, &*self.query);
        // Fields in the wrong place must not be silently ignored.
        let mut fields = if call.takes_body {
            if let Some((name, _)) = form_urlencoded::parse(query.as_bytes()).next() {
                return Err(Problem::field(&name, "this operation takes a JSON body, not query parameters"));
            }
            body
        } else {
            if let Some(name) = body.keys().next() {
                return Err(Problem::field(
                    name,
                    "this operation takes query parameters, not a request body",
                ));
            }
            json::query(&call.input, query)?
        };
        let missing = call.needed.iter().find(|name| !fields.contains_key(**name));
        for (name, text) in self.named {
            if fields.insert(name.clone(), text.as_str().into()).is_some_and(|other| other != text) {
                return Err(Problem::field(&name, "does not match the value in the URL path"));
            }
        }
        if let Some(tag) = self.revision {
            if call.input.get_field_by_name(EXPECTED_REVISION).is_none() {
                return Err(Problem::field(
                    "If-Match",
                    "supported only by operations that change a group's config",
                ));
            }
            let Some(revision) = tag.to_str().ok().and_then(revision) else {
                return Err(Problem::field("If-Match", "expected a config revision such as \"7\""));
            };
            let revision = Value::from(revision);
            if fields
                .insert(EXPECTED_REVISION.to_owned(), revision.clone())
                .is_some_and(|other| other != revision)
            {
                let message = "`If-Match` and `expected_revision` specify different revisions";
                return Err(Problem::new(Code::Aborted, "revision_conflict", message));
            }
        }
        // Protobuf cannot tell an empty list from an absent one, so "no network" would leave the port open.
        let has_no_networks =
            fields.get("allowed_networks").and_then(Value::as_array).is_some_and(Vec::is_empty);
        let is_ambiguous = has_no_networks && !fields.contains_key("callers");
        let message = json::read(&call.input, fields)?;
        if is_ambiguous {
            let message =
                "must not be empty unless `callers` is set; list at least one network or omit the field";
            return Err(Problem::field("allowed_networks", message));
        }
        // Checked last, because a missing field is often a misspelled one, for which there is a better error.
        if let Some(missing) = missing {
            return Err(Problem::field(missing, "required"));
        }
        Ok(encode_frame(&message))
    }
}

/// Parses the revision in an entity tag. The quotes are optional, because shells easily strip them.
fn revision(tag: &str) -> Option<u64> {
    let bare = tag.strip_prefix('"').and_then(|tag| tag.strip_suffix('"')).unwrap_or(tag);
    bare.parse().ok()
}

/// Reads the body as a JSON object. An empty body has no fields.
async fn read_body(body: Body) -> Result<Map<String, Value>, Problem> {
    let body = Limited::new(body, REQUEST_BYTES_MAX).collect().await;
    let body = body.map_err(|_| unreadable_body())?.to_bytes();
    if body.is_empty() {
        return Ok(Map::new());
    }
    match serde_json::from_slice(&body) {
        Ok(Value::Object(fields)) => match duplicate_keys::find(&body) {
            Some(path) => Err(Problem::field(&path, "must not be specified more than once")),
            None => Ok(fields),
        },
        Ok(other) => Err(Problem::invalid(format!(
            "request body must be a JSON object, got {}",
            json::type_name(&other)
        ))),
        Err(error) => {
            let fault = if error.is_eof() { "unexpected end of input" } else { "syntax error" };
            let (line, column) = (error.line(), error.column());
            Err(Problem::invalid(format!(
                "request body is not valid JSON: {fault} at line {line}, column {column}"
            )))
        }
    }
}

/// Converts a gRPC response to a JSON response.
async fn reply(call: &Call, response: Response) -> Result<Response, Status> {
    let (head, body) = response.into_parts();
    let cut = |error| Status::internal(format!("failed to read the gRPC response: {error}"));
    let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await.map_err(cut)?;
    let status = body.trailers().and_then(Status::from_header_map);
    let status = status.or_else(|| Status::from_header_map(&head.headers));
    match status {
        Some(status) if status.code() == Code::Ok => {}
        Some(status) => return Err(status),
        None => return Err(Status::internal("the gRPC response has no status")),
    }
    if call.output.fields().len() == 0 {
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let (kind, body) = (call.output.clone(), body.to_bytes());
    let shown = match body.len() {
        // Converting a long list would stall the sessions on this thread.
        LONG.. => spawn_blocking(move || show(kind, &body)).await,
        _ => Ok(show(kind, &body)),
    };
    let (revision, shown) = shown.map_err(|error| Status::internal(error.to_string()))??;
    let mut response = (call.success(), [(CONTENT_TYPE, "application/json")], shown).into_response();
    let tag = revision.and_then(|revision| HeaderValue::try_from(format!("\"{revision}\"")).ok());
    response.headers_mut().extend(tag.map(|tag| (ETAG, tag)));
    Ok(response)
}

/// Decodes a gRPC frame, and returns the message's config revision and its JSON form.
fn show(kind: MessageDescriptor, body: &[u8]) -> Result<(Option<u64>, Vec<u8>), Status> {
    // The response may come from a peer gateway, so its length is checked.
    let message =
        body.get(FRAME_HEAD..).ok_or_else(|| Status::internal("the gRPC response has no message"))?;
    let message =
        DynamicMessage::decode(kind, message).map_err(|error| Status::internal(error.to_string()))?;
    let revision = REVISIONS.iter().find_map(|name| message.get_field_by_name(name)?.as_u64());
    let shown = json::write(&message);
    Ok((revision, shown.map_err(|error| Status::internal(error.to_string()))?))
}
