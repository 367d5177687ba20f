//! Generates HTTP requests and responses.

use std::net::SocketAddr;

use rand::{RngExt, rngs::StdRng};

use crate::resources::{
    differential::pick,
    http_wire::{Content, WireMessage},
};

pub(super) const PROXY_HEADERS: [&str; 4] = [
    "X-Real-IP",
    "X_Forwarded_Host",
    "X-HTTP-Method-Override",
    "Remote-User",
];
pub(super) const HOST_WIDE_HEADERS: [&str; 3] =
    ["Strict-Transport-Security", "Alt-Svc", "Clear-Site-Data"];
/// Stands for the host and port to which a request is sent.
const AUTHORITY: &str = "{authority}";
const METHODS: [&str; 12] = [
    "GET", "GET", "GET", "GET", "HEAD", "POST", "PUT", "DELETE", "PATCH", "OPTIONS", "PROPFIND",
    "TRACE",
];
const STATUSES: [&str; 12] = [
    "200 OK",
    "200 OK",
    "200 Fine by me",
    "201 Created",
    "204 No Content",
    "302 Found",
    "304 Not Modified",
    "307 Temporary Redirect",
    "401 Unauthorized",
    "404 Not Found",
    "503 Service Unavailable",
    "599 Unknown",
];
/// Includes dot segments, invalid escapes and unescaped UTF-8.
const TARGET_PARTS: [&str; 24] = [
    "/",
    "/",
    "a",
    "B",
    ".",
    "..",
    "%2F",
    "%2f",
    "%20",
    "%00",
    "%ff",
    "%",
    "+",
    ";x=1",
    "?",
    "&",
    "=",
    ":",
    "@",
    "\\",
    "|",
    "[]",
    "{}",
    "\u{c3}\u{b6}",
];

/// Returns the message with `address` in place of the placeholder.
pub(super) fn with_origin(message: &WireMessage, address: SocketAddr) -> WireMessage {
    let mut message = message.clone();
    for (_, value) in &mut message.headers {
        *value = value.replace(AUTHORITY, &address.to_string());
    }
    message
}

pub(super) fn generate_request(rng: &mut StdRng, is_http2: bool) -> WireMessage {
    let method = pick(rng, &METHODS);
    let mut target = "/".to_owned();
    target.extend((0..rng.random_range(0..10)).map(|_| pick(rng, &TARGET_PARTS)));
    let is_invalid = !is_http2 && rng.random_bool(0.03);
    if is_invalid {
        target.push(pick(rng, &['<', '\u{ff}']));
    }
    let mut request =
        WireMessage::new(format!("{method} {target} HTTP/1.1")).with("Host", AUTHORITY);
    request = add_arbitrary_headers(rng, request);
    for _ in 0..rng.random_range(0..3) {
        let separator = pick(rng, &["; ", ";"]);
        request = request.with(
            "Cookie",
            format!("{}{separator}{}", cookie(rng), cookie(rng)),
        );
    }
    let candidates = [
        ("Referer", url(rng)),
        ("Destination", url(rng)),
        ("If", format!("<http://{AUTHORITY}/\u{f6}> (<urn:a>)")),
        ("Origin", format!("http://{AUTHORITY}")),
        ("Authorization", format!("Custom {}.", text(rng, ""))),
        (
            "Content-Type",
            pick(rng, &["text/plain", "application/grpc-web+proto"]).to_owned(),
        ),
        ("Accept-Encoding", "gzip, br".to_owned()),
        ("TE", "trailers".to_owned()),
        (pick(rng, &PROXY_HEADERS), "x".to_owned()),
    ];
    for (name, value) in candidates.into_iter().filter(|_| rng.random_bool(0.3)) {
        request = request.with(name, value);
    }
    if !is_http2 && rng.random_bool(0.2) {
        request = request
            .with("Connection", "keep-alive, \u{f6}, X-Hop")
            .with("X-Hop", 1)
            .with("Keep-Alive", 5);
    }
    let has_body = match method {
        _ if is_invalid => false,
        "TRACE" => false,
        "POST" | "PUT" | "PATCH" | "PROPFIND" => true,
        _ => rng.random_bool(0.1),
    };
    if has_body {
        add_body(rng, request)
    } else if is_http2 && method == "OPTIONS" {
        // The HTTP/2 client would add `Content-Length: 0` itself.
        request.with_body("")
    } else {
        request
    }
}

