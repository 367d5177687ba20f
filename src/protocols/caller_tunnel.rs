//! What `warren connect` needs besides the tunnel protocol: the request that renews its token, and
//! errors for its local clients when it cannot open a session.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, BufReader},
    time::timeout,
};
use warren_core::config::{LoginProtocol, Protocol};

use crate::{
    frontend::{AUTHENTICATION_TIMEOUT, send_rejection},
    frontend_for,
    rejection::{Rejection, RejectionKind},
    stream::ByteStream,
};

/// The name of the control session that replaces a tunnel's token. The request is the new token.
/// The response is a JSON object whose `error` is a message, or `null` on success.
pub const RENEW_TOKEN_SESSION: &str = "renew-token";

/// How long a client of an unknown protocol has to send its first byte.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long that client has to complete a recognizable request, including any TLS handshake.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(3);
const MYSQL_PORT: u16 = 3306;
/// The first byte of every LDAP message: a BER `SEQUENCE` (RFC 4511, section 4.1.1).
const LDAP_MESSAGE: u8 = 0x30;
/// Maximum size of an HTTP request line, in bytes.
const MAX_REQUEST_LINE_LEN: u64 = 16 << 10;
/// Maximum length of the message in an HTTP response or an HTTP/2 `GOAWAY` frame, in bytes.
const MAX_PHRASE_LEN: usize = 400;

// HTTP/2 frame types and an error code (RFC 9113, sections 6.5, 6.8 and 7).
const H2_SETTINGS: u8 = 4;
const H2_GOAWAY: u8 = 7;
const H2_REFUSED_STREAM: u32 = 7;

/// Sends `rejection` in the client's protocol and closes the stream. If the protocol is not
/// recognized, returns the stream, which should be reset.
///
/// `protocol` is the resource's. For a TCP resource it is `None`, and the client gets an error only
/// if its request is valid in a known protocol, or if `target_port` is MySQL's, whose clients wait
/// for the server.
pub async fn reject_client<S: ByteStream + 'static>(
    client: S,
    protocol: Option<Protocol>,
    target_port: u16,
    rejection: &Rejection,
) -> Option<S> {
    let mut client = BufReader::new(client);
    let time_limit = if protocol.is_some() {
        AUTHENTICATION_TIMEOUT
    } else {
        DETECTION_TIMEOUT
    };

    let prepare = async {
        let protocol = match protocol {
            Some(protocol) => protocol,
            None => detect_protocol(&mut client, target_port).await?,
        };

        match protocol {
            Protocol::Login(login) => {
                frontend_for(login)
                    .prepare_rejection(&mut client, rejection)
                    .await
            }
            Protocol::Http => prepare_http_rejection(&mut client, rejection).await,
        }
    };
    let Ok(Some(encoded)) = timeout(time_limit, prepare).await else {
        return Some(client.into_inner());
    };

    send_rejection(&mut client, &encoded).await;
    None
}

async fn detect_protocol(
    client: &mut BufReader<impl ByteStream>,
    target_port: u16,
) -> Option<Protocol> {
    if target_port == MYSQL_PORT {
        return Some(Protocol::Login(LoginProtocol::Mysql));
    }

    let Ok(Ok(received)) = timeout(FIRST_BYTE_TIMEOUT, client.fill_buf()).await else {
        return None;
    };
    guess_protocol(*received.first()?)
}

/// Encodes an HTTP/1.1 response. The message is also its reason phrase, which is all that many
/// clients show.
pub(crate) fn encode_http_rejection(rejection: &Rejection) -> Vec<u8> {
    // Not 401 or 407, because the client cannot help by sending credentials.
    let status = match rejection.kind {
        RejectionKind::InvalidToken | RejectionKind::Forbidden => 403,
        RejectionKind::Protocol => 400,
        RejectionKind::Overloaded | RejectionKind::Unavailable => 503,
    };
    let phrase = phrase(rejection);
    let body = rejection.full_message(MAX_PHRASE_LEN) + "\n";
    let length = body.len();
    format!(
        "HTTP/1.1 {status} {phrase}\r\ncontent-type: text/plain; charset=utf-8\r\ncontent-length: {length}\r\n\
         connection: close\r\n\r\n{body}"
    )
    .into_bytes()
}

/// Returns the only protocol whose first request can start with `first_byte`.
fn guess_protocol(first_byte: u8) -> Option<Protocol> {
    match first_byte {
        LDAP_MESSAGE => Some(Protocol::Login(LoginProtocol::Ldap)),
        b'A'..=b'Z' => Some(Protocol::Http),
        _ => LoginProtocol::ALL
            .into_iter()
            .find(|login| frontend_for(*login).recognizes_first_byte(first_byte))
            .map(Protocol::Login),
    }
}

