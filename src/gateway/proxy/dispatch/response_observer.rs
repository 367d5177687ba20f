//! Observes how the target responds to a session, for outlier detection and the resource's state.

use std::{
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::time::sleep;
use warren_balance::{PathFault, Response, ResponseExpectation, RoutedSession};
use warren_core::status::{ResponseClass, SessionEvent};
use warren_fleet::registry::GroupEntry;
use warren_tunnel::{FirstRead, ResetReason, SessionMeter, SessionStream};

/// How many deadlines may pass while the caller is idle or still sending. After that, the session
/// says nothing about its agent.
const MAX_SENDING_ROUNDS: usize = 4;
/// A target that closes a connection after this long may only have found it idle.
const MIN_IDLE_TIME: Duration = Duration::from_secs(1);

/// Observes the response to one session or HTTP request.
pub(crate) struct ResponseObserver {
    pub(super) group: Arc<GroupEntry>,
    pub(super) session: RoutedSession,
    pub(super) expectation: ResponseExpectation,
    /// When the attempt began.
    pub(super) started: Instant,
    pub(super) meter: Arc<SessionMeter>,
}

/// A byte stream at the time of its first read.
#[derive(Debug, Clone, Copy)]
struct StreamState {
    age: Duration,
    has_sent: bool,
    /// The caller has closed its side.
    has_finished: bool,
    /// The target has responded to other sessions.
    is_response_usual: bool,
}

impl ResponseObserver {
    /// Waits for `response`, and records what `classify` makes of it and of the time that it took.
    pub(crate) async fn observe<T>(
        &self,
        response: impl Future<Output = T>,
        classify: impl FnOnce(&T, Duration) -> Option<Response>,
    ) -> T {
        let mut response = pin!(response);
        let is_overdue = tokio::select! {
            biased;
            result = &mut response => {
                if let Some(response) = classify(&result, self.started.elapsed()) {
                    self.record(response);
                }
                return result;
            }
            is_overdue = self.wait_for_deadline() => is_overdue,
        };
        if !is_overdue {
            return response.await;
        }

        self.record(Response::Silent);
        let result = response.await;
        if let Some(Response::Answered { after, .. }) = classify(&result, self.started.elapsed()) {
            self.record(Response::Late(after));
        }
        result
    }

    /// Spawns a task that observes the first bytes of a stream that is about to be proxied. It also
    /// reports them for the resource's state if `is_reported`.
    pub(super) fn spawn_for_stream(self, stream: &SessionStream, is_reported: bool) {
        let first_read = stream.watch_first_read();
        let opened = Instant::now();
        tokio::spawn(async move {
            let read = self
                .observe(first_read, |read, after| {
                    self.classify(read.as_ref().ok()?, after)
                })
                .await;
            if !is_reported {
                return;
            }

            let resource = &self.session.resource;
            let stream = StreamState {
                age: opened.elapsed(),
                has_sent: self.meter.sent() > 0,
                has_finished: self.meter.is_finished(),
                is_response_usual: self.group.has_succeeded(resource),
            };
            // Nothing reports a read if the stream was dropped for its caller.
            let read = read.unwrap_or(FirstRead::Reset(ResetReason::CallerDisconnected));
            if let Some(event) = stream.interpret(&read) {
                self.group.record_session_event(resource, event);
            }
        });
    }

    /// Returns `None` if the read says nothing about the target.
    pub(super) fn classify(&self, read: &FirstRead, after: Duration) -> Option<Response> {
        match read {
            FirstRead::Data(bytes) => Some(Response::from_first_bytes(bytes, after)),
            FirstRead::Eof if !self.meter.is_finished() => {
                Some(Response::Failed(PathFault::EmptyReply))
            }
            // A port check sends nothing.
            FirstRead::Eof => (self.meter.sent() > 0).then_some(Response::Unanswered),
            FirstRead::Reset(ResetReason::TargetReset) => Some(Response::Failed(PathFault::Reset)),
            FirstRead::Reset(_) => None,
        }
    }

    pub(super) fn record(&self, response: Response) {
        self.group
            .record_response(&self.session, response, Instant::now());
    }

    /// Returns `true` once the caller has waited for the target until the deadline, and `false` if
    /// it is not waiting.
    async fn wait_for_deadline(&self) -> bool {
        // The caller's request may follow a moment after its connection.
        let head_start = self.expectation.deadline / 5;
        sleep(head_start).await;
        for _ in 0..MAX_SENDING_ROUNDS {
            let sent = self.meter.sent();
            sleep(self.expectation.deadline - head_start).await;
            if self.meter.sent() == sent && (sent > 0 || self.expectation.has_greeting) {
                return true;
            }
        }
        false
    }
}

impl StreamState {
    /// Returns what the first read says about the resource. `None` leaves the session unanswered.
    fn interpret(self, read: &FirstRead) -> Option<SessionEvent<'static>> {
        use ResetReason::{Internal, Overflow, PeerRestarted, TargetReset, TunnelLost};
        const UNUSED: SessionEvent<'_> = SessionEvent::Responded(ResponseClass::Unused, "");

        let error = match read {
            FirstRead::Data(bytes) => return Some(interpret_first_bytes(bytes)),
            // The target has only followed the caller.
            FirstRead::Eof if self.has_finished && self.has_sent => {
                return (!self.is_response_usual).then_some(SessionEvent::Delivered);
            }
            FirstRead::Eof => "the target closed the connection without a response",
            FirstRead::Reset(TargetReset) => "the target reset the connection without a response",
            FirstRead::Reset(TunnelLost | PeerRestarted | Overflow | Internal) => {
                "the session to the agent was lost before the target responded"
            }
            FirstRead::Reset(ResetReason::CallerDisconnected) if self.has_sent => return None,
            FirstRead::Reset(_) => return Some(UNUSED),
        };
        let failure = SessionEvent::Responded(ResponseClass::Reset, error);

        // A port check has left, or a pool has not needed its connection.
        if !self.has_sent {
            let is_unused = self.has_finished || self.age >= MIN_IDLE_TIME;
            return Some(if is_unused { UNUSED } else { failure });
        }

        // In a one-way protocol, the caller expects no response.
        let is_waiting = self.is_response_usual && !self.has_finished;
        (is_waiting || self.age < MIN_IDLE_TIME).then_some(failure)
    }
}

