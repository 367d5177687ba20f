//! Tells when a MySQL session is between transactions (MySQL protocol documentation, "Command
//! Phase").
//!
//! A response has no marker at its end, so each command's response is followed packet by packet.
//! `OK_Packet` and `EOF_Packet` carry the transaction status.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

use super::{
    capability,
    error::encode_rejection,
    packet::{self, EOF_MARKER, ERR_MARKER, HEADER_LEN, OK_MARKER, payload_len},
};
use crate::{
    activity::{Activity, ActivityTracker, MessageScanner, RequestKind, has_prefix},
    reader::ByteReader,
    rejection::{Rejection, RejectionKind},
};

/// A packet with a payload of this length is continued by the next one.
const MAX_PACKET_PAYLOAD_LEN: usize = 0xff_ffff;
/// Maximum number of pipelined commands, and of open cursors. A session with more is no longer
/// followed.
const MAX_TRACKED: usize = 1_024;

const COM_QUIT: u8 = 0x01;
const COM_INIT_DB: u8 = 0x02;
const COM_QUERY: u8 = 0x03;
const COM_FIELD_LIST: u8 = 0x04;
const COM_REFRESH: u8 = 0x07;
const COM_STATISTICS: u8 = 0x09;
const COM_PROCESS_KILL: u8 = 0x0c;
const COM_PING: u8 = 0x0e;
const COM_CHANGE_USER: u8 = 0x11;
const COM_BINLOG_DUMP: u8 = 0x12;
const COM_REGISTER_SLAVE: u8 = 0x15;
const COM_STMT_PREPARE: u8 = 0x16;
const COM_STMT_EXECUTE: u8 = 0x17;
const COM_STMT_SEND_LONG_DATA: u8 = 0x18;
const COM_STMT_CLOSE: u8 = 0x19;
const COM_STMT_RESET: u8 = 0x1a;
const COM_SET_OPTION: u8 = 0x1b;
const COM_STMT_FETCH: u8 = 0x1c;
const COM_BINLOG_DUMP_GTID: u8 = 0x1e;
const COM_RESET_CONNECTION: u8 = 0x1f;
/// MariaDB only.
const COM_STMT_BULK_EXECUTE: u8 = 0xfa;

const BINLOG_DUMP_NON_BLOCK: u16 = 1;
/// The bits of `COM_STMT_EXECUTE`'s flags that ask for a cursor.
const CURSOR_TYPE_BITS: u8 = 0b111;
/// The first byte of the server's request for a file.
const LOCAL_INFILE_MARKER: u8 = 0xfb;

// The first byte of a length-encoded integer is its value, or tells how many bytes follow.
const LENENC_MAX_INLINE: u8 = 0xfa;
const LENENC_2_BYTES: u8 = 0xfc;
const LENENC_3_BYTES: u8 = 0xfd;
const LENENC_8_BYTES: u8 = 0xfe;

const STATUS_IN_TRANS: u16 = 1;
const STATUS_MORE_RESULTS_EXISTS: u16 = 1 << 3;
const STATUS_CURSOR_EXISTS: u16 = 1 << 6;
const STATUS_LAST_ROW_SENT: u16 = 1 << 7;

/// Tracks a session from the end of its login on.
#[derive(Debug)]
pub struct MysqlTracker {
    client: MessageScanner,
    server: MessageScanner,
    /// `None` once the stream could not be followed.
    state: Option<ExchangeState>,
}

#[derive(Debug, Default)]
struct ExchangeState {
    /// Whether `EOF_Packet` is in use, that is, `CLIENT_DEPRECATE_EOF` is not.
    has_eof_packets: bool,
    /// The commands that have no complete response yet, oldest first.
    unanswered: VecDeque<Command>,
    phase: ResponsePhase,
    /// The next packet of that side continues a payload of 16 MiB or more.
    is_client_continued: bool,
    is_server_continued: bool,
    /// The client is sending a file for `LOAD DATA LOCAL`.
    is_uploading: bool,
    /// The client has sent a parameter for a statement that it has not executed yet.
    has_long_data: bool,
    /// The prepared statements that have rows left to fetch.
    cursors: BTreeSet<u32>,
    is_in_transaction: bool,
    /// Inferred from the client's statements, because the server's status does not report it.
    has_table_locks: bool,
    /// The client is `mysqldump`, judging by its statements.
    is_dump: bool,
    replication: Replication,
}

/// How far a connection has come in reading the binary log ("Replication Protocol"). It never
/// returns to other commands.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Replication {
    #[default]
    None,
    Registered,
    /// It has asked for a stream without end.
    Requested,
    Streaming,
    /// It has asked only for the log that exists, or was refused.
    Finite,
}

