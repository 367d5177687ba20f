//! What a gateway does about its access to the store. Performs no I/O.
//!
//! ```text
//!              feed is stale                a peer has the store         for 10 s
//!   Current ◀────────────────▶ SharedOutage ◀──────────────────▶ Lagging ────────▶ Isolated
//!      ▲                                                                              │
//!      └───────────────────────────── feed is fresh for 3 s ──────────────────────────┘
//! ```
//! In a shared outage, access cannot change, so the gateway serves from its view. If a peer has the
//! store, this gateway would miss every change, so it drains. Nothing here depends on how the
//! gateway last stopped.
//!
//! A gateway whose clock is far from the store's misjudges certificates. It drains in the same way,
//! but only while a peer with the right time can take over.

use std::time::Duration;

use tokio::time::Instant;
use warren_core::limits::retirement::DrainPeriod;

use crate::timeouts::StoreStateTimeouts;

/// A gateway's store state. Only [`Self::next`] changes it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum StoreState {
    /// Its feed is fresh.
    #[default]
    Current,
    /// Its feed is stale, and no peer that it hears from knows better.
    SharedOutage,
    /// A peer has been better off from `since` until `confirmed`. The gateway still serves, because
    /// gateways notice the start and the end of an outage at different times.
    Lagging {
        cause: IsolationCause,
        since: Instant,
        confirmed: Instant,
    },
    /// It has been leaving callers and agents to its peers from `since` on.
    Isolated {
        cause: IsolationCause,
        since: Instant,
        /// When the sessions that are still open are reset.
        deadline: Instant,
        /// When the cause ended, if it has.
        recovered: Option<Instant>,
        is_drained: bool,
    },
}

/// What a peer has, and this gateway lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IsolationCause {
    Store,
    Clock,
}

/// What a gateway has found out since its last decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreEvidence {
    /// Its feed is fresh, and its clock is either right or no worse than those of its peers.
    Fresh,
    /// Its feed is fresh, but its clock is wrong, and a peer with the right time can take over.
    FreshWithWrongClock,
    /// Its feed is stale, and no peer has shown that it has the store.
    Stale,
    /// Its feed is stale, and a peer has shown in some way that it has the store.
    StaleBehindPeer,
}

/// Which sessions a gateway serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Isolation {
    None,
    /// Only those that are already open.
    Draining,
    Drained,
}

impl StoreState {
    /// Returns the state at `now`. Call this about once a second. Open sessions get `drain_timeout`
    /// to finish.
    #[must_use]
    pub fn next(self, evidence: StoreEvidence, now: Instant, drain_timeout: Duration) -> Self {
        let timeouts = StoreStateTimeouts::DEFAULT;
        let (disadvantage, settled) = match evidence {
            StoreEvidence::Fresh => (None, Self::Current),
            StoreEvidence::FreshWithWrongClock => (Some(IsolationCause::Clock), Self::Current),
            StoreEvidence::Stale => (None, Self::SharedOutage),
            StoreEvidence::StaleBehindPeer => (Some(IsolationCause::Store), Self::SharedOutage),
        };

        match (self, disadvantage) {
            (Self::Current | Self::SharedOutage, None) => settled,
            (Self::Current | Self::SharedOutage, Some(cause)) => Self::Lagging {
                cause,
                since: now,
                confirmed: now,
            },

            (Self::Lagging { since, .. }, Some(cause))
                if now - since >= timeouts.isolation_delay =>
            {
                Self::isolated(cause, now, None, now, drain_timeout)
            }
            (Self::Lagging { since, .. }, Some(cause)) => Self::Lagging {
                cause,
                since,
                confirmed: now,
            },
            // One answer that is lost or late must not restart the delay.
            (Self::Lagging { confirmed, .. }, None)
                if evidence == StoreEvidence::Stale && now - confirmed <= timeouts.evidence_gap =>
            {
                self
            }
            (Self::Lagging { .. }, None) => settled,

            (Self::Isolated { since, .. }, Some(cause)) => {
                Self::isolated(cause, since, None, now, drain_timeout)
            }
            // The peer may be gone too by now, but this gateway still lacks what that one changed.
            (
                Self::Isolated {
                    cause: IsolationCause::Store,
                    since,
                    ..
                },
                None,
            ) if evidence == StoreEvidence::Stale => {
                Self::isolated(IsolationCause::Store, since, None, now, drain_timeout)
            }
            (
                Self::Isolated {
                    recovered: Some(at),
                    ..
                },
                None,
            ) if now - at >= timeouts.catch_up_time => settled,
            (
                Self::Isolated {
                    cause,
                    since,
                    recovered,
                    ..
                },
                None,
            ) => Self::isolated(
                cause,
                since,
                Some(recovered.unwrap_or(now)),
                now,
                drain_timeout,
            ),
        }
    }

