//! HTTP responses that report an error from Warren.
//!
//! Clients differ in what they show: the body, only the status line, or after `HEAD` only the
//! headers. The message is therefore in all three.

use axum::{
    body::Body,
    http::{Response, StatusCode, response},
    response::IntoResponse,
};
use hyper::ext::ReasonPhrase;
use warren_protocols::{
    http::{ERROR_HEADER, SESSION_HEADER, error_header_value, sandbox_response},
    rejection::{FailureContext, MAX_MESSAGE_LEN},
};

use super::info::REASON_HEADER;

/// Rejects a caller's request that has no session. `reason` is a stable code.
pub fn rejection_response(status: StatusCode, reason: &'static str, cause: &str) -> Response<Body> {
    failure_response(status, &FailureContext::gateway(reason), cause)
}

/// Builds the response to a caller's request that has failed.
pub fn failure_response(
    status: StatusCode,
    context: &FailureContext,
    cause: &str,
) -> Response<Body> {
    let message = context.compose(cause, MAX_MESSAGE_LEN);
    let (mut head, body) = text_response(status, context.reason, &message).into_parts();
    describe_in_head(&mut head, &message, &context.session);
    Response::from_parts(head, body)
}

/// Builds an error response with `text` as its body. Agents and peer gateways read nothing else.
pub fn text_response(status: StatusCode, reason: &'static str, text: &str) -> Response<Body> {
    let headers = [
        ("connection", "close"),
        (REASON_HEADER, reason),
        ("content-type", "text/plain; charset=utf-8"),
    ];
    let mut response = (status, headers, Body::from(format!("{text}\n"))).into_response();
    // The text can quote a request or an agent.
    sandbox_response(response.headers_mut(), false);
    response
}

/// Puts an error's message in the reason phrase and in a header, and adds the session ID unless it
/// is empty.
pub fn describe_in_head(head: &mut response::Parts, message: &str, session: &str) {
    let standard = head.status.canonical_reason().unwrap_or("Error");
    let phrase = error_header_value(&format!("{standard}: {message}"));
    if let Ok(phrase) = ReasonPhrase::try_from(phrase.as_bytes()) {
        head.extensions.insert(phrase);
    }
    head.headers
        .insert(ERROR_HEADER, error_header_value(message));
    if !session.is_empty() {
        head.headers
            .insert(SESSION_HEADER, error_header_value(session));
    }
}
