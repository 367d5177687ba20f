//! The send scheduler.
//!
//! [`Tunnel::poll_transmit`] builds one batch at a time, after the previous one is written, so
//! little is ever queued ahead of urgent frames. A batch contains, in this order:
//! 1. Control frames: hello, pings, acks, opens, resets and credits.
//! 2. Sparse sessions, which were idle and have little to send, such as a keystroke. At most half a
//!    batch.
//! 3. Bulk sessions, round robin, with one quantum at a time and at most two frames per session.
//!    They wait while the [in-flight limit](super::in_flight_limit) is reached.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Instant,
};

use bytes::{Bytes, BytesMut};

use super::{
    BulkLink, BulkRoute, BundleEvent, CreditDue, DrainNotice, Lane, MAX_SPARSE_BYTES,
    PACKET_PAYLOAD_SIZE, SessionPhase, Tunnel, TunnelPhase,
    bulk::{MIN_WAN_RTT, Offload, Segment, may_leave_tunnel},
};
use crate::frame::{Frame, OpenResult, SessionKind, encode, encode_data_header, encode_padding};

const MAX_BATCH_FRAMES: usize = 64;
/// Minimum number of bytes that a bulk session may send in its turn. Smaller turns would cost the
/// peer too many system calls.
const MIN_QUANTUM: usize = PACKET_PAYLOAD_SIZE / 4;
const FRAMES_PER_SESSION: u8 = 2;
/// Maximum number of queued pongs. Further pings go unanswered, which happens only if the peer
/// floods pings.
const MAX_QUEUED_PONGS: usize = 16;

/// Everything that is waiting to be sent, by priority. Sessions are queued by ID, and ended ones
/// are skipped.
#[derive(Debug, Default)]
pub(super) struct SendQueues {
    hello: Option<Frame>,
    pongs: VecDeque<u64>,
    control: VecDeque<Frame>,
    credits: VecDeque<u64>,
    sparse: VecDeque<u64>,
    bulk: VecDeque<u64>,
    scratch: BytesMut,
    batch: u64,
    frames: u64,
}

impl SendQueues {
    pub(super) fn new(hello: Frame) -> Self {
        Self {
            hello: Some(hello),
            ..Self::default()
        }
    }

    pub(super) fn push_control(&mut self, frame: Frame) {
        self.control.push_back(frame);
    }

    pub(super) fn push_pong(&mut self, nonce: u64) {
        if self.pongs.len() < MAX_QUEUED_PONGS {
            self.pongs.push_back(nonce);
        }
    }

    pub(super) fn push_credit(&mut self, session: u64) {
        self.credits.push_back(session);
    }

    /// Empties the bulk lane, and returns its sessions.
    pub(super) fn take_bulk(&mut self) -> VecDeque<u64> {
        std::mem::take(&mut self.bulk)
    }

    /// The number of frames encoded so far.
    pub(super) fn frame_count(&self) -> u64 {
        self.frames
    }

    pub(super) fn control_len(&self) -> usize {
        self.control.len()
    }

    /// The sessions whose open or resume frame is still queued.
    pub(super) fn unsent_opens_and_resumes(&self) -> impl Iterator<Item = u64> {
        self.control
            .iter()
            .filter(|frame| matches!(frame, Frame::Open { .. } | Frame::Resume { .. }))
            .map(Frame::session)
    }

    /// The sessions whose open frame is still queued.
    pub(super) fn unsent_opens(&self) -> impl Iterator<Item = u64> {
        self.control
            .iter()
            .filter(|frame| matches!(frame, Frame::Open { .. }))
            .map(Frame::session)
    }

