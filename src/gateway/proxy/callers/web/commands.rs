//! Handles command responses: returns the session ID to the caller, and records the command's result.

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use warren_protocols::commands::RAN;

const SESSION: HeaderName = HeaderName::from_static("warren-session");
/// Maximum length of a command result in a session record, in bytes.
const RAN_MAX: usize = 128;

/// Requests trailers, without which the agent cannot report a streamed command's result.
pub(super) fn ask(request: &mut HeaderMap) {
    request.insert(header::TE, HeaderValue::from_static("trailers"));
}

/// Moves the command's result from the response to the request's `summary`, and adds the session ID header.
pub(super) fn answer(response: &mut HeaderMap, session: u64, said: &mut String) {
    if let Some(ran) = ran(response) {
        *said = format!("{said}: {ran}");
    }
    response.remove(RAN);
    response.insert(SESSION, session.into());
}

/// Returns the command's name and exit status from a response's headers or trailers.
pub(super) fn ran(headers: &HeaderMap) -> Option<&str> {
    headers.get(RAN)?.to_str().ok().filter(|ran| ran.len() <= RAN_MAX)
}
