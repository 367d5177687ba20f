//! Requests to the local proxy of `warren connect`, which serves SOCKS5 (RFC 1928, without
//! authentication) and HTTP on one port.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use warren_tunnel::OpenResult;

use crate::{
    caller_tunnel::encode_http_rejection,
    http::{MAX_HEADERS, status_for_open_result},
    rejection::Rejection,
};

const MAX_HEAD_LEN: usize = 8 * 1024;
const HOP_BY_HOP: [&str; 4] = [
    "connection",
    "keep-alive",
    "proxy-authorization",
    "proxy-connection",
];
const SOCKS_VERSION: u8 = 5;
// Commands and address types (RFC 1928, section 4).
const SOCKS_CONNECT: u8 = 1;
const SOCKS_UDP_ASSOCIATE: u8 = 3;
const SOCKS_IPV4: u8 = 1;
const SOCKS_DOMAIN_NAME: u8 = 3;
const SOCKS_IPV6: u8 = 4;
const SOCKS_NO_AUTHENTICATION: u8 = 0;

/// Reply codes (RFC 1928, section 6).
#[derive(Debug, Clone, Copy)]
enum SocksReply {
    Succeeded = 0,
    NotAllowed = 2,
    HostUnreachable = 4,
    ConnectionRefused = 5,
    TtlExpired = 6,
    CommandNotSupported = 7,
}

impl SocksReply {
    /// The bound address is always 0.0.0.0:0.
    const fn encode(self) -> [u8; 10] {
        [SOCKS_VERSION, self as u8, 0, SOCKS_IPV4, 0, 0, 0, 0, 0, 0]
    }
}

/// The proxy protocol that a client uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyProtocol {
    Socks,
    Http,
}

impl ProxyProtocol {
    /// Returns the reply that reports a successful connection.
    pub const fn success_reply(self) -> &'static [u8] {
        const SOCKS_SUCCESS: &[u8] = &SocksReply::Succeeded.encode();
        match self {
            Self::Socks => SOCKS_SUCCESS,
            Self::Http => b"HTTP/1.1 200 OK\r\n\r\n",
        }
    }

    /// Returns the reply for a proxy whose own token the gateway has rejected.
    pub fn token_rejected_reply(self, rejection: &Rejection) -> Vec<u8> {
        match self {
            Self::Socks => SocksReply::NotAllowed.encode().to_vec(),
            Self::Http => encode_http_rejection(rejection),
        }
    }

    /// Returns the reply that reports a failed connection. Only HTTP can carry the reason.
    pub fn failure_reply(self, result: OpenResult, reason: &str) -> Vec<u8> {
        match self {
            Self::Socks => {
                let reply = match result {
                    OpenResult::Denied => SocksReply::NotAllowed,
                    OpenResult::Refused => SocksReply::ConnectionRefused,
                    OpenResult::Timeout => SocksReply::TtlExpired,
                    _ => SocksReply::HostUnreachable,
                };
                reply.encode().to_vec()
            }
            Self::Http => {
                let status = status_for_open_result(result);
                let length = reason.len() + 1;
                // After `CONNECT`, clients show only the status line.
                let phrase = reason.replace(|character: char| !matches!(character, ' '..='~'), "?");
                format!(
                    "HTTP/1.1 {status}: {phrase}\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{reason}\n"
                )
                .into_bytes()
            }
        }
    }
}

