//! Tells the load balancer how the target responds to a session, for outlier detection.

use std::{
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::time::{sleep, timeout};
use warren_core::balance::{PathFault, Response, ResponseExpectation, RoutedSession};
use warren_tunnel::{FirstRead, ResetReason, SessionMeter, SessionStream};

use crate::registry::GroupEntry;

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

    /// Spawns a task that observes the first bytes of a stream that is about to be proxied.
    pub(super) fn spawn_for_stream(self, stream: &SessionStream) {
        let first_read = stream.watch_first_read();
        tokio::spawn(async move {
            let observed = self.observe(first_read, |read, after| {
                self.classify(read.as_ref().ok()?, after)
            });
            drop(timeout(FIRST_READ_TIMEOUT, observed).await);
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
