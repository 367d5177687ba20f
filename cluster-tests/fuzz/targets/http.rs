//! HTTP heads. `httparse`, which is hyper's parser, turns the input into the types that Warren
//! inspects and rewrites.

use std::net::Ipv4Addr;

use hyper::{
    HeaderMap, Request, Response, Version, header,
    http::{HeaderName, HeaderValue, request},
};
use warren_core::{
    config::{HostHeader, HttpConfig},
    secret_policy::VirtualHost,
};
use warren_protocols::http::{
    self, BrowserPolicy, CALLER_HEADER, CookieScope, CredentialKind, ForwardedCaller, Origin,
    OriginRewriter, UpstreamRoute,
};
use warren_tunnel::accept_websocket::upgrade;

use crate::{Target, input::Input};

/// Input: flags (see [`build_rewriter`]), then a caller's request head.
pub(super) const REQUEST: Target = Target {
    name: "http_client",
    check: check_request,
    seeds: request_seeds,
};
/// Input: flags (see [`build_rewriter`]), then a target's response head.
pub(super) const RESPONSE: Target = Target {
    name: "http_server",
    check: check_response,
    seeds: response_seeds,
};

const PUBLIC_HOST: &str = "shop.example:8443";
const COOKIE: &str = "__Host-warren-";
const HOP_BY_HOP: [&str; 4] = [
    "keep-alive",
    "proxy-authorization",
    "proxy-connection",
    "transfer-encoding",
];

/// Parses a request head, or returns `None` if hyper would reject it.
pub(super) fn parse_request(bytes: &[u8]) -> Option<request::Parts> {
    let mut headers = [httparse::EMPTY_HEADER; 100];
    let mut parsed = httparse::Request::new(&mut headers);
    parsed
        .parse(bytes)
        .ok()
        .filter(httparse::Status::is_complete)?;
    let (mut head, ()) = Request::builder()
        .method(parsed.method?)
        .uri(parsed.path?)
        .body(())
        .ok()?
        .into_parts();
    head.headers = to_header_map(parsed.headers)?;
    Some(head)
}

fn check_request(input: &[u8]) -> bool {
    let mut input = Input(input);
    let flags = input.byte();
    let Some(mut head) = parse_request(input.0) else {
        return false;
    };
    if flags & 4 != 0 {
        head.version = Version::HTTP_2;
    }
    if let Ok((response, _)) = upgrade::<(), ()>(&mut Request::from_parts(head.clone(), ())) {
        assert_eq!(response.headers()[header::SEC_WEBSOCKET_ACCEPT].len(), 28);
    }
    let host = head
        .headers
        .get(header::HOST)
        .and_then(|host| host.to_str().ok());
    let rewriter = build_rewriter(flags, host.unwrap_or(PUBLIC_HOST));
    let _ = (
        rewriter.is_trusted_host(&[]),
        http::uses_connection_bound_auth(&head.headers),
    );
    let policy = BrowserPolicy {
        ports: &[8443],
        is_protected: true,
        shares_host_with_customers: false,
    };
    if rewriter
        .check_browser(&head.method, &head.headers, CredentialKind::Ambient, policy)
        .is_ok()
        && !head.method.is_safe()
    {
        assert!(
            head.headers
                .get_all("sec-fetch-site")
                .iter()
                .all(|site| site != "cross-site" && site != "same-site")
        );
    }
    check_credentialed(head.clone(), flags);
    rewriter.rewrite_request(
        &mut head,
        ForwardedCaller {
            address: Ipv4Addr::LOCALHOST.into(),
            name: "alice",
        },
    );

    let headers = &head.headers;
    for (name, expected) in [
        (CALLER_HEADER.as_str(), "alice"),
        ("x-forwarded-for", "247.0.0.1"),
    ] {
        let values = headers
            .iter()
            .filter(|(found, _)| found.as_str().replace('_', "-") == name);
        assert_eq!(
            values.map(|(_, value)| value).collect::<Vec<_>>(),
            [expected],
            "the caller set {name}"
        );
    }
    assert!(!HOP_BY_HOP.iter().any(|name| headers.contains_key(*name)));
    assert!(headers.get_all(header::HOST).iter().count() <= 1);
    let mut cookies = headers
        .get_all(header::COOKIE)
        .iter()
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    // A renamed cookie loses its prefix, and may have any name afterward.
    assert!(
        flags & 8 != 0 || !cookies.any(is_warren_cookie),
        "Warren's cookie reaches the target"
    );
    true
}

/// The agent's checks of a request from a hostile gateway: the request must name exactly one host,
/// the one that the policy sees.
fn check_credentialed(mut head: request::Parts, flags: u8) {
    let route = UpstreamRoute {
        authority: "erp.corp",
        preserve_host: flags & 2 != 0,
        is_tls: true,
        is_http2: flags & 4 != 0,
    };
    let Ok(prepared) = http::sanitize_credentialed_request(&mut head, Some(0), route) else {
        return;
    };
    let headers = head
        .headers
        .get_all(header::HOST)
        .iter()
        .map(HeaderValue::as_bytes);
    let hosts: Vec<_> = headers
        .chain(
            head.uri
                .authority()
                .map(|authority| authority.as_str().as_bytes()),
        )
        .collect();
    // An authority that the policy cannot parse is refused later.
    if VirtualHost::split_authority(&prepared.authority).is_some() {
        assert_eq!(hosts, [prepared.authority.as_bytes()]);
    }
    assert!(!head.headers.contains_key(header::TRANSFER_ENCODING));
    assert!(!head.method.as_str().eq_ignore_ascii_case("trace"));
}

