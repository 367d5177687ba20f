//! Converts gRPC errors to problem details (RFC 9457), keeping their reason codes.

use axum::{
    Json,
    http::{
        HeaderValue, StatusCode,
        header::{CONTENT_TYPE, WWW_AUTHENTICATE},
    },
    response::{IntoResponse, Response},
};
use serde_json::json;
use tonic::{Code, Status};
use warren_fleet::client::info::REASON_HEADER;

use crate::{DRY_RUN, FIELD_KEY, MAYBE_APPLIED_KEY, Problem, RATE_LIMITED, REVISION_CONFLICT};

const PROBLEM_JSON: HeaderValue = HeaderValue::from_static("application/problem+json");

/// The reason code for an unsupported HTTP method.
pub const METHOD_NOT_ALLOWED: &str = "method_not_allowed";
/// The reason code for a change that needs a quorum of the group's agents.
const NO_QUORUM: &str = "no_quorum";

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        from_status(self.into(), false)
    }
}

/// Builds the error response. `is_conditional` says whether the request had an `If-Match` header.
pub fn from_status(status: Status, is_conditional: bool) -> Response {
    let reason = status
        .metadata()
        .get(REASON_HEADER)
        .and_then(|reason| reason.to_str().ok())
        .unwrap_or_default();

    let code = status_for_reason(reason, is_conditional)
        .unwrap_or_else(|| status_for_code(status.code(), reason));

    let mut body = json!({
        "title": code.canonical_reason(),
        "status": code.as_u16(),
        "detail": status.message(),
        "reason": reason,
        "maybe_applied": status.metadata().contains_key(MAYBE_APPLIED_KEY),
    });
    if let Some(field) = status
        .metadata()
        .get(FIELD_KEY)
        .and_then(|field| field.to_str().ok())
    {
        body["field"] = field.into();
    }

    let mut response = (code, Json(body)).into_response();
    response.headers_mut().insert(CONTENT_TYPE, PROBLEM_JSON);
    if code == StatusCode::UNAUTHORIZED {
        response
            .headers_mut()
            .insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response
}

/// Returns the HTTP status for a reason that is more specific than its gRPC code.
fn status_for_reason(reason: &str, is_conditional: bool) -> Option<StatusCode> {
    match reason {
        REVISION_CONFLICT if is_conditional => Some(StatusCode::PRECONDITION_FAILED),
        DRY_RUN => Some(StatusCode::PRECONDITION_FAILED),
        METHOD_NOT_ALLOWED => Some(StatusCode::METHOD_NOT_ALLOWED),
        // Unlike other failed preconditions, this one is temporary.
        NO_QUORUM => Some(StatusCode::SERVICE_UNAVAILABLE),
        _ => None,
    }
}

fn status_for_code(code: Code, reason: &str) -> StatusCode {
    match code {
        Code::InvalidArgument | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound | Code::Unimplemented => StatusCode::NOT_FOUND,
        Code::ResourceExhausted if reason == RATE_LIMITED => StatusCode::TOO_MANY_REQUESTS,
        Code::AlreadyExists
        | Code::Aborted
        | Code::FailedPrecondition
        | Code::ResourceExhausted => StatusCode::CONFLICT,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded | Code::Cancelled => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
