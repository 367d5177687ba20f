//! The parts of the S3 API for folders that the gateway and the agent share.
//!
//! ```text
//! client                        gateway                        agent
//!   │ GET /invoices/may.pdf ──▶ │ authenticate, authorize ────▶ │ the folder's file, or an error in S3's XML
//!   │ Authorization: AWS4-…     │ GET /.warren-part-s3/invoices/may.pdf
//!   │                           │ Warren-Bucket: invoices       │
//! ```
//!
//! The gateway verifies the signature. The agent sees neither the signature nor the key.

use hyper::{
    HeaderMap, StatusCode, Uri,
    header::{self, HeaderName},
};

mod chunks;
mod signature;

pub use chunks::Chunks;
pub use signature::{Signature, SignatureError, encoded};

/// Marks a request to the agent as an S3 request. Its value is the resource's name, which is also the
/// bucket's.
pub const BUCKET: HeaderName = HeaderName::from_static("warren-bucket");
/// The path prefix of S3 requests to the agent. Folders hide names of this form, so it cannot collide with a
/// file.
pub const PLACE: &str = "/.warren-part-s3";
/// The name of the control session on which a caller requests the S3 credentials for its token.
pub const KEYS: &str = "s3-keys";
/// The header that identifies a request, for troubleshooting.
pub const REQUEST_ID: HeaderName = HeaderName::from_static("x-amz-request-id");

/// Returns whether a request has an AWS signature, valid or not.
pub fn is_signed(uri: &Uri, headers: &HeaderMap) -> bool {
    let says = |value: &header::HeaderValue| value.as_bytes().starts_with(b"AWS");
    let mut names = parameters(uri).map(|(name, _)| name);
    headers.get_all(header::AUTHORIZATION).iter().any(says)
        || names.any(|name| matches!(name, "X-Amz-Algorithm" | "X-Amz-Signature" | "AWSAccessKeyId"))
}

/// Returns the URI to send to the agent, without signature parameters, or `None` if it would be too long.
pub fn inward(uri: &Uri) -> Option<Uri> {
    let is_ours = |name: &str| name.get(..6).is_some_and(|begin| begin.eq_ignore_ascii_case("x-amz-"));
    let kept = parameters(uri).filter(|(name, _)| !is_ours(name));
    let kept: Vec<_> = kept.map(|(name, value)| format!("{name}={value}")).collect();
    let query = if kept.is_empty() { String::new() } else { format!("?{}", kept.join("&")) };
    format!("{PLACE}{}{query}", uri.path()).parse().ok()
}

/// Returns the XML body of an S3 error response.
pub fn error(code: &str, message: &str, resource: &str, request_id: &str) -> String {
    let [code, message, resource] = [code, message, resource].map(escaped);
    format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<Error><Code>{code}</Code><Message>{message}</Message>\
         <Resource>{resource}</Resource><RequestId>{request_id}</RequestId></Error>"
    )
}

/// Escapes text for XML, and drops characters that XML 1.0 does not allow.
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

/// Returns the S3 error code for a request that the gateway rejects or cannot deliver.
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

/// Returns the query's names and values, still percent-encoded.
fn parameters(uri: &Uri) -> impl Iterator<Item = (&str, &str)> {
    let all = uri.query().unwrap_or_default().split('&').filter(|part| !part.is_empty());
    all.map(|part| part.split_once('=').unwrap_or((part, "")))
}
