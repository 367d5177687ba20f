//! Streams the output of a running command as newline-delimited JSON.

use std::{convert::Infallible, fmt, time::Instant};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http_body_util::{BodyExt, StreamBody, combinators::UnsyncBoxBody};
use hyper::{HeaderMap, body::Frame};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use warren_core::id::Name;
use warren_protocols::commands::RAN;

use crate::process::{End, Event};

/// A running command. Dropping it kills the process.
pub(crate) struct Running {
    pub(crate) name: Name,
    pub(crate) events: mpsc::Receiver<Event>,
    pub(crate) begun: Instant,
}

impl Running {
    /// Waits for the next event. The last event is the command's termination.
    pub(crate) async fn next(&mut self) -> Event {
        self.events.recv().await.unwrap_or(Event::End(End::Exit(None)))
    }

    pub(crate) fn took_ms(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns a body with one JSON line for each piece of output, and a final line with the exit status.
    pub(crate) fn lines(self) -> UnsyncBoxBody<Bytes, Infallible> {
        let start = Some((self, Text::default(), Text::default()));
        let lines = stream::unfold(start, async |state| {
            let (mut running, mut output, mut errors) = state?;
            loop {
                let (name, text) = match running.next().await {
                    Event::Output(piece) => ("stdout", output.hear(&piece)),
                    Event::Errors(piece) => ("stderr", errors.hear(&piece)),
                    Event::End(end) => {
                        let last = json!({
                            "exit_code": end.code(),
                            "truncated": end == End::TooMuch,
                            "timed_out": end == End::TooLong,
                            "duration_ms": running.took_ms(),
                        });
                        return Some((vec![line(&last), Frame::trailers(ran(&running.name, end))], None));
                    }
                };
                if !text.is_empty() {
                    return Some((vec![line(&json!({ name: text }))], Some((running, output, errors))));
                }
            }
        });
        StreamBody::new(lines.flat_map(stream::iter).map(Ok)).boxed_unsync()
    }
}

/// Returns the header that reports a command's outcome to the gateway's access log.
pub(crate) fn ran(name: &Name, end: impl fmt::Display) -> HeaderMap {
    format!("{name}, {end}").parse().into_iter().map(|told| (RAN, told)).collect()
}

fn line(value: &Value) -> Frame<Bytes> {
    Frame::data(format!("{value}\n").into())
}

/// Decodes UTF-8 from chunks that may end in the middle of a character.
#[derive(Debug, Default)]
struct Text {
    rest: Vec<u8>,
}

impl Text {
    /// Decodes `chunk`, holding back an incomplete trailing character. Invalid bytes become U+FFFD.
    fn hear(&mut self, piece: &[u8]) -> String {
        self.rest.extend_from_slice(piece);
        let whole = match std::str::from_utf8(&self.rest) {
            // The rest of the character may be in the next chunk.
            Err(error) if error.error_len().is_none() => error.valid_up_to(),
            _ => self.rest.len(),
        };
        let rest = self.rest.split_off(whole);
        String::from_utf8_lossy(&std::mem::replace(&mut self.rest, rest)).into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn characters_stay_whole() {
        let mut text = Text::default();
        let (first, second) = "né".as_bytes().split_at(2);
        assert_eq!((text.hear(first), text.hear(second)), ("n".to_owned(), "é".to_owned()));
        assert_eq!(text.hear(b"a\xffb"), "a\u{fffd}b", "invalid bytes are not held back");
    }
}
