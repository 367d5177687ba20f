//! Finds `KILL` commands in the bytes that a client sends after its login.
//!
//! Clients cancel a query by sending `KILL QUERY <id>` on a second connection, where the ID comes
//! from the first connection's greeting. The gateway greets with an alias (see
//! [`super::Greeting::with_aliased_connection_id`]), so it has to replace the alias with the
//! server's connection ID. An alias has ten digits, so the replacement never changes a packet's
//! length.

use std::ops::Range;

use super::{
    greeting::MIN_ALIAS,
    packet::{HEADER_LEN, payload_len},
};

const COM_QUERY: u8 = 0x03;
const COM_PROCESS_KILL: u8 = 0x0c;
/// Longest payload that is inspected, in bytes. Longer packets pass through without being buffered.
const MAX_INSPECTED_LEN: usize = 64;
const ALIAS_DIGITS: usize = 10;

/// Tracks packet boundaries in the stream from a client to a server. Holds no data.
#[derive(Debug, Default)]
pub struct KillScanner {
    /// Bytes of the current packet that have not been scanned yet.
    remaining: usize,
    /// Whether the sequence number has just wrapped around during a long upload. If so, the next
    /// packet has number 0 but does not start a command.
    wraps: bool,
}

/// A `KILL` command whose connection ID might be an alias that the gateway issued in place of the
/// server's ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KillCommand {
    /// The connection ID that the client sent.
    pub alias: u32,
    /// Position of the ID, counted from the start of the packet.
    position: Range<usize>,
}

impl KillScanner {
    /// Returns how many leading bytes of `input` can be forwarded unchanged. The next call must
    /// start with the rest.
    ///
    /// If a [`KillCommand`] is returned, the rest starts with its complete packet, which the next
    /// call lets through. Otherwise the rest is an incomplete packet of at most 70 bytes.
    pub fn scan(&mut self, input: &[u8]) -> (usize, Option<KillCommand>) {
        let mut scanned = 0;
        loop {
            let skipped = self.remaining.min(input.len() - scanned);
            self.remaining -= skipped;
            scanned += skipped;

            let rest = &input[scanned..];
            let Some(header @ &[.., sequence]) = rest.first_chunk::<HEADER_LEN>() else {
                return (scanned, None);
            };

            let length = payload_len(header);
            let is_short_command = sequence == 0 && !self.wraps && length <= MAX_INSPECTED_LEN;
            let mut kill = None;
            if is_short_command {
                let Some(packet) = rest.get(..HEADER_LEN + length) else {
                    return (scanned, None);
                };
                kill = KillCommand::parse(packet);
            }

            self.remaining = HEADER_LEN + length;
            // An empty packet ends an upload.
            self.wraps = sequence == u8::MAX && length > 0;
            if kill.is_some() {
                return (scanned, kill);
            }
        }
    }
}

impl KillCommand {
    /// Replaces the alias with `connection_id`. `packet` must start with the packet that this
    /// command was found in.
    pub fn rewrite(&self, packet: &mut [u8], connection_id: u32) {
        let Some(id) = packet.get_mut(self.position.clone()) else {
            return;
        };
        if id.len() == ALIAS_DIGITS {
            id.copy_from_slice(format!("{connection_id:>ALIAS_DIGITS$}").as_bytes());
        } else {
            id.copy_from_slice(&connection_id.to_le_bytes());
        }
    }

    fn parse(packet: &[u8]) -> Option<Self> {
        let (alias, position) = match *packet.get(HEADER_LEN..)? {
            [COM_PROCESS_KILL, a, b, c, d] => (
                u32::from_le_bytes([a, b, c, d]),
                HEADER_LEN + 1..packet.len(),
            ),
            // With `CLIENT_QUERY_ATTRIBUTES`, two bytes for "no attributes" precede the statement.
            [COM_QUERY, 0, 1, ref statement @ ..] | [COM_QUERY, ref statement @ ..] => {
                let statement = str::from_utf8(statement).ok()?;
                let trimmed = statement.trim_end_matches([' ', '\n', '\r', '\t', ';']);
                let (command, digits) = trimmed.rsplit_once([' ', '\n', '\t'])?;
                let is_kill = command
                    .split_ascii_whitespace()
                    .next()?
                    .eq_ignore_ascii_case("KILL");
                if !is_kill || command.contains(';') || digits.len() != ALIAS_DIGITS {
                    return None;
                }

                let end = packet.len() - (statement.len() - trimmed.len());
                (digits.parse().ok()?, end - ALIAS_DIGITS..end)
            }
            _ => return None,
        };

        (alias >= MIN_ALIAS).then_some(Self { alias, position })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mysql::encode;

    const KILL: &[u8] = b"\x03KILL QUERY 1234567890";
    const REWRITTEN: &[u8] = b"\x03KILL QUERY         42";

    /// Feeds `input` to a scanner in chunks, and replaces every alias with 42.
    fn rewrite(input: &[u8], chunk_len: usize) -> Vec<u8> {
        let mut scanner = KillScanner::default();
        let mut buffer = Vec::new();
        let mut output = Vec::new();
        for chunk in input.chunks(chunk_len) {
            buffer.extend_from_slice(chunk);
            loop {
                let (length, kill) = scanner.scan(&buffer);
                output.extend(buffer.drain(..length));
                let Some(kill) = kill else { break };
                assert_eq!(kill.alias, 1_234_567_890);
                kill.rewrite(&mut buffer, 42);
            }
            assert!(buffer.len() <= 70);
        }
        assert!(buffer.is_empty());
        output
    }

    #[test]
    fn alias_is_replaced_in_every_form_of_kill_and_at_any_chunk_size() {
        let cases: [(&[u8], &[u8]); 5] = [
            (KILL, REWRITTEN),
            (b"\x03 kill 1234567890;\n", b"\x03 kill         42;\n"),
            (
                b"\x03\x00\x01KILL CONNECTION 1234567890",
                b"\x03\x00\x01KILL CONNECTION         42",
            ),
            (
                b"\x03KILL /*!50000 QUERY */ 1234567890",
                b"\x03KILL /*!50000 QUERY */         42",
            ),
            (b"\x0c\xd2\x02\x96\x49", b"\x0c\x2a\0\0\0"),
        ];
        let stream =
            |payload| [encode(0, &[3; 300]), encode(0, payload), encode(0, b"\x01")].concat();
        for (sent, expected) in cases {
            for chunk_len in [1, 2, 7, 1_000] {
                assert_eq!(rewrite(&stream(sent), chunk_len), stream(expected));
            }
        }
    }

    #[test]
    fn other_statements_and_uploaded_data_are_unchanged() {
        let nested = [&b"\x03SELECT '"[..], &encode(0, KILL), b"'"].concat();
        let input = [
            encode(0, b"\x03SELECT 1234567890"),
            encode(0, b"\x03KILL QUERY 17"),
            encode(0, b"\x03KILL 0000000017"),
            encode(0, b"\x03KILL 1; SELECT 1234567890"),
            encode(0, b""),
            encode(0, &nested),
            encode(2, KILL),
            encode(255, b"data"),
            encode(0, KILL),
        ]
        .concat();
        assert_eq!(rewrite(&input, 5), input);
    }
}