    /// Empties the queues before the tunnel closes. Keeps an unsent hello, and up to `max_kept`
    /// session resets and rejections, because they give the peer a more specific reason than the
    /// close frame does.
    pub(super) fn clear_for_close(&mut self, max_kept: usize) {
        let unknown_to_peer: BTreeSet<u64> = self.unsent_opens_and_resumes().collect();
        let control = std::mem::take(&mut self.control)
            .into_iter()
            .filter(|frame| match frame {
                Frame::Reset { session, .. } => !unknown_to_peer.contains(session),
                Frame::OpenAck { result, .. } => *result != OpenResult::Ok,
                _ => false,
            })
            .take(max_kept)
            .collect();

        *self = Self {
            hello: self.hello.take(),
            control,
            batch: self.batch,
            frames: self.frames,
            ..Self::default()
        };
    }

    /// Whether anything other than bulk sessions is queued.
    fn has_urgent(&self) -> bool {
        self.hello.is_some()
            || !self.pongs.is_empty()
            || !self.control.is_empty()
            || !self.credits.is_empty()
            || !self.sparse.is_empty()
    }

    fn encode_frame(&mut self, frame: &Frame) {
        self.frames += 1;
        encode(frame, &mut self.scratch);
    }

    /// Moves the frames encoded so far into `out`, so that a payload chunk can follow them.
    fn move_encoded_to(&mut self, out: &mut Vec<Bytes>) {
        if !self.scratch.is_empty() {
            out.push(self.scratch.split().freeze());
        }
    }
}

impl Tunnel {
    /// Whether [`poll_transmit`](Self::poll_transmit) may have something to send.
    pub fn has_transmit(&self) -> bool {
        let has_segments = self.is_ready()
            && self
                .bulk_link
                .as_deref()
                .is_some_and(BulkLink::has_transmit);
        let has_bulk = !self.lanes.bulk.is_empty() && self.in_flight.room() > 0;
        self.phase != TunnelPhase::Closed
            && (self.lanes.has_urgent() || self.keepalive.is_ping_due() || has_segments || has_bulk)
    }

    /// Whether an open or resume frame is waiting to be sent.
    pub fn has_unsent_open_or_resume(&self) -> bool {
        self.lanes.unsent_opens_and_resumes().next().is_some()
    }

    /// Appends the next batch of whole frames to `out`, as chunks totaling about `max_bytes`.
    /// Returns the batch's length, or 0 if there is nothing to send.
    pub fn poll_transmit(&mut self, now: Instant, max_bytes: usize, out: &mut Vec<Bytes>) -> usize {
        if self.phase == TunnelPhase::Closed {
            return 0;
        }

        let first = out.len();
        self.lanes.batch += 1;
        self.transmit_hello_and_pings(now);
        if self.lanes.scratch.len() < max_bytes && self.transmit_control_queue(max_bytes) {
            self.transmit_segments(now, max_bytes, out);
            self.transmit_credits(now, max_bytes);
            let frames = self.transmit_sparse(now, max_bytes / 2, out);
            let used: usize = out[first..].iter().map(Bytes::len).sum();
            let room = max_bytes.saturating_sub(used).min(self.in_flight.room());
            let sent = self.transmit_bulk(room, MAX_BATCH_FRAMES - frames, out);
            self.in_flight.record_sent(sent, now);
            self.ping_to_confirm_data();
        }

        let len = self.lanes.scratch.len() + out[first..].iter().map(Bytes::len).sum::<usize>();
        if let Some(missing) = self.padding.finish_batch(len, now)
            && self.needs_padding()
        {
            encode_padding(missing, &mut self.lanes.scratch);
        }

        self.lanes.move_encoded_to(out);
        out[first..].iter().map(Bytes::len).sum()
    }

    /// On a short path, ProbeRTT costs nothing. On a slow one, padding costs more.
    fn needs_padding(&self) -> bool {
        let Some(rtt) = self.keepalive.min_rtt() else {
            return false;
        };
        self.is_ready()
            && rtt >= MIN_WAN_RTT
            && self.bulk_senders.path.tolerates_loss(rtt)
            && !self.in_flight.is_path_slow()
    }

