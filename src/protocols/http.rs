//! Reverse proxying of HTTP applications, which callers reach at another host and port than their
//! own.
//!
//! ```text
//! caller                   gateway                            agent                        application
//!   │ GET /a, its token ──▶ │ one session for this request ──▶ │ GET /a, the site's secret ──▶ │
//!   │ Host: gateway:18080   │ Host: erp.corp                   │                               │
//!   │ ◀── Location: /b ──── │ ◀─────────────────────────────── │ ◀ Location: http://erp.corp/b │
//! ```
//!
//! Applications reject a foreign `Host` or `Origin`, and put their own origin in redirects, so
//! [`OriginRewriter`] rewrites both directions. If a request's agent fails and [`is_retryable`]
//! allows it, the request is retried on another.
//!
//! A session can carry several requests. The agent closes it cleanly instead of responding only if
//! the request can be sent again, whatever its method. Any other failure resets the session.
//!
//! The gateway routes each request separately, and prefers the agent that already serves its
//! connection. It pools sessions, and the agent pools connections, for every method. An HTTP/1.1
//! session returns to its pool when the response body ends, whatever its length.

use hyper::{
    HeaderMap, Method, StatusCode, Version,
    body::Body,
    header::{self, HeaderName},
    http::{HeaderValue, request},
};
use warren_tunnel::OpenResult;

mod allowed_origins;
mod auth_header_token;
mod browser_policy;
mod cookie_isolation;
mod credentialed_request;
mod expect_continue;
mod origin_rewrite;
mod replay_body;
mod request_rewrite;
mod response_head_limit;
mod untrusted_headers;

pub use allowed_origins::{answer_preflight, is_from_allowed_origin};
pub use auth_header_token::parse_token;
pub use browser_policy::{BrowserPolicy, BrowserRefusal, CredentialKind, sandbox_response};
pub use cookie_isolation::CookieScope;
pub use credentialed_request::{
    PreparedRequest, UnsafeRequest, UpstreamRoute, is_reserved_header,
    sanitize_credentialed_request,
};
pub use expect_continue::{DeferredBody, defer_body_until_continue, expects_continue};
pub use origin_rewrite::{Origin, OriginRewriter};
pub use replay_body::{BodyRecorder, RecordedBody, ReplayedBody, is_replayable, record_body};
pub use request_rewrite::ForwardedCaller;
pub use response_head_limit::{HeadLimitedStream, ResponseHeadLimit};
pub use untrusted_headers::{
    find_method_override, is_refused_method, remove_header_all_spellings, remove_untrusted_headers,
};

/// The ALPN protocol IDs offered to callers.
pub const ALPN: [&str; 2] = ["h2", "http/1.1"];
/// Maximum number of headers in a message between gateway, agent and application. Callers may send
/// 100, and Warren adds some.
pub const MAX_HEADERS: usize = 256;
/// The header that tells the application the caller's name.
pub const CALLER_HEADER: HeaderName = HeaderName::from_static("warren-caller");
/// Holds a session's ID. In a request, it tells the agent the ID of a request that reuses a
/// session.
pub const SESSION_HEADER: HeaderName = HeaderName::from_static("warren-session");
/// Holds the message of an error from Warren, because the response to `HEAD` has no body.
pub const ERROR_HEADER: HeaderName = HeaderName::from_static("warren-error");

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// Maximum size of a request body on a reused connection, in bytes. It fits in a TCP receive
/// window, so a live host acknowledges it even while the application is not reading.
const MAX_REUSE_BODY_LEN: u64 = 64 << 10;

/// Returns the name in [`CALLER_HEADER`], which is empty if the resource requires no token. The
/// name of a user who has logged in with SSO can be any UTF-8.
pub fn caller_name(headers: &HeaderMap) -> &str {
    headers
        .get(CALLER_HEADER)
        .and_then(|name| str::from_utf8(name.as_bytes()).ok())
        .unwrap_or_default()
}

/// Returns whether this status from a folder or a command is a failure that is logged and
/// explained. Others, such as 404 and 412, are part of normal operation.
pub fn is_service_failure(status: StatusCode) -> bool {
    status.is_server_error() || matches!(status.as_u16(), 400 | 403 | 413 | 423 | 429)
}

/// Returns the status for a session that did not reach its target (RFC 9110, section 15.6).
pub const fn status_for_open_result(result: OpenResult) -> StatusCode {
    match result {
        OpenResult::Busy | OpenResult::Draining | OpenResult::MaxSessions => {
            StatusCode::SERVICE_UNAVAILABLE
        }
        OpenResult::Timeout => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::BAD_GATEWAY,
    }
}

/// Returns an error message as a header value. Anything but printable ASCII becomes `?`.
pub fn error_header_value(message: &str) -> HeaderValue {
    let printable = message.replace(|character: char| !matches!(character, ' '..='~'), "?");
    printable
        .trim()
        .parse()
        .unwrap_or(HeaderValue::from_static(""))
}

/// The session preface, which tells the agent how to send the request that follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HttpPreface {
    /// Whether the application must be reached over HTTP/2, as gRPC requires.
    pub is_http2: bool,
    pub reuse: ConnectionReuse,
}

