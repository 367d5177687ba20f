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
    header::{self, HeaderName, HeaderValue},
};
use percent_encoding::percent_decode_str;

use crate::http::MAX_HEADERS;

mod aws_chunked_decoder;
mod verify_sigv4;

pub use aws_chunked_decoder::AwsChunkedDecoder;
pub use verify_sigv4::{Signature, SignatureError, percent_encode_object_key};

/// Marks a request to the agent as an S3 request. Its value is the resource's name, which is also
/// the bucket's.
pub const BUCKET_HEADER: HeaderName = HeaderName::from_static("warren-bucket");
/// The path prefix of S3 requests to the agent. Folders hide names of this form, so it cannot
/// collide with a file.
pub const PATH_PREFIX: &str = "/.warren-part-s3";
/// The name of the control session on which a caller requests the S3 credentials for its token.
pub const KEYS_SESSION: &str = "s3-keys";
/// The header that identifies a request, for troubleshooting.
pub const REQUEST_ID: HeaderName = HeaderName::from_static("x-amz-request-id");

/// Returns whether a request has an AWS signature, valid or not.
pub fn is_signed(uri: &Uri, headers: &HeaderMap) -> bool {
    let mut authorizations = headers.get_all(header::AUTHORIZATION).iter();
    if authorizations.any(|value| value.as_bytes().starts_with(b"AWS")) {
        return true;
    }

    query_parameters(uri).any(|(name, _)| {
        matches!(
            name,
            "X-Amz-Algorithm" | "X-Amz-Signature" | "AWSAccessKeyId"
        )
    })
}

/// Returns the URI to send to the agent, without signature parameters, or `None` if it would be too
/// long.
pub fn to_agent_uri(uri: &Uri) -> Option<Uri> {
    let kept: Vec<_> = query_parameters(uri)
        .filter(|(name, _)| !is_amz_parameter(name))
        .map(|(name, value)| format!("{name}={value}"))
        .collect();

    let query = if kept.is_empty() {
        String::new()
    } else {
        format!("?{}", kept.join("&"))
    };
    format!("{PATH_PREFIX}{}{query}", uri.path()).parse().ok()
}

fn is_amz_parameter(name: &str) -> bool {
    name.get(..6)
        .is_some_and(|prefix| prefix.eq_ignore_ascii_case("x-amz-"))
}

/// Returns the headers that a presigned URL carries as query parameters, such as
/// `x-amz-meta-mtime`, or `None` if one is not a valid header.
pub fn headers_from_query(uri: &Uri) -> Option<Vec<(HeaderName, HeaderValue)>> {
    // Checksums are not among them: some SDKs sign that of an empty body.
    const PREFIXES: [&str; 10] = [
        "x-amz-acl",
        "x-amz-copy-source",
        "x-amz-grant-",
        "x-amz-meta-",
        "x-amz-metadata-directive",
        "x-amz-object-lock-",
        "x-amz-server-side-encryption",
        "x-amz-tagging",
        "x-amz-website-redirect-",
        "x-amz-write-offset-bytes",
    ];

    query_parameters(uri)
        .map(|(name, value)| (name.to_ascii_lowercase(), value))
        .filter(|(name, _)| PREFIXES.iter().any(|prefix| name.starts_with(prefix)))
        .map(|(name, value)| decode_header(&name, value))
        .take(MAX_HEADERS)
        .collect()
}

/// Converts a percent-encoded query parameter to a header.
fn decode_header(name: &str, value: &str) -> Option<(HeaderName, HeaderValue)> {
    let name: Vec<u8> = percent_decode_str(name).collect();
    let value: Vec<u8> = percent_decode_str(value).collect();
    Some((
        HeaderName::from_bytes(&name).ok()?,
        HeaderValue::from_bytes(&value).ok()?,
    ))
}

/// Returns the XML body of an S3 error response.
pub fn error_xml(code: &str, message: &str, resource: &str, request_id: &str) -> String {
    let [code, message, resource] = [code, message, resource].map(escape_xml);
    format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<Error><Code>{code}</Code><Message>{message}</Message>\
         <Resource>{resource}</Resource><RequestId>{request_id}</RequestId></Error>"
    )
}

/// Escapes text for XML, and drops characters that XML 1.0 does not allow.
pub fn escape_xml(text: &str) -> String {
    let mut output = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '&' => output.push_str("&amp;"),
            '<' => output.push_str("&lt;"),
            '>' => output.push_str("&gt;"),
            '"' => output.push_str("&quot;"),
            '\t' | '\n' | '\r' => output.push_str(&format!("&#{};", character as u32)),
            '\0'..='\u{1f}' | '\u{fffe}' | '\u{ffff}' => {}
            _ => output.push(character),
        }
    }
    output
}

/// Returns the S3 error code for a request that the gateway rejects or cannot deliver.
pub fn error_code(status: StatusCode, reason: &str) -> &'static str {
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
fn query_parameters(uri: &Uri) -> impl Iterator<Item = (&str, &str)> {
    let all = uri
        .query()
        .unwrap_or_default()
        .split('&')
        .filter(|part| !part.is_empty());
    all.map(|part| part.split_once('=').unwrap_or((part, "")))
}
