//! Prepares a request that will carry the site's credentials.
//!
//! This runs in the agent and assumes that the gateway sends arbitrary requests. The gateway must
//! not choose which virtual host receives the credential, have the server reflect it, or make the
//! server read it as part of another request.

use hyper::{
    HeaderMap, Method, Version,
    header::{self, HeaderName, HeaderValue},
    http::request,
};
use thiserror::Error;

use super::{
    CALLER_HEADER, FORWARDED_FOR, FORWARDED_HOST, FORWARDED_PROTO, expects_continue, header_tokens,
    is_refused_method, is_upgrade_request, remove_untrusted_headers,
    untrusted_headers::remove_where,
};

/// Headers that frame a request, or that override its host, path or method at some servers. Names
/// are compared without punctuation, because many servers treat `_`, `.` and `-` alike.
const RESERVED_HEADERS: [&str; 31] = [
    "connection",
    "contentlength",
    "expect",
    "forwarded",
    "host",
    "http2settings",
    "keepalive",
    "proxy",
    "proxyconnection",
    "te",
    "trailer",
    "transferencoding",
    "upgrade",
    "xenvoyoriginaldsthost",
    "xforwardedhost",
    "xforwardedmethod",
    "xforwardedport",
    "xforwardedprefix",
    "xforwardedproto",
    "xforwardedserver",
    "xforwardeduri",
    "xhost",
    "xhttphostoverride",
    "xhttpmethod",
    "xhttpmethodoverride",
    "xmethodoverride",
    "xoriginalhost",
    "xoriginalmethod",
    "xoriginaluri",
    "xoriginalurl",
    "xrewriteurl",
];
/// Protocols to which a connection may not be upgraded, because later HTTP requests would pass
/// unchecked.
const REFUSED_UPGRADES: [&str; 4] = ["h2", "h2c", "http", "tls"];

/// Where and how the agent sends a request.
#[derive(Debug, Clone, Copy)]
pub struct UpstreamRoute<'a> {
    /// The host and optional port that the resource configures.
    pub authority: &'a str,
    /// Use the request's own host instead of `authority`.
    pub preserve_host: bool,
    pub is_tls: bool,
    pub is_http2: bool,
}

/// What [`sanitize_credentialed_request`] decided.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreparedRequest {
    /// The only host that the request names. The secret's policy must allow it.
    pub authority: String,
    /// The connection must not carry another request.
    pub closes_connection: bool,
}

/// Why a request is not sent with the site's credentials.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum UnsafeRequest {
    #[error("this method is not allowed with site credentials")]
    Method,
    #[error("the request has an invalid host or path")]
    Target,
}

/// Rewrites the target, host and framing of `head`, and removes headers that could override them.
/// `body_length` is the length in bytes of the body that will be sent, if it is known.
///
/// An HTTP/1.1 request with a body is the last one on its connection. A server that responds
/// without reading the body would parse it as the beginning of a request, and the next request's
/// credential as the rest.
///
/// # Errors
///
/// Fails for a method that reflects or tunnels, and for a request without one valid host and path.
pub fn sanitize_credentialed_request(
    head: &mut request::Parts,
    body_length: Option<u64>,
    route: UpstreamRoute<'_>,
) -> Result<PreparedRequest, UnsafeRequest> {
    if is_refused_method(&head.method) {
        return Err(UnsafeRequest::Method);
    }

    let authority = if route.preserve_host {
        requested_host(head)
    } else {
        Some(route.authority)
    };
    let authority = authority.ok_or(UnsafeRequest::Target)?.to_owned();
    let host = HeaderValue::from_str(&authority).map_err(|_| UnsafeRequest::Target)?;
    rewrite_target(head, &authority, route)?;

    let is_waiting = expects_continue(head);
    let headers = &mut head.headers;
    let has_body = body_length != Some(0);
    let was_framed = headers.contains_key(header::CONTENT_LENGTH)
        || headers.contains_key(header::TRANSFER_ENCODING);
    let upgrade = allowed_upgrade_header(headers);
    restrict_forwarding_headers(headers, &host, route);

    if (has_body || was_framed)
        && let Some(length) = body_length
    {
        headers.insert(header::CONTENT_LENGTH, length.into());
    }

    if route.is_http2 {
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
        return Ok(PreparedRequest {
            authority,
            closes_connection: false,
        });
    }

    headers.insert(header::HOST, host);
    if body_length.is_none() {
        headers.insert(
            header::TRANSFER_ENCODING,
            HeaderValue::from_static("chunked"),
        );
    }
    if has_body {
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        if is_waiting {
            headers.insert(header::EXPECT, HeaderValue::from_static("100-continue"));
        }
    } else if let Some(upgrade) = upgrade {
        headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(header::UPGRADE, upgrade);
    }

    Ok(PreparedRequest {
        authority,
        closes_connection: has_body,
    })
}

