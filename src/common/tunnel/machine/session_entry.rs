//! The state machine's per-session state.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::{Config, RecvOutcome, SessionSendError};
use crate::{
    frame::SessionKind,
    session::{CreditDue, SessionBuffers},
};

/// Send queue limit while the budget is exhausted, in bytes. It allows progress without using much
/// memory.
const LOW_MEMORY_SEND_QUEUE: usize = 16 * 1024;

/// A session and its protocol state. It moves between tunnels as a unit.
#[derive(Debug)]
pub(super) struct SessionEntry {
    pub(super) session: SessionBuffers,
    pub(super) phase: SessionPhase,
    pub(super) kind: SessionKind,
    /// The application has released the session. It is removed once its queued data is delivered.
    pub(super) released: bool,
    /// Set on the gateway if the tunnel ended before the open frame was sent, so the agent cannot
    /// know of the session.
    pub(super) open_unsent: bool,
    /// A reader found no data and is waiting for
    /// [`TunnelEvent::Readable`](super::TunnelEvent::Readable).
    pub(super) reader_blocked: bool,
    /// A writer found the queue full and is waiting for
    /// [`TunnelEvent::Writable`](super::TunnelEvent::Writable).
    pub(super) writer_blocked: bool,
    pub(super) credit_scheduled: CreditDue,
    pub(super) lane: Lane,
    pub(super) batch: BatchShare,
    /// Replaces [`Config::resume_timeout`] for this session.
    pub(super) resume_timeout: Option<Duration>,
    /// Set on the agent if the open frame arrived right after a silence, so it may have been sent
    /// long ago.
    pub(super) is_open_delayed: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SessionPhase {
    /// The gateway has sent `Open`, and waits until `deadline` for the agent's `OpenAck`.
    Opening {
        deadline: Instant,
    },
    /// The agent has received `Open`, and waits for its application to accept or reject the
    /// session.
    Offered,
    Open,
    /// The gateway has asked to resume the session on a new tunnel, and waits for the agent's
    /// `ResumeAck`. If the agent has not yet accepted the session either, `opening` is the deadline
    /// for that.
    Resuming {
        opening: Option<Instant>,
    },
    /// The tunnel has ended after all data was delivered. The application can still read what
    /// remains.
    TunnelEnded,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lane {
    None,
    Sparse,
    Bulk,
    /// Waiting for room on a bulk connection.
    Offload,
}

impl SessionPhase {
    pub(super) fn open_deadline(self) -> Option<Instant> {
        match self {
            Self::Opening { deadline } => Some(deadline),
            Self::Resuming { opening } => opening,
            Self::Offered | Self::Open | Self::TunnelEnded => None,
        }
    }

    /// Whether the open has been neither accepted nor rejected.
    pub(super) fn is_pending_open(self) -> bool {
        self == Self::Offered || self.open_deadline().is_some()
    }
}

/// A session's part in the last write batch that included it.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct BatchShare {
    batch: u64,
    frames: u8,
}

impl BatchShare {
    /// Counts one more frame in `batch`. Returns `false` if the session already has `limit` in it.
    pub(super) fn try_add_frame(&mut self, batch: u64, limit: u8) -> bool {
        let frames = if self.batch == batch { self.frames } else { 0 };
        if frames >= limit {
            return false;
        }

        *self = Self {
            batch,
            frames: frames + 1,
        };
        true
    }
}

impl SessionEntry {
    pub(super) fn new(session: SessionBuffers, kind: SessionKind, phase: SessionPhase) -> Self {
        Self {
            session,
            phase,
            kind,
            released: false,
            open_unsent: false,
            reader_blocked: false,
            writer_blocked: false,
            credit_scheduled: CreditDue::No,
            lane: Lane::None,
            batch: BatchShare::default(),
            resume_timeout: None,
            is_open_delayed: false,
        }
    }

    /// Whether the session must be reset rather than deliver data late.
    pub(super) fn forbids_delay(&self) -> bool {
        self.resume_timeout == Some(Duration::ZERO)
    }

