//! One connection's part in bulk transfers. [`Bundle`](super::Bundle) coordinates the connections.
//!
//! A tunnel finds its bulk senders and cuts their data into segments. A bulk connection sends the
//! segments that it is given, and acknowledges those that it receives.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use bytes::Bytes;

use super::{ProtocolError, SessionEntry, SessionPhase, queue_delay::QueueDelayMeter};
use crate::{
    dial::congestion_control::SenderPath,
    frame::{Frame, SessionKind},
};

/// Below this RTT, TCP recovers from a loss so quickly that one connection fills the path.
pub(super) const MIN_WAN_RTT: Duration = Duration::from_millis(3);
/// A session with more unacknowledged bytes than this is a bulk sender.
const BULK_THRESHOLD: u64 = 32 * 1024;
/// A tunnel needs bulk connections once its bulk senders have this many unacknowledged bytes
/// together.
const LOAD_THRESHOLD: u64 = 128 * 1024;
/// Maximum number of bulk senders that a tunnel tracks. More would not change the number of
/// connections.
const MAX_TRACKED_SENDERS: usize = 64;
/// A bulk connection sends at most this many acknowledgments per round trip. One for every read
/// would cost both sides thousands of system calls per second on a fast path.
const MAX_ACKS_PER_RTT: u32 = 16;

/// Which bulk senders leave their tunnel.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Offload {
    #[default]
    None,
    /// The first bulk connection is being opened, and a proxy may buffer megabytes that cannot be
    /// taken back. One session uses the tunnel meanwhile, and the others wait.
    AllExcept(u64),
    /// The first bulk connection is still slower than the tunnel. Senders stay, and it takes a
    /// growing part of their data. Behind a proxy, only the given session stays.
    WarmingUp(Option<u64>),
    All,
}

/// Where a session's next data goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BulkRoute {
    Tunnel,
    BulkConnection,
    /// On a bulk connection, the data could overtake the session's open frame.
    WaitUntilOpen,
}

/// The bulk senders of a tunnel.
#[derive(Debug, Default)]
pub(super) struct BulkSenders {
    pub(super) path: SenderPath,
    /// See [`super::in_flight_limit`].
    pub(super) is_path_wide: bool,
    pub(super) queue_delay: QueueDelayMeter,
    /// The tunnel pings once per round trip, and reports the queueing delay to its bundle.
    pub(super) is_probing: bool,
    /// When the bundle reviews its bulk connections next.
    pub(super) next_update: Option<Instant>,
    /// The sessions in [`Lane::Offload`](super::Lane::Offload), in round-robin order.
    pub(super) waiting: VecDeque<u64>,
    /// The lowest RTT ever measured, which load cannot inflate. `None` unless both sides support
    /// bulk connections.
    base_rtt: Option<Duration>,
    pub(super) offload: Offload,
    senders: BTreeMap<u64, SenderState>,
    /// The senders have reached [`LOAD_THRESHOLD`]. This stays set until a review finds none left.
    is_loaded: bool,
}

#[derive(Debug)]
struct SenderState {
    unacknowledged: u64,
    /// The session has made progress since the bundle's last periodic update.
    is_active: bool,
}

impl BulkSenders {
    pub(super) fn record_rtt(&mut self, rtt: Duration, supports_bulk: bool) {
        if supports_bulk {
            self.base_rtt = Some(self.base_rtt.map_or(rtt, |base| base.min(rtt)));
        }
    }

    pub(super) fn base_rtt(&self) -> Option<Duration> {
        self.base_rtt
    }

    /// Records a session's state after a write or a credit. Returns whether [`Self::count`] has
    /// increased.
    pub(super) fn observe(&mut self, id: u64, entry: &SessionEntry) -> bool {
        if !self.is_path_wide || self.base_rtt.is_none_or(|rtt| rtt < MIN_WAN_RTT) {
            return false;
        }

        let before = self.count();
        if is_bulk_sender(entry) {
            self.track(id, entry.session.unacknowledged());
        } else if !self.is_loaded {
            // Under load, a transfer keeps its place between two bursts.
            self.remove(id);
        }

        self.count() > before
    }

    /// Records a bulk sender's progress, unless it is new and too many are tracked already.
    fn track(&mut self, id: u64, unacknowledged: u64) {
        if self.senders.len() >= MAX_TRACKED_SENDERS && !self.senders.contains_key(&id) {
            return;
        }

        let sender = SenderState {
            unacknowledged,
            is_active: true,
        };
        self.senders.insert(id, sender);

        if !self.is_loaded {
            let total: u64 = self
                .senders
                .values()
                .map(|sender| sender.unacknowledged)
                .sum();
            self.is_loaded = total >= LOAD_THRESHOLD;
        }
    }

    pub(super) fn remove(&mut self, id: u64) {
        self.senders.remove(&id);
    }

    /// The number of bulk senders, or 0 if they send too little to need a bulk connection.
    pub(super) fn count(&self) -> usize {
        if self.is_loaded {
            self.senders.len()
        } else {
            0
        }
    }

    /// The oldest bulk sender, unless the tunnel's socket is known to bound the data that waits on
    /// the path.
    pub(super) fn first_behind_proxy(&self) -> Option<u64> {
        let is_direct = self.base_rtt.is_some_and(|rtt| self.path.is_direct(rtt));
        if !self.is_loaded || is_direct {
            return None;
        }

        self.senders.keys().next().copied()
    }

