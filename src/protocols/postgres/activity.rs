//! Tells when a PostgreSQL session is between transactions (PostgreSQL manual, "Message Flow").
//!
//! The server answers each `Query`, `FunctionCall` and `Sync` with one `ReadyForQuery`, which
//! carries the transaction status. `COPY` runs within one such exchange.

use bytes::Bytes;

use super::{TERMINATE, error::encode_shutdown_error};
use crate::activity::{Activity, ActivityTracker, MessageScanner, RequestKind};

/// Tracks a session from the server's `AuthenticationOk` on.
#[derive(Debug)]
pub struct PostgresTracker {
    client: MessageScanner,
    server: MessageScanner,
    /// `None` once the stream could not be followed.
    state: Option<ExchangeState>,
}

#[derive(Debug, Default)]
struct ExchangeState {
    /// The number of `ReadyForQuery` messages that the server owes.
    unanswered: u64,
    /// The client has sent extended query messages since its last `Sync`.
    needs_sync: bool,
    /// The number of `Sync` messages since the client last started a statement.
    syncs_since_statement: u64,
    copy_in: CopyIn,
    /// The server's last message, apart from asynchronous ones, was `ReadyForQuery` outside a
    /// transaction.
    is_ready: bool,
}

/// The progress of `COPY FROM STDIN`, during which the server ignores `Sync`.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum CopyIn {
    #[default]
    None,
    Started,
    /// The client has sent `CopyDone`. Only success proves that the server has ignored the `Sync`
    /// messages.
    Done {
        syncs: u64,
    },
}

impl Default for PostgresTracker {
    fn default() -> Self {
        let state = ExchangeState {
            unanswered: 1,
            ..ExchangeState::default()
        };
        Self {
            client: MessageScanner::default(),
            server: MessageScanner::default(),
            state: Some(state),
        }
    }
}

impl ActivityTracker for PostgresTracker {
    fn observe_client(&mut self, bytes: &[u8]) {
        let Some(state) = &mut self.state else { return };
        if self
            .client
            .scan(bytes, message_len, |head| state.on_client_message(head))
            .is_none()
        {
            self.state = None;
        }
    }

    fn observe_server(&mut self, bytes: &[u8]) {
        let Some(state) = &mut self.state else { return };
        if self
            .server
            .scan(bytes, message_len, |head| state.on_server_message(head))
            .is_none()
        {
            self.state = None;
        }
    }

    fn activity(&self) -> Activity {
        let Some(state) = &self.state else {
            return Activity::Untracked;
        };
        let is_between_messages =
            self.client.is_between_messages() && self.server.is_between_messages();
        if !is_between_messages || !state.is_ready || state.unanswered > 0 || state.needs_sync {
            return Activity::Busy;
        }
        Activity::Idle
    }

    fn classify_request(&self, bytes: &[u8]) -> RequestKind {
        let mut strings = bytes
            .get(5..)
            .unwrap_or_default()
            .split_inclusive(|byte| *byte == 0);
        let text = match bytes.first() {
            Some(b'Q') => strings.next(),
            // In `Parse`, the text follows the statement's name.
            Some(b'P') => strings.nth(1),
            // `Bind` runs a prepared statement.
            Some(b'B') => return RequestKind::NewWork,
            _ => None,
        };
        let text = text.and_then(|text| text.strip_suffix(&[0]));
        text.map_or(RequestKind::Other, RequestKind::of_statement)
    }

    fn encode_quit(&self) -> Bytes {
        Bytes::from_static(&TERMINATE)
    }

    fn encode_shutdown_error(&self, message: &str) -> Bytes {
        encode_shutdown_error(message)
    }
}

impl ExchangeState {
    /// Returns `None` if the session cannot be followed after this message.
    #[inline]
    fn on_client_message(&mut self, head: &[u8]) -> Option<()> {
        match head.first()? {
            // CopyData, CopyFail and Flush.
            b'd' | b'f' | b'H' => {}
            // Query and FunctionCall.
            b'Q' | b'F' => {
                self.unanswered += 1;
                self.needs_sync = false;
                self.syncs_since_statement = 0;
            }
            // Parse, Bind, Describe, Execute and Close.
            b'P' | b'B' | b'D' | b'E' | b'C' => {
                self.needs_sync = true;
                self.syncs_since_statement = 0;
            }
            // Sync.
            b'S' => {
                self.unanswered += 1;
                self.needs_sync = false;
                self.syncs_since_statement += 1;
            }
            // CopyDone.
            b'c' if self.copy_in == CopyIn::Started => {
                self.copy_in = CopyIn::Done {
                    syncs: self.syncs_since_statement,
                };
            }
            b'c' if self.syncs_since_statement == 0 => {}
            _ => return None,
        }

        Some(())
    }

    /// Returns `None` if the session cannot be followed after this message.
    #[inline]
    fn on_server_message(&mut self, head: &[u8]) -> Option<()> {
        match head.first()? {
            // DataRow and CopyData.
            b'D' | b'd' => {}
            // NoticeResponse, NotificationResponse and ParameterStatus can arrive at any time.
            b'N' | b'A' | b'S' => return Some(()),
            // ReadyForQuery.
            b'Z' => {
                let [_, 0, 0, 0, 5, status @ (b'I' | b'T' | b'E')] = *head else {
                    return None;
                };
                self.unanswered = self.unanswered.checked_sub(1)?;
                self.is_ready = status == b'I';
                return Some(());
            }
            // CommandComplete.
            b'C' => {
                if let CopyIn::Done { syncs } = std::mem::take(&mut self.copy_in) {
                    self.unanswered = self.unanswered.checked_sub(syncs)?;
                }
            }
            // ErrorResponse.
            b'E' => self.copy_in = CopyIn::None,
            // CopyInResponse.
            b'G' => self.copy_in = CopyIn::Started,
            b'1' | b'2' | b'3' | b'c' | b'H' | b'I' | b'K' | b'n' | b'R' | b's' | b'T' | b't'
            | b'V' | b'v' | b'W' => {}
            _ => return None,
        }

        self.is_ready = false;
        Some(())
    }
}

