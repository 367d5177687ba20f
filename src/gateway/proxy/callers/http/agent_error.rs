//! Adds the resource and the session ID to the error responses that an agent creates itself: those
//! of folders and commands, and those for a request that got no response from the application.

use axum::http::{HeaderValue, StatusCode, header, response};
use bytes::Bytes;
use serde_json::Value;
use warren_fleet::client::{error_response::describe_in_head, info::REASON_HEADER};
use warren_protocols::{
    http::ERROR_HEADER,
    rejection::{FailureContext, MAX_MESSAGE_LEN},
    s3::escape_xml,
};

use super::s3::describe_in_s3_headers;

/// Where the message is in a command's error, a JSON-RPC error and an MCP tool result.
const JSON_MESSAGES: [&str; 3] = ["/error", "/error/message", "/result/content/0/text"];

/// The format of an error response's body.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BodyFormat {
    Json,
    /// XML with a `Message` element.
    S3Xml,
    /// An XML content type without a body.
    EmptyXml,
    OtherXml,
    Text,
}

impl BodyFormat {
    fn of(head: &response::Parts, text: &str) -> Self {
        let content_type = head.headers.get(header::CONTENT_TYPE);
        let content_type = content_type
            .and_then(|kind| kind.to_str().ok())
            .unwrap_or_default();
        if content_type.contains("json") {
            Self::Json
        } else if !content_type.contains("xml") {
            Self::Text
        } else if text.contains("<Message>") {
            Self::S3Xml
        } else if text.is_empty() {
            Self::EmptyXml
        } else {
            Self::OtherXml
        }
    }
}

/// A body to which the context has been added.
struct Rewritten {
    /// The agent's own message.
    cause: String,
    body: String,
}

/// Returns the stable code for an agent's error response.
pub(super) fn reason(head: &response::Parts) -> &'static str {
    match head.headers.get(REASON_HEADER).map(HeaderValue::as_bytes) {
        Some(b"secret_not_allowed") => "secret_not_allowed",
        Some(b"ntlm_not_supported") => "ntlm_not_supported",
        Some(_) => "application",
        None => "request_failed",
    }
}

/// Rewrites the message in an error response, in the body's own format. Returns the new body and
/// the cause, or `None` if the response is a command's own result.
pub(super) fn add_context(
    head: &mut response::Parts,
    body: &[u8],
    context: &FailureContext,
) -> Option<(Bytes, String)> {
    let text = String::from_utf8_lossy(body);
    let format = BodyFormat::of(head, &text);
    if format == BodyFormat::Json && head.status == StatusCode::INTERNAL_SERVER_ERROR {
        return None;
    }

    let in_header = head
        .headers
        .get(ERROR_HEADER)
        .and_then(|cause| cause.to_str().ok());
    let default_cause = in_header.unwrap_or(describe_status(head.status)).to_owned();

    let Rewritten { cause, body } = match format {
        BodyFormat::Json => add_context_to_json(&text, head.status, context)?,
        BodyFormat::S3Xml => add_context_to_s3_xml(&text, context)?,
        // Clients parse WebDAV's error conditions (RFC 4918, section 16).
        BodyFormat::OtherXml => Rewritten {
            cause: default_cause,
            body: text.to_string(),
        },
        BodyFormat::EmptyXml | BodyFormat::Text => {
            let cause = if text.trim().is_empty() {
                default_cause
            } else {
                text.trim().to_owned()
            };
            head.headers.insert(
                header::CONTENT_TYPE,
                HeaderValue::from_static("text/plain; charset=utf-8"),
            );
            let body = context.compose(&cause, MAX_MESSAGE_LEN) + "\n";
            Rewritten { cause, body }
        }
    };

    let message = context.compose(&cause, MAX_MESSAGE_LEN);
    head.headers.remove(header::CONTENT_LENGTH);
    head.headers.remove(header::TRANSFER_ENCODING);
    describe_in_head(head, &message, &context.session);
    if matches!(format, BodyFormat::S3Xml | BodyFormat::EmptyXml) && !head.status.is_success() {
        describe_in_s3_headers(&mut head.headers, &message, &context.session);
    }

    Some((body.into(), cause))
}