    /// Adds a session to the send queue `lane`, if it has something to send and is not queued
    /// already.
    pub(super) fn schedule_send(&mut self, id: u64, lane: Lane) {
        let Some(entry) = self.sessions.get_mut(&id) else {
            return;
        };
        if self.bulk_senders.observe(id, entry) {
            self.bundle_events.push(BundleEvent::BulkChanged);
        }

        let is_resuming = matches!(entry.phase, SessionPhase::Resuming { .. });
        if is_resuming
            || entry.lane != Lane::None
            || (entry.session.send.sendable_len() == 0 && !entry.session.send.fin_sendable())
        {
            return;
        }

        entry.lane = match self.bulk_senders.route(id, entry) {
            BulkRoute::Tunnel => lane,
            BulkRoute::BulkConnection => Lane::Offload,
            BulkRoute::WaitUntilOpen => return,
        };
        match entry.lane {
            Lane::Offload => self.bulk_senders.waiting.push_back(id),
            Lane::Sparse => self.lanes.sparse.push_back(id),
            Lane::Bulk | Lane::None => self.lanes.bulk.push_back(id),
        }
    }

    pub(super) fn ping_to_confirm_data(&mut self) {
        // More pings would go unanswered, and confirm nothing.
        if self.in_flight.needs_ping() && self.keepalive.unanswered_pings() < MAX_QUEUED_PONGS {
            self.keepalive.force_ping();
        }
    }

    fn transmit_hello_and_pings(&mut self, now: Instant) {
        if let Some(hello) = self.lanes.hello.take() {
            self.lanes.encode_frame(&hello);
        }
        if let Some(nonce) = self.keepalive.poll_ping(now) {
            self.in_flight.record_ping(nonce, now);
            self.lanes.encode_frame(&Frame::Ping { nonce });
        }

        // A draining peer concludes from a pong that it has received every open.
        if self.peer_draining && self.has_unsent_open_or_resume() {
            return;
        }
        while let Some(nonce) = self.lanes.pongs.pop_front() {
            let clock_us = self
                .supports_bulk()
                .then(|| self.bulk_senders.queue_delay.clock_us(now));
            self.lanes.encode_frame(&Frame::Pong { nonce, clock_us });
        }
    }

    /// Encodes queued control frames, and returns whether all of them fit into the batch. Otherwise
    /// no data may be sent yet, because it could overtake its session's open frame.
    fn transmit_control_queue(&mut self, max_bytes: usize) -> bool {
        while self.lanes.scratch.len() < max_bytes {
            let Some(frame) = self.lanes.control.pop_front() else {
                return true;
            };
            self.lanes.encode_frame(&frame);

            match (frame, &mut self.drain) {
                (Frame::Open { session, .. } | Frame::OpenAck { session, .. }, _) => {
                    let entry = self.sessions.get(&session);
                    if entry.is_some_and(|entry| entry.kind == SessionKind::Resource) {
                        self.padding.record_caller_traffic();
                    }
                }
                (Frame::Close { .. }, _) => self.phase = TunnelPhase::Closed,
                (Frame::Drain { .. }, Some(drain)) if drain.notice == DrainNotice::Queued => {
                    let next_nonce = self.keepalive.next_nonce();
                    drain.notice = DrainNotice::Sent { next_nonce };
                    self.keepalive.force_ping();
                }
                _ => {}
            }
        }
        self.lanes.control.is_empty()
    }

