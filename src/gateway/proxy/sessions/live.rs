//! The record and byte counters of a session that has not ended yet.

use std::sync::Arc;

use warren_core::{id::GroupId, trace::SpanId};
use warren_tunnel::Meter;

use super::{Attempt, SessionMeters, SessionRecord, spans::Story};

/// A session that is open or being opened.
#[derive(Debug)]
pub(super) struct Live {
    /// Boxed, so that it can move to the history without a copy.
    pub(super) record: Box<SessionRecord>,
    /// A copy of `record.group`, so that a search can skip other groups without following the pointer.
    pub(super) group: GroupId,
    /// `None` for a forwarded session, which the peer gateway counts.
    pub(super) meters: Option<Arc<SessionMeters>>,
    pub(super) meter: Option<Arc<Meter>>,
    /// The group's name.
    pub(super) label: Arc<str>,
    /// The peer gateway's span, for a forwarded session.
    pub(super) asked: Option<SpanId>,
    /// Bytes up and down that `meter` had counted for earlier requests.
    pub(super) before: (u64, u64),
    /// Bytes up and down that have been added to the metrics.
    pub(super) counted: (u64, u64),
}

impl Live {
    /// Returns whether the caller connected to this gateway, rather than to a peer.
    pub(super) fn is_own(&self) -> bool {
        self.meters.is_some()
    }

    pub(super) fn attempted(&mut self, attempt: Attempt) {
        // Few sessions need a second attempt.
        self.record.attempts.reserve_exact(1);
        self.record.attempts.push(attempt);
    }

    pub(super) fn now(&self) -> SessionRecord {
        let (bytes_up, bytes_down) = self.carried();
        SessionRecord { bytes_up, bytes_down, ..(*self.record).clone() }
    }

    pub(super) fn story(&self) -> Story {
        Story { record: (*self.record).clone(), group: self.label.clone(), asked: self.asked }
    }

    /// Returns the bytes sent to the target and to the caller so far.
    pub(super) fn carried(&self) -> (u64, u64) {
        let (up, down) = self.before;
        let count =
            |meter: &Arc<Meter>| (meter.sent().saturating_sub(up), meter.received().saturating_sub(down));
        self.meter.as_ref().map_or((0, 0), count)
    }

    pub(super) fn count(&mut self) {
        let (now, before) = (self.carried(), self.counted);
        if let Some(meters) = &self.meters {
            meters.carried(now.0.saturating_sub(before.0), now.1.saturating_sub(before.1));
        }
        self.counted = now;
    }
}
