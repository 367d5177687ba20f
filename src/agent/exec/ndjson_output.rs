//! Streams the output of a running command as newline-delimited JSON.

use std::{convert::Infallible, fmt, time::Instant};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http_body_util::{BodyExt, StreamBody, combinators::UnsyncBoxBody};
use hyper::{HeaderMap, body::Frame};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use warren_core::id::Name;
use warren_protocols::command_result_header::COMMAND_RESULT_HEADER;

use crate::process::{ProcessEvent, Termination};

/// A running command. Dropping it kills the process.
pub(crate) struct RunningCommand {
    pub(crate) name: Name,
    pub(crate) events: mpsc::Receiver<ProcessEvent>,
    pub(crate) started_at: Instant,
}

impl RunningCommand {
    /// Waits for the next event. The last event is the command's termination.
    pub(crate) async fn next_event(&mut self) -> ProcessEvent {
        self.events.recv().await.unwrap_or(ProcessEvent::Terminated(Termination::Exited(None)))
    }

    pub(crate) fn elapsed_ms(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns a body with one JSON line for each piece of output, and a final line with the exit status.
    pub(crate) fn into_ndjson_body(self) -> UnsyncBoxBody<Bytes, Infallible> {
        let start = Some((self, Utf8Decoder::default(), Utf8Decoder::default()));
        let lines = stream::unfold(start, async |state| {
            let (mut running, mut stdout, mut stderr) = state?;
            loop {
                let (name, text) = match running.next_event().await {
                    ProcessEvent::Stdout(chunk) => ("stdout", stdout.decode(&chunk)),
                    ProcessEvent::Stderr(chunk) => ("stderr", stderr.decode(&chunk)),
                    ProcessEvent::Terminated(termination) => {
                        let last = json!({
                            "exit_code": termination.exit_code(),
                            "truncated": termination == Termination::OutputLimitExceeded,
                            "timed_out": termination == Termination::TimedOut,
                            "duration_ms": running.elapsed_ms(),
                        });
                        let trailers = Frame::trailers(access_log_result_header(&running.name, termination));
                        return Some((vec![json_line(&last), trailers], None));
                    }
                };
                if !text.is_empty() {
                    return Some((vec![json_line(&json!({ name: text }))], Some((running, stdout, stderr))));
                }
            }
        });
        StreamBody::new(lines.flat_map(stream::iter).map(Ok)).boxed_unsync()
    }
}

/// Returns the header that reports a command's outcome to the gateway's access log.
pub(crate) fn access_log_result_header(name: &Name, termination: impl fmt::Display) -> HeaderMap {
    format!("{name}, {termination}").parse().into_iter().map(|value| (COMMAND_RESULT_HEADER, value)).collect()
}

fn json_line(value: &Value) -> Frame<Bytes> {
    Frame::data(format!("{value}\n").into())
}

/// Decodes UTF-8 from chunks that may end in the middle of a character.
#[derive(Debug, Default)]
struct Utf8Decoder {
    pending: Vec<u8>,
}

impl Utf8Decoder {
    /// Decodes `chunk`, holding back an incomplete trailing character. Invalid bytes become U+FFFD.
    fn decode(&mut self, chunk: &[u8]) -> String {
        self.pending.extend_from_slice(chunk);
        let complete_len = match std::str::from_utf8(&self.pending) {
            // The rest of the character may be in the next chunk.
            Err(error) if error.error_len().is_none() => error.valid_up_to(),
            _ => self.pending.len(),
        };
        let rest = self.pending.split_off(complete_len);
        String::from_utf8_lossy(&std::mem::replace(&mut self.pending, rest)).into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoder_joins_characters_split_across_chunks() {
        let mut text = Utf8Decoder::default();
        let (first, second) = "né".as_bytes().split_at(2);
        assert_eq!((text.decode(first), text.decode(second)), ("n".to_owned(), "é".to_owned()));
        assert_eq!(text.decode(b"a\xffb"), "a\u{fffd}b", "invalid bytes are not held back");
    }
}