fn interpret_first_bytes(bytes: &[u8]) -> SessionEvent<'static> {
    if Response::from_first_bytes(bytes, Duration::ZERO) == Response::Failed(PathFault::Refused) {
        let error =
            "the target turned the connection away, as it does when it is full or shutting down";
        return SessionEvent::Responded(ResponseClass::Unavailable, error);
    }

    match parse_http_status(bytes).map(ResponseClass::from_http_status) {
        Some(class @ ResponseClass::Unavailable) => SessionEvent::Responded(
            class,
            "the target responded with HTTP status 502, 503 or 504",
        ),
        Some(class) => SessionEvent::Responded(class, ""),
        None => SessionEvent::Responded(ResponseClass::Success, ""),
    }
}

/// Reads the start of a status line (RFC 9112, section 4).
fn parse_http_status(bytes: &[u8]) -> Option<u16> {
    let digits = bytes.strip_prefix(b"HTTP/1.")?.get(2..5)?;
    str::from_utf8(digits).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_close_in_place_of_a_response_is_a_failure() {
        let request = StreamState {
            age: Duration::ZERO,
            has_sent: true,
            has_finished: false,
            is_response_usual: true,
        };
        let after = |seconds, state| StreamState {
            age: Duration::from_secs(seconds),
            ..state
        };
        let left = |state| StreamState {
            has_finished: true,
            ..state
        };
        let silent = StreamState {
            has_sent: false,
            ..request
        };
        let one_way = StreamState {
            is_response_usual: false,
            ..request
        };
        let data = |bytes: &'static [u8]| FirstRead::Data(bytes.into());
        let eof = || FirstRead::Eof;
        let reset = || FirstRead::Reset(ResetReason::TargetReset);
        for (case, state, read, expected) in [
            (
                "a late answer",
                after(70, left(request)),
                data(b"+OK"),
                "success",
            ),
            (
                "a SOAP fault",
                request,
                data(b"HTTP/1.1 500 X"),
                "server_error",
            ),
            (
                "a dead backend",
                request,
                data(b"HTTP/1.1 502 X"),
                "unavailable",
            ),
            ("a refusal", silent, data(b"421 busy"), "unavailable"),
            ("a reset", request, reset(), "reset"),
            (
                "a reset after a half-close",
                left(request),
                reset(),
                "reset",
            ),
            ("a proxy gives up", after(20, request), eof(), "reset"),
            ("an abandoned poll", after(25, left(request)), eof(), "none"),
            (
                "the same, and a reset",
                after(25, left(request)),
                reset(),
                "none",
            ),
            ("a close in place of a greeting", silent, eof(), "reset"),
            ("a port check", left(silent), reset(), "unused"),
            ("an idle pool", after(2, silent), eof(), "unused"),
            ("a log line", left(one_way), eof(), "delivered"),
            ("an idle log shipper", after(2, one_way), eof(), "none"),
        ] {
            let found = match state.interpret(&read) {
                Some(SessionEvent::Responded(class, _)) => class.into_str(),
                Some(_) => "delivered",
                None => "none",
            };
            assert_eq!(found, expected, "{case}");
        }
    }
}
