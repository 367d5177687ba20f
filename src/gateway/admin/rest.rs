//! Transcodes REST requests with JSON bodies to gRPC.
//!
//! ```text
//! PATCH /v1/groups/site/resources/db  {"target": …} ─▶ Resource ─▶ auth, forward, services
//!                                200  {"name": …}   ◀─ Resource ◀──────────┘
//! ```
//! Each request becomes the gRPC method that declares its path in `proto/admin.proto`, so both APIs
//! have the same permissions, audit entries and errors. The body is read only after the user is
//! authenticated.

use std::{
    io,
    sync::{Arc, LazyLock, OnceLock},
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
    routing::{MethodFilter, MethodRouter, any, get, on},
};
use futures_util::stream;
use http_body_util::{BodyExt, Limited};
use prost::bytes::Bytes;
use prost_reflect::{DynamicMessage, MessageDescriptor};
use serde_json::{Map, Value};
use tonic::{Code, Status};
use tower::ServiceExt;
use warren_api::{WARNING_HEADER, json::Json};
use warren_core::settings::duplicate_keys;
use warren_problem::{
    Problem, REVISION_CONFLICT,
    http::{METHOD_NOT_ALLOWED, from_status},
};

use crate::{
    api_state::ApiState,
    console, dry_run,
    framing::{
        FRAME_HEADER_BYTES, MAX_REQUEST_BYTES, MAX_RESPONSE_BYTES, encode_frame,
        unreadable_body_error,
    },
    keyed_change::CLAIM_HEADER,
    limits::request_account::RequestAccount,
};
use empty_values::{find_empty_networks_error, reject_empty_selectors};
pub(super) use operations::DESCRIPTORS;
use operations::RestOperation;

mod constraints;
mod empty_values;
mod examples;
pub(super) mod idempotency;
pub(super) mod json;
pub(super) mod openapi;
pub(super) mod operations;

/// The response fields that supply the `ETag`, in order of preference. `config_revision` comes
/// first, because a resource's `revision` is its own and not that of the group's config.
const ETAG_FIELDS: [&str; 2] = ["config_revision", "revision"];
/// Responses of at least this many bytes are converted to JSON on the blocking thread pool.
const LARGE_RESPONSE_BYTES: usize = 16 << 10;
const EXPECTED_REVISION: &str = "expected_revision";

/// Builds the REST routes, which send their transcoded requests to `grpc`.
pub(super) fn router(grpc: &Router, state: &ApiState) -> Router {
    let mut router = Router::new()
        .route("/v1", any(unknown_path))
        .route("/v1/", any(unknown_path))
        .route("/v1/{*path}", any(unknown_path));

    for operation in operations::list_all() {
        // A test checks that this conversion succeeds for every operation.
        let Ok(filter) = MethodFilter::try_from(operation.http_method.clone()) else {
            continue;
        };

        let grpc = grpc.clone();
        let path = operation.path.clone();
        let operation = Arc::new(operation);
        let idempotency_layer = from_fn_with_state(
            (state.clone(), operation.clone()),
            idempotency::idempotency_middleware,
        );

        let handler = async move |path_params: Result<RawPathParams, RawPathParamsRejection>,
                                  request: Request| {
            let Ok(params) = path_params else {
                return invalid_path_error(&operation, request.uri().path()).into_response();
            };
            let path_params = params
                .iter()
                .map(|(name, text)| (name.to_owned(), text.to_owned()))
                .collect();
            transcode(operation.clone(), grpc.clone(), path_params, request).await
        };
        router = router.route(&path, on(filter, handler).route_layer(idempotency_layer));
    }

    router
        .route("/v1/openapi.json", get(serve_openapi))
        .method_not_allowed_fallback(method_not_allowed)
}

async fn serve_openapi(request: Request) -> Result<Response, !> {
    // The document needs no authentication, so render it only once.
    static ROUTE: LazyLock<MethodRouter> = LazyLock::new(|| {
        let document = openapi::build_document(&operations::list_all());
        console::file_route("openapi.json", document.to_string())
    });
    ROUTE.clone().oneshot(request).await
}

/// The error for a path parameter that is not valid UTF-8.
fn invalid_path_error(operation: &RestOperation, path: &str) -> Problem {
    let mut segments = operation.path.split('/').zip(path.split('/'));
    let invalid = segments.find(|(_, text)| {
        percent_encoding::percent_decode_str(text)
            .decode_utf8()
            .is_err()
    });
    let field = invalid.map_or("path", |(name, _)| name.trim_matches(['{', '}']));
    Problem::invalid_field(field, "must be valid UTF-8")
}

async fn method_not_allowed(request: Request) -> Response {
    let method = request.method();
    let path = request.uri().path();
    let message = format!("method {method} is not allowed for `{path}`; see /v1/openapi.json");
    Problem::new(Code::Unimplemented, METHOD_NOT_ALLOWED, message).into_response()
}