    /// On a bulk connection, encodes the acknowledgment and the segments that the bundle has
    /// assigned to it.
    fn transmit_segments(&mut self, now: Instant, max_bytes: usize, out: &mut Vec<Bytes>) {
        if !self.is_ready() {
            return;
        }
        let Some(link) = self.bulk_link.as_mut() else {
            return;
        };

        if let Some(received) = link.poll_ack(self.keepalive.min_rtt(), now) {
            self.lanes.encode_frame(&Frame::BulkAck { received });
        }

        let mut bytes = 0;
        for _ in 0..MAX_BATCH_FRAMES {
            let Some(segment) = link.poll_segment() else {
                return;
            };

            self.lanes.frames += 1;
            encode_data_header(
                segment.session,
                segment.offset,
                segment.len,
                &mut self.lanes.scratch,
            );
            self.lanes.move_encoded_to(out);
            out.extend(segment.chunks);

            bytes += segment.len;
            if bytes >= max_bytes {
                return;
            }
        }
    }

    fn transmit_credits(&mut self, now: Instant, max_bytes: usize) {
        // Data on a bulk connection also waits in its queue, and for the retransmission of lost
        // packets.
        let delay_factor = if self.bulk_senders.has_connections() {
            2
        } else {
            1
        };
        let rtt = self.keepalive.min_rtt().map(|rtt| rtt * delay_factor);
        let max_window = self.config.max_window;

        while self.lanes.scratch.len() < max_bytes {
            let Some(id) = self.lanes.credits.pop_front() else {
                return;
            };
            let Some(entry) = self.sessions.get_mut(&id) else {
                continue;
            };

            entry.credit_scheduled = CreditDue::No;
            let (consumed, window) = entry.session.next_credit(now, rtt, max_window);
            self.lanes.encode_frame(&Frame::Credit {
                session: id,
                consumed,
                window,
            });
            self.remove_if_complete(id);
        }
    }

    fn transmit_sparse(&mut self, now: Instant, max_bytes: usize, out: &mut Vec<Bytes>) -> usize {
        let mut bytes = 0;
        let mut frames = 0;
        while bytes < max_bytes && frames < MAX_BATCH_FRAMES / 2 {
            let Some(id) = self.lanes.sparse.pop_front() else {
                break;
            };
            bytes += self.transmit_session(id, MAX_SPARSE_BYTES, out);
            frames += 1;
            self.schedule_send(id, Lane::Bulk);
        }
        self.in_flight.record_sent(bytes, now);
        frames
    }

    /// Returns the number of payload bytes.
    fn transmit_bulk(
        &mut self,
        max_bytes: usize,
        max_frames: usize,
        out: &mut Vec<Bytes>,
    ) -> usize {
        let mut bytes = 0;
        let mut frames = 0;
        let mut skipped = 0;
        let shares = self.lanes.bulk.len().max(2);
        let share = max_bytes.div_ceil(shares).max(MIN_QUANTUM).min(max_bytes);

        // Stop early rather than make a session spend its turn on less than half a share.
        while bytes + share / 2 < max_bytes
            && frames < max_frames
            && skipped < self.lanes.bulk.len()
        {
            let Some(id) = self.lanes.bulk.pop_front() else {
                break;
            };
            let batch = self.lanes.batch;
            let Some(entry) = self.sessions.get_mut(&id) else {
                continue;
            };

            if !entry.batch.try_add_frame(batch, FRAMES_PER_SESSION) {
                self.lanes.bulk.push_back(id);
                skipped += 1;
                continue;
            }

            // A lone session may use the whole batch.
            let quantum = if self.lanes.bulk.is_empty() {
                usize::MAX
            } else {
                share
            };
            bytes += self.transmit_session(id, quantum.min(max_bytes - bytes), out);
            frames += 1;
            self.schedule_send(id, Lane::Bulk);
        }
        bytes
    }

