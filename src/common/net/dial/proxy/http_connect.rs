//! The HTTP CONNECT client (RFC 9110, section 9.3.6) with Basic authentication (RFC 7617).
//!
//! A general HTTP client would read past the response, into the server's first bytes.

use base64::{Engine, prelude::BASE64_STANDARD};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::{ProxyCredentials, ProxyFailure, error::AttemptError, format_authority};

/// Maximum size of the response's status line and headers, in bytes.
pub(super) const MAX_HEAD_SIZE: usize = 16 * 1024;
const MAX_HEADERS: usize = 128;
const HEAD_PREFIX: &[u8] = b"HTTP/1.";
const HEAD_TERMINATOR: &[u8] = b"\r\n\r\n";
const NOT_HTTP: ProxyFailure = ProxyFailure::NotAProxy { expected: "HTTP" };

/// Asks the proxy to connect to `host`. Bytes that follow the response stay in the socket.
pub(super) async fn handshake(
    socket: &mut TcpStream,
    host: &str,
    port: u16,
    credentials: Option<&ProxyCredentials>,
) -> Result<(), AttemptError> {
    let destination = format_authority(host, port);
    if !destination.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(ProxyFailure::InvalidHost { destination }.into());
    }
    let authorization = credentials.map(|ProxyCredentials { user, password }| {
        let token = BASE64_STANDARD.encode(format!("{user}:{password}"));
        format!("Proxy-Authorization: Basic {token}\r\n")
    });
    let authorization = authorization.unwrap_or_default();
    let request = format!(
        "CONNECT {destination} HTTP/1.1\r\nHost: {destination}\r\nUser-Agent: warren\r\n{authorization}\r\n"
    );
    socket.write_all(request.as_bytes()).await?;
    let head = read_head(socket).await?;
    check_response(&head, destination, credentials.is_some()).map_err(AttemptError::from)
}

/// Reads the response head, up to and including the empty line. Peeks first, so that it consumes nothing
/// more.
async fn read_head(socket: &mut TcpStream) -> Result<Vec<u8>, AttemptError> {
    let mut head = Vec::new();
    let mut peeked = [0; 2048];
    loop {
        let limit = peeked.len().min(MAX_HEAD_SIZE - head.len());
        if limit == 0 {
            return Err(ProxyFailure::HeadTooLarge { max: MAX_HEAD_SIZE }.into());
        }
        let peeked_len = socket.peek(&mut peeked[..limit]).await?;
        if peeked_len == 0 {
            return Err(ProxyFailure::Closed.into());
        }
        let before = head.len();
        head.extend_from_slice(&peeked[..peeked_len]);
        // The terminator may be split across two reads.
        let from = before.saturating_sub(HEAD_TERMINATOR.len() - 1);
        let end = head[from..].windows(HEAD_TERMINATOR.len()).position(|bytes| bytes == HEAD_TERMINATOR);
        head.truncate(end.map_or(head.len(), |at| from + at + HEAD_TERMINATOR.len()));
        socket.read_exact(&mut peeked[..head.len() - before]).await?;
        if !head.iter().zip(HEAD_PREFIX).all(|(found, expected)| found == expected) {
            return Err(NOT_HTTP.into());
        }
        if end.is_some() {
            return Ok(head);
        }
    }
}

fn check_response(head: &[u8], destination: String, has_credentials: bool) -> Result<(), ProxyFailure> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut response = httparse::Response::new(&mut headers);
    let parsed = response.parse(head);
    let (Ok(httparse::Status::Complete(_)), Some(status)) = (parsed, response.code) else {
        return Err(NOT_HTTP);
    };
    let detail = format_status(status, response.reason.unwrap_or_default());
    match status {
        200..=299 => Ok(()),
        407 => Err(classify_auth_failure(response.headers, has_credentials, "407")),
        // Tinyproxy's status for a wrong password.
        401 => Err(classify_auth_failure(response.headers, has_credentials, "401")),
        403 => Err(ProxyFailure::Forbidden { destination, detail }),
        500 | 502..=504 => Err(ProxyFailure::UpstreamUnreachable { destination, detail }),
        _ => Err(ProxyFailure::UnexpectedResponse { detail }),
    }
}

fn classify_auth_failure(
    headers: &[httparse::Header<'_>],
    has_credentials: bool,
    detail: &'static str,
) -> ProxyFailure {
    let challenges = headers.iter().filter(|header| header.name.eq_ignore_ascii_case("proxy-authenticate"));
    let schemes: Vec<&str> = challenges.filter_map(|header| parse_auth_scheme(header.value)).collect();
    if !schemes.is_empty() && !schemes.iter().any(|auth_scheme| auth_scheme.eq_ignore_ascii_case("basic")) {
        return ProxyFailure::UnsupportedAuthScheme { offered: schemes.join(", "), detail };
    }
    match has_credentials {
        true => ProxyFailure::BadCredentials { detail },
        false => ProxyFailure::NoCredentials { detail },
    }
}

/// Returns the authentication scheme of a `Proxy-Authenticate` challenge.
fn parse_auth_scheme(value: &[u8]) -> Option<&str> {
    let word = std::str::from_utf8(value).ok()?.split([' ', ',']).next()?;
    let is_valid = (1..=32).contains(&word.len()) && word.bytes().all(|byte| byte.is_ascii_graphic());
    is_valid.then_some(word)
}

/// Formats the status code and the printable part of the reason phrase.
fn format_status(status: u16, reason: &str) -> String {
    const MAX_REASON_LEN: usize = 60;
    let reason: String =
        reason.chars().filter(|c| *c == ' ' || c.is_ascii_graphic()).take(MAX_REASON_LEN).collect();
    format!("{status} {reason}").trim_end().to_owned()
}
