//! A bundle: all tunnels between one agent process and one gateway process, and the sessions that
//! move between them.
//!
//! When a tunnel fails, its sessions are parked here. The gateway resumes them immediately on
//! another tunnel, or on the next one that joins, or resets them after [`Config::resume_timeout`].
//! The agent waits slightly longer, so that the gateway decides. A suspect tunnel is abandoned as
//! soon as another can take its sessions.
//!
//! ```text
//!            its tunnel ended             another tunnel exists              the agent agrees
//!   on a tunnel ───────────────▶ parked ──────────────────────▶ Resuming ──────────────────────────▶ on that tunnel
//!                                  └── resume_timeout, the peer has restarted, or does not know it ──▶ reset
//! ```
//! The gateway chooses the new tunnel. On it, the gateway sends `Abandon` for the old tunnel, one
//! `Resume` per session, and then `ResumeDone`. Each side reports what it has received and
//! retransmits what the other is missing. No byte is lost or duplicated, because each side retains
//! data until it is acknowledged, ignores all frames from an ended tunnel, and keeps a session on
//! one tunnel at a time.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    hash::BuildHasherDefault,
    time::{Duration, Instant},
};

use bytes::Bytes;
use warren_core::{limits::retirement::RetirementStage, message_formatting::display_duration};

use super::{
    Config, Liveness, OpenRejection, ProtocolError, RecvOutcome, SessionEntry, SessionIdHasher,
    SessionPhase, SessionSendError, Tunnel, TunnelEvent, TunnelRole,
};
use crate::{
    frame::{CloseReason, Frame, OpenRequest, OpenResult, ResetReason},
    session::SessionBuffers,
};

mod abandoned_tunnels;
mod bulk;
mod bulk_demand;
mod delivery_window;
mod migration;
mod parked;
mod peer_history;
mod queue_limit;
mod recent_session_ids;

use abandoned_tunnels::AbandonedTunnels;
pub use bulk::BulkCounts;
use bulk::BulkPool;
use parked::ParkedSessions;
use peer_history::Offered;
pub(crate) use peer_history::PeerHistory;
use recent_session_ids::RecentSessions;

/// Identifies a tunnel within its bundle. Keys are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TunnelKey(u64);

const ABANDONED_BY_PEER: &str = "the peer abandoned the tunnel";

/// The sans-I/O state machine for all tunnels between one agent process and one gateway process.
/// Drive each tunnel through its key, as described for [`Tunnel`]. A call for one tunnel may queue
/// frames on other tunnels, which [`Bundle::take_modified_tunnels`] returns.
#[derive(Debug)]
pub struct Bundle {
    config: Config,
    role: TunnelRole,
    tunnels: BTreeMap<TunnelKey, Tunnel>,
    next_key: u64,
    /// The tunnel that carries each session.
    session_tunnels: HashMap<u64, TunnelKey, BuildHasherDefault<SessionIdHasher>>,
    parked: ParkedSessions,
    abandoned: AbandonedTunnels,
    /// Ended tunnels whose driver has stopped.
    stopped: BTreeSet<TunnelKey>,
    /// Agent: recently completed sessions, in case the gateway missed their last frames.
    completed: RecentSessions,
    /// On the agent, the sessions that were recently passed to the application to accept or reject.
    offered: RecentSessions,
    history: PeerHistory,
    /// On the agent, the sessions that earlier bundles of the same peer may have been offered.
    offered_before: Offered,
    bulk: Option<Box<BulkPool>>,
    modified: Vec<TunnelKey>,
    events: VecDeque<TunnelEvent>,
}

impl Bundle {
    /// Creates a bundle without tunnels.
    pub fn new(config: Config, role: TunnelRole) -> Self {
        Self::with_history(config, role, PeerHistory::default())
    }