    /// Clears the state that is specific to the previous tunnel.
    pub(super) fn detach(&mut self) {
        self.phase = match self.phase {
            SessionPhase::Resuming {
                opening: Some(deadline),
            } => SessionPhase::Opening { deadline },
            SessionPhase::Resuming { opening: None } => SessionPhase::Open,
            phase => phase,
        };
        self.credit_scheduled = CreditDue::No;
        self.lane = Lane::None;
        self.batch = BatchShare::default();
    }

    /// Whether the local application has closed its direction and read to EOF. The peer may not
    /// know yet.
    pub(super) fn is_finished_locally(&self) -> bool {
        self.session.send.is_finished() && self.session.recv.is_read_to_end()
    }

    /// Whether the session is established and each side has received all of the other's data.
    pub(super) fn is_fully_delivered(&self) -> bool {
        let answered = !self.phase.is_pending_open();
        answered && self.session.recv.has_received_fin() && self.session.unacknowledged() == 0
    }

    /// Whether the session would complete normally, rather than be reset, if it were released now.
    pub(super) fn can_close_cleanly(&self) -> bool {
        self.phase != SessionPhase::TunnelEnded
            && self.session.send.is_finished()
            && self.session.recv.has_received_fin()
    }

    /// The current limit on unsent bytes.
    pub(super) fn send_queue_limit(&self, config: &Config) -> usize {
        let max = config.max_send_queue;
        if self.session.budget().is_exhausted() {
            max.min(LOW_MEMORY_SEND_QUEUE)
        } else {
            max
        }
    }

    /// The bytes that count against `send_queue_limit`. While the budget is exhausted, this
    /// includes sent bytes that the peer has not read.
    pub(super) fn send_queue_len(&self) -> usize {
        if self.session.budget().is_exhausted() {
            usize::try_from(self.session.unacknowledged()).unwrap_or(usize::MAX)
        } else {
            self.session.send.queued_len()
        }
    }

    fn free_capacity(&self, config: &Config) -> usize {
        self.send_queue_limit(config)
            .saturating_sub(self.send_queue_len())
    }

    /// The number of bytes that [`send`](Self::send) would accept now.
    pub(super) fn send_capacity(&mut self, config: &Config) -> Result<usize, SessionSendError> {
        self.check_writable()?;
        let capacity = self.free_capacity(config);
        self.writer_blocked = capacity == 0;
        Ok(capacity)
    }

    /// Whether queued bytes are waiting to be sent. If so, the writer counts as blocked, so that it
    /// gets a [`TunnelEvent::Writable`](super::TunnelEvent::Writable).
    pub(super) fn watch_backlog(&mut self) -> bool {
        self.writer_blocked = self.check_writable().is_ok() && self.session.send.queued_len() > 0;
        self.writer_blocked
    }

    /// Queues as much of `bytes` as fits, and returns the number of bytes taken.
    pub(super) fn send(
        &mut self,
        bytes: &mut Bytes,
        config: &Config,
    ) -> Result<usize, SessionSendError> {
        self.check_writable()?;
        let capacity = self.free_capacity(config);
        let count = self
            .session
            .push(bytes, self.session.send.queued_len() + capacity);
        self.writer_blocked = count == 0 && !bytes.is_empty();
        Ok(count)
    }

    /// Returns up to `max` received bytes.
    pub(super) fn recv(&mut self, max: usize, now: Instant) -> RecvOutcome {
        match self.session.read(max, now) {
            Some(bytes) => RecvOutcome::Bytes(bytes),
            None if self.session.recv.is_read_to_end() => RecvOutcome::Finished,
            None => {
                self.reader_blocked = true;
                RecvOutcome::WouldBlock
            }
        }
    }

    fn check_writable(&self) -> Result<(), SessionSendError> {
        match self.phase {
            SessionPhase::TunnelEnded => Err(SessionSendError::Gone),
            _ if self.session.send.is_finished() => Err(SessionSendError::Finished),
            _ => Ok(()),
        }
    }
}
