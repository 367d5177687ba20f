//! Routes the application's session operations to the session's tunnel, or to its parked entry.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::{Bundle, TunnelKey};
use crate::{
    frame::{OpenRequest, OpenResult, ResetReason},
    machine::{
        Liveness, OpenRejection, RecvOutcome, SessionEntry, SessionPhase, SessionSendError, Tunnel,
    },
};

enum SessionLocation<'a> {
    Attached(&'a mut Tunnel),
    Parked(&'a mut SessionEntry),
    Unknown,
}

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
            result: OpenResult::Internal,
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
            SessionLocation::Unknown => (None, false),
        };
        entry.is_none_or(|entry| {
            entry.resume_timeout = Some(timeout);
            !(entry.forbids_delay() && (is_stalled || entry.is_open_delayed))
        })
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
        if let Some(tunnel) = self
            .session_tunnels
            .get(&id)
            .and_then(|key| self.tunnels.get_mut(key))
        {
            return tunnel.send_capacity(id);
        }
        let config = &self.config;
        self.parked
            .get_mut(id)
            .map_or(Err(SessionSendError::Gone), |entry| {
                entry.send_capacity(config)
            })
    }

    /// Whether queued bytes are waiting to be sent. If so,
    /// [`TunnelEvent::Writable`](super::TunnelEvent::Writable) follows, possibly before the queue
    /// is empty. Returns `false` for an unknown session.
    pub fn has_backlog(&mut self, id: u64) -> bool {
        self.entry_mut(id).is_some_and(SessionEntry::has_backlog)
    }

    /// See [`Tunnel::send`].
    ///
    /// # Errors
    ///
    /// Fails if the session is gone or closed for writing.
    pub fn send(&mut self, id: u64, bytes: &mut Bytes) -> Result<usize, SessionSendError> {
        if let Some(tunnel) = self
            .session_tunnels
            .get(&id)
            .and_then(|key| self.tunnels.get_mut(key))
        {
            let sent = tunnel.send(id, bytes);
            self.distribute_segments(None);
            return sent;
        }
        let config = &self.config;
        self.parked
            .get_mut(id)
            .map_or(Err(SessionSendError::Gone), |entry| {
                entry.send(bytes, config)
            })
    }

    /// Like [`Self::send`], but queues all of `bytes`, even beyond the queue's limit.
    pub(crate) fn send_all(&mut self, id: u64, mut bytes: Bytes) -> Result<(), SessionSendError> {
        self.send(id, &mut bytes)?;
        if !bytes.is_empty()
            && let Some(buffers) = self.buffers_mut(id)
        {
            buffers.push(&mut bytes, usize::MAX);
            // Schedules the rest.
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
    pub fn request_retirement(&mut self, id: u64, detail: &str) {
        if let SessionLocation::Attached(tunnel) = self.locate_session(id) {
            tunnel.request_retirement(id, detail);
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

    pub(super) fn remove_tunnel_if_empty(&mut self, key: TunnelKey) {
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

    pub(super) fn entry_mut(&mut self, id: u64) -> Option<&mut SessionEntry> {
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