    /// Like [`Self::new`], for a peer that may have had a bundle before.
    pub(crate) fn with_history(config: Config, role: TunnelRole, history: PeerHistory) -> Self {
        Self {
            config,
            role,
            tunnels: BTreeMap::new(),
            next_key: 0,
            session_tunnels: HashMap::default(),
            parked: ParkedSessions::default(),
            abandoned: AbandonedTunnels::default(),
            stopped: BTreeSet::new(),
            completed: RecentSessions::default(),
            offered: RecentSessions::default(),
            offered_before: history.offered(),
            history,
            bulk: None,
            modified: Vec::new(),
            events: VecDeque::new(),
        }
    }

    /// Adds a bulk connection, or adds a tunnel and resumes parked sessions on it.
    pub fn join(&mut self, mut tunnel: Tunnel, now: Instant) -> TunnelKey {
        if !self.config.resume_timeout.is_zero() {
            tunnel.enable_resumption();
        }

        self.next_key += 1;
        let key = TunnelKey(self.next_key);
        if tunnel.is_bulk() {
            self.join_bulk(key, tunnel, now);
            return key;
        }

        let is_abandoned = self.history.has_abandoned(tunnel.connection_seq());
        self.tunnels.insert(key, tunnel);
        if is_abandoned {
            self.close_tunnel(key, CloseReason::ConnectionLost, ABANDONED_BY_PEER, now);
        } else {
            self.abandon_suspect_tunnels(now);
            self.migrate_to(key);
            self.update_bulk(now);
        }
        key
    }

    /// The tunnel with this key, or `None` once it has been removed.
    pub fn tunnel(&self, key: TunnelKey) -> Option<&Tunnel> {
        self.tunnels.get(&key)
    }

    /// All tunnels, oldest first, including ended ones that are not removed yet. Excludes bulk
    /// connections.
    pub fn tunnels(&self) -> impl Iterator<Item = (TunnelKey, &Tunnel)> {
        self.tunnels
            .iter()
            .filter(|(_, tunnel)| !tunnel.is_bulk())
            .map(|(key, tunnel)| (*key, tunnel))
    }

    /// Runs `operation` on one tunnel, then handles its effects on the others. Returns `None` for
    /// an unknown key.
    pub fn with_tunnel<T>(
        &mut self,
        key: TunnelKey,
        now: Instant,
        operation: impl FnOnce(&mut Tunnel) -> T,
    ) -> Option<T> {
        let tunnel = self.tunnels.get_mut(&key)?;
        let result = operation(tunnel);
        if tunnel.has_bundle_events() {
            self.handle_bundle_events(key, now);
        }
        self.distribute_segments(Some(now));
        Some(result)
    }

    /// Closes a tunnel as a side effect, so that its driver has to be woken.
    fn close_tunnel(&mut self, key: TunnelKey, reason: CloseReason, detail: &str, now: Instant) {
        self.with_tunnel(key, now, |tunnel| tunnel.close(reason, detail));
        self.modified.push(key);
    }

    /// Handles one frame from the peer.
    ///
    /// # Errors
    ///
    /// Fails if the frame violates the protocol. That tunnel has then already ended.
    pub fn handle_frame(
        &mut self,
        key: TunnelKey,
        frame: Frame,
        now: Instant,
    ) -> Result<(), ProtocolError> {
        if self.is_bulk_connection(key) {
            let result = self.handle_bulk_frame(key, frame, now);
            self.distribute_segments(Some(now));
            return result;
        }

        let opened = match frame {
            Frame::Open { session, .. } => Some(session),
            _ => None,
        };
        // A tunnel knows only its own sessions, so it cannot detect an ID that another one has.
        if let Some(session) = opened
            && self.role == TunnelRole::Agent
            && self.has_session(session)
        {
            if self.tunnels.get(&key).is_none_or(Tunnel::is_ended) {
                return Ok(());
            }
            let error = ProtocolError::SessionReused { session };
            self.with_tunnel(key, now, |tunnel| tunnel.close_with_protocol_error(&error));
            return Err(error);
        }

        let result = self
            .with_tunnel(key, now, |tunnel| tunnel.handle_frame(frame, now))
            .unwrap_or(Ok(()));
        if let Some(id) = opened
            && self
                .tunnels
                .get(&key)
                .is_some_and(|tunnel| tunnel.has_session(id))
        {
            self.offered.insert(id);
            self.history.record_offered(id);
            self.session_tunnels.insert(id, key);
        }
        result
    }

