//! Handles command responses: returns the session ID to the caller, and records the command's
//! result.

use axum::http::{HeaderMap, HeaderValue, header};
use warren_protocols::{
    command_result_header::COMMAND_RESULT_HEADER,
    http::{SESSION_HEADER, error_header_value},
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

/// Returns the command's name and exit status from a response's headers or trailers.
pub(super) fn command_result(headers: &HeaderMap) -> Option<&str> {
    headers
        .get(COMMAND_RESULT_HEADER)?
        .to_str()
        .ok()
        .filter(|result| result.len() <= MAX_RESULT_LEN)
}