/// A command, by the form of its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Command {
    /// Any number of results. `cursor` is the ID of a prepared statement that has asked for one.
    Statement {
        cursor: Option<u32>,
    },
    /// Rows or column definitions, without a header.
    Fetch {
        cursor: Option<u32>,
    },
    Prepare,
    /// One `OK_Packet` or `EOF_Packet`.
    Simple,
    /// One packet of text.
    Statistics,
}

/// The position in the response to the oldest unanswered command.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum ResponsePhase {
    #[default]
    Start,
    /// Column definitions, up to an `EOF_Packet`.
    Columns,
    Rows,
    /// This many packets that describe a prepared statement.
    Definitions(usize),
}

impl MysqlTracker {
    /// `flags` are the capabilities that both sides have, and `ok_payload` is the server's response
    /// to the login.
    pub fn new(flags: u32, ok_payload: &[u8]) -> Self {
        let is_supported =
            flags & (capability::ANY_COMPRESSION | capability::OPTIONAL_RESULTSET_METADATA) == 0;
        let state = match parse_ok_status(ok_payload) {
            Some(status) if is_supported => Some(ExchangeState {
                has_eof_packets: flags & capability::DEPRECATE_EOF == 0,
                is_in_transaction: status & STATUS_IN_TRANS != 0,
                ..ExchangeState::default()
            }),
            _ => None,
        };

        Self {
            client: MessageScanner::default(),
            server: MessageScanner::default(),
            state,
        }
    }
}

impl ActivityTracker for MysqlTracker {
    fn observe_client(&mut self, bytes: &[u8]) {
        let Some(state) = &mut self.state else { return };
        if self
            .client
            .scan(bytes, packet_len, |head| state.on_client_packet(head))
            .is_none()
        {
            self.state = None;
        }
    }

    fn observe_server(&mut self, bytes: &[u8]) {
        let Some(state) = &mut self.state else { return };
        if self
            .server
            .scan(bytes, packet_len, |head| state.on_server_packet(head))
            .is_none()
        {
            self.state = None;
        }
    }

    fn activity(&self) -> Activity {
        let Some(state) = &self.state else {
            return Activity::Untracked;
        };
        match state.replication {
            Replication::None => {}
            Replication::Streaming => return Activity::Streaming,
            _ => return Activity::Job,
        }

        if !self.client.is_between_messages()
            || !self.server.is_between_messages()
            || state.is_busy()
        {
            return Activity::Busy;
        }
        Activity::Idle
    }

    fn classify_request(&self, bytes: &[u8]) -> RequestKind {
        match bytes.get(HEADER_LEN..).unwrap_or_default() {
            [COM_PING] => RequestKind::PossiblePing,
            [COM_STMT_EXECUTE, ..] => RequestKind::NewWork,
            [COM_QUERY | COM_STMT_PREPARE, body @ ..] if !statement_text(body).is_empty() => {
                RequestKind::of_statement(statement_text(body))
            }
            _ => RequestKind::Other,
        }
    }

    fn encode_quit(&self) -> Bytes {
        packet::encode(0, &[COM_QUIT])
    }

    /// Clients read the error as the response to their next command, so it has that sequence ID.
    fn encode_shutdown_error(&self, message: &str) -> Bytes {
        packet::encode(
            1,
            &encode_rejection(&Rejection::new(RejectionKind::Unavailable, message)),
        )
    }
}

impl ExchangeState {
    fn is_busy(&self) -> bool {
        let is_sending = self.is_client_continued || self.is_uploading || self.has_long_data;
        let is_receiving =
            self.is_server_continued || !self.unanswered.is_empty() || !self.cursors.is_empty();
        let is_job = self.has_table_locks || self.is_dump;
        is_sending || is_receiving || self.is_in_transaction || is_job
    }

    const fn has_requested_binlog(&self) -> bool {
        !matches!(
            self.replication,
            Replication::None | Replication::Registered
        )
    }

    /// `fields` begins with the request's flags and server ID.
    fn on_binlog_dump(&mut self, fields: &[u8]) -> Option<()> {
        let mut reader = ByteReader(fields);
        let flags = reader.read_array().map(u16::from_le_bytes)?;
        let server_id = reader.read_array().map(u32::from_le_bytes)?;

        // Servers also end the stream of a client that has no ID.
        let is_finite = flags & BINLOG_DUMP_NON_BLOCK != 0 || server_id == 0;
        self.replication = if is_finite {
            Replication::Finite
        } else {
            Replication::Requested
        };
        Some(())
    }

    /// `text` is the start of a statement.
    fn on_query(&mut self, text: &[u8]) {
        // `FLUSH TABLES` locks with `WITH READ LOCK` or `FOR EXPORT`, which may lie beyond `text`.
        let locking = ["lock", "flush table ", "flush tables "];
        self.has_table_locks |= locking.iter().any(|prefix| has_prefix(text, prefix));
        self.has_table_locks &= !has_prefix(text, "unlock");
        // `mysqldump` reads each table with this hint, and pauses while its output is blocked.
        self.is_dump |= has_prefix(text, "select /*!40001");
    }