    /// Whether a session with this ID exists, either on a tunnel or waiting for one.
    fn has_session(&self, id: u64) -> bool {
        self.parked.get(id).is_some() || self.tunnels.values().any(|tunnel| tunnel.has_session(id))
    }

    /// Handles the timeouts of one tunnel.
    pub fn handle_timeout(&mut self, key: TunnelKey, now: Instant) {
        self.with_tunnel(key, now, |tunnel| tunnel.handle_timeout(now));
        if self
            .bulk
            .as_ref()
            .is_some_and(|pool| pool.next_update() <= now)
        {
            self.update_bulk(now);
        }
        if self
            .tunnels
            .get(&key)
            .is_some_and(|tunnel| tunnel.liveness() == Liveness::Suspect)
        {
            self.abandon_suspect_tunnels(now);
        }
    }

    /// Records that an ended tunnel's driver has stopped. The tunnel is removed once none of its
    /// sessions is readable.
    pub fn handle_driver_stopped(&mut self, key: TunnelKey) {
        if self.tunnels.get(&key).is_some_and(Tunnel::is_ended) {
            self.stopped.insert(key);
            self.remove_tunnel_if_empty(key);
        }
    }

    /// Returns the tunnels that were modified as a side effect and may have something to send.
    pub fn take_modified_tunnels(&mut self) -> Vec<TunnelKey> {
        std::mem::take(&mut self.modified)
    }

    /// Whether [`Self::take_modified_tunnels`] would return a tunnel.
    pub fn has_modified_tunnels(&self) -> bool {
        !self.modified.is_empty()
    }

    /// Returns the next event of one tunnel. See [`Tunnel::poll_event`].
    pub fn poll_tunnel_event(&mut self, key: TunnelKey) -> Option<TunnelEvent> {
        self.tunnels.get_mut(&key)?.poll_event()
    }

    /// Builds the next batch of one tunnel. See [`Tunnel::poll_transmit`].
    pub fn poll_transmit(
        &mut self,
        key: TunnelKey,
        now: Instant,
        max_bytes: usize,
        out: &mut Vec<Bytes>,
    ) -> usize {
        self.with_tunnel(key, now, |tunnel| tunnel.poll_transmit(now, max_bytes, out))
            .unwrap_or(0)
    }

    /// Returns the oldest pending event of the sessions that are waiting for a tunnel.
    pub fn poll_event(&mut self) -> Option<TunnelEvent> {
        self.events.pop_front()
    }

    /// Whether [`Self::poll_event`] would return an event.
    pub fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// When [`expire_parked`](Self::expire_parked) must be called next.
    pub fn next_parked_deadline(&self) -> Option<Instant> {
        self.parked.next_deadline()
    }

    /// Fails each session that is waiting for a tunnel and whose resume timeout or open deadline
    /// has passed.
    pub fn expire_parked(&mut self, now: Instant) {
        while let Some((id, parked)) = self.parked.pop_expired(now) {
            let opening = parked
                .entry
                .phase
                .open_deadline()
                .is_some_and(|deadline| deadline <= now);
            let detail = if opening {
                "timed out opening the session while waiting for the tunnel to reconnect".to_owned()
            } else {
                let timeout = parked
                    .entry
                    .resume_timeout
                    .unwrap_or(self.config.resume_timeout);
                format!(
                    "the tunnel did not reconnect within {}",
                    display_duration(timeout)
                )
            };
            self.drop_parked_session(id, parked, ResetReason::TunnelLost, &detail, now);
        }
    }

    /// Calls [`Tunnel::announce_handover`] on every tunnel.
    pub fn announce_handover(&mut self) {
        for (key, tunnel) in self
            .tunnels
            .iter_mut()
            .filter(|(_, tunnel)| !tunnel.is_bulk())
        {
            tunnel.announce_handover();
            self.modified.push(*key);
        }
    }

