//! Per-session state outside the state machine: wakers, the open result, the error and byte counts.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    task::Waker,
    time::Instant,
};

use tokio::sync::oneshot;
use warren_core::limits::retirement::RetirementStage;

use super::{FirstRead, SessionError};
use crate::frame::OpenResult;

/// Live byte counts of a session.
#[derive(Debug, Default)]
pub struct SessionMeter {
    sent: AtomicU64,
    pub(super) received: AtomicU64,
    pub(super) compressed: AtomicU64,
    pub(super) is_finished: AtomicBool,
}

impl SessionMeter {
    /// Bytes that the application has queued for sending.
    pub fn sent(&self) -> u64 {
        self.sent.load(Relaxed)
    }

    /// Bytes delivered to the application.
    pub fn received(&self) -> u64 {
        self.received.load(Relaxed)
    }

    /// The bytes that [`Self::sent`] and [`Self::received`] together took in the tunnel, or 0 if the
    /// session does not use compression.
    pub fn compressed(&self) -> u64 {
        self.compressed.load(Relaxed)
    }

    /// Whether the application has closed its sending direction.
    pub fn is_finished(&self) -> bool {
        self.is_finished.load(Relaxed)
    }

    pub(super) fn count_sent(&self, count: usize) {
        self.sent.fetch_add(count as u64, Relaxed);
    }
}

/// Takes a session's data in the tunnel's driver, which saves waking the task that waits for it.
pub(crate) trait SessionSink: Send + Sync {
    /// Does what `reader` would do if it were woken, without blocking. Afterward, `reader` must have
    /// been woken or registered again. The caller holds no lock of the tunnel.
    fn read_for(&self, reader: Waker);
}

/// The wakers and error state of one session. It exists while the application holds the session as
/// an `IncomingSession` or a `SessionStream`.
#[derive(Debug, Default)]
pub(super) struct SessionSlot {
    pub(super) reader: Option<Waker>,
    pub(super) sink: Option<Weak<dyn SessionSink>>,
    pub(super) writer: Option<Waker>,
    /// A task that waits for the session to be reset.
    pub(super) reset_watcher: Option<Waker>,
    pub(super) open_state: OpenState,
    pub(super) error: Option<SessionError>,
    pub(super) meter: Arc<SessionMeter>,
    pub(super) first_read: Option<oneshot::Sender<FirstRead>>,
    pub(super) retirement: Option<Box<RetirementRequest>>,
    /// A task that waits for `retirement` to be set.
    pub(super) retirement_watcher: Option<Waker>,
}

/// When and why a session should be closed between transactions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetirementRequest {
    pub at: Instant,
    pub stage: RetirementStage,
    pub detail: String,
}

/// The progress of the session's open.
#[derive(Debug, Default)]
pub(super) enum OpenState {
    #[default]
    Pending,
    Awaited(Waker),
    Completed(OpenResult, String),
    /// The session was reset before the agent responded.
    Reset,
}

impl SessionSlot {
    /// Stores `error` unless the session has already failed, and adds the session's waiting tasks
    /// to `wakers`.
    pub(super) fn fail(&mut self, error: SessionError, wakers: &mut Vec<Waker>) {
        self.error.get_or_insert(error);
        wakers.extend(self.reader.take());
        wakers.extend(self.writer.take());
        wakers.extend(self.reset_watcher.take());
    }

    /// Stores a request to retire the session, unless it repeats the last one. Returns the task to
    /// wake.
    pub(super) fn retire(&mut self, request: RetirementRequest) -> Option<Waker> {
        if let Some(last) = &self.retirement
            && last.stage == request.stage
        {
            return None;
        }

        self.retirement = Some(Box::new(request));
        self.retirement_watcher.take()
    }

    pub(super) fn complete_open(&mut self, open_state: OpenState, wakers: &mut Vec<Waker>) {
        match &self.open_state {
            OpenState::Pending => self.open_state = open_state,
            OpenState::Awaited(_) => {
                if let OpenState::Awaited(waker) =
                    std::mem::replace(&mut self.open_state, open_state)
                {
                    wakers.push(waker);
                }
            }
            OpenState::Completed(..) | OpenState::Reset => {}
        }
    }
}
