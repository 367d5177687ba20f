//! A retry budget, which keeps retries from doubling the load on a failing group.

use std::time::Instant;

/// The cost of one retry. A first attempt deposits 1. Whole numbers keep the sums exact.
const COST: f64 = 5.0;
/// The refill rate regardless of traffic: ten retries per second.
const FLOOR_PER_SECOND: f64 = 10.0 * COST;
/// Ten seconds of the minimum refill, which is also the most that the refill alone accumulates.
const BALANCE_START: f64 = 10.0 * FLOOR_PER_SECOND;
/// First attempts can accumulate up to 1,000 additional retries.
const BALANCE_MAX: f64 = BALANCE_START + 1_000.0 * COST;

/// Allows one retry for every five first attempts, and at least ten retries per second.
#[derive(Debug)]
pub struct RetryBudget {
    balance: f64,
    filled: Instant,
}

impl RetryBudget {
    pub fn new(now: Instant) -> Self {
        Self { balance: BALANCE_START, filled: now }
    }

    /// Credits the budget for a session's first attempt.
    pub fn first_try(&mut self) {
        self.balance = (self.balance + 1.0).min(BALANCE_MAX);
    }

    /// Spends one retry. Returns `false` if the budget is exhausted.
    pub fn take(&mut self, now: Instant) -> bool {
        let floor = now.saturating_duration_since(self.filled).as_secs_f64() * FLOOR_PER_SECOND;
        self.filled = now;
        if self.balance < BALANCE_START {
            self.balance = (self.balance + floor).min(BALANCE_START);
        }
        let affordable = self.balance >= COST;
        if affordable {
            self.balance -= COST;
        }
        affordable
    }
}
