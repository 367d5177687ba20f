//! Streams the output of a running command as newline-delimited JSON.

use std::{fmt, time::Instant};

use base64::{Engine, prelude::BASE64_STANDARD};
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
        self.events
            .recv()
            .await
            .unwrap_or(ProcessEvent::Terminated(Termination::Exited(None)))
    }

    pub(crate) fn elapsed_ms(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns a body with one JSON line for each piece of output, and a final line with the exit
    /// status.
    pub(crate) fn into_ndjson_body(self) -> UnsyncBoxBody<Bytes, !> {
        let start = Some((self, CharacterJoiner::default(), CharacterJoiner::default()));
        let lines = stream::unfold(start, async |state| {
            let (mut running, mut stdout, mut stderr) = state?;
            loop {
                let (name, bytes) = match running.next_event().await {
                    ProcessEvent::Stdout(chunk) => ("stdout", stdout.push(&chunk)),
                    ProcessEvent::Stderr(chunk) => ("stderr", stderr.push(&chunk)),
                    ProcessEvent::Terminated(termination) => {
                        let mut last = json!({
                            "truncated": termination == Termination::OutputLimitExceeded,
                            "timed_out": termination == Termination::TimedOut,
                            "duration_ms": running.elapsed_ms(),
                        });
                        termination.insert_into(&mut last);

                        let trailers =
                            Frame::trailers(access_log_result_header(&running.name, termination));
                        let rest = [
                            output_line("stdout", &stdout.pending),
                            output_line("stderr", &stderr.pending),
                        ];
                        let frames = rest
                            .into_iter()
                            .flatten()
                            .chain([json_line(&last), trailers]);
                        return Some((frames.collect::<Vec<_>>(), None));
                    }
                };

                if let Some(line) = output_line(name, &bytes) {
                    return Some((vec![line], Some((running, stdout, stderr))));
                }
            }
        });

        StreamBody::new(lines.flat_map(stream::iter).map(Ok)).boxed_unsync()
    }
}

/// Returns the header that reports a command's outcome to the gateway's access log.
pub(crate) fn access_log_result_header(name: &Name, termination: impl fmt::Display) -> HeaderMap {
    format!("{name}, {termination}")
        .parse()
        .into_iter()
        .map(|value| (COMMAND_RESULT_HEADER, value))
        .collect()
}

/// Sets the field `name` of `object` to a command's output. JSON strings cannot hold bytes that are
/// not UTF-8, so such output is also added unchanged as `NAME_base64`.
pub(crate) fn insert_output(object: &mut Value, name: &str, bytes: &[u8]) {
    object[name] = String::from_utf8_lossy(bytes).into();
    if str::from_utf8(bytes).is_err() {
        object[format!("{name}_base64")] = BASE64_STANDARD.encode(bytes).into();
    }
}

fn output_line(name: &str, bytes: &[u8]) -> Option<Frame<Bytes>> {
    let mut line = json!({});
    insert_output(&mut line, name, bytes);
    (!bytes.is_empty()).then(|| json_line(&line))
}

fn json_line(value: &Value) -> Frame<Bytes> {
    Frame::data(format!("{value}\n").into())
}

/// Joins the bytes of UTF-8 characters that are split across chunks.
#[derive(Debug, Default)]
struct CharacterJoiner {
    pending: Vec<u8>,
}

impl CharacterJoiner {
    /// Returns the bytes received so far, holding back an incomplete trailing character.
    fn push(&mut self, chunk: &[u8]) -> Vec<u8> {
        self.pending.extend_from_slice(chunk);
        let complete_len = match std::str::from_utf8(&self.pending) {
            // The rest of the character may be in the next chunk.
            Err(error) if error.error_len().is_none() => error.valid_up_to(),
            _ => self.pending.len(),
        };
        let rest = self.pending.split_off(complete_len);
        std::mem::replace(&mut self.pending, rest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn characters_split_across_chunks_are_joined() {
        let mut text = CharacterJoiner::default();
        let (first, second) = "né".as_bytes().split_at(2);
        assert_eq!(text.push(first), b"n");
        assert_eq!(text.push(second), "é".as_bytes());
        assert_eq!(
            text.push(b"a\xffb"),
            b"a\xffb",
            "invalid bytes are not held back"
        );
    }
}
