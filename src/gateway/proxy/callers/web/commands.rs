//! Calls of commands. The caller learns its session, and the session's record learns how the command ended.

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use warren_protocols::commands::RAN;

const SESSION: HeaderName = HeaderName::from_static("warren-session");
/// Most that a record takes of an agent's words, in bytes.
const RAN_MAX: usize = 128;

/// The agent sends a trailer only when the request asks for one.
pub(super) fn ask(request: &mut HeaderMap) {
    request.insert(header::TE, HeaderValue::from_static("trailers"));
}

/// `said` is what the record says of the request.
pub(super) fn answer(response: &mut HeaderMap, session: u64, said: &mut String) {
    if let Some(ran) = ran(response) {
        *said = format!("{said}: {ran}");
    }
    response.remove(RAN);
    response.insert(SESSION, session.into());
}

/// Which command ran and how it ended, from an answer's headers or trailers.
pub(super) fn ran(headers: &HeaderMap) -> Option<&str> {
    headers.get(RAN)?.to_str().ok().filter(|ran| ran.len() <= RAN_MAX)
}