/// Reads a request line, and returns the response if it is one of HTTP/1 or the preface of HTTP/2.
async fn prepare_http_rejection(
    client: &mut BufReader<impl ByteStream>,
    rejection: &Rejection,
) -> Option<Bytes> {
    // A TLS handshake has no end of line to wait for.
    if !client.fill_buf().await.ok()?.first()?.is_ascii_uppercase() {
        return None;
    }

    let mut line = Vec::new();
    client
        .take(MAX_REQUEST_LINE_LEN)
        .read_until(b'\n', &mut line)
        .await
        .ok()?;
    let line = line.trim_ascii_end();

    if line == b"PRI * HTTP/2.0" {
        return Some(encode_h2_rejection(rejection));
    }

    if !line.ends_with(b" HTTP/1.1") && !line.ends_with(b" HTTP/1.0") {
        return None;
    }
    Some(encode_http_rejection(rejection).into())
}

/// Encodes empty `SETTINGS`, then a `GOAWAY` that has the message as its debug data.
fn encode_h2_rejection(rejection: &Rejection) -> Bytes {
    let mut goaway = Vec::new();
    goaway.put_u32(0); // The last stream that was processed.
    goaway.put_u32(H2_REFUSED_STREAM);
    goaway.put_slice(phrase(rejection).as_bytes());

    let mut frames = BytesMut::new();
    put_h2_frame(&mut frames, H2_SETTINGS, &[]);
    put_h2_frame(&mut frames, H2_GOAWAY, &goaway);
    frames.freeze()
}

/// Appends a frame that applies to the whole connection (RFC 9113, section 4.1).
fn put_h2_frame(out: &mut BytesMut, kind: u8, payload: &[u8]) {
    out.put_uint(payload.len() as u64, 3);
    out.put_u8(kind);
    out.put_u8(0); // Flags.
    out.put_u32(0); // Stream ID.
    out.put_slice(payload);
}

/// Returns the message as one line of printable ASCII.
fn phrase(rejection: &Rejection) -> String {
    rejection
        .message
        .chars()
        .take(MAX_PHRASE_LEN)
        .map(|c| if c.is_ascii_graphic() { c } else { ' ' })
        .collect()
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn client_of_a_tcp_resource_gets_an_error_only_in_a_recognized_protocol() {
        let cases: [(&str, u16, &[u8], &[u8]); 11] = [
            (
                "PostgreSQL",
                1,
                b"\0\0\0\x08\x04\xd2\x16\x30\0\0\0\x10\0\x03\0\0user\0a\0\0",
                b"NE",
            ),
            ("MySQL", 3306, b"", b"\x0c\0\0\0\xff"),
            (
                "LDAP",
                1,
                b"\x30\x0c\x02\x01\x01\x60\x07\x02\x01\x03\x04\0\x80\0",
                b"\x30",
            ),
            (
                "HTTP/1.1",
                1,
                b"GET / HTTP/1.1\r\n\r\n",
                b"HTTP/1.1 403 no  token\r\n",
            ),
            (
                "HTTP/2",
                1,
                b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
                b"\0\0\0\x04\0\0\0\0\0\0\0\x11\x07",
            ),
            ("silence", 1, b"", b""),
            ("TLS", 1, b"\x16\x03\x01\0\x05hello", b""),
            ("SSH", 1, b"SSH-2.0-client\r\n", b""),
            ("Redis", 1, b"*1\r\n$4\r\nPING\r\n", b""),
            ("Modbus", 1, b"\0\x01\0\0\0\x06\x01\x03\0\0\0\x01", b""),
            ("Kafka", 1, b"\0\0\0\x0a\0\x12\0\0\0\0\0\x01\xff\xff", b""),
        ];
        for (name, port, request, start) in cases {
            let (mut client, server) = duplex(4_096);
            client.write_all(request).await.unwrap();
            let rejection = Rejection::new(RejectionKind::Forbidden, "no\r\ntoken");
            let was_sent = reject_client(server, None, port, &rejection)
                .await
                .is_none();
            let mut received = Vec::new();
            client.read_to_end(&mut received).await.unwrap();
            let text = String::from_utf8_lossy(&received);
            assert!(received.starts_with(start), "{name}: {received:?}");
            let is_known = !start.is_empty();
            assert_eq!(
                (was_sent, text.contains("token"), !text.is_empty()),
                (is_known, is_known, is_known),
                "{name}"
            );
        }
    }
}
