//! Asks a server whether it accepts writes (MySQL protocol documentation, "COM_QUERY" and "Text
//! Resultset").

use super::{MAX_PAYLOAD_LEN, packet};
use crate::{
    site_account::LoginError,
    stream::{ByteStream, write_and_flush},
};

const COM_QUERY: u8 = 3;
/// Returns a row for each read-only mode that is on. Unlike `SELECT`, it works if a variable does
/// not exist, as `super_read_only` does not in MariaDB.
const READ_ONLY_MODES: &[u8] = b"SHOW GLOBAL VARIABLES WHERE Value <> 'OFF' AND \
                                 Variable_name IN ('read_only', 'super_read_only', 'innodb_read_only')";
/// Maximum number of packets in the result, which has two columns and at most three rows.
const MAX_PACKETS: usize = 16;

/// Fails unless the server accepts writes. The connection must not have `CLIENT_DEPRECATE_EOF`. An
/// error has only the server's code, not its text.
pub(super) async fn check_writable(stream: &mut impl ByteStream) -> Result<(), LoginError> {
    write_and_flush(
        stream,
        &packet::encode(0, &[&[COM_QUERY], READ_ONLY_MODES].concat()),
    )
    .await?;

    let mut has_read_columns = false;
    let mut has_rows = false;
    for _ in 0..MAX_PACKETS {
        let (_, payload) = packet::read(stream, MAX_PAYLOAD_LEN).await?;
        // One `EOF_Packet` ends the columns, and another ends the rows.
        match payload[..] {
            [packet::ERR_MARKER, low, high, ..] => {
                let code = u16::from_le_bytes([low, high]);
                return Err(LoginError::Other(format!(
                    "the query for read-only mode failed ({code})"
                )));
            }
            [packet::EOF_MARKER, ..] if has_rows => return Err(LoginError::NotWritable),
            [packet::EOF_MARKER, ..] if has_read_columns => return Ok(()),
            [packet::EOF_MARKER, ..] => has_read_columns = true,
            _ => has_rows = has_read_columns,
        }
    }

    Err(LoginError::Protocol)
}

#[cfg(test)]
mod tests {
    use tokio::io::{join, sink};

    use super::*;

    const EOF: &[u8] = b"\xfe\0\0\x02\0";

    async fn answer(payloads: &[&[u8]]) -> Result<(), String> {
        let encoded: Vec<u8> = payloads
            .iter()
            .flat_map(|payload| packet::encode(1, payload))
            .collect();
        check_writable(&mut join(&encoded[..], sink()))
            .await
            .map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn response_is_bounded_and_never_quoted() {
        assert_eq!(answer(&[b"\x01", b"column", EOF, EOF]).await, Ok(()));
        let read_only = answer(&[b"\x01", b"column", EOF, b"\x09read_only", EOF]).await;
        assert_eq!(read_only.unwrap_err(), LoginError::NotWritable.to_string());
        let failed = answer(&[b"\xff\x1c\x07private"]).await;
        assert_eq!(
            failed.unwrap_err(),
            "the query for read-only mode failed (1820)"
        );
        let endless = answer(&[&b"column"[..]; MAX_PACKETS + 1]).await;
        assert_eq!(endless.unwrap_err(), LoginError::Protocol.to_string());
    }
}