    /// Returns `None` if the session cannot be followed after this packet.
    fn on_client_packet(&mut self, head: &[u8]) -> Option<()> {
        let (header, payload) = head.split_first_chunk()?;
        if std::mem::replace(&mut self.is_client_continued, is_continued(header)) {
            return Some(());
        }

        // A semisynchronous replica sends acknowledgments.
        if self.has_requested_binlog() {
            return Some(());
        }
        if self.is_uploading {
            self.is_uploading = !payload.is_empty();
            return Some(());
        }

        // Each command starts a new sequence.
        let [.., sequence_id] = *header;
        if sequence_id != 0 {
            return None;
        }
        self.on_command(payload)
    }

    /// Returns `None` if the session cannot be followed after this command.
    fn on_command(&mut self, payload: &[u8]) -> Option<()> {
        let mut reader = ByteReader(payload);
        let code = reader.read_u8()?;
        let statement = reader.read_array().map(u32::from_le_bytes);
        if matches!(code, COM_STMT_EXECUTE | COM_STMT_CLOSE | COM_STMT_RESET) {
            self.cursors.remove(&statement?);
        }
        if code == COM_QUERY {
            self.on_query(statement_text(&payload[1..]));
        }

        let command = match code {
            // The agent replaces `COM_CHANGE_USER` with a statement.
            COM_QUERY | COM_STMT_BULK_EXECUTE | COM_CHANGE_USER => {
                Command::Statement { cursor: None }
            }
            COM_STMT_EXECUTE => {
                self.has_long_data = false;
                let cursor_type = reader.read_u8()? & CURSOR_TYPE_BITS;
                let cursor = if cursor_type == 0 { None } else { statement };
                Command::Statement { cursor }
            }
            COM_STMT_FETCH => Command::Fetch { cursor: statement },
            COM_FIELD_LIST => Command::Fetch { cursor: None },
            COM_STMT_PREPARE => Command::Prepare,
            COM_INIT_DB | COM_REFRESH | COM_PROCESS_KILL | COM_PING | COM_STMT_RESET
            | COM_SET_OPTION => Command::Simple,
            COM_RESET_CONNECTION => {
                self.cursors.clear();
                self.has_table_locks = false;
                self.is_dump = false;
                self.has_long_data = false;
                Command::Simple
            }
            COM_STATISTICS => Command::Statistics,
            COM_REGISTER_SLAVE => {
                self.replication = Replication::Registered;
                Command::Simple
            }
            // A position of four bytes comes first.
            COM_BINLOG_DUMP => return self.on_binlog_dump(payload.get(5..)?),
            COM_BINLOG_DUMP_GTID => return self.on_binlog_dump(payload.get(1..)?),
            // These two have no response.
            COM_STMT_CLOSE => return Some(()),
            COM_STMT_SEND_LONG_DATA => {
                self.has_long_data = true;
                return Some(());
            }
            _ => return None,
        };

        self.unanswered.push_back(command);
        (self.unanswered.len() <= MAX_TRACKED && self.cursors.len() <= MAX_TRACKED).then_some(())
    }

    /// Returns `None` if the session cannot be followed after this packet.
    fn on_server_packet(&mut self, head: &[u8]) -> Option<()> {
        let (header, payload) = head.split_first_chunk()?;
        if std::mem::replace(&mut self.is_server_continued, is_continued(header)) {
            return Some(());
        }

        if self.has_requested_binlog() && self.unanswered.is_empty() {
            // Each event follows an OK byte.
            self.replication = match (self.replication, payload.first()) {
                (Replication::Requested | Replication::Streaming, Some(&OK_MARKER)) => {
                    Replication::Streaming
                }
                _ => Replication::Finite,
            };
            return Some(());
        }

        let command = *self.unanswered.front()?;
        // A row starts with this byte only if its first value fills the packet.
        let is_terminator = *payload.first()? == EOF_MARKER && !self.is_server_continued;

        match (self.phase, command, payload) {
            // MariaDB's progress report is an error with the code 0xffff.
            (_, _, [ERR_MARKER, 0xff, 0xff, ..]) => {}
            (_, _, [ERR_MARKER, ..]) => self.fail_command(command),
            (ResponsePhase::Definitions(1), ..) | (_, Command::Statistics, _) => {
                self.complete_command()
            }
            (ResponsePhase::Definitions(count), ..) => {
                self.phase = ResponsePhase::Definitions(count - 1)
            }
            (ResponsePhase::Columns, ..) if is_terminator => {
                let status = self.parse_terminator_status(payload)?;
                self.phase = ResponsePhase::Rows;
                if command.cursor().is_some() && status & STATUS_CURSOR_EXISTS != 0 {
                    self.end_result(command, status);
                }
            }
            (ResponsePhase::Rows, ..) | (_, Command::Fetch { .. } | Command::Simple, _)
                if is_terminator =>
            {
                self.end_result(command, self.parse_terminator_status(payload)?);
            }
            (ResponsePhase::Columns | ResponsePhase::Rows, ..) | (_, Command::Fetch { .. }, _) => {}
            (_, Command::Prepare, [OK_MARKER, ..]) => match self.count_definitions(payload)? {
                0 => self.complete_command(),
                count => self.phase = ResponsePhase::Definitions(count),
            },
            (_, _, [OK_MARKER, ..]) => self.end_result(command, parse_ok_status(payload)?),
            // A request for a file. Commands that are already on their way would be taken for its
            // content.
            (_, Command::Statement { .. }, [LOCAL_INFILE_MARKER, ..])
                if self.unanswered.len() == 1 =>
            {
                self.is_uploading = true
            }
            // The number of columns.
            (_, Command::Statement { .. }, [1..=LENENC_MAX_INLINE | LENENC_2_BYTES, ..]) => {
                self.phase = if self.has_eof_packets {
                    ResponsePhase::Columns
                } else {
                    ResponsePhase::Rows
                };
            }
            _ => return None,
        }

        Some(())
    }

