//! Helpers for the handwritten scenarios.

use super::{
    network::{AGENT, GATEWAY, ObservedEvent, SIDES, SimNetwork},
    session_record::pattern,
};
use crate::{
    frame::{OpenRequest, ResetReason},
    machine::{Config, RecvOutcome, TunnelEvent},
};

/// Payload sizes, in bytes.
pub(super) const REQUEST_LEN: usize = 40;
pub(super) const RESPONSE_LEN: usize = 60;

/// Two processes with default settings and no tunnels.
pub(super) fn default_network() -> SimNetwork {
    SimNetwork::deterministic(Config::default(), Config::default())
}

impl SimNetwork {
    /// Events on one side since the last call.
    pub(super) fn take_events(&mut self, side: usize) -> Vec<TunnelEvent> {
        let all = std::mem::take(&mut self.events);
        let (ours, theirs): (Vec<ObservedEvent>, Vec<ObservedEvent>) =
            all.into_iter().partition(|observed| observed.side == side);
        self.events = theirs.into();
        ours.into_iter().map(|observed| observed.event).collect()
    }

    pub(super) fn take_resets(&mut self, side: usize) -> Vec<ResetReason> {
        let events = self.take_events(side).into_iter();
        let reset = |event| {
            if let TunnelEvent::Reset { reason, .. } = event {
                Some(reason)
            } else {
                None
            }
        };
        events.filter_map(reset).collect()
    }

    pub(super) fn open(&mut self, link: usize, id: u64) {
        let key = self.key(GATEWAY, link).unwrap();
        self.hosts[GATEWAY]
            .bundle
            .open(key, id, OpenRequest::resource("r"), self.now)
            .unwrap();
    }

    /// Opens a session, accepts it, and discards the resulting events.
    pub(super) fn open_and_accept(&mut self, link: usize, id: u64) {
        self.open(link, id);
        self.run_until_idle();
        self.hosts[AGENT].bundle.accept(id);
        self.run_until_idle();
        self.events.clear();
    }

    pub(super) fn send(&mut self, side: usize, id: u64, offset: u64, len: usize) -> usize {
        self.hosts[side]
            .bundle
            .send(id, &mut pattern(id, side, offset, len))
            .unwrap()
    }

    pub(super) fn recv(&mut self, side: usize, id: u64) -> RecvOutcome {
        self.hosts[side].bundle.recv(id, usize::MAX, self.now)
    }

    pub(super) fn read(&mut self, side: usize, id: u64) -> Vec<u8> {
        let mut out = Vec::new();
        while let RecvOutcome::Bytes(bytes) = self.recv(side, id) {
            out.extend_from_slice(&bytes);
        }
        out
    }

    pub(super) fn finish(&mut self, side: usize, id: u64) {
        self.hosts[side].bundle.finish(id);
    }

    pub(super) fn release(&mut self, side: usize, id: u64) {
        self.hosts[side].bundle.release(id, self.now);
    }

    #[track_caller]
    pub(super) fn assert_no_leaks(&self) {
        for side in SIDES {
            assert!(
                self.leaked_resources(side).is_empty(),
                "side {side}: {:?}",
                self.leaked_resources(side)
            );
        }
    }
}
