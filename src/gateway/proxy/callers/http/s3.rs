//! Authenticates S3 requests to folders by their signatures, and converts the gateway's errors to
//! S3's format.

use std::time::SystemTime;

use axum::{
    body::{Body, to_bytes},
    http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header, uri::Authority},
};
use warren_core::id::Name;
use warren_fleet::client::error_response::describe_in_head;
use warren_identity::s3_access_key::token_hash_from_access_key_id;
use warren_protocols::{
    http::{SESSION_HEADER, error_header_value},
    s3::{self, BUCKET_HEADER, REQUEST_ID, Signature},
};
use warren_records::REASON_TOKEN_EXPIRED;

use super::{CallerError, HttpConnection, draining_body::DrainingBody, request_authority};

/// The `Retry-After` value, in seconds. Without it, S3 clients use up their retries within a
/// second.
const RETRY_AFTER_S: u32 = 5;
const MAX_ERROR_BODY_LEN: usize = 64 << 10;

/// Refuses a signed S3 request whose `Host` names a port other than this resource's.
///
/// A signature identifies its resource only by `Host`. Without this check, a presigned URL
/// would work on any folder of the same name that the signer can access. Connections routed by
/// SNI are exempt, because the TLS server name already ties `Host` to the resource.
pub(super) fn reject_signature_for_other_port(
    connection: &HttpConnection,
    host: &str,
) -> Option<Response<Body>> {
    let default_port = if connection.is_tls { 443 } else { 80 };
    let port = host
        .parse::<Authority>()
        .ok()
        .map(|host| host.port_u16().unwrap_or(default_port));
    let is_own = connection.server_name.is_some()
        || port.is_some_and(|port| connection.ports.contains(&port));
    let text = "the request was signed for another port; use this resource's own port or hostname as the endpoint";
    (!is_own).then(|| connection.reject(StatusCode::MISDIRECTED_REQUEST, "port_mismatch", text))
}

/// Verifies the request's signature and returns the hash of the token that its secret key was
/// derived from.
pub(super) fn verify_signature(
    connection: &HttpConnection,
    request: &Request<DrainingBody>,
) -> Result<[u8; 32], CallerError> {
    let uri = request.uri();
    let headers = request.headers();
    let signature = Signature::parse(uri, headers)?;
    let hash = token_hash_from_access_key_id(&signature.access_key)
        .ok_or(CallerError::InvalidAccessKey)?;

    let host = request_authority(request);
    let secret = connection
        .services()
        .authenticator
        .access_keys
        .secret_key_for(&hash);
    signature.verify(
        &secret,
        request.method(),
        uri,
        headers,
        host,
        SystemTime::now(),
    )?;
    Ok(hash)
}

/// Removes the signature and marks the request as S3 for the agent. Returns `false` if the URI
/// would be too long.
pub(super) fn rewrite_request_for_agent<B>(request: &mut Request<B>, bucket: &Name) -> bool {
    let Some(uri) = s3::to_agent_uri(request.uri()) else {
        return false;
    };
    *request.uri_mut() = uri;
    let headers = request.headers_mut();
    headers.remove(header::AUTHORIZATION);
    headers.remove("x-amz-security-token");
    // `Connection` is not signed, and the headers that it names would be dropped later (RFC 9110,
    // section 7.6.1), signed or not.
    headers.remove(header::CONNECTION);
    if let Ok(bucket) = HeaderValue::from_str(bucket.as_str()) {
        headers.insert(BUCKET_HEADER, bucket);
    }
    true
}