    pub(super) fn has_connections(&self) -> bool {
        matches!(self.offload, Offload::WarmingUp(_) | Offload::All)
    }

    pub(super) fn route(&self, id: u64, entry: &SessionEntry) -> BulkRoute {
        let stays = match self.offload {
            Offload::None | Offload::WarmingUp(None) => true,
            Offload::AllExcept(first) | Offload::WarmingUp(Some(first)) => first == id,
            Offload::All => false,
        };
        if stays
            || !self.is_path_wide
            || !is_bulk_sender(entry)
            || entry.session.send.sendable_len() == 0
        {
            BulkRoute::Tunnel
        } else if entry.phase == SessionPhase::Open {
            BulkRoute::BulkConnection
        } else if entry.session.send.sent() < BULK_THRESHOLD {
            // The peer may need the first bytes to accept the session.
            BulkRoute::Tunnel
        } else {
            BulkRoute::WaitUntilOpen
        }
    }

    /// Forgets the senders that have been idle since the last call, unless `has_backlog`.
    pub(super) fn expire(&mut self, has_backlog: impl Fn(u64) -> bool) {
        if !self.is_loaded {
            return;
        }
        self.senders
            .retain(|id, sender| std::mem::take(&mut sender.is_active) || has_backlog(*id));
        self.is_loaded = !self.senders.is_empty();
    }
}

/// Whether a session has data that a bulk connection could carry now.
pub(super) fn may_leave_tunnel(entry: &SessionEntry) -> bool {
    is_bulk_sender(entry)
        && entry.phase == SessionPhase::Open
        && entry.session.send.sendable_len() > 0
}

fn is_bulk_sender(entry: &SessionEntry) -> bool {
    // A session that must not deliver data late depends on the liveness of its own tunnel.
    entry.session.unacknowledged() > BULK_THRESHOLD
        && entry.kind == SessionKind::Resource
        && !entry.forbids_delay()
}

/// The payload of one data frame on a bulk connection.
#[derive(Debug)]
pub(super) struct Segment {
    pub(super) session: u64,
    pub(super) offset: u64,
    pub(super) len: usize,
    pub(super) chunks: Vec<Bytes>,
}

/// What a bulk connection has yet to send.
#[derive(Debug, Default)]
pub(super) struct BulkLink {
    segments: VecDeque<Segment>,
    queued_len: usize,
    received: u64,
    acknowledged: u64,
    /// Set while the next acknowledgment has to wait.
    ack_delayed_until: Option<Instant>,
}

impl BulkLink {
    /// Returns `true` for a frame that only the bundle handles further, and fails for a session's
    /// control frame.
    pub(super) fn handle_frame(&mut self, frame: &Frame) -> Result<bool, ProtocolError> {
        match frame {
            Frame::Data { bytes, .. } => {
                self.received += bytes.len() as u64;
                Ok(true)
            }
            Frame::BulkAck { .. } => Ok(true),
            Frame::Ping { .. }
            | Frame::Pong { .. }
            | Frame::Close { .. }
            | Frame::BulkDemand { .. } => Ok(false),
            _ => Err(ProtocolError::ConnectionKind(frame.name())),
        }
    }

    pub(super) fn has_transmit(&self) -> bool {
        self.is_ack_due() || !self.segments.is_empty()
    }

    fn is_ack_due(&self) -> bool {
        self.received > self.acknowledged && self.ack_delayed_until.is_none()
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.ack_delayed_until
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        self.ack_delayed_until.take_if(|until| *until <= now);
    }

    /// The number of bytes that wait for the connection to become writable.
    pub(super) fn queued_len(&self) -> usize {
        self.queued_len
    }

    pub(super) fn push_segment(&mut self, segment: Segment) {
        self.queued_len += segment.len;
        self.segments.push_back(segment);
    }

    pub(super) fn poll_segment(&mut self) -> Option<Segment> {
        let segment = self.segments.pop_front()?;
        self.queued_len -= segment.len;
        Some(segment)
    }

    /// Returns the total to acknowledge, if an acknowledgment is due.
    pub(super) fn poll_ack(&mut self, min_rtt: Option<Duration>, now: Instant) -> Option<u64> {
        if !self.is_ack_due() {
            return None;
        }
        self.acknowledged = self.received;
        self.ack_delayed_until = min_rtt.map(|rtt| now + rtt / MAX_ACKS_PER_RTT);
        Some(self.received)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledgments_are_spaced_and_the_last_one_is_not_lost() {
        let start = Instant::now();
        let rtt = Duration::from_millis(160);
        let mut link = BulkLink::default();
        let data = Frame::Data {
            session: 1,
            offset: 0,
            bytes: Bytes::from_static(b"data"),
        };
        for expected in [Some(4), None, None] {
            link.handle_frame(&data).unwrap();
            link.handle_timeout(start);
            assert_eq!(link.poll_ack(Some(rtt), start), expected);
        }
        let deadline = link.poll_timeout().unwrap();
        assert_eq!(
            (deadline - start, link.has_transmit()),
            (Duration::from_millis(10), false)
        );
        link.handle_timeout(deadline);
        assert_eq!(link.poll_ack(Some(rtt), deadline), Some(12));
    }
}