async fn unknown_path(request: Request) -> Response {
    let message = format!(
        "unknown API path `{}`; see /v1/openapi.json",
        request.uri().path()
    );
    Problem::new(Code::NotFound, "unknown_path", message).into_response()
}

async fn transcode(
    operation: Arc<RestOperation>,
    grpc: Router,
    path_params: Vec<(String, String)>,
    request: Request,
) -> Response {
    let (mut head, body) = request.into_parts();
    let account = RequestAccount::of(&head.extensions);
    let is_conditional = head.headers.contains_key(IF_MATCH);

    let (is_dry_run, query) =
        dry_run::take_from_query(&operation.name, head.uri.query().unwrap_or_default());
    let rest_request = RestRequest {
        path_params,
        query,
        if_match: head.headers.get(IF_MATCH).cloned(),
        body,
    };

    head.headers = grpc_headers(&head);
    if is_dry_run {
        head.headers
            .insert(dry_run::HEADER, HeaderValue::from_static("true"));
    }
    head.method = Method::POST;
    head.uri = operation.grpc_path.clone();
    head.version = Version::HTTP_2;

    // The auth middleware rejects unauthenticated clients before this future is polled.
    let request_error = Arc::new(OnceLock::new());
    let message = {
        let operation = operation.clone();
        let request_error = request_error.clone();
        async move {
            rest_request
                .into_grpc_frame(&operation)
                .await
                .map_err(|problem| {
                    let _ = request_error.set(problem);
                    io::Error::other("invalid request")
                })
        }
    };

    let request = Request::from_parts(head, Body::from_stream(stream::once(message)));
    let result: Result<Response, !> = grpc.oneshot(request).await;
    let Ok(response) = result;

    let outcome = match request_error.get() {
        Some(problem) => Err(Status::from(problem.clone())),
        None => to_json_response(&operation, &account, response).await,
    };
    outcome.unwrap_or_else(|status| from_status(status, is_conditional))
}

fn grpc_headers(head: &Parts) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.extend(
        head.headers
            .get(AUTHORIZATION)
            .map(|token| (AUTHORIZATION, token.clone())),
    );
    if let Some(idempotency::KeyToClaim(value)) = head.extensions.get() {
        headers.insert(CLAIM_HEADER, value.clone());
    }
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(TE, HeaderValue::from_static("trailers"));
    headers
}

/// A REST request whose body has not been read yet.
struct RestRequest {
    path_params: Vec<(String, String)>,
    query: String,
    if_match: Option<HeaderValue>,
    body: Body,
}

impl RestRequest {
    /// Reads the request and encodes it as a gRPC frame with the operation's input message.
    async fn into_grpc_frame(self, operation: &RestOperation) -> Result<Bytes, Problem> {
        let body = read_json_body(self.body).await?;
        let query = &*self.query;
        // Fields in the wrong place must not be silently ignored.
        let mut fields = if operation.takes_body {
            if let Some((name, _)) = form_urlencoded::parse(query.as_bytes()).next() {
                let message = "this operation takes a JSON body, not query parameters";
                return Err(Problem::invalid_field(&name, message));
            }
            body
        } else {
            if let Some(name) = body.keys().next() {
                let message = "this operation takes query parameters, not a request body";
                return Err(Problem::invalid_field(name, message));
            }
            json::parse_query(&operation.input, query)?
        };

        let missing_field = operation
            .required_fields
            .iter()
            .find(|name| !fields.contains_key(**name));
        reject_empty_selectors(operation, &fields)?;

        for (name, text) in self.path_params {
            if let Some(previous) = fields.insert(name.clone(), text.as_str().into())
                && previous != text
            {
                return Err(Problem::invalid_field(
                    &name,
                    "does not match the value in the URL path",
                ));
            }
        }
        if let Some(tag) = self.if_match {
            insert_expected_revision(operation, &tag, &mut fields)?;
        }

        let empty_networks = find_empty_networks_error(operation, &fields);
        let message = json::decode_request(&operation.input, fields)?;
        if let Some(error) = empty_networks {
            return Err(error);
        }

        // Checked last, because a missing field is often a misspelled one, for which there is a
        // better error.
        if let Some(missing_field) = missing_field {
            return Err(Problem::invalid_field(missing_field, "required"));
        }

        Ok(encode_frame(&message))
    }
}