impl HttpPreface {
    pub fn to_bytes(self) -> [u8; 3] {
        let reuse = match self.reuse {
            ConnectionReuse::Always => b'a',
            ConnectionReuse::IfRecent => b'r',
            ConnectionReuse::Never => b'-',
        };
        [b'H', if self.is_http2 { b'2' } else { b'1' }, reuse]
    }

    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let [b'H', version @ (b'1' | b'2'), reuse] = bytes else {
            return None;
        };
        let reuse = match reuse {
            b'a' => ConnectionReuse::Always,
            b'r' => ConnectionReuse::IfRecent,
            b'-' => ConnectionReuse::Never,
            _ => return None,
        };
        Some(Self {
            is_http2: *version == b'2',
            reuse,
        })
    }
}

/// When an HTTP/1.1 request may use an idle connection, which the server can close at any moment
/// (RFC 9112, section 9.5).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionReuse {
    /// The request is sent again if the connection fails. Its method must be safe, because a
    /// repeated `DELETE` would turn a failure into a 404.
    Always,
    /// The request is sent only once, so the server's idle timeout must not be near.
    IfRecent,
    /// The request is an upgrade, or its body is large or of unknown length.
    Never,
}

impl ConnectionReuse {
    pub fn for_request(head: &request::Parts, body: &impl Body) -> Self {
        let length = body.size_hint().upper();
        let is_short = body.is_end_stream() || length.is_some_and(|len| len <= MAX_REUSE_BODY_LEN);
        if !is_short || head.headers.contains_key(header::UPGRADE) {
            Self::Never
        } else if head.method.is_safe() && body.is_end_stream() {
            Self::Always
        } else {
            Self::IfRecent
        }
    }
}

/// Returns whether a request without a body is safe to retry: it is idempotent (RFC 9110, section
/// 9.2.2) and not an upgrade.
pub fn is_retryable(head: &request::Parts) -> bool {
    let is_idempotent = [
        Method::GET,
        Method::HEAD,
        Method::OPTIONS,
        Method::PUT,
        Method::DELETE,
    ];
    is_idempotent.contains(&head.method) && !head.headers.contains_key(header::UPGRADE)
}

/// Returns whether this is a gRPC call, which needs HTTP/2 trailers. `TE: trailers` does not show
/// this, because browsers send it too.
pub fn requires_http2(head: &request::Parts) -> bool {
    let content = head
        .headers
        .get(header::CONTENT_TYPE)
        .map_or(&b""[..], HeaderValue::as_bytes);
    // `application/grpc-web` is a different protocol, which works over HTTP/1.1.
    head.version == Version::HTTP_2
        && matches!(
            content.strip_prefix(b"application/grpc"),
            Some([] | [b'+' | b';', ..])
        )
}

/// Returns whether the request asks to switch protocols, for example to WebSocket. `h2c` does not
/// count, because later requests would bypass inspection.
pub fn is_upgrade_request(headers: &HeaderMap) -> bool {
    headers.contains_key(header::UPGRADE)
        && contains_token(headers, &header::CONNECTION, "upgrade")
        && !contains_token(headers, &header::UPGRADE, "h2c")
}

/// Returns whether the headers use NTLM or Negotiate. These authenticate the connection, so it must
/// not be shared.
pub fn uses_connection_bound_auth(headers: &HeaderMap) -> bool {
    let challenges = headers.get_all(header::WWW_AUTHENTICATE).iter();
    let credentials = headers.get_all(header::AUTHORIZATION).iter();
    challenges
        .chain(credentials)
        .any(has_connection_bound_scheme)
}

fn has_connection_bound_scheme(value: &HeaderValue) -> bool {
    let scheme = value
        .as_bytes()
        .split(|byte| byte.is_ascii_whitespace())
        .next()
        .unwrap_or_default();
    scheme.eq_ignore_ascii_case(b"ntlm") || scheme.eq_ignore_ascii_case(b"negotiate")
}

/// Returns whether the body has a transfer coding other than `chunked` (RFC 9112, section 7). Such
/// a message cannot be forwarded: the header applies to one hop, and Warren does not decode the
/// body.
pub fn has_unsupported_transfer_coding(headers: &HeaderMap) -> bool {
    const SUPPORTED: [&str; 3] = ["chunked", "identity", ""];

    header_tokens(headers, &header::TRANSFER_ENCODING).any(|coding| {
        !SUPPORTED
            .iter()
            .any(|supported| coding.eq_ignore_ascii_case(supported))
    })
}

fn contains_token(headers: &HeaderMap, name: &HeaderName, token: &str) -> bool {
    header_tokens(headers, name).any(|found| found.eq_ignore_ascii_case(token))
}

fn header_tokens<'a>(headers: &'a HeaderMap, name: &HeaderName) -> impl Iterator<Item = &'a str> {
    let tokens = headers
        .get_all(name)
        .into_iter()
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    tokens.map(|token| str::from_utf8(token.trim_ascii()).unwrap_or("\u{fffd}"))
}