/// The length in a header counts itself, but not the type.
#[inline]
pub(super) fn message_len(header: &[u8; 5]) -> Option<usize> {
    let [_, length @ ..] = *header;
    let length = usize::try_from(i32::from_be_bytes(length)).ok()?;
    (length >= 4).then_some(length + 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        activity::{
            Activity::{Busy, Idle, Untracked},
            testing::{Step, assert_steps},
        },
        postgres::message::encode,
    };

    /// Encodes one message for each character. `0`, `+` and `!` stand for `ReadyForQuery` with the
    /// status idle, in a transaction and in a failed transaction.
    fn messages(types: &str) -> Bytes {
        let encoded = types.bytes().map(|message_type| match message_type {
            b'0' => encode(b'Z', &[b"I"]),
            b'+' => encode(b'Z', &[b"T"]),
            b'!' => encode(b'Z', &[b"E"]),
            // A body that looks like messages must be skipped.
            b'd' | b'D' | b'Q' => encode(message_type, &[&b"Z\0\0\0\x05I".repeat(9)]),
            _ => encode(message_type, &[]),
        });
        encoded.collect::<Vec<_>>().concat().into()
    }

    fn client(types: &str, expected: Activity) -> Step {
        Step::Client(messages(types), expected)
    }

    fn server(types: &str, expected: Activity) -> Step {
        Step::Server(messages(types), expected)
    }

    fn logged_in() -> PostgresTracker {
        let mut tracker = PostgresTracker::default();
        assert_eq!(tracker.activity(), Busy);
        tracker.observe_server(&messages("RSK0"));
        assert_eq!(tracker.activity(), Idle);
        tracker
    }

    #[test]
    fn session_is_idle_only_between_transactions() {
        let begin = [client("Q", Busy), server("C+", Busy)];
        let fail = [client("Q", Busy), server("E!", Busy)];
        let roll_back = [client("Q", Busy), server("C0", Idle), server("A", Idle)];
        assert_steps(
            logged_in,
            &begin
                .into_iter()
                .chain(fail)
                .chain(roll_back)
                .collect::<Vec<_>>(),
        );
    }

    #[test]
    fn session_is_idle_after_a_check_or_a_prepare() {
        assert_steps(logged_in, &[client("Q", Busy), server("I0", Idle)]);
        assert_steps(logged_in, &[client("PDS", Busy), server("1tT0", Idle)]);
    }

    #[test]
    fn requests_are_classified_by_their_first_message() {
        for (message_type, body, expected) in [
            (b'Q', &b"-- ping\0"[..], RequestKind::Ping),
            (b'P', b"\0\0\0\0", RequestKind::Ping),
            (b'P', b"s1\0 INSERT INTO t\0\0\0", RequestKind::NewWork),
            (b'B', b"\0s1\0", RequestKind::NewWork),
            (b'Q', b"RESET ALL\0", RequestKind::Other),
            (b'Q', b" ", RequestKind::Other),
        ] {
            let request = encode(message_type, &[body]);
            assert_eq!(logged_in().classify_request(&request), expected);
        }
    }

    #[test]
    fn pipeline_is_busy_until_every_request_is_synced_and_answered() {
        assert_steps(
            logged_in,
            &[client("PBESBESQ", Busy), server("12DC02DC0TDC0", Idle)],
        );
        assert_steps(
            logged_in,
            &[
                client("BESBEH", Busy),
                server("2C02C", Busy),
                client("S", Busy),
                server("0", Idle),
            ],
        );
    }

    #[test]
    fn copy_and_replication_are_busy_until_they_end() {
        assert_steps(logged_in, &[client("Q", Busy), server("HdddcC0", Idle)]);
        assert_steps(
            logged_in,
            &[
                client("Q", Busy),
                server("G", Busy),
                client("ddc", Busy),
                server("C0", Idle),
            ],
        );
        assert_steps(
            logged_in,
            &[client("Q", Busy), server("Wdd", Busy), client("d", Busy)],
        );
    }

    #[test]
    fn sync_that_a_copy_ignores_is_not_waited_for() {
        let copy = [
            client("PBES", Busy),
            server("12G", Busy),
            client("ddc", Busy),
            server("C", Busy),
        ];
        let commit = [client("S", Busy), server("0", Idle)];
        assert_steps(
            logged_in,
            &copy.into_iter().chain(commit).collect::<Vec<_>>(),
        );
    }

    #[test]
    fn session_that_cannot_be_parsed_is_never_idle_again() {
        let short = Step::Client(Bytes::from_static(b"Q\0\0\0\x03"), Untracked);
        for violation in [
            short,
            client("?", Untracked),
            client("X", Untracked),
            server("?", Untracked),
            server("0", Untracked),
        ] {
            assert_steps(
                logged_in,
                &[violation, client("Q", Untracked), server("C0", Untracked)],
            );
        }
    }
}