/// Sets the URI and the version. Only for HTTP/2 does the URI include `authority`.
fn rewrite_target(
    head: &mut request::Parts,
    authority: &str,
    route: UpstreamRoute<'_>,
) -> Result<(), UnsafeRequest> {
    let path = head.uri.path();
    let is_asterisk_form = path == "*" && head.method == Method::OPTIONS && !route.is_http2;
    if !path.starts_with('/') && !is_asterisk_form {
        return Err(UnsafeRequest::Target);
    }

    let scheme = if route.is_tls { "https" } else { "http" };
    let origin = if route.is_http2 {
        format!("{scheme}://{authority}")
    } else {
        String::new()
    };
    let query = head
        .uri
        .query()
        .map(|query| format!("?{query}"))
        .unwrap_or_default();
    head.uri = format!("{origin}{path}{query}")
        .parse()
        .map_err(|_| UnsafeRequest::Target)?;

    head.version = if route.is_http2 {
        Version::HTTP_2
    } else {
        Version::HTTP_11
    };
    Ok(())
}

/// Removes the untrusted and reserved headers, and restores those that describe the caller.
fn restrict_forwarding_headers(
    headers: &mut HeaderMap,
    host: &HeaderValue,
    route: UpstreamRoute<'_>,
) {
    let proto = headers
        .get(FORWARDED_PROTO)
        .filter(|proto| *proto == "http" || *proto == "https")
        .cloned();
    // Only the gateway knows who the caller is.
    let caller = [FORWARDED_FOR, CALLER_HEADER]
        .map(|name| headers.get(&name).cloned().map(|value| (name, value)));

    remove_untrusted_headers(headers);
    headers.extend(caller.into_iter().flatten());
    remove_where(headers, is_reserved_header);

    if route.preserve_host {
        headers.insert(FORWARDED_HOST, host.clone());
        if let Some(proto) = proto {
            headers.insert(FORWARDED_PROTO, proto);
        }
    }
}

/// Returns whether this header is reserved for [`sanitize_credentialed_request`] to set. A reserved
/// header cannot be used to send a credential.
pub fn is_reserved_header(name: &HeaderName) -> bool {
    let letters = name.as_str().bytes().filter(u8::is_ascii_alphanumeric);
    RESERVED_HEADERS
        .iter()
        .any(|reserved| letters.clone().eq(reserved.bytes()))
}

/// Returns the host that the request names.
///
/// The request target's authority takes precedence over `Host` (RFC 9112, section 3.2.2).
fn requested_host(head: &request::Parts) -> Option<&str> {
    if let Some(authority) = head.uri.authority() {
        return Some(authority.as_str());
    }

    let mut hosts = head.headers.get_all(header::HOST).iter();
    let host = hosts.next()?;
    if hosts.next().is_some() {
        return None;
    }

    host.to_str().ok()
}

fn allowed_upgrade_header(headers: &HeaderMap) -> Option<HeaderValue> {
    if !is_upgrade_request(headers)
        || header_tokens(headers, &header::UPGRADE).any(is_refused_upgrade)
    {
        return None;
    }

    headers
        .get(header::UPGRADE)
        .filter(|value| value.to_str().is_ok())
        .cloned()
}

fn is_refused_upgrade(protocol: &str) -> bool {
    let name = protocol
        .split(['/', '-', ' ', '\t', ';'])
        .next()
        .unwrap_or_default();
    REFUSED_UPGRADES
        .iter()
        .any(|refused| name.eq_ignore_ascii_case(refused))
}

#[cfg(test)]
mod tests {
    use hyper::Request;

    use super::*;

