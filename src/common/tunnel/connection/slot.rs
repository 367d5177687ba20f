//! Per-session state outside the state machine: wakers, the open result, the error and byte counts.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::Waker,
};

use super::SessionError;
use crate::frame::OpenResult;

/// Live byte counts of a session.
#[derive(Debug, Default)]
pub struct Meter {
    pub(super) sent: AtomicU64,
    pub(super) received: AtomicU64,
}

impl Meter {
    /// Bytes that the application has queued for sending.
    pub fn sent(&self) -> u64 {
        self.sent.load(Relaxed)
    }

    /// Bytes delivered to the application.
    pub fn received(&self) -> u64 {
        self.received.load(Relaxed)
    }
}

/// Exists while the application holds the session as an `IncomingSession` or a `SessionStream`.
#[derive(Debug, Default)]
pub(super) struct Slot {
    pub(super) reader: Option<Waker>,
    pub(super) writer: Option<Waker>,
    /// A task that waits for the session to be reset.
    pub(super) watcher: Option<Waker>,
    pub(super) answer: Answer,
    pub(super) error: Option<SessionError>,
    pub(super) meter: Arc<Meter>,
}

/// The progress of the session's open.
#[derive(Debug, Default)]
pub(super) enum Answer {
    #[default]
    Pending,
    Waited(Waker),
    Given(OpenResult, String),
    /// The session was reset before the agent responded.
    Lost,
}

impl Slot {
    /// Records the first error, and collects all of the session's wakers.
    pub(super) fn fail(&mut self, error: SessionError, wakers: &mut Vec<Waker>) {
        self.error.get_or_insert(error);
        wakers.extend(self.reader.take());
        wakers.extend(self.writer.take());
        wakers.extend(self.watcher.take());
    }

    pub(super) fn answer(&mut self, answer: Answer, wakers: &mut Vec<Waker>) {
        match &self.answer {
            Answer::Pending => self.answer = answer,
            Answer::Waited(_) => {
                if let Answer::Waited(waker) = std::mem::replace(&mut self.answer, answer) {
                    wakers.push(waker);
                }
            }
            Answer::Given(..) | Answer::Lost => {}
        }
    }
}