/// Reads a proxy request. Returns the destination as `HOST:PORT`, the protocol, and any bytes to
/// send to the server first. Returns `None` for an unsupported request, after sending an error if
/// the protocol has one.
///
/// # Errors
///
/// Fails on an I/O error, and with [`io::ErrorKind::Unsupported`] after rejecting a request for
/// UDP.
pub async fn read_request(
    socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> io::Result<Option<(String, ProxyProtocol, Vec<u8>)>> {
    let first_byte = socket.read_u8().await?;
    if first_byte == SOCKS_VERSION {
        let destination = read_socks_request(socket).await?;
        Ok(destination.map(|destination| (destination, ProxyProtocol::Socks, Vec::new())))
    } else {
        let request = read_http_request(socket, first_byte).await?;
        Ok(request.map(|(destination, head)| (destination, ProxyProtocol::Http, head)))
    }
}

/// Reads a SOCKS greeting, after its version byte, and then the request. Returns the destination.
async fn read_socks_request(
    socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> io::Result<Option<String>> {
    let methods = socket.read_u8().await?;
    socket.read_exact(&mut vec![0; methods.into()]).await?;
    // No authentication is required, because the port is meant for local clients.
    socket
        .write_all(&[SOCKS_VERSION, SOCKS_NO_AUTHENTICATION])
        .await?;

    let mut head = [0; 4];
    socket.read_exact(&mut head).await?;
    let [_, command, _, address_type] = head;
    let host = match address_type {
        SOCKS_IPV4 => std::net::Ipv4Addr::from(socket.read_u32().await?).to_string(),
        SOCKS_IPV6 => format!("[{}]", std::net::Ipv6Addr::from(socket.read_u128().await?)),
        SOCKS_DOMAIN_NAME => {
            let length = socket.read_u8().await?;
            let mut name = vec![0; length.into()];
            socket.read_exact(&mut name).await?;
            String::from_utf8_lossy(&name).into_owned()
        }
        _ => return Ok(None),
    };
    let port = socket.read_u16().await?;

    if command != SOCKS_CONNECT {
        socket
            .write_all(&SocksReply::CommandNotSupported.encode())
            .await?;
        if command == SOCKS_UDP_ASSOCIATE {
            let message =
                "a SOCKS client requested UDP, which is not supported; configure it to use TCP";
            return Err(io::Error::new(io::ErrorKind::Unsupported, message));
        }
        return Ok(None);
    }

    if !is_printable(&host) {
        socket
            .write_all(&SocksReply::HostUnreachable.encode())
            .await?;
        return Ok(None);
    }

    Ok(Some(format!("{host}:{port}")))
}

/// Reads an HTTP proxy request: `CONNECT`, or any method with an absolute `http://` URL. Reads byte
/// by byte, because the bytes after the head belong to the session.
async fn read_http_request(
    socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
    first: u8,
) -> io::Result<Option<(String, Vec<u8>)>> {
    let mut head = vec![first];
    // Lines may end with a bare LF (RFC 9112, section 2.2).
    while !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
        if head.len() == MAX_HEAD_LEN {
            return Ok(None);
        }
        head.push(socket.read_u8().await?);
    }

    let request = parse_head(&head);
    if request.is_none() {
        let message = "this port is a proxy; configure it as an HTTP or SOCKS5 (socks5h) proxy in your client\n";
        let response = format!(
            "HTTP/1.1 400 Bad Request\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{message}",
            message.len()
        );
        socket.write_all(response.as_bytes()).await?;
    }
    Ok(request)
}

/// Returns the destination of a proxy request and the head to send there, which is empty for
/// `CONNECT` (RFC 9112, section 3.2).
///
/// The forwarded head closes the connection after the response, because the next request could be
/// for another server.
fn parse_head(head: &[u8]) -> Option<(String, Vec<u8>)> {
    let mut headers = vec![httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut request = httparse::Request::new(&mut headers);
    if request.parse(head).ok()? != httparse::Status::Complete(head.len()) {
        return None;
    }

    let method = request.method?;
    let target = request.path?;
    if method == "CONNECT" {
        return is_printable(target).then(|| (target.to_owned(), Vec::new()));
    }

    let rest = target.strip_prefix("http://")?;
    let (host, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    if !is_printable(host) {
        return None;
    }
    let destination = if host.rsplit(']').next()?.contains(':') {
        host.to_owned()
    } else {
        format!("{host}:80")
    };

    let slash = if path.starts_with('/') { "" } else { "/" };
    let mut forwarded = format!("{method} {slash}{path} HTTP/1.1\r\n").into_bytes();
    for header in request.headers.iter() {
        if !HOP_BY_HOP
            .iter()
            .any(|name| header.name.eq_ignore_ascii_case(name))
        {
            forwarded.extend([header.name.as_bytes(), b": ", header.value, b"\r\n"].concat());
        }
    }
    forwarded.extend(b"connection: close\r\n\r\n");

    Some((destination, forwarded))
}

/// Returns whether a destination is safe to print in messages on the user's terminal.
fn is_printable(destination: &str) -> bool {
    destination.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Removes a trailing dot from the host in `HOST:PORT`.
pub fn strip_trailing_dot(authority: &str) -> String {
    authority.rsplit_once(':').map_or_else(
        || authority.to_owned(),
        |(host, port)| format!("{}:{port}", host.strip_suffix('.').unwrap_or(host)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn request_lines_may_end_with_a_bare_line_feed() {
        let mut socket = tokio::io::join(&b"ONNECT db:1 HTTP/1.0\n\nearly"[..], tokio::io::sink());
        let request = read_http_request(&mut socket, b'C').await.unwrap();
        assert_eq!(request, Some(("db:1".to_owned(), Vec::new())));
    }

    #[test]
    fn absolute_form_request_is_forwarded_in_origin_form() {
        let head = "GET http://shop.corp:8080/a?b HTTP/1.1\r\nHost: shop.corp:8080\r\nProxy-Connection: keep-alive\r\n\r\n";
        let (authority, forwarded) = parse_head(head.as_bytes()).unwrap();
        assert_eq!(authority, "shop.corp:8080");
        let forwarded = String::from_utf8(forwarded).unwrap();
        assert_eq!(
            forwarded,
            "GET /a?b HTTP/1.1\r\nHost: shop.corp:8080\r\nconnection: close\r\n\r\n"
        );
        let bare = parse_head(b"GET http://shop.corp HTTP/1.1\r\nHost: shop.corp\r\n\r\n");
        assert_eq!(bare.unwrap().0, "shop.corp:80");
        assert_eq!(
            (
                strip_trailing_dot("shop.corp.:80"),
                strip_trailing_dot("a:1")
            ),
            ("shop.corp:80".into(), "a:1".into())
        );
    }

    #[test]
    fn failure_reply_has_the_code_for_its_cause() {
        let cases = [
            (OpenResult::Refused, 5, "502 Bad Gateway"),
            (OpenResult::DnsFailed, 4, "502 Bad Gateway"),
            (OpenResult::Busy, 4, "503 Service Unavailable"),
            (OpenResult::Timeout, 6, "504 Gateway Timeout"),
        ];
        for (result, code, status) in cases {
            assert_eq!(ProxyProtocol::Socks.failure_reply(result, "why")[1], code);
            let response =
                String::from_utf8(ProxyProtocol::Http.failure_reply(result, "why")).unwrap();
            assert!(
                response.starts_with(&format!("HTTP/1.1 {status}: why\r\n")),
                "{response}"
            );
        }
    }

    #[test]
    fn forwarded_head_is_one_valid_request() {
        let (destination, head) = parse_head(b"GET http://shop.corp?a HTTP/1.0\r\n\r\n").unwrap();
        assert_eq!(destination, "shop.corp:80");
        assert_eq!(head, b"GET /?a HTTP/1.1\r\nconnection: close\r\n\r\n");
        assert_eq!(
            parse_head(b"GET http://shop.corp/\r\nProxy-Authorization:a b\r\n\r\n"),
            None
        );
    }

    #[tokio::test]
    async fn destination_with_control_characters_is_rejected() {
        let socks = b"\x05\x01\0\x05\x01\0\x03\x03\x1b[H\0\x50";
        for request in [
            &socks[..],
            b"CONNECT \x1b[H:80 HTTP/1.1\r\n\r\n",
            b"GET http://\xc2\x9bH/ HTTP/1.1\r\n\r\n",
        ] {
            let mut stream = tokio::io::join(request, tokio::io::sink());
            assert_eq!(read_request(&mut stream).await.unwrap(), None);
        }
    }
}