    fn end_result(&mut self, command: Command, status: u16) {
        self.is_in_transaction = status & STATUS_IN_TRANS != 0;
        let is_statement = matches!(command, Command::Statement { .. });
        if is_statement && status & STATUS_MORE_RESULTS_EXISTS != 0 {
            self.phase = ResponsePhase::Start;
            return;
        }
        if let Some(cursor) = command.cursor() {
            if status & (STATUS_CURSOR_EXISTS | STATUS_LAST_ROW_SENT) == STATUS_CURSOR_EXISTS {
                self.cursors.insert(cursor);
            } else {
                self.cursors.remove(&cursor);
            }
        }
        self.complete_command();
    }

    fn fail_command(&mut self, command: Command) {
        // An error has no status, and a statement can begin a transaction before it fails.
        self.is_in_transaction |= matches!(command, Command::Statement { .. });
        self.complete_command();
    }

    fn complete_command(&mut self) {
        self.unanswered.pop_front();
        self.phase = ResponsePhase::Start;
    }

    /// Returns the number of packets that follow a `COM_STMT_PREPARE_OK`.
    fn count_definitions(&self, payload: &[u8]) -> Option<usize> {
        let mut reader = ByteReader(payload.get(5..)?);
        let columns = reader.read_u16_le()?;
        let parameters = reader.read_u16_le()?;
        Some(self.count_with_eof(columns) + self.count_with_eof(parameters))
    }

    /// Returns the number of packets in a list of `definitions`, including any EOF packet.
    fn count_with_eof(&self, definitions: usize) -> usize {
        definitions + usize::from(definitions > 0 && self.has_eof_packets)
    }

    fn parse_terminator_status(&self, payload: &[u8]) -> Option<u16> {
        if !self.has_eof_packets {
            return parse_ok_status(payload);
        }
        let [_, _, _, low, high] = *payload else {
            return None;
        };
        Some(u16::from_le_bytes([low, high]))
    }
}

impl Command {
    const fn cursor(self) -> Option<u32> {
        match self {
            Self::Statement { cursor } | Self::Fetch { cursor } => cursor,
            Self::Prepare | Self::Simple | Self::Statistics => None,
        }
    }
}

/// Skips the empty list of attributes that precedes a query with `CLIENT_QUERY_ATTRIBUTES`.
fn statement_text(body: &[u8]) -> &[u8] {
    body.strip_prefix(&[0, 1]).unwrap_or(body)
}

/// Returns the status flags of an `OK_Packet`, which follow two length-encoded integers.
fn parse_ok_status(payload: &[u8]) -> Option<u16> {
    let mut reader = ByteReader(payload.get(1..)?);
    for _ in 0..2 {
        let len = match reader.read_u8()? {
            0..=LENENC_MAX_INLINE => 0,
            LENENC_2_BYTES => 2,
            LENENC_3_BYTES => 3,
            LENENC_8_BYTES => 8,
            _ => return None,
        };
        reader.read_bytes(len)?;
    }
    reader.read_array().map(u16::from_le_bytes)
}

fn packet_len(header: &[u8; HEADER_LEN]) -> Option<usize> {
    Some(HEADER_LEN + payload_len(header))
}

fn is_continued(header: &[u8; HEADER_LEN]) -> bool {
    payload_len(header) == MAX_PACKET_PAYLOAD_LEN
}

#[cfg(test)]
mod tests;
