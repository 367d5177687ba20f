//! Asks a server whether it accepts writes (PostgreSQL manual, "Simple Query" and "Hot Standby").

use bytes::Bytes;
use tokio::io::AsyncRead;

use super::message;
use crate::{
    site_account::LoginError,
    stream::{ByteStream, write_and_flush},
};

pub(super) const IS_STANDBY: &str = "SELECT pg_catalog.pg_is_in_recovery()";
/// Returns true on a standby, and if the account's transactions are read-only by default.
pub(super) const IS_READ_ONLY: &str = "SELECT pg_catalog.pg_is_in_recovery() OR pg_catalog.current_setting('transaction_read_only') = 'on'";
/// Maximum size of all messages up to a `ReadyForQuery`, in bytes.
const MAX_RESPONSE_LEN: usize = 64 << 10;

/// The messages up to and including a `ReadyForQuery`, or an error that ends the connection.
#[derive(Debug, Default)]
pub(super) struct ServerResponse {
    pub(super) encoded: Vec<u8>,
    /// The body of the `ErrorResponse`, if there was one.
    pub(super) error: Option<Bytes>,
    /// The body of the last `DataRow`.
    row: Bytes,
}

/// Reads the rest of the start-up phase, or the response to a query.
pub(super) async fn read_response(
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<ServerResponse, LoginError> {
    let mut response = ServerResponse::default();
    while response.encoded.len() < MAX_RESPONSE_LEN {
        let (message_type, body) = match message::read(stream, MAX_RESPONSE_LEN).await {
            Ok(message) => message,
            Err(_) if response.error.is_some() => return Ok(response),
            Err(error) => return Err(error.into()),
        };

        response
            .encoded
            .extend_from_slice(&message::encode(message_type, &[&body]));
        match message_type {
            b'D' => response.row = body,
            b'E' => response.error = Some(body),
            b'Z' => return Ok(response),
            _ => {}
        }
    }

    Err(LoginError::Protocol)
}

/// Runs `query`, which must return one boolean. An error has only the SQLSTATE, not the server's
/// text.
pub(super) async fn query_boolean(
    stream: &mut impl ByteStream,
    query: &str,
) -> Result<bool, LoginError> {
    write_and_flush(stream, &message::encode(b'Q', &[query.as_bytes(), &[0]])).await?;
    let response = read_response(stream).await?;
    if let Some(error) = response.error {
        let code = message::error_field(&error, b'C');
        return Err(LoginError::Other(format!(
            "the query for read-only mode failed ({code:.5})"
        )));
    }
    // One column, with a length of one byte.
    match response.row[..] {
        [0, 1, 0, 0, 0, 1, b't'] => Ok(true),
        [0, 1, 0, 0, 0, 1, b'f'] => Ok(false),
        _ => Err(LoginError::Protocol),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{join, sink};

    use super::*;

    async fn answer(messages: &[(u8, &[u8])]) -> Result<bool, String> {
        let encoded: Vec<u8> = messages
            .iter()
            .flat_map(|(kind, body)| message::encode(*kind, &[body]))
            .collect();
        query_boolean(&mut join(&encoded[..], sink()), IS_READ_ONLY)
            .await
            .map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn response_is_bounded_and_never_quoted() {
        assert_eq!(
            answer(&[(b'D', b"\0\x01\0\0\0\x01t"), (b'Z', b"I")]).await,
            Ok(true)
        );
        assert_eq!(
            answer(&[(b'D', b"\0\x01\0\0\0\x01f"), (b'Z', b"I")]).await,
            Ok(false)
        );
        let failed = answer(&[(b'E', b"C42501 private\0Mprivate\0\0")]).await;
        assert_eq!(
            failed.unwrap_err(),
            "the query for read-only mode failed (42501)"
        );
        let endless = answer(&vec![(b'N', &b""[..]); MAX_RESPONSE_LEN]).await;
        assert_eq!(endless.unwrap_err(), LoginError::Protocol.to_string());
    }
}
