//! Limits the retries of a group, so that a group in trouble does not get twice the load.

use std::time::Instant;

/// The cost of a retry; each first try earns 1. Whole numbers keep the sums exact.
const COST: f64 = 5.0;
/// Earned per second in any case: ten retries.
const FLOOR_PER_SECOND: f64 = 10.0 * COST;
/// Ten seconds of the floor. The floor alone fills the budget no further.
const BALANCE_START: f64 = 10.0 * FLOOR_PER_SECOND;
/// First tries earn up to a thousand more retries.
const BALANCE_MAX: f64 = BALANCE_START + 1_000.0 * COST;

/// First tries earn retries: one for every five tries, and at least ten a second.
#[derive(Debug)]
pub struct RetryBudget {
    balance: f64,
    filled: Instant,
}

impl RetryBudget {
    pub fn new(now: Instant) -> Self {
        Self { balance: BALANCE_START, filled: now }
    }

    /// Counts a session that is tried for the first time.
    pub fn first_try(&mut self) {
        self.balance = (self.balance + 1.0).min(BALANCE_MAX);
    }

    /// Takes one retry, if the budget has one.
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
