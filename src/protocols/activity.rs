//! Follows a database session after its login, to tell when it is between transactions.
//!
//! A frontend can give its session an `ActivityTracker`, which is a sans-I/O parser. The gate in
//! `idle_gate` uses it to choose the moment at which to close the session.

use std::fmt::Debug;

use bytes::Bytes;

/// Whether closing a session now would interrupt its client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Activity {
    /// A request, transaction or dump is in progress, or tables are locked.
    Busy,
    /// A replication connection that is not [`Self::Streaming`]. It never becomes idle.
    Job,
    /// The last statement or transaction has completed.
    Idle,
    /// The server streams changes, and the client can resume that on another connection.
    Streaming,
    /// The stream could not be parsed, and never will be.
    Untracked,
}

/// What a client's next request on an idle session is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestKind {
    /// It validates the connection, so the client is prepared for a dead one.
    Ping,
    /// Pools validate with it, but their cleanup or a script may send it too.
    PossiblePing,
    /// It begins another call of the application.
    NewWork,
    /// It may belong to the call that has just committed, as a pool's cleanup does.
    Other,
}

impl RequestKind {
    /// Classifies a statement by its text.
    pub(crate) fn of_statement(text: &[u8]) -> Self {
        let keywords = [
            "begin", "start ", "insert", "update", "delete", "replace", "merge",
        ];
        match text.trim_ascii() {
            // Drivers without a ping message send a statement that does nothing.
            b"" | b"-- ping" => Self::Ping,
            b";" => Self::PossiblePing,
            _ if keywords.iter().any(|keyword| has_prefix(text, keyword)) => Self::NewWork,
            _ => Self::Other,
        }
    }
}

/// Returns whether a statement starts with `prefix`, ignoring case and leading whitespace.
pub(crate) fn has_prefix(text: &[u8], prefix: &str) -> bool {
    let start = text.trim_ascii_start().get(..prefix.len());
    start.is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
}

/// A sans-I/O state machine that observes both directions of a session. It changes no bytes.
///
/// Pass it each byte once, in order, and only if that byte is forwarded. Chunks may end anywhere.
/// When in doubt, a tracker reports [`Activity::Busy`] or [`Activity::Untracked`].
pub trait ActivityTracker: Debug + Send {
    fn observe_client(&mut self, bytes: &[u8]);

    fn observe_server(&mut self, bytes: &[u8]);

    fn activity(&self) -> Activity;

    /// Classifies the client's next bytes on an idle session, without observing them.
    fn classify_request(&self, bytes: &[u8]) -> RequestKind;

    /// Returns the message with which a client ends its session.
    fn encode_quit(&self) -> Bytes;

    /// Returns the error with which a server that shuts down ends a session.
    fn encode_shutdown_error(&self, message: &str) -> Bytes;
}

/// Finds the length-prefixed messages in one direction of a stream, and skips their bodies without
/// copying. A tracker sees the first `HEAD_LEN` bytes of each message, including the header.
#[derive(Debug)]
pub(crate) struct MessageScanner<const HEAD_LEN: usize = 32> {
    /// The start of a message that has arrived in several chunks.
    head: [u8; HEAD_LEN],
    head_len: usize,
    /// The bytes of the current message that have not arrived yet.
    remaining: usize,
}

impl<const HEAD_LEN: usize> Default for MessageScanner<HEAD_LEN> {
    fn default() -> Self {
        Self {
            head: [0; HEAD_LEN],
            head_len: 0,
            remaining: 0,
        }
    }
}

impl<const HEAD_LEN: usize> MessageScanner<HEAD_LEN> {
    /// Passes the first `HEAD_LEN` bytes of each message, or all of a shorter one, to `on_message`.
    /// `message_len` returns a message's length including its header, which is `N` bytes long.
    ///
    /// Returns `None` as soon as either function does. The scanner is then of no further use.
    #[inline]
    pub(crate) fn scan<const N: usize>(
        &mut self,
        mut bytes: &[u8],
        message_len: impl Fn(&[u8; N]) -> Option<usize>,
        mut on_message: impl FnMut(&[u8]) -> Option<()>,
    ) -> Option<()> {
        loop {
            let skipped = self.remaining.min(bytes.len());
            self.remaining -= skipped;
            bytes = &bytes[skipped..];

            while self.head_len == 0 && bytes.len() >= HEAD_LEN {
                let len = message_len(bytes.first_chunk()?)?;
                on_message(&bytes[..len.min(HEAD_LEN)])?;
                let Some(rest) = bytes.get(len..) else {
                    self.remaining = len - bytes.len();
                    return Some(());
                };
                bytes = rest;
            }

            let Some((byte, rest)) = bytes.split_first() else {
                return Some(());
            };
            bytes = rest;
            self.head[self.head_len] = *byte;
            self.head_len += 1;

            let head = &self.head[..self.head_len];
            let Some(header) = head.first_chunk() else {
                continue;
            };
            let len = message_len(header)?;
            if head.len() == len.min(HEAD_LEN) {
                on_message(head)?;
                self.remaining = len - head.len();
                self.head_len = 0;
            }
        }
    }

    pub(crate) const fn is_between_messages(&self) -> bool {
        self.head_len == 0 && self.remaining == 0
    }
}

/// Test support for trackers.
#[cfg(test)]
pub(crate) mod testing {
    use super::*;

    /// Bytes from one side, and the activity after them.
    pub(crate) enum Step {
        Client(Bytes, Activity),
        Server(Bytes, Activity),
    }

    /// Checks the steps with several chunk sizes, and that the session is not idle in the middle
    /// of any.
    #[track_caller]
    pub(crate) fn assert_steps<T: ActivityTracker>(new_tracker: impl Fn() -> T, steps: &[Step]) {
        for chunk_len in [1, 3, 33, usize::MAX] {
            let mut tracker = new_tracker();
            for (number, step) in steps.iter().enumerate() {
                let (Step::Client(bytes, expected) | Step::Server(bytes, expected)) = step;
                // Large packets would take too long in small chunks.
                let chunk_len = chunk_len.max(bytes.len() / 1_000);
                for (index, chunk) in bytes.chunks(chunk_len).enumerate() {
                    assert!(
                        index == 0 || tracker.activity() != Activity::Idle,
                        "within step {number}"
                    );
                    match step {
                        Step::Client(..) => tracker.observe_client(chunk),
                        Step::Server(..) => tracker.observe_server(chunk),
                    }
                }
                assert_eq!(
                    tracker.activity(),
                    *expected,
                    "step {number}, chunks of {chunk_len}"
                );
            }
        }
    }
}