    const ROUTE: UpstreamRoute<'static> = UpstreamRoute {
        authority: "erp.corp:8080",
        preserve_host: false,
        is_tls: true,
        is_http2: false,
    };

    fn request(method: &str, target: &str, headers: &[(&str, &str)]) -> request::Parts {
        let mut request = Request::builder().method(method).uri(target);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(()).unwrap().into_parts().0
    }

    fn lines(head: &request::Parts) -> Vec<String> {
        let line = |(name, value): (&HeaderName, &HeaderValue)| {
            format!("{name}: {}", value.to_str().unwrap())
        };
        let mut lines: Vec<String> = head.headers.iter().map(line).collect();
        lines.sort();
        lines
    }

    #[test]
    fn reflecting_and_tunneling_methods_are_refused_in_any_case() {
        for method in ["TRACE", "trace", "Track", "connect"] {
            let refused =
                sanitize_credentialed_request(&mut request(method, "/", &[]), Some(0), ROUTE);
            assert_eq!(refused, Err(UnsafeRequest::Method), "{method}");
        }
    }

    #[test]
    fn host_is_set_and_override_headers_are_removed() {
        let overrides = [
            "host",
            "Host",
            "X-Forwarded-Host",
            "x_forwarded.host",
            "Forwarded",
            "X-HTTP-Method-Override",
        ];
        let mut headers = overrides.map(|name| (name, "other.corp")).to_vec();
        headers.push(("accept", "*/*"));
        let mut head = request("GET", "http://other.corp/a?b", &headers);
        let prepared = sanitize_credentialed_request(&mut head, Some(0), ROUTE).unwrap();
        assert_eq!(
            prepared,
            PreparedRequest {
                authority: "erp.corp:8080".into(),
                closes_connection: false
            }
        );
        assert_eq!(head.uri, "/a?b");
        assert_eq!(lines(&head), ["accept: */*", "host: erp.corp:8080"]);

        let mut head = request("GET", "http://other.corp/a", &[("host", "other.corp")]);
        sanitize_credentialed_request(
            &mut head,
            Some(0),
            UpstreamRoute {
                is_http2: true,
                ..ROUTE
            },
        )
        .unwrap();
        assert_eq!(head.uri, "https://erp.corp:8080/a");
        assert_eq!(lines(&head), ["te: trailers"]);
    }

    #[test]
    fn preserved_host_must_be_unique() {
        let route = UpstreamRoute {
            preserve_host: true,
            ..ROUTE
        };
        let mut head = request(
            "GET",
            "/",
            &[("host", "a.example"), ("x-forwarded-host", "b.example")],
        );
        assert_eq!(
            sanitize_credentialed_request(&mut head, Some(0), route)
                .unwrap()
                .authority,
            "a.example"
        );
        assert_eq!(
            lines(&head),
            ["host: a.example", "x-forwarded-host: a.example"]
        );
        for headers in [&[][..], &[("host", "a.example"), ("host", "b.example")]] {
            let refused =
                sanitize_credentialed_request(&mut request("GET", "/", headers), Some(0), route);
            assert_eq!(refused, Err(UnsafeRequest::Target));
        }
    }

    #[test]
    fn body_is_reframed_and_closes_the_connection() {
        let framing = [
            ("content-length", "9"),
            ("transfer-encoding", "x, chunked"),
            ("content_length", "7"),
        ];
        for (length, expected) in [
            (Some(3), "content-length: 3"),
            (None, "transfer-encoding: chunked"),
        ] {
            let mut head = request("POST", "/", &framing);
            assert!(
                sanitize_credentialed_request(&mut head, length, ROUTE)
                    .unwrap()
                    .closes_connection
            );
            let mut lines = lines(&head);
            lines.retain(|line| !line.starts_with("host"));
            assert_eq!(lines, ["connection: close", expected]);
        }
    }

    #[test]
    fn upgrades_to_http_are_removed() {
        for (protocol, is_kept) in [
            ("websocket", true),
            ("SPDY/3.1", true),
            ("h2c", false),
            ("TLS/1.2", false),
        ] {
            let mut head = request(
                "GET",
                "/",
                &[("connection", "upgrade"), ("upgrade", protocol)],
            );
            sanitize_credentialed_request(&mut head, Some(0), ROUTE).unwrap();
            assert_eq!(
                head.headers.contains_key(header::UPGRADE),
                is_kept,
                "{protocol}"
            );
        }
    }
}