/// Converts an error that Warren generated into an S3 error response. Other responses are
/// unchanged.
pub(super) async fn to_s3_error(response: Response<Body>, path: &str) -> Response<Body> {
    let (mut head, body) = response.into_parts();
    let reason = head
        .headers
        .get("warren-reason")
        .and_then(|reason| reason.to_str().ok());
    let Some(reason) = reason else {
        return Response::from_parts(head, body);
    };

    let text = to_bytes(body, MAX_ERROR_BODY_LEN).await.unwrap_or_default();
    // S3 sends `ExpiredToken` with 400, and clients cannot follow a redirect with the same
    // signature.
    head.status = match head.status {
        _ if reason == REASON_TOKEN_EXPIRED => StatusCode::BAD_REQUEST,
        StatusCode::UNAUTHORIZED | StatusCode::TEMPORARY_REDIRECT => StatusCode::FORBIDDEN,
        status => status,
    };

    let session = head
        .headers
        .get(SESSION_HEADER)
        .and_then(|id| id.to_str().ok());
    let id = match session {
        Some(session) => session.to_owned(),
        None => format!("{:016X}", rand::random::<u64>()),
    };

    let message = String::from_utf8_lossy(&text);
    let code = s3::error_code(head.status, reason);
    let text = s3::error_xml(code, message.trim(), path, &id);

    describe_in_head(&mut head, message.trim(), "");
    head.headers
        .insert("x-amz-error-code", HeaderValue::from_static(code));
    describe_in_s3_headers(&mut head.headers, message.trim(), &id);

    for name in [
        header::LOCATION,
        header::WWW_AUTHENTICATE,
        header::CONTENT_LENGTH,
    ] {
        head.headers.remove(name);
    }
    head.headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/xml"),
    );
    if head.status == StatusCode::SERVICE_UNAVAILABLE {
        head.headers
            .insert(header::RETRY_AFTER, RETRY_AFTER_S.into());
        head.headers
            .insert("x-amz-retry-after", (RETRY_AFTER_S * 1_000).into());
    }

    Response::from_parts(head, Body::from(text))
}

/// Adds an error's message to the headers that SDKs report when a response has no body, as after
/// `HEAD`.
pub(super) fn describe_in_s3_headers(headers: &mut HeaderMap, message: &str, request_id: &str) {
    headers.insert(REQUEST_ID, error_header_value(request_id));
    // SDKs print the host ID next to the request ID.
    for name in ["x-amz-error-message", "x-amz-id-2"] {
        headers.insert(name, error_header_value(message));
    }
}

#[cfg(test)]
mod tests {
    use warren_fleet::client::error_response::rejection_response;

    use super::*;

    #[tokio::test]
    async fn gateway_errors_become_s3_errors_and_agent_responses_are_unchanged() {
        for (status, reason, code, expected_status) in [
            (
                StatusCode::SERVICE_UNAVAILABLE,
                "no_agent_available",
                "ServiceUnavailable",
                503,
            ),
            (
                StatusCode::UNAUTHORIZED,
                "invalid_token",
                "InvalidAccessKeyId",
                403,
            ),
            (
                StatusCode::UNAUTHORIZED,
                "token_expired",
                "ExpiredToken",
                400,
            ),
            (
                StatusCode::FORBIDDEN,
                "resource_not_allowed",
                "AccessDenied",
                403,
            ),
        ] {
            let response =
                to_s3_error(rejection_response(status, reason, "a <reason>"), "/drop/a").await;
            assert_eq!(response.status().as_u16(), expected_status);
            assert_eq!(
                response.headers().contains_key("x-amz-retry-after"),
                expected_status == 503
            );
            let text = to_bytes(response.into_body(), MAX_ERROR_BODY_LEN)
                .await
                .unwrap();
            let text = String::from_utf8_lossy(&text);
            assert!(
                text.contains(&format!(
                    "<Code>{code}</Code><Message>a &lt;reason&gt; (Warren gateway: {reason})<"
                )),
                "{text}"
            );
        }
        let response = to_s3_error(Response::new(Body::from("content")), "/drop/a").await;
        assert_eq!(
            to_bytes(response.into_body(), MAX_ERROR_BODY_LEN)
                .await
                .unwrap(),
            "content"
        );
    }

    #[test]
    fn request_gets_the_s3_prefix_unless_its_uri_is_too_long() {
        let mut request = Request::delete("/drop/old/").body(()).unwrap();
        assert!(rewrite_request_for_agent(
            &mut request,
            &"drop".parse().unwrap()
        ));
        assert!(
            request.uri().path().starts_with("/.warren-part-"),
            "{}",
            request.uri()
        );
        let long = format!("/{}", "a".repeat(65_530));
        assert!(!rewrite_request_for_agent(
            &mut Request::get(long).body(()).unwrap(),
            &"drop".parse().unwrap()
        ));
    }
}
