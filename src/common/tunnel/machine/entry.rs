//! What a tunnel knows of one session.

use std::time::Instant;

use bytes::Bytes;

use super::{Config, NotSent, Received};
use crate::{
    frame::SessionKind,
    session::{CreditDue, Session},
};

/// Most bytes that a writer may queue while the budget is spent: enough to continue, too little to do harm.
const SPENT_QUEUE_MAX: usize = 16 * 1024;

/// A session and its state. Moves as a whole from one tunnel to another.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) session: Session,
    pub(super) phase: SessionPhase,
    pub(super) kind: SessionKind,
    /// The application has released the session. Queued bytes are still sent, then it is forgotten.
    pub(super) released: bool,
    /// Gateway: the tunnel ended before the open was sent, so the agent cannot know of the session.
    pub(super) unasked: bool,
    /// A reader found nothing and waits for [`Event::Readable`](super::Event::Readable).
    pub(super) reader_waits: bool,
    /// A writer found no room and waits for [`Event::Writable`](super::Event::Writable).
    pub(super) writer_waits: bool,
    pub(super) credit_listed: CreditDue,
    pub(super) lane: Lane,
    /// Gateway: length of the agent's preface, which comes before the target's bytes. Known once the open was
    /// answered.
    pub(super) preface: u16,
    /// The last batch with frames of the session, and their number.
    pub(super) batch: (u64, u8),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SessionPhase {
    /// Gateway: the open is not answered.
    Opening {
        deadline: Instant,
    },
    /// Agent: the open is not answered.
    Offered,
    Open,
    /// Gateway: the resume is not answered. `opening` is the deadline of the open, if that is not answered
    /// either.
    Resuming {
        opening: Option<Instant>,
    },
    /// The tunnel has ended, but each side had received all bytes of the other. They can still be read.
    Lost,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lane {
    None,
    Sparse,
    Bulk,
}

impl SessionPhase {
    pub(super) fn open_deadline(self) -> Option<Instant> {
        match self {
            Self::Opening { deadline } => Some(deadline),
            Self::Resuming { opening } => opening,
            Self::Offered | Self::Open | Self::Lost => None,
        }
    }

    /// The open has no answer yet.
    pub(super) fn is_unanswered(self) -> bool {
        self == Self::Offered || self.open_deadline().is_some()
    }
}

impl Entry {
    pub(super) fn new(session: Session, kind: SessionKind, phase: SessionPhase) -> Self {
        Self {
            session,
            phase,
            kind,
            released: false,
            unasked: false,
            reader_waits: false,
            writer_waits: false,
            credit_listed: CreditDue::No,
            lane: Lane::None,
            preface: 0,
            batch: (0, 0),
        }
    }

    /// Clears what belongs to the last tunnel.
    pub(super) fn detach(&mut self) {
        self.phase = match self.phase {
            SessionPhase::Resuming { opening: Some(deadline) } => SessionPhase::Opening { deadline },
            SessionPhase::Resuming { opening: None } => SessionPhase::Open,
            phase => phase,
        };
        (self.credit_listed, self.lane, self.batch) = (CreditDue::No, Lane::None, (0, 0));
    }

    /// Both directions have ended for the application here. The peer may not know it yet.
    pub(super) fn is_done(&self) -> bool {
        self.session.is_send_finished() && self.session.is_recv_finished()
    }

    /// The open was answered, and each side has received all bytes of the other.
    pub(super) fn is_whole(&self) -> bool {
        let answered = !self.phase.is_unanswered();
        answered && self.session.is_recv_complete() && self.session.unacknowledged() == 0
    }

    /// If released now, the session would still end normally.
    pub(super) fn may_linger(&self) -> bool {
        self.phase != SessionPhase::Lost && self.session.is_send_finished() && self.session.is_recv_complete()
    }

    /// Most unsent bytes that the session may hold now.
    pub(super) fn queue_max(&self, config: &Config) -> usize {
        let max = config.send_queue_max;
        if self.session.budget().is_spent() { max.min(SPENT_QUEUE_MAX) } else { max }
    }

    /// Bytes that count against `queue_max`. While memory is short, sent bytes that the peer has not read
    /// count, too.
    pub(super) fn taken(&self) -> usize {
        match self.session.budget().is_spent() {
            true => usize::try_from(self.session.unacknowledged()).unwrap_or(usize::MAX),
            false => self.session.queued(),
        }
    }

    /// Bytes that [`send`](Self::send) would take now.
    pub(super) fn send_room(&mut self, config: &Config) -> Result<usize, NotSent> {
        self.check_sending()?;
        let room = self.queue_max(config).saturating_sub(self.taken());
        self.writer_waits = room == 0;
        Ok(room)
    }

    /// Whether queued bytes wait to be sent.
    pub(super) fn has_backlog(&mut self) -> bool {
        self.writer_waits = self.check_sending().is_ok() && self.session.queued() > 0;
        self.writer_waits
    }

    /// Queues the first bytes of `bytes`, as many as there is room for. Returns their count.
    pub(super) fn send(&mut self, bytes: &mut Bytes, config: &Config) -> Result<usize, NotSent> {
        self.check_sending()?;
        let room = self.queue_max(config).saturating_sub(self.taken());
        let count = self.session.push(bytes, self.session.queued() + room);
        self.writer_waits = count == 0 && !bytes.is_empty();
        Ok(count)
    }

    /// The next received bytes, at most `max`.
    pub(super) fn recv(&mut self, max: usize, now: Instant) -> Received {
        match self.session.take(max, now) {
            Some(bytes) => Received::Bytes(bytes),
            None if self.session.is_recv_finished() => Received::Finished,
            None => {
                self.reader_waits = true;
                Received::Nothing
            }
        }
    }

    fn check_sending(&self) -> Result<(), NotSent> {
        match self.phase {
            SessionPhase::Lost => Err(NotSent::Gone),
            _ if self.session.is_send_finished() => Err(NotSent::Finished),
            _ => Ok(()),
        }
    }
}