/// Replaces each value of a header for which `rewrite` returns a new one. Values need not be text
/// (RFC 9110, section 5.5), so `rewrite` sees each byte as one ISO 8859-1 character.
fn rewrite_values(
    headers: &mut HeaderMap,
    name: HeaderName,
    rewrite: impl Fn(&str) -> Option<String>,
) {
    let header::Entry::Occupied(mut values) = headers.entry(name) else {
        return;
    };
    for value in values.iter_mut() {
        let text: String = value.as_bytes().iter().copied().map(char::from).collect();
        let bytes: Option<Vec<u8>> =
            rewrite(&text).and_then(|text| text.chars().map(|c| u8::try_from(c).ok()).collect());
        if let Some(Ok(rewritten)) = bytes.map(|bytes| HeaderValue::from_bytes(&bytes)) {
            *value = rewritten;
        }
    }
}

/// Removes hop-by-hop headers, including those that `Connection` names (RFC 9110, section 7.6.1).
fn remove_hop_by_hop(headers: &mut HeaderMap) {
    static STANDARD: [HeaderName; 10] = [
        header::CONNECTION,
        header::EXPECT,
        header::PROXY_AUTHENTICATE,
        header::PROXY_AUTHORIZATION,
        header::TE,
        header::TRANSFER_ENCODING,
        header::UPGRADE,
        HeaderName::from_static("http2-settings"),
        HeaderName::from_static("keep-alive"),
        HeaderName::from_static("proxy-connection"),
    ];

    let named: Vec<HeaderName> = header_tokens(headers, &header::CONNECTION)
        .filter_map(|name| name.parse().ok())
        .collect();
    for name in named.iter().chain(&STANDARD) {
        headers.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;
    use hyper::Request;

    use super::*;

    #[test]
    fn preface_round_trips() {
        for (is_http2, reuse) in [
            (false, ConnectionReuse::Always),
            (false, ConnectionReuse::IfRecent),
            (true, ConnectionReuse::Never),
        ] {
            let preface = HttpPreface { is_http2, reuse };
            assert_eq!(HttpPreface::parse(&preface.to_bytes()), Some(preface));
        }
        assert!(
            [&b""[..], b"H", b"H3r", b"H1r-"]
                .into_iter()
                .all(|text| HttpPreface::parse(text).is_none())
        );
    }

    #[test]
    fn only_idempotent_requests_are_retryable() {
        let retryable = |method: &str, upgrade: bool| {
            let mut request = Request::builder().method(method);
            if upgrade {
                request = request.header("upgrade", "websocket");
            }
            is_retryable(&request.body(()).unwrap().into_parts().0)
        };
        assert!(
            ["GET", "HEAD", "OPTIONS", "PUT", "DELETE"]
                .into_iter()
                .all(|method| retryable(method, false))
        );
        assert!(
            !["POST", "PATCH", "MKCOL", "LOCK"]
                .into_iter()
                .any(|method| retryable(method, false))
        );
        assert!(!retryable("GET", true));
    }

    #[test]
    fn connection_reuse_depends_on_method_and_body_length() {
        for (method, length, expected) in [
            ("GET", 0, ConnectionReuse::Always),
            ("GET", 1, ConnectionReuse::IfRecent),
            ("DELETE", 0, ConnectionReuse::IfRecent),
            ("POST", 64 << 10, ConnectionReuse::IfRecent),
            ("POST", 65 << 10, ConnectionReuse::Never),
        ] {
            let body = Full::new(bytes::Bytes::from(vec![0; length]));
            let request = Request::builder().method(method).body(body).unwrap();
            let (head, body) = request.into_parts();
            let reuse = ConnectionReuse::for_request(&head, &body);
            assert_eq!(reuse, expected, "{method} with {length} bytes");
        }
    }

    #[test]
    fn only_grpc_requires_http2_and_h2c_upgrades_are_ignored() {
        let head = |headers: &[(&str, &str)]| {
            let mut request = Request::builder().version(Version::HTTP_2);
            for (name, value) in headers {
                request = request.header(*name, *value);
            }
            request.body(()).unwrap().into_parts().0
        };
        assert!(requires_http2(&head(&[
            ("te", "trailers"),
            ("content-type", "application/grpc+proto")
        ])));
        assert!(
            !requires_http2(&head(&[("te", "trailers")])),
            "as some browsers have it"
        );
        assert!(!requires_http2(&head(&[(
            "content-type",
            "application/grpc-web+proto"
        )])));
        let upgrade = |to: &str| {
            is_upgrade_request(
                &head(&[("connection", "upgrade, http2-settings"), ("upgrade", to)]).headers,
            )
        };
        assert!(upgrade("websocket") && !upgrade("h2c") && !upgrade("websocket, H2C"));
    }

    #[test]
    fn ntlm_and_negotiate_count_as_connection_auth() {
        let binds = |name: &'static str, value: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(name, HeaderValue::from_static(value));
            uses_connection_bound_auth(&headers)
        };
        assert!(binds("www-authenticate", "NTLM") && binds("authorization", "Negotiate YII="));
        assert!(
            !binds("www-authenticate", "Basic realm=\"ntlm\"")
                && !binds("authorization", "Bearer x")
        );
    }
}
