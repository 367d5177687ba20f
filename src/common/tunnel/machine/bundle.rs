//! A bundle: all tunnels between one agent process and one gateway process, and the sessions that move
//! between them.
//!
//! When a tunnel fails, its sessions are parked here. The gateway resumes them immediately on another tunnel,
//! or on the next one that joins, or resets them after [`Config::resume_timeout`]. The agent waits slightly
//! longer, so that the gateway decides. A suspect tunnel is abandoned as soon as another can take its
//! sessions.
//!
//! ```text
//!            its tunnel ended             another tunnel exists              the agent agrees
//!   on a tunnel ───────────────▶ parked ──────────────────────▶ Resuming ──────────────────────────▶ on that tunnel
//!                                  └── resume_timeout, the peer has restarted, or does not know it ──▶ reset
//! ```
//! [`migration`](super::migration) describes the frames. No byte is lost or duplicated, because each side
//! retains data until it is acknowledged, ignores all frames from an ended tunnel, and keeps a session on one
//! tunnel at a time.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    hash::BuildHasherDefault,
    time::Instant,
};

use bytes::Bytes;

use super::{Config, Event, IdHasher, Liveness, ProtocolError, Role, Tunnel};
use crate::frame::{CloseReason, Frame, ResetReason};

mod moves;
mod news;
mod operations;
mod parked;
mod remembered;

use news::News;
use parked::Parked;
use remembered::Remembered;

/// Identifies a tunnel within its bundle. Keys are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TunnelKey(u64);

const GIVEN_UP: &str = "the peer abandoned the tunnel";

/// The sans-I/O state machine of a bundle. Drive each tunnel through its key, as described for [`Tunnel`].
/// Any call may give other tunnels something to send, and [`Bundle::take_modified`] lists those.
#[derive(Debug)]
pub struct Bundle {
    config: Config,
    role: Role,
    tunnels: BTreeMap<TunnelKey, Tunnel>,
    next_key: u64,
    /// The tunnel that carries each session.
    homes: HashMap<u64, TunnelKey, BuildHasherDefault<IdHasher>>,
    parked: Parked,
    news: News,
    /// Ended tunnels whose driver has stopped.
    left: BTreeSet<TunnelKey>,
    /// Agent: recently completed sessions, in case the gateway missed their last frames.
    over: Remembered,
    /// Agent: sessions that were recently offered to the application.
    opened: Remembered,
    touched: Vec<TunnelKey>,
    events: VecDeque<Event>,
}

impl Bundle {
    /// Creates a bundle without tunnels.
    pub fn new(config: Config, role: Role) -> Self {
        Self {
            config,
            role,
            tunnels: BTreeMap::new(),
            next_key: 0,
            homes: HashMap::default(),
            parked: Parked::default(),
            news: News::default(),
            left: BTreeSet::new(),
            over: Remembered::default(),
            opened: Remembered::default(),
            touched: Vec::new(),
            events: VecDeque::new(),
        }
    }

    /// Adds a tunnel, and resumes parked sessions on it.
    pub fn join(&mut self, mut tunnel: Tunnel, now: Instant) -> TunnelKey {
        if !self.config.resume_timeout.is_zero() {
            tunnel.keep_sessions();
        }
        self.next_key += 1;
        let key = TunnelKey(self.next_key);
        let forsaken = self.news.is_forsaken(tunnel.epoch());
        self.tunnels.insert(key, tunnel);
        if forsaken {
            self.act(key, now, |tunnel| tunnel.close(CloseReason::NotAlive, GIVEN_UP));
            self.touched.push(key);
        } else {
            self.give_up_suspects(now);
            self.carry_on(key);
        }
        key
    }

    /// The tunnel with this key, or `None` once it has been removed.
    pub fn tunnel(&self, key: TunnelKey) -> Option<&Tunnel> {
        self.tunnels.get(&key)
    }

    /// All tunnels, oldest first, including ended ones that are not removed yet.
    pub fn tunnels(&self) -> impl Iterator<Item = (TunnelKey, &Tunnel)> {
        self.tunnels.iter().map(|(key, tunnel)| (*key, tunnel))
    }

    /// Runs `operation` on one tunnel, then handles its effects on the others. Returns `None` for an unknown
    /// key.
    pub fn act<T>(&mut self, key: TunnelKey, now: Instant, act: impl FnOnce(&mut Tunnel) -> T) -> Option<T> {
        let tunnel = self.tunnels.get_mut(&key)?;
        let result = act(tunnel);
        if tunnel.has_upcalls() {
            self.answer_upcalls(key, now);
        }
        Some(result)
    }