/// Sets the `expected_revision` field from the entity tag in an `If-Match` header.
fn insert_expected_revision(
    operation: &RestOperation,
    tag: &HeaderValue,
    fields: &mut Map<String, Value>,
) -> Result<(), Problem> {
    if operation
        .input
        .get_field_by_name(EXPECTED_REVISION)
        .is_none()
    {
        let message = "supported only by operations that change a group's config";
        return Err(Problem::invalid_field("If-Match", message));
    }
    let Some(revision) = tag.to_str().ok().and_then(parse_etag) else {
        let message = "expected a config revision such as \"7\"";
        return Err(Problem::invalid_field("If-Match", message));
    };

    let revision = Value::from(revision);
    if let Some(previous) = fields.insert(EXPECTED_REVISION.to_owned(), revision.clone())
        && previous != revision
    {
        let message = "`If-Match` and `expected_revision` specify different revisions";
        return Err(Problem::new(Code::Aborted, REVISION_CONFLICT, message));
    }
    Ok(())
}

/// Parses the revision in an entity tag. The quotes are optional, because shells easily strip them.
fn parse_etag(tag: &str) -> Option<u64> {
    let bare = tag
        .strip_prefix('"')
        .and_then(|tag| tag.strip_suffix('"'))
        .unwrap_or(tag);
    bare.parse().ok()
}

/// Reads the body as a JSON object. An empty body has no fields.
async fn read_json_body(body: Body) -> Result<Map<String, Value>, Problem> {
    let body = Limited::new(body, MAX_REQUEST_BYTES).collect().await;
    let body = body.map_err(|_| unreadable_body_error())?.to_bytes();

    if body.is_empty() {
        return Ok(Map::new());
    }

    match serde_json::from_slice(&body) {
        Ok(Value::Object(fields)) => match duplicate_keys::find_duplicate_key(&body) {
            Some(path) => Err(Problem::invalid_field(
                &path,
                "must not be specified more than once",
            )),
            None => Ok(fields),
        },
        Ok(other) => Err(Problem::invalid(format!(
            "request body must be a JSON object, got {}",
            json::type_name(&other)
        ))),
        Err(error) => {
            let cause = if error.is_eof() {
                "unexpected end of input"
            } else {
                "syntax error"
            };
            let line = error.line();
            let column = error.column();
            Err(Problem::invalid(format!(
                "request body is not valid JSON: {cause} at line {line}, column {column}"
            )))
        }
    }
}

/// Converts a gRPC response to a JSON response.
async fn to_json_response(
    operation: &RestOperation,
    account: &RequestAccount,
    response: Response,
) -> Result<Response, Status> {
    let (head, body) = response.into_parts();
    let body = Limited::new(body, MAX_RESPONSE_BYTES)
        .collect()
        .await
        .map_err(|error| Status::internal(format!("failed to read the gRPC response: {error}")))?;

    let status = body.trailers().and_then(Status::from_header_map);
    let status = status.or_else(|| Status::from_header_map(&head.headers));
    match status {
        Some(status) if status.code() == Code::Ok => {}
        Some(status) => return Err(status),
        None => return Err(Status::internal("the gRPC response has no status")),
    }

    let warning = head.headers.get(WARNING_HEADER).cloned();
    let warning = warning.map(|text| [(WARNING_HEADER, text)]);
    if operation.output.fields().len() == 0 {
        return Ok((StatusCode::NO_CONTENT, warning, ()).into_response());
    }

    let descriptor = operation.output.clone();
    let body = body.to_bytes();
    let json = match body.len() {
        // Converting a long list would stall the other requests on this thread.
        LARGE_RESPONSE_BYTES.. => {
            account
                .run_blocking(move || frame_to_json(descriptor, &body))
                .await
        }
        _ => Ok(frame_to_json(descriptor, &body)),
    };
    let (revision, json) = json.map_err(|error| Status::internal(error.to_string()))??;

    let mut response = (
        operation.success_status(),
        [(CONTENT_TYPE, "application/json")],
        warning,
        json,
    )
        .into_response();

    if let Some(revision) = revision
        && let Ok(tag) = HeaderValue::try_from(format!("\"{revision}\""))
    {
        response.headers_mut().insert(ETAG, tag);
    }
    Ok(response)
}

/// Decodes a gRPC frame, and returns the message's config revision and its JSON form.
fn frame_to_json(
    descriptor: MessageDescriptor,
    body: &[u8],
) -> Result<(Option<u64>, Vec<u8>), Status> {
    // The response may come from a peer gateway, so its length is checked.
    let message = body
        .get(FRAME_HEADER_BYTES..)
        .ok_or_else(|| Status::internal("the gRPC response has no message"))?;
    let message = DynamicMessage::decode(descriptor, message)
        .map_err(|error| Status::internal(error.to_string()))?;
    let revision = ETAG_FIELDS
        .iter()
        .find_map(|name| message.get_field_by_name(name)?.as_u64());
    let json = serde_json::to_vec(&Json(&message));
    Ok((
        revision,
        json.map_err(|error| Status::internal(error.to_string()))?,
    ))
}
