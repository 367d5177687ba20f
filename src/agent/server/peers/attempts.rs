//! Decides when a peer may be dialed again. Performs no I/O and does not read the clock.
//!
//! Peer addresses come from untrusted parties. An address at which the peer has authenticated is dialed on
//! demand, so that a restarted peer is found immediately. Any other address is subject to exponential
//! backoff.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use warren_core::{backoff::Backoff, id::AgentId};

const FIRST_WAIT: Duration = Duration::from_millis(250);
const LONGEST_WAIT: Duration = Duration::from_secs(2);
/// Maximum number of tracked peers. At the limit, peers that never authenticated are evicted.
const MEMBERS_MAX: usize = 1_024;

/// The dial history of each peer.
#[derive(Debug, Default)]
pub(super) struct Attempts(BTreeMap<AgentId, Known>);

#[derive(Debug)]
struct Known {
    proved_at: Option<String>,
    backoff: Backoff,
    next: Option<Instant>,
    /// The address for which an egress policy denial was last logged.
    told_denied: Option<String>,
}

impl Attempts {
    pub(super) fn may_dial(&self, member: AgentId, address: &str, now: Instant) -> bool {
        self.0.get(&member).is_none_or(|known| {
            known.proved_at.as_deref() == Some(address) || known.next.is_none_or(|next| next <= now)
        })
    }

    pub(super) fn connected(&mut self, member: AgentId, address: &str) {
        let known = self.known(member);
        known.proved_at = Some(address.to_owned());
        (known.next, known.told_denied) = (None, None);
        // The backoff is not reset, because the peer could claim another address immediately.
        known.backoff.connected_for(Duration::ZERO);
    }

    pub(super) fn failed(&mut self, member: AgentId, now: Instant) {
        let known = self.known(member);
        known.next = Some(now + known.backoff.next_wait(u64::MAX));
    }

    /// Records that the egress policy denied `address`. Returns `true` if this should be logged, which is
    /// once per address.
    pub(super) fn denied(&mut self, member: AgentId, address: &str) -> bool {
        let told = &mut self.known(member).told_denied;
        let is_news = told.as_deref() != Some(address);
        if is_news {
            *told = Some(address.to_owned());
        }
        is_news
    }

    fn known(&mut self, member: AgentId) -> &mut Known {
        if self.0.len() >= MEMBERS_MAX && !self.0.contains_key(&member) {
            self.0.retain(|_, known| known.proved_at.is_some());
        }
        self.0.entry(member).or_insert_with(|| Known {
            proved_at: None,
            backoff: Backoff::new(FIRST_WAIT, LONGEST_WAIT, Duration::MAX),
            next: None,
            told_denied: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the dials in 30 s if the peer is called every 100 ms and never responds.
    fn dials(attempts: &mut Attempts, member: AgentId, address: &str) -> usize {
        let begun = Instant::now();
        let calls = (0..300).map(|call| begun + Duration::from_millis(100) * call);
        let dialled = calls.filter(|now| {
            let may = attempts.may_dial(member, address, *now);
            if may {
                attempts.failed(member, *now);
            }
            may
        });
        dialled.count()
    }

    #[test]
    fn an_address_that_nobody_proved_is_dialled_less_and_less_often() {
        let (mut attempts, member) = (Attempts::default(), AgentId::from_random(1));
        assert!(dials(&mut attempts, member, "10.0.0.1:22") <= 20);
        attempts.connected(member, "10.0.0.1:7400");
        assert_eq!(
            dials(&mut attempts, member, "10.0.0.1:7400"),
            300,
            "an authenticated address has no backoff"
        );
        assert!(dials(&mut attempts, member, "10.0.0.2:22") <= 20, "a new address is subject to backoff");
    }

    #[test]
    fn a_denial_is_news_once_for_each_address() {
        let (mut attempts, member) = (Attempts::default(), AgentId::from_random(1));
        let mut news = |address| attempts.denied(member, address);
        assert_eq!([news("a:1"), news("a:1"), news("b:1")], [true, false, true]);
    }
}
