//! Sessions that are waiting for a tunnel to resume on.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use crate::{
    frame::SessionKind,
    machine::{SessionEntry, SessionPhase},
};

/// A session whose tunnel has failed.
#[derive(Debug)]
pub(super) struct ParkedSession {
    pub(super) entry: SessionEntry,
    /// Identifies the tunnel that last carried the session.
    pub(super) connection_seq: u64,
    /// When the session is reset unless it has resumed.
    pub(super) deadline: Instant,
}

impl ParkedSession {
    /// Whether the session is still waiting for the agent to accept it, and has carried no data.
    pub(super) fn is_pending_open_without_data(&self) -> bool {
        let session = &self.entry.session;
        matches!(self.entry.phase, SessionPhase::Opening { .. }) && session.unacknowledged() == 0
    }
}

#[derive(Debug, Default)]
pub(super) struct ParkedSessions {
    sessions: BTreeMap<u64, ParkedSession>,
    by_deadline: BTreeSet<(Instant, u64)>,
    /// Sessions that will not resume, but whose remaining data or EOF the application can still
    /// read.
    finished: BTreeMap<u64, SessionEntry>,
}

impl ParkedSessions {
    /// Parks a session. Replaces one with the same ID, since a faulty peer may have opened it on
    /// two tunnels.
    pub(super) fn insert(&mut self, id: u64, parked: ParkedSession) {
        self.remove(id);
        self.by_deadline.insert((parked.deadline, id));
        self.sessions.insert(id, parked);
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<ParkedSession> {
        let parked = self.sessions.remove(&id)?;
        self.by_deadline.remove(&(parked.deadline, id));
        Some(parked)
    }

    /// Removes and returns all parked sessions.
    pub(super) fn take_all(&mut self) -> BTreeMap<u64, ParkedSession> {
        self.by_deadline.clear();
        std::mem::take(&mut self.sessions)
    }

    /// Retains a session only so that the application can finish reading it.
    pub(super) fn keep_for_reader(&mut self, id: u64, mut entry: SessionEntry) {
        entry.phase = SessionPhase::TunnelEnded;
        self.finished.insert(id, entry);
    }

    /// Drops a session, whether it is parked or finished.
    pub(super) fn discard(&mut self, id: u64) {
        self.remove(id);
        self.finished.remove(&id);
    }

    pub(super) fn get(&self, id: u64) -> Option<&SessionEntry> {
        self.sessions
            .get(&id)
            .map(|parked| &parked.entry)
            .or_else(|| self.finished.get(&id))
    }

    pub(super) fn get_mut(&mut self, id: u64) -> Option<&mut SessionEntry> {
        let parked = self.sessions.get_mut(&id).map(|parked| &mut parked.entry);
        parked.or_else(|| self.finished.get_mut(&id))
    }

    pub(super) fn ids(&self) -> Vec<u64> {
        self.sessions.keys().copied().collect()
    }

    /// The sessions that were last on the tunnel with this `connection_seq`.
    pub(super) fn ids_from_tunnel(&self, connection_seq: u64) -> Vec<u64> {
        self.sessions
            .iter()
            .filter(|(_, parked)| parked.connection_seq == connection_seq)
            .map(|(id, _)| *id)
            .collect()
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.by_deadline.first().map(|(at, _)| *at)
    }

    pub(super) fn pop_expired(&mut self, now: Instant) -> Option<(u64, ParkedSession)> {
        let (_, id) = self
            .by_deadline
            .first()
            .copied()
            .filter(|(at, _)| *at <= now)?;
        Some((id, self.remove(id)?))
    }

    /// The number of parked sessions, excluding finished ones.
    pub(super) fn len(&self) -> usize {
        self.sessions.len()
    }

    pub(super) fn has_resource_session(&self) -> bool {
        self.sessions
            .values()
            .any(|parked| parked.entry.kind == SessionKind::Resource)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sessions.is_empty() && self.finished.is_empty()
    }
}