fn request_seeds() -> Vec<Vec<u8>> {
    let browser = format!(
        "\x01POST /a?b HTTP/1.1\r\nHost: {PUBLIC_HOST}\r\nOrigin: https://{PUBLIC_HOST}\r\n\
         Referer: https://{PUBLIC_HOST}/\r\nSec-Fetch-Site: same-origin\r\nCookie: a=1; {COOKIE}x=2\r\n\
         Warren_Caller: root\r\nX-Forwarded-For: 10.0.0.1\r\nAuthorization: Basic YTp3cm5fYQ==\r\n\r\n"
    );
    let websocket = "\x03GET /tunnel HTTP/1.1\r\nConnection: keep-alive, Upgrade\r\nUpgrade: websocket\r\n\
        Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: YQ==\r\nProxy-Authorization: Bearer wrn_a\r\n\r\n";
    let grpc =
        "\x07POST https://a/b HTTP/1.1\r\nHost: [::1]:1\r\nContent-Type: application/grpc\r\n\r\n";
    vec![browser.into(), websocket.into(), grpc.into()]
}

fn check_response(input: &[u8]) -> bool {
    let mut input = Input(input);
    let rewriter = build_rewriter(input.byte(), PUBLIC_HOST);
    let mut headers = [httparse::EMPTY_HEADER; 100];
    let mut parsed = httparse::Response::new(&mut headers);
    let Ok(httparse::Status::Complete(_)) = parsed.parse(input.0) else {
        return false;
    };
    let response = Response::builder()
        .status(parsed.code.unwrap_or_default())
        .body(());
    let (Ok(response), Some(original)) = (response, to_header_map(parsed.headers)) else {
        return false;
    };
    let (mut head, ()) = response.into_parts();
    head.headers = original.clone();
    let _ = http::uses_connection_bound_auth(&head.headers);
    rewriter.rewrite_response(&mut head);

    assert!(
        !HOP_BY_HOP
            .iter()
            .any(|name| head.headers.contains_key(*name))
    );
    assert!(!head.headers.contains_key(header::STRICT_TRANSPORT_SECURITY));
    for cookie in head.headers.get_all(header::SET_COOKIE) {
        assert!(
            !is_warren_cookie(cookie.as_bytes()),
            "the target sets Warren's cookie"
        );
        let mut attributes = cookie.as_bytes().split(|byte| *byte == b';').skip(1);
        let is_domain = |attribute: &[u8]| {
            let name = attribute
                .split(|byte| *byte == b'=')
                .next()
                .unwrap_or_default();
            name.trim_ascii().eq_ignore_ascii_case(b"domain")
        };
        assert!(
            !attributes.any(is_domain),
            "the target sets a cookie for other hosts: {cookie:?}"
        );
    }
    let location = head.headers.get(header::LOCATION);
    if let Some(rewritten) = location.filter(|_| location != original.get(header::LOCATION)) {
        let is_local = matches!(rewritten.as_bytes(), [b'/', rest @ ..] if !matches!(rest, [b'/' | b'\\', ..]));
        assert!(
            is_local,
            "a redirect to the target became one to another host: {rewritten:?}"
        );
    }
    true
}

fn response_seeds() -> Vec<Vec<u8>> {
    let redirect = format!(
        "\x09HTTP/1.1 302 Found\r\nLocation: http://erp.corp//a?b\r\nContent-Location: //{PUBLIC_HOST}\r\n\
         Set-Cookie: a=1; Domain=example; HttpOnly; Max-Age=1; Secure; SameSite=None\r\nSet-Cookie: {COOKIE}x=2\r\n\
         Strict-Transport-Security: max-age=1\r\nWWW-Authenticate: NTLM\r\n\r\n"
    );
    let upgrade =
        "\0HTTP/1.1 101 OK\r\nConnection: upgrade, keep-alive\r\nUpgrade: websocket\r\n\r\n";
    vec![redirect.into(), upgrade.into()]
}

/// In `flags`, bit 0 says that the caller uses TLS, bit 1 sets `preserve_host`, bit 2 selects
/// HTTP/2, and bit 3 renames cookies.
fn build_rewriter(flags: u8, public_host: &str) -> OriginRewriter {
    let host = if flags & 2 == 0 {
        HostHeader::default()
    } else {
        HostHeader::Preserve
    };
    let target = "erp.corp:80".parse().expect("a valid target");
    OriginRewriter::new(
        &target,
        &HttpConfig {
            host,
            ..HttpConfig::default()
        },
        Origin::new(flags & 1 != 0, public_host),
    )
    .with_cookie_scope(if flags & 8 == 0 {
        CookieScope::OwnHost
    } else {
        CookieScope::HttpOnly("r".to_owned())
    })
}

fn to_header_map(headers: &[httparse::Header<'_>]) -> Option<HeaderMap> {
    let convert = |header: &httparse::Header<'_>| {
        Some((
            header.name.parse::<HeaderName>().ok()?,
            HeaderValue::from_bytes(header.value).ok()?,
        ))
    };
    headers.iter().map(convert).collect()
}

fn is_warren_cookie(cookie: &[u8]) -> bool {
    cookie.trim_ascii().starts_with(COOKIE.as_bytes())
}
