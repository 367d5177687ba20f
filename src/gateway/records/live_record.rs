//! The record and byte counters of a session that has not ended yet.

use std::{num::NonZeroU64, sync::Arc, time::Duration};

use warren_core::{
    id::GroupId,
    status::{ResponseClass, SessionEvent},
    trace::SpanId,
};
use warren_fleet::registry::session_meters::SessionMeters;
use warren_protocols::idle_gate::IdleGate;
use warren_tunnel::{OpenResult, SessionMeter};

use super::{
    SessionAttempt, SessionFailure, SessionOutcome, SessionRecord, SessionUsage,
    rejected::rejection_event, spans::TracedSession,
};

/// A client that leaves sooner, such as a port check, has not waited for its session.
const MIN_CALLER_WAIT: Duration = Duration::from_secs(1);

/// The bytes of a session, by direction.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ByteCounts {
    pub(super) to_target: u64,
    pub(super) to_caller: u64,
}

impl ByteCounts {
    pub(super) fn of(meter: &SessionMeter) -> Self {
        Self {
            to_target: meter.sent(),
            to_caller: meter.received(),
        }
    }

    const fn saturating_sub(self, other: Self) -> Self {
        Self {
            to_target: self.to_target.saturating_sub(other.to_target),
            to_caller: self.to_caller.saturating_sub(other.to_caller),
        }
    }
}

/// A session that is open or being opened.
#[derive(Debug)]
pub(super) struct ActiveSession {
    /// The session's record. It is boxed, so that it can move to the history without a copy.
    pub(super) record: Box<SessionRecord>,
    /// A copy of `record.group`, so that a search can skip other groups without following the
    /// pointer.
    pub(super) group: GroupId,
    /// The group's session metrics. `None` for a forwarded session, which the peer gateway counts.
    pub(super) meters: Option<Arc<SessionMeters>>,
    /// The byte counters of the session's stream. `None` until the session has opened.
    pub(super) meter: Option<Arc<SessionMeter>>,
    /// Set for a session whose transactions this gateway tracks.
    pub(super) gate: Option<IdleGate>,
    /// The group's name.
    pub(super) label: Arc<str>,
    /// The peer gateway's span, for a forwarded session.
    pub(super) parent_span: Option<SpanId>,
    /// The bytes of earlier requests on a reused session. They are excluded from this record.
    pub(super) bytes_before_reuse: ByteCounts,
    pub(super) compressed_bytes_before_reuse: u64,
    /// The bytes that have already been added to the metrics.
    pub(super) bytes_in_metrics: ByteCounts,
    /// Whether the traffic history has counted the session as new.
    pub(super) is_counted_as_opened: bool,
}

impl ActiveSession {
    /// Returns whether the caller connected to this gateway, rather than to a peer.
    pub(super) fn is_local(&self) -> bool {
        self.meters.is_some()
    }

    const fn has_opened(&self) -> bool {
        self.meter.is_some()
    }

    /// Returns whether a peer gateway's record of this session is the one that counts toward
    /// totals.
    ///
    /// A forwarded session has a record on two gateways. Once it is open, only the second knows the
    /// agent. If it never opens, only the first knows the final outcome.
    pub(super) fn is_counted_by_peer(&self) -> bool {
        if self.has_opened() {
            self.record.member.is_none()
        } else {
            !self.is_local()
        }
    }

    /// Returns why the session never reached its target, as an event of its resource. `error` is
    /// the message. The opening of a session and its first response are reported separately.
    pub(super) fn failure_event<'a>(&self, error: &'a str) -> Option<SessionEvent<'a>> {
        use SessionFailure::{
            AgentRejected, CallerDenied, CallerDisconnected, Rejected, SessionLimit, Stopping,
            UnknownResource,
        };

        let record = &self.record;
        let SessionOutcome::NotOpened(failure) = record.outcome else {
            return None;
        };

        match failure {
            UnknownResource | Stopping => None,
            // The sessions that fill a limit work, so it is not down.
            CallerDenied | Rejected(_) | SessionLimit | AgentRejected(OpenResult::MaxSessions) => {
                rejection_event(failure.as_str())
            }
            CallerDisconnected => {
                let waited = record.closed?.duration_since(record.opened).ok()?;
                (waited >= MIN_CALLER_WAIT).then_some(SessionEvent::Abandoned)
            }
            // The agent has accepted the session, and its login has failed afterward.
            _ if self.has_opened() => Some(SessionEvent::Responded(ResponseClass::Reset, error)),
            _ => Some(SessionEvent::OpenFailed(error)),
        }
    }

    pub(super) fn usage(&self) -> SessionUsage {
        SessionUsage {
            group: self.record.group,
            resource: self.record.resource.clone(),
            caller: self.record.caller.ip(),
            agent: self.record.member,
            is_for_peer: !self.is_local(),
        }
    }

    pub(super) fn push_attempt(&mut self, attempt: SessionAttempt) {
        // Few sessions need a second attempt.
        self.record.attempts.reserve_exact(1);
        self.record.attempts.push(attempt);
    }

    pub(super) fn current_record(&self) -> SessionRecord {
        let bytes = self.bytes_transferred();
        SessionRecord {
            bytes_up: bytes.to_target,
            bytes_down: bytes.to_caller,
            compressed_bytes: self.compressed_bytes(),
            activity: self.gate.as_ref().map(IdleGate::activity),
            ..(*self.record).clone()
        }
    }

    pub(super) fn to_traced_session(&self) -> TracedSession {
        TracedSession {
            record: (*self.record).clone(),
            group: self.label.clone(),
            parent_span: self.parent_span,
        }
    }

    pub(super) fn bytes_transferred(&self) -> ByteCounts {
        match &self.meter {
            Some(meter) => ByteCounts::of(meter).saturating_sub(self.bytes_before_reuse),
            None => ByteCounts::default(),
        }
    }

    pub(super) fn compressed_bytes(&self) -> Option<NonZeroU64> {
        NonZeroU64::new(self.meter.as_ref()?.compressed() - self.compressed_bytes_before_reuse)
    }

    /// Adds the bytes transferred since the last call to the metrics, and returns them.
    pub(super) fn update_byte_metrics(&mut self) -> ByteCounts {
        let total = self.bytes_transferred();
        let added = total.saturating_sub(self.bytes_in_metrics);
        if let Some(meters) = &self.meters {
            meters.add_bytes(added.to_target, added.to_caller);
        }

        self.bytes_in_metrics = total;
        added
    }
}
