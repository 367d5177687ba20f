//! A model of a gateway's listener: a handshake queue in front of a few cores.

use std::collections::VecDeque;

use super::Us;

/// The gateway's CPU time for a new tunnel, from the connection to its first snapshot.
/// `e2e thundering_herd` measures it: the gateway's CPU time divided by the number of tunnels.
pub(super) const HANDSHAKE_COST: Us = 1_100;
/// The most handshakes at once (half of `limits.unauthenticated_connections`); beyond it, the
/// oldest is dropped.
const MAX_PENDING_HANDSHAKES: usize = 4_096;

/// An agent's attempt to connect a tunnel.
#[derive(Debug, Clone, Copy)]
pub(super) struct Dial {
    pub(super) agent: usize,
    pub(super) slot: usize,
    pub(super) epoch: u64,
    pub(super) at: Us,
}

#[derive(Debug)]
pub(super) enum AcceptOutcome {
    /// The gateway does not listen.
    Refused,
    Started {
        done: Us,
    },
    Queued {
        evicted_dial: Option<Dial>,
    },
}

pub(super) struct SimListener {
    listens_from: Us,
    free_cores: usize,
    waiting: VecDeque<Dial>,
    pub(super) wasted: u64,
    pub(super) evicted: u64,
}

impl SimListener {
    pub(super) fn new(cores: usize, listens_from: Us) -> Self {
        Self {
            listens_from,
            free_cores: cores,
            waiting: VecDeque::new(),
            wasted: 0,
            evicted: 0,
        }
    }

    pub(super) fn accept(&mut self, dial: Dial) -> AcceptOutcome {
        if dial.at < self.listens_from {
            return AcceptOutcome::Refused;
        }
        if self.free_cores > 0 {
            self.free_cores -= 1;
            return AcceptOutcome::Started {
                done: dial.at + HANDSHAKE_COST,
            };
        }
        self.waiting.push_back(dial);
        let evicted_dial = if self.waiting.len() > MAX_PENDING_HANDSHAKES {
            self.waiting.pop_front()
        } else {
            None
        };
        self.evicted += u64::from(evicted_dial.is_some());
        AcceptOutcome::Queued { evicted_dial }
    }

    /// Completes a handshake, and returns the next one with its completion time. A handshake costs
    /// CPU time even if its agent has already given up.
    pub(super) fn finish_handshake(&mut self, now: Us, until: Us) -> Option<(Us, Dial)> {
        self.wasted += u64::from(now >= until);
        let next = self.waiting.pop_front();
        if next.is_none() {
            self.free_cores += 1;
        }
        next.map(|dial| (now + HANDSHAKE_COST, dial))
    }
}
