//! Handles command responses: returns the session ID to the caller, records the command's result,
//! and cancels calls.

use axum::{
    body::Body,
    http::{HeaderMap, HeaderValue, Response, header},
};
use futures_util::StreamExt;
use warren_access::Access;
use warren_protocols::{
    command_result_header::{CANCEL_HEADER, CANCEL_KEY_HEADER, COMMAND_RESULT_HEADER},
    http::{SESSION_HEADER, error_header_value},
};

use crate::dispatch::{
    Dispatcher,
    cancel_keys::{cancel_call, register_call},
};

/// Maximum length of a command result in a session record, in bytes.
const MAX_RESULT_LEN: usize = 128;

/// Asks for HTTP trailers in the response. The agent needs them to report the result of a command
/// whose output is streamed.
pub(super) fn request_trailers(request: &mut HeaderMap) {
    request.insert(header::TE, HeaderValue::from_static("trailers"));
}

/// Moves the command's result from the response to the request's `summary`, and adds the session ID
/// header.
pub(super) fn record_command_result(response: &mut HeaderMap, session: &str, summary: &mut String) {
    if let Some(result) = command_result(response) {
        *summary = format!("{summary}: {result}");
    }
    response.remove(COMMAND_RESULT_HEADER);
    response.remove(header::TRAILER);
    response.insert(SESSION_HEADER, error_header_value(session));
}

/// Cancels the call that a response names, or lets the response's own call be canceled. That ends
/// its body, and the agent then terminates the command as if the caller had disconnected.
pub(super) async fn apply_cancel_headers(
    dispatcher: &Dispatcher,
    access: &Access,
    mut response: Response<Body>,
) -> Response<Body> {
    if let Some(key) = response.headers_mut().remove(CANCEL_HEADER) {
        cancel_call(dispatcher, access, key.as_bytes()).await;
    }
    let key = response.headers_mut().remove(CANCEL_KEY_HEADER);
    match key.and_then(|key| register_call(dispatcher, access, key.as_bytes())) {
        Some(canceled) => {
            response.map(|body| Body::from_stream(body.into_data_stream().take_until(canceled)))
        }
        None => response,
    }
}

/// Returns the command's name and exit status from a response's headers or trailers.
pub(super) fn command_result(headers: &HeaderMap) -> Option<&str> {
    headers
        .get(COMMAND_RESULT_HEADER)?
        .to_str()
        .ok()
        .filter(|result| result.len() <= MAX_RESULT_LEN)
}
