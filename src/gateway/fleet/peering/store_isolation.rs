//! Decides what a gateway does when it cannot read a shared store.
//!
//! ```text
//! its view   a peer's view   state           what it does
//! fresh                      current         everything
//! stale      stale           shared outage   serves from its view, since access cannot change
//! stale      fresh           isolated        drains, since it would miss every change
//! ```
//! A gateway whose clock is far from the store's misjudges certificates. It drains in the same way,
//! but only while a peer with the right time can take over.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use futures_util::future::join_all;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use warren_api::v1;
use warren_core::condition::ConditionKind;
use warren_net::conditions::ProcessConditions;
use warren_store::{Store, clock};

use super::{PeerGateway, PeerGateways, client::is_any_ready};
use crate::timeouts::StoreIsolationTimeouts;

pub const ISOLATION_DETAIL: &str =
    "this gateway is out of sync with its store; connect to another gateway";
/// A view is fresh for this long after a read has begun.
const MAX_VIEW_AGE: Duration = Duration::from_secs(2);

/// Which sessions a gateway serves.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Isolation {
    #[default]
    None,
    /// Only those that are already open.
    Draining,
    Drained,
}

/// Who can read the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreReader {
    ThisGateway,
    OnlyPeer,
    Nobody,
}

/// Decides whether a gateway is isolated. Performs no I/O.
#[derive(Debug, Default)]
pub struct IsolationRule {
    /// When a peer was first and last seen ahead of this gateway.
    behind: Option<(Instant, Instant)>,
    current_since: Option<Instant>,
    isolated_at: Option<Instant>,
    timeouts: StoreIsolationTimeouts,
}

impl IsolationRule {
    /// Returns for how long the gateway has been isolated, if it is.
    pub fn update(&mut self, reader: StoreReader, now: Instant) -> Option<Duration> {
        self.current_since =
            (reader == StoreReader::ThisGateway).then(|| self.current_since.unwrap_or(now));
        self.behind
            .take_if(|(_, last)| now - *last > self.timeouts.isolation_delay / 2);
        match reader {
            StoreReader::ThisGateway => self.behind = None,
            StoreReader::OnlyPeer => {
                let first = self.behind.map_or(now, |(first, _)| first);
                self.behind = Some((first, now));
                if now - first >= self.timeouts.isolation_delay {
                    self.isolated_at.get_or_insert(now);
                }
            }
            // An isolated gateway still lacks what has changed meanwhile.
            StoreReader::Nobody => {}
        }
        if self
            .current_since
            .is_some_and(|since| now - since >= self.timeouts.catch_up_time)
        {
            self.isolated_at = None;
        }
        self.isolated_at.map(|at| now - at)
    }

    fn is_unready(&self) -> bool {
        self.isolated_at.is_some()
            || self
                .behind
                .is_some_and(|(first, last)| last - first >= self.timeouts.unready_delay)
    }
}

impl PeerGateways {
    /// Drains this gateway for as long as it is isolated. Never returns.
    pub async fn drain_while_isolated(
        self,
        store: Store,
        conditions: ProcessConditions,
        drain_timeout: Duration,
    ) {
        let mut rule = IsolationRule::default();
        // Whether a peer has had the store since this gateway last did.
        let mut is_behind = false;
        loop {
            sleep(self.inner.timeouts.isolation_check_interval).await;
            let is_current = has_store(&store);
            let mut reader = self.find_store_reader(is_current).await;
            is_behind = !is_current && (is_behind || reader == StoreReader::OnlyPeer);
            if reader == StoreReader::Nobody && !is_behind {
                // It has missed nothing, so a drain that its clock has caused ends.
                reader = StoreReader::ThisGateway;
            }
            let isolation = match rule.update(reader, Instant::now()) {
                None => Isolation::None,
                Some(time) if time < drain_timeout => Isolation::Draining,
                Some(_) => Isolation::Drained,
            };
            if isolation != *self.inner.isolation.borrow() {
                self.inner.isolation.send_replace(isolation);
            }
            let is_only_skewed = !is_behind && clock::is_skewed();
            store.set_copy_outdated(self.is_isolated() && is_behind);
            let (store_detail, clock_detail) = match (rule.is_unready(), is_only_skewed) {
                (false, _) => (None, None),
                (true, false) => (Some("another gateway can read it"), None),
                (true, true) => (None, Some("another gateway has the store's time")),
            };
            conditions.set(ConditionKind::StoreIsolated, store_detail);
            conditions.set(ConditionKind::ClockIsolated, clock_detail);
        }
    }

    async fn find_store_reader(&self, is_current: bool) -> StoreReader {
        let has_current_successor = self.inner.has_current_successor.swap(false, Relaxed);
        if !is_current {
            let is_peer_current = has_current_successor
                || is_any_ready(&self.reachable(), |peer| peer.has_store).await;
            return match is_peer_current {
                true => StoreReader::OnlyPeer,
                false => StoreReader::Nobody,
            };
        }
        let predecessors = self.predecessors();
        join_all(
            predecessors
                .iter()
                .map(PeerGateway::report_successor_current),
        )
        .await;
        match clock::is_skewed() && is_any_ready(&self.available(), can_replace_skewed).await {
            true => StoreReader::OnlyPeer,
            false => StoreReader::ThisGateway,
        }
    }

    /// Records that this process's successor can read the store.
    pub(crate) fn record_current_successor(&self) {
        self.inner.has_current_successor.store(true, Relaxed);
    }

    pub fn is_isolated(&self) -> bool {
        *self.inner.isolation.borrow() != Isolation::None
    }

    pub fn watch_isolation(&self) -> watch::Receiver<Isolation> {
        self.inner.isolation.subscribe()
    }

    /// Waits until this gateway is isolated, which may be never.
    pub async fn isolated(&self) {
        // This cannot fail, because `self` holds the sender.
        let _ = self
            .watch_isolation()
            .wait_for(|state| *state != Isolation::None)
            .await;
    }
}

/// Whether a peer can take over from a gateway whose clock is wrong.
fn can_replace_skewed(peer: v1::GetReadinessResponse) -> bool {
    peer.has_store && peer.has_store_time && peer.can_take_over
}

pub(crate) fn has_store(store: &Store) -> bool {
    !store.view().is_older_than(MAX_VIEW_AGE) && !store.changes().is_from_standby()
}

#[cfg(test)]
mod tests {
    use super::{StoreReader::*, *};

    /// Returns the seconds in which the gateway is isolated.
    fn isolated_seconds(periods: &[(StoreReader, usize)]) -> Vec<u64> {
        let start = Instant::now();
        let mut rule = IsolationRule::default();
        let readers = periods
            .iter()
            .flat_map(|(reader, seconds)| std::iter::repeat_n(*reader, *seconds));
        let isolated = readers.zip(0..).filter_map(|(reader, second)| {
            rule.update(reader, start + Duration::from_secs(second))
                .map(|_| second)
        });
        isolated.collect()
    }

    #[test]
    fn shared_outage_that_begins_and_ends_unevenly_isolates_nobody() {
        assert!(
            isolated_seconds(&[(OnlyPeer, 9), (Nobody, 60), (OnlyPeer, 9), (ThisGateway, 1)])
                .is_empty()
        );
    }

    #[test]
    fn isolation_outlasts_missed_answers_and_ends_only_with_the_store() {
        let periods = [
            (OnlyPeer, 4),
            (Nobody, 2),
            (OnlyPeer, 6),
            (Nobody, 8),
            (ThisGateway, 5),
        ];
        assert_eq!(isolated_seconds(&periods), Vec::from_iter(10..=22));
    }
}
