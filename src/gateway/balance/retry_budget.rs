//! A retry budget, which keeps retries from doubling the load on a failing target.

use std::time::Instant;

/// The amount that one retry withdraws from the budget. Each first attempt deposits 1.
const RETRY_COST: f64 = 5.0;
/// The refill rate regardless of traffic: ten retries per second.
const MIN_REFILL_PER_SECOND: f64 = 10.0 * RETRY_COST;
/// The starting balance: 100 retries. The time-based refill stops at this amount.
const INITIAL_BALANCE: f64 = 10.0 * MIN_REFILL_PER_SECOND;
/// The highest balance: the initial balance plus 1,000 retries earned by first attempts.
const MAX_BALANCE: f64 = INITIAL_BALANCE + 1_000.0 * RETRY_COST;

/// Allows one retry for every five first attempts, and at least ten retries per second.
#[derive(Debug)]
pub(super) struct RetryBudget {
    balance: f64,
    refilled_at: Instant,
}

impl RetryBudget {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            balance: INITIAL_BALANCE,
            refilled_at: now,
        }
    }

    /// Credits the budget for a session's first attempt.
    pub(super) fn deposit(&mut self) {
        self.balance = (self.balance + 1.0).min(MAX_BALANCE);
    }

    /// Spends one retry. Returns `false` if the budget is exhausted.
    pub(super) fn try_withdraw(&mut self, now: Instant) -> bool {
        let floor = now
            .saturating_duration_since(self.refilled_at)
            .as_secs_f64()
            * MIN_REFILL_PER_SECOND;
        self.refilled_at = now;
        if self.balance < INITIAL_BALANCE {
            self.balance = (self.balance + floor).min(INITIAL_BALANCE);
        }
        let affordable = self.balance >= RETRY_COST;
        if affordable {
            self.balance -= RETRY_COST;
        }
        affordable
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Spends all that is left, and returns the number of retries.
    fn drain(budget: &mut RetryBudget, now: Instant) -> usize {
        (0..10_000).take_while(|_| budget.try_withdraw(now)).count()
    }

    #[test]
    fn time_earns_ten_retries_a_second_up_to_a_hundred() {
        let now = Instant::now();
        let mut budget = RetryBudget::new(now);
        assert_eq!(drain(&mut budget, now), 100);
        assert_eq!(drain(&mut budget, now + Duration::from_secs(2)), 20);
        assert_eq!(drain(&mut budget, now + Duration::from_secs(60)), 100);
    }

    #[test]
    fn sessions_earn_at_most_a_thousand_more() {
        let now = Instant::now();
        let mut budget = RetryBudget::new(now);
        for _ in 0..100_000 {
            budget.deposit();
        }
        assert_eq!(drain(&mut budget, now), 1_100);
    }
}
