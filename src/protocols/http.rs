//! Reverse proxying of HTTP applications, which callers reach at another host and port than their own.
//!
//! ```text
//! caller                   gateway                            agent                        application
//!   │ GET /a, its token ──▶ │ one session for this request ──▶ │ GET /a, the site's secret ──▶ │
//!   │ Host: gateway:18080   │ Host: erp.corp                   │                               │
//!   │ ◀── Location: /b ──── │ ◀─────────────────────────────── │ ◀ Location: http://erp.corp/b │
//! ```
//!
//! Applications reject a foreign `Host` or `Origin`, and put their own origin in redirects, so [`Faces`] rewrites
//! both directions. Each request is load balanced separately. If its agent fails and [`may_repeat`] allows it,
//! the request is retried on another.

use hyper::{
    HeaderMap, Method, Version,
    header::{self, HeaderName},
    http::{HeaderValue, request},
};

mod authorization;
mod browser;
mod cookies;
mod credentialed;
mod faces;
mod request_head;
mod response_head;
mod untrusted;

pub use authorization::parse_token;
pub use browser::{BrowserPolicy, BrowserRefusal, Credential, sandbox_response};
pub use cookies::CookieScope;
pub use credentialed::{Prepared, Route, UnsafeRequest, is_reserved, prepare_credentialed};
pub use faces::{Faces, Origin};
pub use request_head::Caller;
pub use untrusted::{is_refused_method, remove_alike, remove_untrusted_headers};

/// The ALPN protocol IDs offered to callers.
pub const ALPN: [&str; 2] = ["h2", "http/1.1"];
/// Maximum number of headers in a message between gateway, agent and application. Callers may send 100, and
/// Warren adds some.
pub const HEADERS_MAX: usize = 256;
/// The header that tells the application the caller's name.
pub const CALLER: HeaderName = HeaderName::from_static("warren-caller");

/// The session preface, which tells the agent how to send the request that follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Preface {
    /// Whether the application must be reached over HTTP/2, as gRPC requires.
    pub is_http2: bool,
    /// Whether the request is safe to retry, and can therefore use a pooled connection that might be closing.
    pub may_repeat: bool,
}

impl Preface {
    pub fn to_bytes(self) -> [u8; 3] {
        [b'H', if self.is_http2 { b'2' } else { b'1' }, if self.may_repeat { b'r' } else { b'-' }]
    }

    pub fn parse(bytes: &[u8]) -> Option<Self> {
        match bytes {
            [b'H', version @ (b'1' | b'2'), repeat @ (b'r' | b'-')] => {
                Some(Self { is_http2: *version == b'2', may_repeat: *repeat == b'r' })
            }
            _ => None,
        }
    }
}

/// Returns whether a request without a body is safe to retry: it is idempotent (RFC 9110, section 9.2.2) and
/// not an upgrade.
pub fn may_repeat(head: &request::Parts) -> bool {
    let is_idempotent = [Method::GET, Method::HEAD, Method::OPTIONS, Method::PUT, Method::DELETE];
    is_idempotent.contains(&head.method) && !head.headers.contains_key(header::UPGRADE)
}

/// Returns whether this is a gRPC call, which needs HTTP/2 trailers. `TE: trailers` does not show this,
/// because browsers send it too.
pub fn wants_http2(head: &request::Parts) -> bool {
    let content = head.headers.get(header::CONTENT_TYPE).map_or(&b""[..], HeaderValue::as_bytes);
    head.version == Version::HTTP_2 && content.starts_with(b"application/grpc")
}

/// Returns whether the request asks to switch protocols, for example to WebSocket. `h2c` does not count,
/// because later requests would bypass inspection.
pub fn wants_upgrade(headers: &HeaderMap) -> bool {
    headers.contains_key(header::UPGRADE)
        && lists(headers, &header::CONNECTION, "upgrade")
        && !lists(headers, &header::UPGRADE, "h2c")
}

