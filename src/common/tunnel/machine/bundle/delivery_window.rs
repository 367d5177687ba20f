//! Tracks the data in flight on one bulk connection, and limits it to what the connection has been
//! delivering.
//!
//! A socket or a proxy may buffer megabytes. Without the limit, one slow connection would swallow a
//! session's whole window while the others idle. This works without socket options or `TCP_INFO`.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use crate::machine::{PACKET_PAYLOAD_SIZE, ProtocolError};

/// The limit of a connection that has delivered nothing recently, in bytes.
const MIN_LIMIT: u64 = 32 * 1024;
/// The limit covers this many round trips: one for the path, one for a retransmission and one to
/// spare.
const HORIZON_RTTS: u32 = 3;
/// Data that is delivered without queueing raises the limit by this factor, since the path can
/// carry more.
const PROMPT_WEIGHT: u64 = 4;
/// What TCP sends in its first round trip, less headers, in bytes (RFC 6928).
const INITIAL_TCP_WINDOW: u64 = 13 * 1024;
/// A connection is *cold* until it has carried data for this many round trips. Slow start has then
/// reached about 1 MB.
const WARM_UP_ROUNDS: u8 = 6;
const MIN_SEGMENT_LEN: usize = PACKET_PAYLOAD_SIZE / 4;
/// Bounds the memory that a peer can hold by not acknowledging.
const MAX_SEGMENTS_IN_FLIGHT: usize = 8192;

#[derive(Debug)]
pub(super) struct DeliveryWindow {
    in_flight: VecDeque<SentSegment>,
    sent: u64,
    delivered: u64,
    /// The weighted number of bytes delivered in each recent interval, by the interval's start.
    recent: VecDeque<(Instant, u64)>,
    limit: u64,
    /// The round trips in which data was delivered. The next ends when `delivered` exceeds
    /// `round_start`.
    rounds: u8,
    round_start: u64,
    /// When data last crossed the connection in either direction.
    pub(super) last_used: Instant,
}

#[derive(Debug)]
struct SentSegment {
    session: u64,
    offset: u64,
    /// The connection's total of sent bytes after this segment.
    end: u64,
    sent_at: Instant,
}

impl DeliveryWindow {
    pub(super) fn new(now: Instant) -> Self {
        let in_flight = VecDeque::new();
        let recent = VecDeque::new();
        Self {
            in_flight,
            sent: 0,
            delivered: 0,
            recent,
            limit: MIN_LIMIT,
            rounds: 0,
            round_start: 0,
            last_used: now,
        }
    }

    /// Whether the data in flight is less than the connection has been delivering.
    pub(super) fn has_room(&self) -> bool {
        self.bytes_in_flight() < self.limit
    }

    /// Whether the connection must take no more segments, whatever its limit.
    pub(super) fn is_full(&self) -> bool {
        self.in_flight.len() >= MAX_SEGMENTS_IN_FLIGHT
    }

    pub(super) fn is_cold(&self) -> bool {
        self.rounds < WARM_UP_ROUNDS
    }

    /// The bytes that slow start can send at once. More would hold up the data that follows them on
    /// another connection.
    pub(super) fn slow_start_room(&self) -> usize {
        let room = (INITIAL_TCP_WINDOW + self.delivered).saturating_sub(self.bytes_in_flight());
        usize::try_from(room).unwrap_or(usize::MAX)
    }

    pub(super) fn bytes_in_flight(&self) -> u64 {
        self.sent - self.delivered
    }

    /// The maximum length of the next segment. A slow connection gets short ones, so that sessions
    /// take turns.
    pub(super) fn segment_len(&self) -> usize {
        usize::try_from(self.limit / 16)
            .unwrap_or(usize::MAX)
            .clamp(MIN_SEGMENT_LEN, PACKET_PAYLOAD_SIZE)
    }

    pub(super) fn record_sent(&mut self, session: u64, offset: u64, len: usize, now: Instant) {
        self.sent += len as u64;
        self.in_flight.push_back(SentSegment {
            session,
            offset,
            end: self.sent,
            sent_at: now,
        });
        self.last_used = now;
    }

    /// Applies a cumulative acknowledgment, and returns the number of bytes that it adds.
    pub(super) fn handle_ack(
        &mut self,
        received: u64,
        rtt: Duration,
        now: Instant,
    ) -> Result<u64, ProtocolError> {
        if !(self.delivered..=self.sent).contains(&received) {
            return Err(ProtocolError::BulkAck {
                received,
                sent: self.sent,
            });
        }

        let count = received - std::mem::replace(&mut self.delivered, received);
        if received > self.round_start {
            self.rounds = self.rounds.saturating_add(1);
            self.round_start = self.sent;
        }

        let is_prompt = self
            .in_flight
            .front()
            .is_some_and(|oldest| now < oldest.sent_at + rtt * 5 / 4);
        while self
            .in_flight
            .pop_front_if(|segment| segment.end <= received)
            .is_some()
        {}

        let weighted = if is_prompt {
            count * PROMPT_WEIGHT
        } else {
            count
        };
        match self.recent.back_mut() {
            Some((start, bytes)) if now <= *start + rtt / 4 => *bytes += weighted,
            _ => self.recent.push_back((now, weighted)),
        }

        self.limit += weighted;
        self.last_used = now;
        self.expire(rtt, now);
        Ok(count)
    }

    /// Lowers the limit by the deliveries that are no longer recent.
    pub(super) fn expire(&mut self, rtt: Duration, now: Instant) {
        while let Some((_, bytes)) = self
            .recent
            .pop_front_if(|(start, _)| *start + rtt * HORIZON_RTTS < now)
        {
            self.limit -= bytes;
        }
    }

    /// The first offset of each session that the peer may not have received.
    pub(super) fn undelivered(&self) -> BTreeMap<u64, u64> {
        let mut offsets = BTreeMap::new();
        for segment in &self.in_flight {
            let offset = offsets.entry(segment.session).or_insert(segment.offset);
            *offset = segment.offset.min(*offset);
        }
        offsets
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RTT: Duration = Duration::from_millis(100);

    #[test]
    fn limit_follows_recent_deliveries() {
        let start = Instant::now();
        let mut window = DeliveryWindow::new(start);
        window.record_sent(1, 0, 40_000, start);
        assert!(!window.has_room());
        assert_eq!(window.handle_ack(10_000, RTT, start + RTT), Ok(10_000));
        assert_eq!(
            window.limit,
            MIN_LIMIT + 40_000,
            "delivered without queueing"
        );
        assert_eq!(window.handle_ack(20_000, RTT, start + RTT * 2), Ok(10_000));
        assert_eq!(window.limit, MIN_LIMIT + 50_000);
        window.expire(RTT, start + RTT * 6);
        assert_eq!(window.limit, MIN_LIMIT);
        for received in [19_999, 40_001] {
            assert!(window.handle_ack(received, RTT, start + RTT * 6).is_err());
        }
    }

    #[test]
    fn partly_delivered_segment_counts_as_undelivered() {
        let now = Instant::now();
        let mut window = DeliveryWindow::new(now);
        for (session, offset) in [(1, 0), (2, 500), (1, 900), (1, 300)] {
            window.record_sent(session, offset, 100, now);
        }
        window.handle_ack(199, RTT, now).unwrap();
        assert_eq!(window.undelivered(), BTreeMap::from([(1, 300), (2, 500)]));
    }
}