pub(super) fn generate_response(rng: &mut StdRng, method: &str) -> WireMessage {
    let mut response = WireMessage::new(format!("HTTP/1.1 {}", pick(rng, &STATUSES)));
    response = add_arbitrary_headers(rng, response);
    for _ in 0..rng.random_range(0..3) {
        let mut line = cookie(rng);
        let attributes = [
            "; Domain=erp.corp",
            ";Path=/\u{f6}",
            "; Secure",
            "; HttpOnly",
            "; Max-Age=60",
        ];
        line.extend(attributes.into_iter().filter(|_| rng.random_bool(0.3)));
        response = response.with("Set-Cookie", line);
    }
    let candidates = [
        ("Location", url(rng)),
        ("Date", "Sun, 06 Nov 1994 08:49:37 GMT".to_owned()),
        ("Content-Encoding", "gzip".to_owned()),
        (
            "Content-Disposition",
            format!("attachment; filename=\"{}\"", text(rng, "")),
        ),
        ("Connection", "close".to_owned()),
        (pick(rng, &HOST_WIDE_HEADERS), "x".to_owned()),
    ];
    for (name, value) in candidates.into_iter().filter(|_| rng.random_bool(0.3)) {
        response = response.with(name, value);
    }
    if rng.random_bool(0.05) {
        response.interim.push("HTTP/1.1 103 Early Hints".to_owned());
    }
    if !response.has_body("GET") {
        response
    } else if method == "HEAD" {
        response.with("Content-Length", rng.random_range(0..1_000_000))
    } else if response.closes_connection() && rng.random_bool(0.5) {
        WireMessage {
            body: content(rng),
            ..response
        }
    } else {
        add_body(rng, response)
    }
}

fn add_arbitrary_headers(rng: &mut StdRng, mut message: WireMessage) -> WireMessage {
    for _ in 0..rng.random_range(0..6) {
        let name = format!(
            "x-gEn{}",
            pick(rng, &["", "-A", "_a", ".1", "!#$%&'*+^`|~"])
        );
        let repeats = if rng.random_bool(0.03) { 100 } else { 1 };
        message = message.with(&name, text(rng, "").repeat(repeats));
    }
    message
}

fn add_body(rng: &mut StdRng, message: WireMessage) -> WireMessage {
    let body = content(rng);
    if rng.random_bool(0.6) {
        return message.with_body(body.0);
    }
    let message = WireMessage {
        body,
        ..message.with("Transfer-Encoding", "chunked")
    };
    if rng.random_bool(0.5) {
        return message;
    }
    WireMessage {
        trailers: vec![("X-Sum".to_owned(), text(rng, ""))],
        ..message.with("Trailer", "X-Sum")
    }
}

/// The lengths include both sides of the size up to which the gateway buffers a response.
fn content(rng: &mut StdRng) -> Content {
    let mut bytes = vec![0; pick(rng, &[0, 1, 17, 17, 1_000, 1_000, 65_536, 65_537, 300_000])];
    // Generating every byte is slow in a debug build.
    let block: [u8; 251] = std::array::from_fn(|_| rng.random());
    bytes
        .chunks_mut(block.len())
        .for_each(|chunk| chunk.copy_from_slice(&block[..chunk.len()]));
    Content(bytes)
}

/// Returns a header value with any allowed bytes except those in `excluded`.
fn text(rng: &mut StdRng, excluded: &str) -> String {
    let bytes = (0..rng.random_range(0..24)).map(|_| char::from(rng.random::<u8>()));
    let is_allowed =
        |byte: &char| (*byte == '\t' || !byte.is_ascii_control()) && !excluded.contains(*byte);
    bytes
        .filter(is_allowed)
        .collect::<String>()
        .trim_matches([' ', '\t'])
        .to_owned()
}

fn cookie(rng: &mut StdRng) -> String {
    let name = pick(rng, &["a", "sid", "St\u{e4}dte"]);
    if rng.random_bool(0.2) {
        format!("{name}=\"b;c\"")
    } else {
        format!("{name}={}", text(rng, ";"))
    }
}

fn url(rng: &mut StdRng) -> String {
    let origin = match rng.random_range(0..5) {
        0 => String::new(),
        1 => "https://sso.example.com".to_owned(),
        _ => format!("http://{AUTHORITY}"),
    };
    format!("{origin}/a{}", text(rng, "\t"))
}
