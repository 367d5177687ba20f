//! Decides when a peer may be dialed again. Performs no I/O and does not read the clock.
//!
//! Peer addresses come from untrusted parties. An address at which the peer has authenticated is
//! dialed on demand, so that a restarted peer is found immediately. Any other address is subject to
//! exponential backoff.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use warren_core::{id::AgentId, limits::backoff::Backoff};

/// Maximum number of tracked peers. At the limit, peers that never authenticated are evicted.
const MAX_TRACKED_PEERS: usize = 1_024;

/// The dial history of each peer.
#[derive(Debug, Default)]
pub(super) struct PeerBackoffs(BTreeMap<AgentId, PeerDialState>);

#[derive(Debug)]
struct PeerDialState {
    verified_address: Option<String>,
    backoff: Backoff,
    next_dial_at: Option<Instant>,
    last_error: String,
    /// The address for which an egress policy denial was last logged.
    logged_denial: Option<String>,
}

impl PeerBackoffs {
    /// Returns the error of the last attempt if it is too early for another one.
    pub(super) fn recent_failure(
        &self,
        member: AgentId,
        address: &str,
        now: Instant,
    ) -> Option<String> {
        let state = self.0.get(&member)?;
        let may_dial = state.verified_address.as_deref() == Some(address)
            || state.next_dial_at.is_none_or(|next| next <= now);
        (!may_dial).then(|| state.last_error.clone())
    }

    pub(super) fn record_success(&mut self, member: AgentId, address: &str) {
        let state = self.peer_state(member);
        state.verified_address = Some(address.to_owned());
        state.next_dial_at = None;
        state.logged_denial = None;
        // The backoff is not reset, because the peer could claim another address immediately.
        state.backoff.record_uptime(Duration::ZERO);
    }

    pub(super) fn record_failure(
        &mut self,
        member: AgentId,
        address: &str,
        error: &str,
        now: Instant,
    ) {
        let state = self.peer_state(member);
        // This address is dialed on demand, so its failures would postpone a new address
        // indefinitely.
        if state.verified_address.as_deref() == Some(address) {
            return;
        }
        error.clone_into(&mut state.last_error);
        state.next_dial_at = Some(now + state.backoff.next_delay(u64::MAX));
    }

    /// Records that the egress policy denied `address`. Returns `true` if this should be logged,
    /// which is once per address.
    pub(super) fn record_denial_if_new(&mut self, member: AgentId, address: &str) -> bool {
        let logged = &mut self.peer_state(member).logged_denial;
        let is_new = logged.as_deref() != Some(address);
        if is_new {
            *logged = Some(address.to_owned());
        }
        is_new
    }

    fn peer_state(&mut self, member: AgentId) -> &mut PeerDialState {
        if self.0.len() >= MAX_TRACKED_PEERS && !self.0.contains_key(&member) {
            self.0.retain(|_, state| state.verified_address.is_some());
        }
        self.0.entry(member).or_insert_with(|| PeerDialState {
            verified_address: None,
            backoff: Backoff::FAST,
            next_dial_at: None,
            last_error: String::new(),
            logged_denial: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the dials in 30 s if the peer is called every 100 ms and never responds.
    fn count_dials(backoffs: &mut PeerBackoffs, member: AgentId, address: &str) -> usize {
        let start = Instant::now();
        let calls = (0..300).map(|call| start + Duration::from_millis(100) * call);
        let dialed = calls.filter(|now| {
            let is_allowed = backoffs.recent_failure(member, address, *now).is_none();
            if is_allowed {
                backoffs.record_failure(member, address, "refused", *now);
            }
            is_allowed
        });
        dialed.count()
    }

    #[test]
    fn unverified_address_is_dialed_with_backoff() {
        let mut backoffs = PeerBackoffs::default();
        let member = AgentId::from_random(1);
        assert!(count_dials(&mut backoffs, member, "10.0.0.1:22") <= 20);
        backoffs.record_success(member, "10.0.0.1:7400");
        assert_eq!(
            count_dials(&mut backoffs, member, "10.0.0.1:7400"),
            300,
            "an authenticated address has no backoff"
        );
        assert!(
            count_dials(&mut backoffs, member, "10.0.0.2:22") <= 20,
            "a new address is subject to backoff"
        );
    }

    #[test]
    fn failures_at_the_previous_address_do_not_block_a_new_one() {
        let mut backoffs = PeerBackoffs::default();
        let member = AgentId::from_random(1);
        let now = Instant::now();
        backoffs.record_success(member, "10.0.0.1:7400");
        backoffs.record_failure(member, "10.0.0.1:7400", "refused", now);
        assert_eq!(backoffs.recent_failure(member, "10.0.0.2:7400", now), None);
    }

    #[test]
    fn denied_peer_is_logged_once_per_address() {
        let mut backoffs = PeerBackoffs::default();
        let member = AgentId::from_random(1);
        let mut should_log = |address| backoffs.record_denial_if_new(member, address);
        assert_eq!(
            [should_log("a:1"), should_log("a:1"), should_log("b:1")],
            [true, false, true]
        );
    }
}