    /// Closes all tunnels and resets all sessions, because the peer process has been replaced.
    pub fn handle_peer_restart(&mut self, now: Instant) {
        let detail = "the peer process restarted";
        let keys: Vec<_> = self.tunnels.keys().copied().collect();
        for key in keys {
            self.close_tunnel(key, CloseReason::Fenced, detail, now);
        }
        self.reset_parked(ResetReason::PeerRestarted, detail, now);
    }

    /// Resets all sessions that are waiting for a tunnel, and returns their number. Use this when
    /// no new tunnel is expected.
    pub fn reset_parked(&mut self, reason: ResetReason, detail: &str, now: Instant) -> usize {
        let ids = self.parked.ids();
        for id in &ids {
            if let Some(parked) = self.parked.remove(*id) {
                self.drop_parked_session(*id, parked, reason, detail, now);
            }
        }
        ids.len()
    }

    /// Whether the bundle has neither tunnels nor sessions.
    pub fn is_empty(&self) -> bool {
        self.tunnels.is_empty() && self.parked.is_empty()
    }

    /// The number of sessions that are waiting for a tunnel.
    pub fn parked_count(&self) -> usize {
        self.parked.len()
    }

    /// Whether any of the sessions that are waiting for a tunnel is a resource session.
    pub fn has_parked_resources(&self) -> bool {
        self.parked.has_resource_session()
    }

    /// The number of sessions that are on a tunnel and not released by the application.
    #[cfg(test)]
    pub(super) fn attached_sessions(&self) -> usize {
        self.session_tunnels.len()
    }

    /// Like [`Self::send_capacity`], but 0 while the peer's window holds back queued bytes. More
    /// would pile up behind them, and leave in one burst when the window opens.
    pub(crate) fn paced_send_capacity(&mut self, id: u64) -> Result<usize, SessionSendError> {
        let capacity = self.send_capacity(id)?;
        let is_window_full = self
            .buffers_mut(id)
            .is_some_and(|one| one.send.queued_len() > one.send.sendable_len());

        if is_window_full && self.watch_backlog(id) {
            return Ok(0);
        }
        Ok(capacity)
    }

    /// Returns the buffers of a session, whether it is on a tunnel or waiting for one.
    pub(crate) fn buffers_mut(&mut self, id: u64) -> Option<&mut SessionBuffers> {
        self.entry_mut(id).map(|entry| &mut entry.session)
    }
}