/// Rewrites the message in a JSON object.
fn add_context_to_json(
    text: &str,
    status: StatusCode,
    context: &FailureContext,
) -> Option<Rewritten> {
    let mut document: Value = serde_json::from_str(text).ok().filter(Value::is_object)?;
    if status == StatusCode::GATEWAY_TIMEOUT && !document["error"].is_string() {
        document["error"] = "the command timed out".into();
    }

    let pointer = JSON_MESSAGES
        .into_iter()
        .find(|pointer| document.pointer(pointer).is_some_and(Value::is_string))?;
    let message = document.pointer_mut(pointer)?;
    let cause = message.as_str()?.to_owned();
    *message = context.compose(&cause, MAX_MESSAGE_LEN).into();

    Some(Rewritten {
        cause,
        body: format!("{document}\n"),
    })
}

/// Rewrites each `Message` element of an S3 response. The last one is the cause.
fn add_context_to_s3_xml(text: &str, context: &FailureContext) -> Option<Rewritten> {
    let mut parts = text.split("<Message>");
    let mut cause = String::new();
    let mut body = parts.next()?.to_owned();

    // The result of a batch delete has a message for each key.
    for part in parts {
        let (escaped, rest) = part.split_once("</Message>")?;
        // `&amp;` comes last, or `&amp;lt;` would be unescaped twice.
        cause = escaped
            .replace("&lt;", "<")
            .replace("&gt;", ">")
            .replace("&quot;", "\"")
            .replace("&amp;", "&");

        let message = context.compose(&cause, MAX_MESSAGE_LEN);
        body.extend(["<Message>", &escape_xml(&message), "</Message>", rest]);
    }

    Some(Rewritten { cause, body })
}

/// Describes a folder's error that has no message of its own.
const fn describe_status(status: StatusCode) -> &'static str {
    match status.as_u16() {
        400 => "invalid request",
        403 => "the folder is read-only, or the agent's file system denies access to this path",
        413 => "the file is larger than the folder's `max_file_size` setting",
        423 => "the file is locked",
        507 => {
            "the disk is full, or its free space has dropped to the folder's `min_free_space` limit"
        }
        _ => "the agent failed to serve the request",
    }
}

#[cfg(test)]
mod tests {
    use axum::http::Response;

    use super::*;

    #[test]
    fn context_is_added_in_the_format_of_the_body() {
        let context = FailureContext {
            session: "7".to_owned(),
            ..FailureContext::gateway("x")
        };
        for (content_type, body, expected) in [
            ("text/plain", "no\n", Some("no$\n")),
            ("text/plain", "", Some("the file is locked$\n")),
            (
                "application/json",
                r#"{"error":"no"}"#,
                Some("{\"error\":\"no$\"}\n"),
            ),
            ("application/json", r#"{"exit_code":1}"#, None),
            (
                "application/xml",
                "<E><Message>a&lt;b</Message></E>",
                Some("<E><Message>a&lt;b$</Message></E>"),
            ),
            (
                "application/json",
                r#"{"error":{"message":"no"}}"#,
                Some("{\"error\":{\"message\":\"no$\"}}\n"),
            ),
            (
                "application/xml",
                "<Message>a</Message><K/><Message>b</Message>",
                Some("<Message>a$</Message><K/><Message>b$</Message>"),
            ),
            ("application/xml", "<D:error/>", Some("<D:error/>")),
        ] {
            let response = Response::builder()
                .status(423)
                .header("content-type", content_type)
                .body(());
            let (mut head, ()) = response.unwrap().into_parts();
            let actual = add_context(&mut head, body.as_bytes(), &context).map(|(body, _)| body);
            let expected =
                expected.map(|text| text.replace('$', " (Warren gateway: x, session 7)"));
            assert_eq!(actual, expected.map(Bytes::from));
            assert_eq!(head.headers.contains_key(ERROR_HEADER), actual.is_some());
        }
    }
}