/// Returns whether the headers use NTLM or Negotiate. These authenticate the connection, so it must not be
/// shared.
pub fn binds_connection(headers: &HeaderMap) -> bool {
    let is_bound = |value: &HeaderValue| {
        let scheme = value.as_bytes().split(|byte| byte.is_ascii_whitespace()).next().unwrap_or_default();
        scheme.eq_ignore_ascii_case(b"ntlm") || scheme.eq_ignore_ascii_case(b"negotiate")
    };
    let asked = headers.get_all(header::WWW_AUTHENTICATE).iter().any(is_bound);
    asked || headers.get_all(header::AUTHORIZATION).iter().any(is_bound)
}

fn lists(headers: &HeaderMap, name: &HeaderName, word: &str) -> bool {
    words(headers, name).any(|found| found.eq_ignore_ascii_case(word))
}

fn words<'a>(headers: &'a HeaderMap, name: &HeaderName) -> impl Iterator<Item = &'a str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim)
}

/// Removes hop-by-hop headers, including those that `Connection` names (RFC 9110, section 7.6.1).
fn remove_connections_own(headers: &mut HeaderMap) {
    let named: Vec<HeaderName> =
        words(headers, &header::CONNECTION).filter_map(|name| name.parse().ok()).collect();
    let known = [
        header::CONNECTION,
        header::EXPECT,
        header::PROXY_AUTHENTICATE,
        header::PROXY_AUTHORIZATION,
        header::TE,
        header::TRAILER,
        header::TRANSFER_ENCODING,
        header::UPGRADE,
        HeaderName::from_static("http2-settings"),
        HeaderName::from_static("keep-alive"),
        HeaderName::from_static("proxy-connection"),
    ];
    for name in named.iter().chain(&known) {
        headers.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use hyper::Request;

    use super::*;

    #[test]
    fn a_preface_reads_back_what_it_shows() {
        for (is_http2, may_repeat) in [(false, false), (false, true), (true, false), (true, true)] {
            let preface = Preface { is_http2, may_repeat };
            assert_eq!(Preface::parse(&preface.to_bytes()), Some(preface));
        }
        assert!([&b""[..], b"H", b"H3r", b"H1r-"].into_iter().all(|text| Preface::parse(text).is_none()));
    }

    #[test]
    fn what_changes_things_is_sent_once() {
        let may = |method: &str, upgrade: bool| {
            let mut request = Request::builder().method(method);
            if upgrade {
                request = request.header("upgrade", "websocket");
            }
            may_repeat(&request.body(()).unwrap().into_parts().0)
        };
        assert!(["GET", "HEAD", "OPTIONS", "PUT", "DELETE"].into_iter().all(|method| may(method, false)));
        assert!(!["POST", "PATCH", "MKCOL", "LOCK"].into_iter().any(|method| may(method, false)));
        assert!(!may("GET", true));
    }

    #[test]
    fn only_grpc_needs_http2_and_nobody_may_change_to_it() {
        let head = |headers: &[(&str, &str)]| {
            let mut request = Request::builder().version(Version::HTTP_2);
            for (name, value) in headers {
                request = request.header(*name, *value);
            }
            request.body(()).unwrap().into_parts().0
        };
        assert!(wants_http2(&head(&[("te", "trailers"), ("content-type", "application/grpc+proto")])));
        assert!(!wants_http2(&head(&[("te", "trailers")])), "as some browsers have it");
        let upgrade = |to: &str| {
            wants_upgrade(&head(&[("connection", "upgrade, http2-settings"), ("upgrade", to)]).headers)
        };
        assert!(upgrade("websocket") && !upgrade("h2c") && !upgrade("websocket, H2C"));
    }

    #[test]
    fn a_connection_that_is_logged_in_is_told_from_others() {
        let binds = |name: &'static str, value: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(name, HeaderValue::from_static(value));
            binds_connection(&headers)
        };
        assert!(binds("www-authenticate", "NTLM") && binds("authorization", "Negotiate YII="));
        assert!(!binds("www-authenticate", "Basic realm=\"ntlm\"") && !binds("authorization", "Bearer x"));
    }
}