enum SessionLocation<'a> {
    Attached(&'a mut Tunnel),
    Parked(&'a mut SessionEntry),
    Unknown,
}

/// Routes the application's session operations to the session's tunnel, or to its parked entry.
impl Bundle {
    /// The tunnel that currently carries the session.
    pub fn tunnel_of(&self, id: u64) -> Option<TunnelKey> {
        self.session_tunnels.get(&id).copied()
    }

    /// Gateway: opens a session on one tunnel.
    ///
    /// # Errors
    ///
    /// Fails like [`Tunnel::open`], or if the tunnel no longer exists.
    pub fn open(
        &mut self,
        key: TunnelKey,
        id: u64,
        request: OpenRequest,
        now: Instant,
    ) -> Result<(), OpenRejection> {
        let closed = OpenRejection {
            result: OpenResult::TunnelLost,
            detail: "the tunnel is closed",
        };
        self.tunnels
            .get_mut(&key)
            .ok_or(closed)?
            .open(id, request, now)?;
        self.session_tunnels.insert(id, key);
        Ok(())
    }

    /// Replaces the configured resume timeout for one session. Both sides must set the same value.
    ///
    /// With zero, the session is reset when its tunnel breaks, and on the agent already when the
    /// tunnel becomes suspect. Returns `false` if that is too late, because the session has already
    /// been delayed.
    pub fn set_resume_timeout(&mut self, id: u64, timeout: Duration) -> bool {
        let (entry, is_stalled) = match self.locate_session(id) {
            SessionLocation::Attached(tunnel) => {
                let is_stalled = tunnel.liveness() != Liveness::Alive;
                (tunnel.session_mut(id), is_stalled)
            }
            SessionLocation::Parked(entry) => (Some(entry), true),
            SessionLocation::Unknown => return true,
        };
        let Some(entry) = entry else {
            return true;
        };

        entry.resume_timeout = Some(timeout);
        let is_delayed = is_stalled || entry.is_open_delayed;
        !is_delayed || !entry.forbids_delay()
    }

    /// Agent: see [`Tunnel::accept`].
    pub fn accept(&mut self, id: u64) {
        match self.locate_session(id) {
            SessionLocation::Attached(tunnel) => tunnel.accept(id),
            SessionLocation::Parked(entry) if entry.phase == SessionPhase::Offered => {
                entry.phase = SessionPhase::Open
            }
            SessionLocation::Parked(_) | SessionLocation::Unknown => {}
        }
    }

    /// Agent: see [`Tunnel::reject`]. If the session is parked, the gateway does not learn the
    /// reason.
    pub fn reject(&mut self, id: u64, result: OpenResult, detail: &str) {
        match self.locate_session(id) {
            SessionLocation::Attached(tunnel) => tunnel.reject(id, result, detail),
            SessionLocation::Parked(_) => self.parked.discard(id),
            SessionLocation::Unknown => {}
        }
        self.session_tunnels.remove(&id);
    }

    /// See [`Tunnel::send_capacity`].
    ///
    /// # Errors
    ///
    /// Fails if the session is gone or closed for writing.
    pub fn send_capacity(&mut self, id: u64) -> Result<usize, SessionSendError> {
        if let SessionLocation::Attached(tunnel) = self.locate_session(id) {
            return tunnel.send_capacity(id);
        }

        let entry = self.parked.get_mut(id).ok_or(SessionSendError::Gone)?;
        entry.send_capacity(&self.config)
    }

    /// Returns whether queued bytes are waiting to be sent. If so, requests a
    /// [`TunnelEvent::Writable`], which may come before the queue is empty. Returns `false` for an
    /// unknown session.
    pub fn watch_backlog(&mut self, id: u64) -> bool {
        self.entry_mut(id).is_some_and(SessionEntry::watch_backlog)
    }

    /// See [`Tunnel::send`].
    ///
    /// # Errors
    ///
    /// Fails if the session is gone or closed for writing.
    pub fn send(&mut self, id: u64, bytes: &mut Bytes) -> Result<usize, SessionSendError> {
        if let SessionLocation::Attached(tunnel) = self.locate_session(id) {
            let sent = tunnel.send(id, bytes);
            self.distribute_segments(None);
            return sent;
        }

        let entry = self.parked.get_mut(id).ok_or(SessionSendError::Gone)?;
        entry.send(bytes, &self.config)
    }

    /// Like [`Self::send`], but queues all of `bytes`, even beyond the queue's limit.
    pub(crate) fn send_all(&mut self, id: u64, mut bytes: Bytes) -> Result<(), SessionSendError> {
        self.send(id, &mut bytes)?;
        if !bytes.is_empty()
            && let Some(buffers) = self.buffers_mut(id)
        {
            buffers.push(&mut bytes, usize::MAX);
            // `bytes` is empty now, so this only schedules what was just queued.
            self.send(id, &mut bytes)?;
        }
        Ok(())
    }

    /// See [`Tunnel::recv`].
    pub fn recv(&mut self, id: u64, max: usize, now: Instant) -> RecvOutcome {
        match self.locate_session(id) {
            SessionLocation::Attached(tunnel) => tunnel.recv(id, max, now),
            SessionLocation::Parked(entry) => entry.recv(max, now),
            SessionLocation::Unknown => RecvOutcome::Gone,
        }
    }

    /// The number of bytes passed to [`send`](Self::send) that the peer's application has not read,
    /// or 0 for an unknown session.
    pub fn unacknowledged(&self, id: u64) -> u64 {
        self.entry(id)
            .map_or(0, |entry| entry.session.unacknowledged())
    }

    /// Whether the session has unacknowledged data, and no tunnel on which the peer responds.
    pub fn is_stalled(&self, id: u64) -> bool {
        let tunnel = self.tunnel_of(id).and_then(|key| self.tunnels.get(&key));
        self.unacknowledged(id) > 0 && tunnel.is_none_or(|one| one.liveness() != Liveness::Alive)
    }

    /// See [`Tunnel::finish`].
    pub fn finish(&mut self, id: u64) {
        match self.locate_session(id) {
            SessionLocation::Attached(tunnel) => tunnel.finish(id),
            SessionLocation::Parked(entry) => entry.session.send.finish(),
            SessionLocation::Unknown => {}
        }
    }

    /// See [`Tunnel::reset`]. If the session is parked, the peer learns of the reset on the next
    /// tunnel.
    pub fn reset(&mut self, id: u64, reason: ResetReason, detail: &str) {
        match self.locate_session(id) {
            SessionLocation::Attached(tunnel) => tunnel.reset(id, reason, detail),
            SessionLocation::Parked(_) => self.parked.discard(id),
            SessionLocation::Unknown => {}
        }
    }

    /// See [`Tunnel::request_retirement`]. Does nothing if the session is parked.
    pub fn request_retirement(&mut self, id: u64, stage: RetirementStage, detail: &str) {
        if let SessionLocation::Attached(tunnel) = self.locate_session(id) {
            tunnel.request_retirement(id, stage, detail);
        }
    }

    /// See [`Tunnel::release`].
    pub fn release(&mut self, id: u64, now: Instant) {
        match self.locate_session(id) {
            SessionLocation::Attached(_) => {
                if let Some(key) = self.tunnel_of(id) {
                    self.with_tunnel(key, now, |tunnel| tunnel.release(id, now));
                    self.remove_tunnel_if_empty(key);
                }
            }
            SessionLocation::Parked(entry) if entry.can_close_cleanly() => {
                entry.released = true;
                entry.session.discard_received();
            }
            SessionLocation::Parked(_) => self.parked.discard(id),
            SessionLocation::Unknown => {}
        }
        self.session_tunnels.remove(&id);
    }

    /// Whether the session's tunnel has ended, but its data all arrived and can still be read.
    pub fn is_readable_after_close(&self, id: u64) -> bool {
        self.entry(id)
            .is_some_and(|entry| entry.phase == SessionPhase::TunnelEnded)
    }

    fn remove_tunnel_if_empty(&mut self, key: TunnelKey) {
        if self.stopped.contains(&key)
            && self
                .tunnels
                .get(&key)
                .is_none_or(|tunnel| tunnel.session_count() == 0)
        {
            self.stopped.remove(&key);
            self.tunnels.remove(&key);
        }
    }

    /// Returns a session, whether it is on a tunnel or waiting for one.
    fn entry(&self, id: u64) -> Option<&SessionEntry> {
        match self.tunnel_of(id).and_then(|key| self.tunnels.get(&key)) {
            Some(tunnel) => tunnel.sessions.get(&id),
            None => self.parked.get(id),
        }
    }

    fn entry_mut(&mut self, id: u64) -> Option<&mut SessionEntry> {
        match self.locate_session(id) {
            SessionLocation::Attached(tunnel) => tunnel.session_mut(id),
            SessionLocation::Parked(entry) => Some(entry),
            SessionLocation::Unknown => None,
        }
    }

    fn locate_session(&mut self, id: u64) -> SessionLocation<'_> {
        if let Some(tunnel) = self
            .session_tunnels
            .get(&id)
            .and_then(|key| self.tunnels.get_mut(key))
        {
            return SessionLocation::Attached(tunnel);
        }
        self.parked
            .get_mut(id)
            .map_or(SessionLocation::Unknown, SessionLocation::Parked)
    }
}