    /// Encodes one data frame of a session, followed by its `Fin` if that is due. Marks the session
    /// as no longer queued, and returns the payload length.
    fn transmit_session(&mut self, id: u64, max: usize, out: &mut Vec<Bytes>) -> usize {
        let max_frame = self
            .peer
            .map_or(0, |peer| peer.max_frame)
            .min(self.config.max_frame) as usize;
        let Some(entry) = self.sessions.get_mut(&id) else {
            return 0;
        };
        entry.lane = Lane::None;

        // The session may have become a bulk sender since it was queued.
        if self.bulk_senders.route(id, entry) != BulkRoute::Tunnel {
            return 0;
        }

        let count = entry.session.send.sendable_len().min(max).min(max_frame);
        if count > 0 {
            if entry.kind == SessionKind::Resource {
                self.padding.record_caller_traffic();
            }
            self.lanes.frames += 1;
            encode_data_header(
                id,
                entry.session.send.sent(),
                count,
                &mut self.lanes.scratch,
            );
            self.lanes.move_encoded_to(out);
            entry.session.send.next_data(count, out);
        }

        if entry.session.send.fin_sendable() {
            let offset = entry.session.send.next_fin();
            self.lanes.encode_frame(&Frame::Fin {
                session: id,
                offset,
            });
        }

        self.wake_writer(id);
        self.remove_if_complete(id);
        count
    }

    pub(super) fn queue_abandon(&mut self, connection_seq: u64) {
        self.lanes.push_control(Frame::Abandon { connection_seq });
    }

    pub(super) fn queue_resume_done(&mut self, connection_seq: u64) {
        self.lanes
            .push_control(Frame::ResumeDone { connection_seq });
    }

    pub(super) fn set_probing(&mut self, is_probing: bool) {
        self.bulk_senders.is_probing = is_probing;
        if is_probing {
            self.keepalive.request_ping();
        }
    }

    pub(super) fn set_offload(&mut self, offload: Offload) {
        if std::mem::replace(&mut self.bulk_senders.offload, offload) == offload {
            return;
        }
        for id in std::mem::take(&mut self.bulk_senders.waiting)
            .into_iter()
            .chain(self.lanes.take_bulk())
        {
            if let Some(entry) = self.sessions.get_mut(&id) {
                entry.lane = Lane::None;
                self.schedule_send(id, Lane::Bulk);
            }
        }
    }

    /// Returns the session whose turn it is on a bulk connection. With `may_share`, that can be one
    /// that also sends on this tunnel.
    pub(super) fn next_bulk_sender(&self, may_share: bool) -> Option<u64> {
        if let Some(session) = self.bulk_senders.waiting.front() {
            return Some(*session);
        }
        if !may_share || !self.bulk_senders.is_path_wide {
            return None;
        }

        let mut staying = self.lanes.bulk.iter().copied();
        staying.find(|id| self.sessions.get(id).is_some_and(may_leave_tunnel))
    }

    /// Takes up to `max` bytes from the result of [`Self::next_bulk_sender`].
    pub(super) fn take_segment(&mut self, session: u64, max: usize) -> Option<Segment> {
        let waiting = &mut self.bulk_senders.waiting;
        let was_waiting = waiting.pop_front_if(|id| *id == session).is_some();
        let entry = self.sessions.get_mut(&session)?;
        if was_waiting {
            entry.lane = Lane::None;
        }

        let mut chunks = Vec::new();
        let (offset, len) = entry.session.send.next_data(max, &mut chunks);
        self.schedule_send(session, Lane::Bulk);
        self.wake_writer(session);
        (len > 0).then_some(Segment {
            session,
            offset,
            len,
            chunks,
        })
    }

    /// Sends a session's data again from `offset`, because a bulk connection may have lost it.
    pub(super) fn retransmit_from(&mut self, id: u64, offset: u64) {
        if let Some(entry) = self.sessions.get_mut(&id) {
            entry.session.send.retransmit_from(offset);
            self.schedule_send(id, Lane::Bulk);
        }
    }

    /// Forgets the bulk senders that have been idle since the last call.
    pub(super) fn expire_bulk_senders(&mut self) {
        let sessions = &self.sessions;
        self.bulk_senders.expire(|id| {
            sessions
                .get(&id)
                .is_some_and(|entry| entry.session.send.sendable_len() > 0)
        });
    }
}
