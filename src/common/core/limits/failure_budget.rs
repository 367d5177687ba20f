//! Decides when a credential that has failed at a server may be tried again.
//!
//! A group may fail three times an hour. Each agent needs one of those attempts, because a server
//! can accept one host and reject another. An attempt that is left over pays for an early retry.
//!
//! Suspensions for failed handshakes double without a limit: MySQL forgets such failures only after
//! a success, so any fixed rate would reach its threshold.

use std::time::{Duration, Instant};

use crate::group::{state::HealthState, timing::Timing, view::GroupView};

/// Below the strictest common lockout policy, which is five failures.
const FAILURES_PER_HOUR: usize = 3;
/// The suspension after the second consecutive failure that may not happen again.
const SHORT_SUSPENSION: Duration = Duration::from_secs(5);
/// Keeps a deadline from overflowing.
const MAX_DOUBLINGS: u32 = 16;

/// A failed attempt that the server may count against the account or the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptFailure {
    /// The server has rejected the credential.
    Rejected,
    /// Like [`Self::Rejected`], by the proxy on which the whole site depends.
    RejectedByProxy,
    /// This side has ended the handshake, and will do so until somebody intervenes.
    Incompatible,
    /// The attempt broke off, timed out or failed for a reason of its own, which may not happen again.
    Abandoned,
}

/// An agent's place among the agents that share its credentials.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BudgetShare {
    /// Whether no live agent has a lower ID.
    pub is_first: bool,
    pub live_agents: usize,
}

impl BudgetShare {
    /// Returns the share of the agent that has `view`, or `None` if it has not joined yet.
    pub fn of(view: &GroupView) -> Option<Self> {
        view.state.members.get(&view.me)?;
        let live_peers = view
            .state
            .members
            .keys()
            .filter(|id| **id != view.me)
            .filter(|id| view.state.members[id].health.status != HealthState::Down);
        Some(Self {
            is_first: live_peers.clone().all(|id| *id > view.me),
            live_agents: 1 + live_peers.count(),
        })
    }
}

/// The results of one credential at one server.
#[derive(Debug, Clone, Copy, Default)]
pub struct FailureBudget {
    accepted_at: Option<Instant>,
    rejections: u32,
    doubts: u32,
    /// The start and the length of the latest suspension since the last success.
    suspension: Option<(Instant, Duration)>,
}

impl FailureBudget {
    /// Returns the whole length of the suspension that is in effect, if any.
    pub fn suspension(&self, now: Instant) -> Option<Duration> {
        let (start, length) = self.suspension?;
        (now < start + length).then_some(length)
    }

    /// Returns when the latest attempt succeeded, or `None` if it did not.
    pub fn working_at(&self) -> Option<Instant> {
        self.accepted_at.filter(|_| self.suspension.is_none())
    }

    /// Returns whether any attempt has ever succeeded.
    pub const fn has_worked(&self) -> bool {
        self.accepted_at.is_some()
    }

    pub fn record_success(&mut self, now: Instant) {
        *self = Self {
            accepted_at: Some(now),
            ..Self::default()
        };
    }

    /// Returns the length of the suspension that is now in effect. `share` is `None` outside a group.
    pub fn record_failure(
        &mut self,
        failure: AttemptFailure,
        share: Option<BudgetShare>,
        now: Instant,
    ) -> Duration {
        // Attempts that were already in progress say nothing new.
        if let Some(length) = self.suspension(now) {
            return length;
        }
        let timing = Timing::current();
        let long = timing.login_suspension;
        let (count, first, base) = match failure {
            AttemptFailure::Abandoned => (&mut self.doubts, Duration::ZERO, SHORT_SUSPENSION),
            // A server also rejects a correct password while its own directory is down.
            _ if self.may_retry_early(failure, share) => {
                (&mut self.rejections, timing.login_recheck_delay, long)
            }
            _ => (&mut self.rejections, long, long * 2),
        };
        let mut length = match count.checked_sub(1) {
            None => first,
            Some(doublings) => base * 2_u32.pow(doublings.min(MAX_DOUBLINGS)),
        };
        if matches!(
            failure,
            AttemptFailure::Rejected | AttemptFailure::RejectedByProxy
        ) {
            length = length.min(long);
        }
        *count += 1;
        self.suspension = Some((now, length));
        length
    }

    fn may_retry_early(&self, failure: AttemptFailure, share: Option<BudgetShare>) -> bool {
        let has_worked = self.has_worked();
        let Some(share) = share else {
            return has_worked;
        };
        // Nobody can repair a site from the cloud while it is offline, which is worth a fourth failure.
        let is_cut_off = has_worked && failure == AttemptFailure::RejectedByProxy;
        share.is_first && (share.live_agents < FAILURES_PER_HOUR || is_cut_off)
    }
}

#[cfg(test)]
mod tests {
    use super::{AttemptFailure::*, *};

    /// Returns the minutes at which a client that always fails is admitted, two attempts at a time.
    fn attempts(
        has_worked: bool,
        failure: AttemptFailure,
        share: Option<BudgetShare>,
        minutes: u64,
    ) -> Vec<u64> {
        let start = Instant::now();
        let mut budget = FailureBudget::default();
        if has_worked {
            budget.record_failure(Rejected, share, start);
            budget.record_success(start);
        }
        let mut admitted = Vec::new();
        for minute in 0..minutes {
            let now = start + Duration::from_mins(minute);
            if budget.suspension(now).is_none() {
                admitted.push(minute);
                budget.record_failure(failure, share, now);
                budget.record_failure(failure, share, now);
            }
        }
        admitted
    }

    #[test]
    fn only_a_credential_that_has_worked_is_retried_within_an_hour() {
        assert_eq!(attempts(false, Rejected, None, 200), [0, 60, 120, 180]);
        assert_eq!(attempts(true, Rejected, None, 200), [0, 3, 63, 123, 183]);
    }

    #[test]
    fn agents_share_the_failures_of_an_hour() {
        let by_group_size = |has_worked, failure| {
            [1, 2, 3].map(|live_agents| {
                let shares = (0..live_agents).map(|rank| BudgetShare {
                    is_first: rank == 0,
                    live_agents,
                });
                shares
                    .flat_map(|share| attempts(has_worked, failure, Some(share), 60))
                    .count()
            })
        };
        assert_eq!(by_group_size(false, Rejected), [2, 3, 3]);
        assert_eq!(by_group_size(true, Rejected), [2, 3, 3]);
        assert_eq!(by_group_size(false, RejectedByProxy), [2, 3, 3]);
        assert_eq!(by_group_size(true, RejectedByProxy), [2, 3, 4]);
    }

    #[test]
    fn three_agents_on_one_host_stay_below_the_limit_of_mysql_for_a_month() {
        for failure in [Incompatible, Abandoned] {
            assert!(3 * attempts(true, failure, None, 31 * 24 * 60).len() < 100);
        }
    }
}
