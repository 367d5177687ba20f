//! Observes how the target responds to a session, for outlier detection and the resource's state.

use std::{
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::time::{sleep, timeout};
use warren_balance::{PathFault, Response, ResponseExpectation, RoutedSession};
use warren_core::status::CallerOutcome;
use warren_fleet::registry::GroupEntry;
use warren_records::{MIN_CALLER_WAIT, MIN_IDLE_TIMEOUT};
use warren_tunnel::{FirstRead, ResetReason, SessionMeter, SessionStream};

/// How many deadlines may pass while the caller is idle or still sending. After that, the session
/// says nothing about its agent.
const MAX_SENDING_ROUNDS: usize = 4;
/// How long the task that watches a byte stream waits for its first byte.
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Observes the response to one session or HTTP request.
pub(crate) struct ResponseObserver {
    pub(super) group: Arc<GroupEntry>,
    pub(super) session: RoutedSession,
    pub(super) expectation: ResponseExpectation,
    /// When the attempt began.
    pub(super) started: Instant,
    pub(super) meter: Arc<SessionMeter>,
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

    /// Spawns a task that observes the first bytes of a stream that is about to be proxied. `caller`
    /// is `None` if a peer gateway records the session's outcome.
    pub(super) fn spawn_for_stream(self, stream: &SessionStream, caller: Option<u64>) {
        let first_read = stream.watch_first_read();
        tokio::spawn(async move {
            let observed = self.observe(first_read, |read, after| {
                self.classify(read.as_ref().ok()?, after)
            });
            let mut observed = pin!(observed);
            let record = |outcome| {
                if let Some((caller, outcome)) = caller.zip(outcome) {
                    self.group
                        .record_outcome(&self.session.resource, caller, outcome);
                }
            };
            let read = tokio::select! {
                read = &mut observed => {
                    record(self.caller_outcome(read.as_ref().ok()));
                    Ok(read)
                }
                () = self.wait_until_abandoned() => {
                    record(self.caller_outcome(None));
                    timeout(FIRST_READ_TIMEOUT, observed).await
                }
            };
            if matches!(read, Ok(Ok(FirstRead::Data(_)))) && self.has_given_up() {
                record(Some(CallerOutcome::Late));
            }
        });
    }

    /// Resolves once the caller has closed its side, or has sent nothing for [`FIRST_READ_TIMEOUT`]. A
    /// target that hangs never ends the session.
    async fn wait_until_abandoned(&self) {
        let mut silence = Duration::ZERO;
        while silence < FIRST_READ_TIMEOUT {
            let sent = self.meter.sent();
            sleep(MIN_IDLE_TIMEOUT).await;
            if self.meter.is_finished() {
                return sleep(MIN_CALLER_WAIT).await;
            }
            silence = if self.meter.sent() == sent {
                silence + MIN_IDLE_TIMEOUT
            } else {
                Duration::ZERO
            };
        }
    }

    /// Returns when the caller closed its side, if it had waited first. TCP does not tell a close from
    /// a half-close, but a caller that still listens closes its side along with its request.
    fn left_at(&self) -> Option<Instant> {
        let requested_at = self.meter.requested_at().unwrap_or(self.started);
        self.meter
            .finished_at()
            .filter(|at| *at >= requested_at + MIN_CALLER_WAIT)
    }

    /// A response right after the close may be one to the end of the input.
    fn has_given_up(&self) -> bool {
        self.left_at()
            .is_some_and(|at| at.elapsed() >= MIN_CALLER_WAIT)
    }

    /// Returns what the first read, or the lack of one, says about the resource.
    fn caller_outcome(&self, read: Option<&FirstRead>) -> Option<CallerOutcome> {
        let waited = self.started.elapsed();
        let has_sent = self.meter.sent() > 0;
        let is_waiting = has_sent || waited < MIN_IDLE_TIMEOUT && !self.meter.is_finished();
        let response = read.and_then(|read| self.classify(read, waited));
        match (response, read) {
            (Some(Response::Answered { .. }), _) => Some(match self.left_at() {
                None => CallerOutcome::Answered { has_sent },
                Some(_) if self.has_given_up() => CallerOutcome::Unanswered { has_sent },
                Some(_) => CallerOutcome::Unclear,
            }),
            (_, None) if self.meter.is_finished() && self.left_at().is_none() => {
                has_sent.then_some(CallerOutcome::Unclear)
            }
            (Some(Response::Failed(fault)), _) if is_waiting => {
                Some(CallerOutcome::Failed(fault.into_str()))
            }
            // The session's record accounts for this.
            (None, Some(FirstRead::Reset(reason)))
                if *reason != ResetReason::CallerDisconnected =>
            {
                None
            }
            _ => (waited >= MIN_CALLER_WAIT).then_some(CallerOutcome::Unanswered { has_sent }),
        }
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
