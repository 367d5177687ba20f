//! The HTTP CONNECT client (RFC 9110, section 9.3.6) with Basic authentication (RFC 7617).
//!
//! A general HTTP client would read past the response, into the server's first bytes.

use base64::{Engine, prelude::BASE64_STANDARD};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{ProxyCredentials, ProxyFailure, error::AttemptError, format_authority};
use crate::transport::Transport;

/// Maximum size of the response's status line and headers, in bytes.
pub(super) const MAX_HEAD_SIZE: usize = 16 * 1024;
/// A longer word in a challenge is not taken for the name of an authentication scheme.
const MAX_SCHEME_LEN: usize = 32;
const MAX_HEADERS: usize = 128;
const HEAD_PREFIX: &[u8] = b"HTTP/1.";
const NOT_HTTP: ProxyFailure = ProxyFailure::NotAProxy { expected: "HTTP" };

/// Asks the proxy to connect to `host`. Bytes that follow the response stay in the socket.
pub(super) async fn handshake(
    socket: &mut Transport,
    host: &str,
    port: u16,
    credentials: Option<&ProxyCredentials>,
) -> Result<(), AttemptError> {
    let destination = format_authority(host, port);
    if !destination.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(ProxyFailure::InvalidHost { destination }.into());
    }

    let authorization = match credentials {
        Some(ProxyCredentials { user, password }) => {
            let token = BASE64_STANDARD.encode(format!("{user}:{password}"));
            format!("Proxy-Authorization: Basic {token}\r\n")
        }
        None => String::new(),
    };
    let request = format!(
        "CONNECT {destination} HTTP/1.1\r\nHost: {destination}\r\nUser-Agent: warren\r\n{authorization}\r\n"
    );
    socket.write_all(request.as_bytes()).await?;
    socket.flush().await?;

    let head = read_head(socket).await?;
    check_response(&head, destination, credentials.is_some()).map_err(AttemptError::from)
}

/// Reads the response head, up to and including the empty line. Reads single bytes, so that it
/// consumes nothing more.
async fn read_head(socket: &mut Transport) -> Result<Vec<u8>, AttemptError> {
    let mut head = Vec::new();
    // Lines may end with a bare LF (RFC 9112, section 2.2).
    while !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
        if head.len() == MAX_HEAD_SIZE {
            return Err(ProxyFailure::HeadTooLarge { max: MAX_HEAD_SIZE }.into());
        }

        let byte = socket.read_u8().await?;

        // Fail at the first wrong byte, because a server of another protocol may never send an
        // empty line.
        if HEAD_PREFIX
            .get(head.len())
            .is_some_and(|expected| *expected != byte)
        {
            return Err(NOT_HTTP.into());
        }
        head.push(byte);
    }
    Ok(head)
}

fn check_response(
    head: &[u8],
    destination: String,
    has_credentials: bool,
) -> Result<(), ProxyFailure> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut response = httparse::Response::new(&mut headers);
    let parsed = response.parse(head);
    let (Ok(httparse::Status::Complete(_)), Some(status)) = (parsed, response.code) else {
        return Err(NOT_HTTP);
    };

    let detail = format_status(status, response.reason.unwrap_or_default());
    match status {
        200..=299 => Ok(()),
        407 => Err(classify_auth_failure(
            response.headers,
            has_credentials,
            "407",
        )),
        // Tinyproxy's status for a wrong password.
        401 => Err(classify_auth_failure(
            response.headers,
            has_credentials,
            "401",
        )),
        403 => Err(ProxyFailure::Forbidden {
            destination,
            detail,
        }),
        500 | 502..=504 => Err(ProxyFailure::UpstreamUnreachable {
            destination,
            detail,
        }),
        _ => Err(ProxyFailure::UnexpectedResponse { detail }),
    }
}

fn classify_auth_failure(
    headers: &[httparse::Header<'_>],
    has_credentials: bool,
    status: &str,
) -> ProxyFailure {
    let challenges = headers
        .iter()
        .filter(|header| header.name.eq_ignore_ascii_case("proxy-authenticate"));

    // The realm shows who is asking. cntlm sends a Basic challenge when its own password is wrong.
    let realm = challenges
        .clone()
        .find_map(|header| parse_realm(header.value));
    let detail = match realm {
        Some(realm) => format!("{status}, realm \"{realm}\""),
        None => status.to_owned(),
    };

    let schemes: Vec<&str> = challenges
        .flat_map(|header| parse_auth_schemes(header.value))
        .collect();
    if !schemes.is_empty()
        && !schemes
            .iter()
            .any(|auth_scheme| auth_scheme.eq_ignore_ascii_case("basic"))
    {
        return ProxyFailure::UnsupportedAuthScheme {
            offered: schemes.join(", "),
            detail,
        };
    }

    if has_credentials {
        ProxyFailure::BadCredentials { detail }
    } else {
        ProxyFailure::NoCredentials { detail }
    }
}

/// Returns the authentication schemes in a `Proxy-Authenticate` header. Commas separate both
/// challenges and their parameters (RFC 9110, section 11.7.1).
fn parse_auth_schemes(value: &[u8]) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    let mut is_escaped = false;
    let elements = value.split(move |byte| {
        is_quoted ^= *byte == b'"' && !is_escaped;
        is_escaped = is_quoted && !is_escaped && *byte == b'\\';
        *byte == b',' && !is_quoted
    });

    elements.filter_map(|element| {
        let mut words = element
            .split(u8::is_ascii_whitespace)
            .filter(|word| !word.is_empty());
        let word = words.next()?;
        let is_parameter =
            word.contains(&b'=') || words.next().is_some_and(|next| next.starts_with(b"="));
        let is_scheme =
            !is_parameter && word.len() <= MAX_SCHEME_LEN && word.iter().all(u8::is_ascii_graphic);
        if !is_scheme {
            return None;
        }

        std::str::from_utf8(word).ok()
    })
}

/// Returns the printable part of the quoted realm of a challenge (RFC 9110, section 11.5).
fn parse_realm(value: &[u8]) -> Option<String> {
    Some(printable(
        std::str::from_utf8(value)
            .ok()?
            .split_once("realm=\"")?
            .1
            .split('"')
            .next()?,
    ))
}

/// Formats the status code and the printable part of the reason phrase.
fn format_status(status: u16, reason: &str) -> String {
    format!("{status} {}", printable(reason))
        .trim_end()
        .to_owned()
}

fn printable(text: &str) -> String {
    const MAX_LEN: usize = 60;
    text.chars()
        .filter(|c| *c == ' ' || c.is_ascii_graphic())
        .take(MAX_LEN)
        .collect()
}