    /// Handles one frame from the peer.
    ///
    /// # Errors
    ///
    /// Fails if the frame violates the protocol. That tunnel has then already ended.
    pub fn handle_frame(&mut self, key: TunnelKey, frame: Frame, now: Instant) -> Result<(), ProtocolError> {
        let opened = if let Frame::Open { session, .. } = frame { Some(session) } else { None };
        if let Some(session) = opened.filter(|id| self.role == Role::Agent && self.is_held(*id)) {
            let error = ProtocolError::SessionReused { session };
            if self.tunnels.get(&key).is_none_or(Tunnel::is_ended) {
                return Ok(());
            }
            self.act(key, now, |tunnel| tunnel.fail(&error));
            return Err(error);
        }
        let result = self.act(key, now, |tunnel| tunnel.handle_frame(frame, now)).unwrap_or(Ok(()));
        if let Some(id) = opened.filter(|id| self.tunnels.get(&key).is_some_and(|tunnel| tunnel.holds(*id))) {
            self.opened.insert(id);
            self.homes.insert(id, key);
        }
        result
    }

    /// Whether a session with this ID is on a tunnel or parked.
    fn is_held(&self, id: u64) -> bool {
        self.parked.get(id).is_some() || self.tunnels.values().any(|tunnel| tunnel.holds(id))
    }

    /// Handles the timeouts of one tunnel.
    pub fn handle_timeout(&mut self, key: TunnelKey, now: Instant) {
        self.act(key, now, |tunnel| tunnel.handle_timeout(now));
        if self.tunnels.get(&key).is_some_and(|tunnel| tunnel.liveness() == Liveness::Suspect) {
            self.give_up_suspects(now);
        }
    }

    /// Records that an ended tunnel's driver has stopped. The tunnel is removed once none of its sessions is
    /// readable.
    pub fn leave(&mut self, key: TunnelKey) {
        if self.tunnels.get(&key).is_some_and(Tunnel::is_ended) {
            self.left.insert(key);
            self.forget_if_empty(key);
        }
    }

    /// Returns the tunnels that were modified as a side effect and may have something to send.
    pub fn take_touched(&mut self) -> Vec<TunnelKey> {
        std::mem::take(&mut self.touched)
    }

    /// Whether [`Self::take_modified`] would return a tunnel.
    pub fn has_touched(&self) -> bool {
        !self.touched.is_empty()
    }

    /// Returns the next event of one tunnel. See [`Tunnel::poll_event`].
    pub fn poll_tunnel_event(&mut self, key: TunnelKey) -> Option<Event> {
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
        self.act(key, now, |tunnel| tunnel.poll_transmit(now, max_bytes, out)).unwrap_or(0)
    }

    /// Returns the oldest pending event of a parked session.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Whether [`Self::poll_event`] would return an event.
    pub fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// When [`expire_parked`](Self::expire_parked) must be called next.
    pub fn poll_expiry(&self) -> Option<Instant> {
        self.parked.next()
    }

    /// Fails the parked sessions whose resume timeout or open deadline has passed.
    pub fn expire(&mut self, now: Instant) {
        while let Some((id, waiting)) = self.parked.pop_due(now) {
            let opening = waiting.entry.phase.open_deadline().is_some_and(|deadline| deadline <= now);
            let detail = if opening {
                "timed out opening the session while waiting for the tunnel to reconnect".to_owned()
            } else {
                format!(
                    "the tunnel did not reconnect within {}",
                    warren_core::text::duration(self.config.resume_timeout)
                )
            };
            self.give_up(id, waiting, ResetReason::TunnelLost, &detail, now);
        }
    }

    /// Closes all tunnels and resets all sessions, because the peer process has been replaced.
    pub fn peer_gone(&mut self, now: Instant) {
        let detail = "the peer process restarted";
        let keys: Vec<_> = self.tunnels.keys().copied().collect();
        for key in keys {
            self.act(key, now, |tunnel| tunnel.close(CloseReason::Fenced, detail));
            self.touched.push(key);
        }
        self.give_up_waiting(ResetReason::PeerRestarted, detail, now);
    }

    /// Resets all parked sessions and returns their number. Use this when no new tunnel is expected.
    pub fn give_up_waiting(&mut self, reason: ResetReason, detail: &str, now: Instant) -> usize {
        let ids = self.parked.ids();
        for id in &ids {
            if let Some(waiting) = self.parked.remove(*id) {
                self.give_up(*id, waiting, reason, detail, now);
            }
        }
        ids.len()
    }

    /// Whether the bundle has neither tunnels nor sessions.
    pub fn is_empty(&self) -> bool {
        self.tunnels.is_empty() && self.parked.is_empty()
    }

    /// The number of sessions that are waiting for a tunnel.
    pub fn parked(&self) -> usize {
        self.parked.len()
    }

    /// The number of sessions that are on a tunnel and not released by the application.
    #[cfg(test)]
    pub(super) fn homes(&self) -> usize {
        self.homes.len()
    }
}