    /// Returns the state at `now` of an isolation that began at `since`.
    fn isolated(
        cause: IsolationCause,
        since: Instant,
        recovered: Option<Instant>,
        now: Instant,
        drain_timeout: Duration,
    ) -> Self {
        Self::Isolated {
            cause,
            since,
            deadline: since + drain_timeout,
            recovered,
            is_drained: now - since >= drain_timeout,
        }
    }

    pub const fn isolation(self) -> Isolation {
        match self {
            Self::Current | Self::SharedOutage | Self::Lagging { .. } => Isolation::None,
            Self::Isolated {
                is_drained: false, ..
            } => Isolation::Draining,
            Self::Isolated {
                is_drained: true, ..
            } => Isolation::Drained,
        }
    }

    /// Returns the drain of an isolated gateway.
    pub fn drain(self) -> Option<DrainPeriod> {
        let Self::Isolated {
            since, deadline, ..
        } = self
        else {
            return None;
        };
        Some(DrainPeriod {
            started: since.into_std(),
            deadline: deadline.into_std(),
        })
    }

    /// Returns why load balancers should avoid the gateway, if they should. That begins before its
    /// drain, so that they send no caller that would be refused.
    pub fn unready_cause(self) -> Option<IsolationCause> {
        match self {
            Self::Current | Self::SharedOutage => None,
            Self::Lagging {
                cause,
                since,
                confirmed,
            } => (confirmed - since >= StoreStateTimeouts::DEFAULT.unready_delay).then_some(cause),
            Self::Isolated { cause, .. } => Some(cause),
        }
    }

    /// Returns whether the view is known to lack changes.
    pub(crate) const fn has_missed_changes(self) -> bool {
        matches!(
            self,
            Self::Isolated {
                cause: IsolationCause::Store,
                recovered: None,
                ..
            }
        )
    }
}

#[cfg(test)]
mod tests {
    use super::{StoreEvidence::*, *};

    const DRAIN_TIMEOUT: Duration = Duration::from_secs(4);

    /// Returns the state after each second.
    fn run(periods: &[(StoreEvidence, usize)]) -> Vec<StoreState> {
        let mut now = Instant::now();
        let mut state = StoreState::Current;
        let mut states = Vec::new();
        for &(evidence, seconds) in periods {
            for _ in 0..seconds {
                state = state.next(evidence, now, DRAIN_TIMEOUT);
                states.push(state);
                now += Duration::from_secs(1);
            }
        }
        states
    }

    fn isolated_seconds(periods: &[(StoreEvidence, usize)]) -> Vec<usize> {
        let states = run(periods).into_iter().enumerate();
        let isolated = states.filter(|(_, state)| state.isolation() != Isolation::None);
        isolated.map(|(second, _)| second).collect()
    }

    #[test]
    fn shared_outage_that_begins_and_ends_unevenly_isolates_nobody() {
        let periods = [
            (StaleBehindPeer, 9),
            (Stale, 60),
            (StaleBehindPeer, 9),
            (Fresh, 1),
        ];
        assert!(isolated_seconds(&periods).is_empty());
        assert_eq!(run(&periods)[30], StoreState::SharedOutage);
    }

    #[test]
    fn isolation_outlasts_missed_answers_and_ends_only_with_the_store() {
        let periods = [
            (StaleBehindPeer, 4),
            (Stale, 2),
            (StaleBehindPeer, 6),
            (Stale, 8),
            (Fresh, 5),
        ];
        assert_eq!(isolated_seconds(&periods), Vec::from_iter(10..=22));
    }

    #[test]
    fn gateway_is_unready_before_it_drains_and_drains_before_it_resets() {
        let states = run(&[(StaleBehindPeer, 15)]);
        assert_eq!(states[4].unready_cause(), None);
        assert_eq!(states[5].unready_cause(), Some(IsolationCause::Store));
        assert_eq!(states[9].isolation(), Isolation::None);
        assert_eq!(states[13].isolation(), Isolation::Draining);
        assert_eq!(states[14].isolation(), Isolation::Drained);
        assert!(states[10].has_missed_changes() && !states[9].has_missed_changes());
    }

    #[test]
    fn drain_for_a_wrong_clock_ends_when_no_peer_can_take_over() {
        for later in [Fresh, Stale] {
            let periods = [(FreshWithWrongClock, 12), (later, 6)];
            assert_eq!(isolated_seconds(&periods), Vec::from_iter(10..=14));
            assert!(
                !run(&periods)
                    .into_iter()
                    .any(StoreState::has_missed_changes)
            );
        }
    }

    #[test]
    fn isolated_gateway_drains_for_the_drain_timeout() {
        let states = run(&[(StaleBehindPeer, 60)]);
        assert!(states[0].drain().is_none());

        let drain = states[59].drain().unwrap();
        assert_eq!(drain.deadline - drain.started, DRAIN_TIMEOUT);
    }
}
