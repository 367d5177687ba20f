//! Requests of programs that speak S3, such as AWS' own, to a folder.
//!
//! ```text
//! program                       gateway                        agent
//!   │ GET /invoices/may.pdf ──▶ │ signature? caller? right? ──▶ │ the folder's file, or an error in S3's XML
//!   │ Authorization: AWS4-…     │ GET /.warren-part-s3/invoices/may.pdf
//!   │                           │ Warren-Bucket: invoices       │
//! ```
//! The gateway knows the callers, so it checks who has signed. The agent sees neither signature nor key.

use hyper::{
    HeaderMap, StatusCode, Uri,
    header::{self, HeaderName},
};

mod chunks;
mod signature;

pub use chunks::Chunks;
pub use signature::{Signature, SignatureError, encoded};

/// Tells the agent that a request is one of S3, and the name of the resource, which is the bucket's.
pub const BUCKET: HeaderName = HeaderName::from_static("warren-bucket");
/// Begins the path of such a request at the agent. One that knows no S3 hides all names like this, and would else take a bucket for a
/// file that it may write or remove.
pub const PLACE: &str = "/.warren-part-s3";
/// What a caller names in its own tunnel to be told the keys of its token.
pub const KEYS: &str = "s3-keys";
/// By which people ask for a failed request.
pub const REQUEST_ID: HeaderName = HeaderName::from_static("x-amz-request-id");

/// Whether a request was signed for S3, well or badly.
pub fn is_signed(uri: &Uri, headers: &HeaderMap) -> bool {
    let says = |value: &header::HeaderValue| value.as_bytes().starts_with(b"AWS");
    let mut names = parameters(uri).map(|(name, _)| name);
    headers.get_all(header::AUTHORIZATION).iter().any(says)
        || names.any(|name| matches!(name, "X-Amz-Algorithm" | "X-Amz-Signature" | "AWSAccessKeyId"))
}

/// The address for the agent, without what belongs to its signature. `None` when it gets too long.
pub fn inward(uri: &Uri) -> Option<Uri> {
    let is_ours = |name: &str| name.get(..6).is_some_and(|begin| begin.eq_ignore_ascii_case("x-amz-"));
    let kept = parameters(uri).filter(|(name, _)| !is_ours(name));
    let kept: Vec<_> = kept.map(|(name, value)| format!("{name}={value}")).collect();
    let query = if kept.is_empty() { String::new() } else { format!("?{}", kept.join("&")) };
    format!("{PLACE}{}{query}", uri.path()).parse().ok()
}

/// An error as programs of S3 read it.
pub fn error(code: &str, message: &str, resource: &str, request_id: &str) -> String {
    let [code, message, resource] = [code, message, resource].map(escaped);
    format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<Error><Code>{code}</Code><Message>{message}</Message>\
         <Resource>{resource}</Resource><RequestId>{request_id}</RequestId></Error>"
    )
}

/// Text for XML. What XML cannot have is left out.
pub fn escaped(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for letter in text.chars() {
        match letter {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            '\t' | '\n' | '\r' => escaped.push_str(&format!("&#{};", letter as u32)),
            '\0'..='\u{1f}' | '\u{fffe}' | '\u{ffff}' => {}
            _ => escaped.push(letter),
        }
    }
    escaped
}

/// The code for a request that the gateway refuses, or that reaches no agent.
pub fn code_of(status: StatusCode, reason: &str) -> &'static str {
    match (reason, status) {
        ("missing_token" | "invalid_token", _) => "InvalidAccessKeyId",
        ("token_expired", _) => "ExpiredToken",
        ("bad_signature", _) => "SignatureDoesNotMatch",
        ("clock_skew", _) => "RequestTimeTooSkewed",
        (_, StatusCode::TOO_MANY_REQUESTS) => "SlowDown",
        (_, status) if status.is_server_error() => "ServiceUnavailable",
        _ => "AccessDenied",
    }
}

/// Names and values of the query, as they were sent.
fn parameters(uri: &Uri) -> impl Iterator<Item = (&str, &str)> {
    let all = uri.query().unwrap_or_default().split('&').filter(|part| !part.is_empty());
    all.map(|part| part.split_once('=').unwrap_or((part, "")))
}
