//! A ring buffer of counters, one for each step of time.

use std::{collections::VecDeque, ops::AddAssign};

/// The length and number of a ring's steps.
#[derive(Debug, Clone, Copy)]
pub(super) struct Resolution {
    pub(super) step_s: u64,
    pub(super) steps: usize,
}

impl Resolution {
    /// Returns the number of the oldest step of a ring whose newest step contains `time_s`.
    const fn oldest_step(self, time_s: u64) -> u64 {
        (time_s / self.step_s + 1).saturating_sub(self.steps as u64)
    }
}

/// The counters of consecutive steps, which are numbered from the Unix epoch. An empty ring
/// allocates nothing.
#[derive(Debug, Default)]
pub(super) struct Ring<T> {
    /// The number of the first step in `steps`.
    first: u64,
    steps: VecDeque<T>,
}

impl<T: Copy + Default + AddAssign> Ring<T> {
    /// Adds `counts` to the step that contains `time_s`, which must not be earlier than in any
    /// previous call.
    pub(super) fn add(&mut self, resolution: Resolution, time_s: u64, counts: T) {
        let step = time_s / resolution.step_s;
        if !self.expire(resolution, time_s) {
            // Growing by doubling would waste up to half of the memory.
            *self = Self {
                first: step,
                steps: VecDeque::with_capacity(resolution.steps),
            };
        }
        self.steps
            .resize(step.saturating_sub(self.first) as usize + 1, T::default());
        if let Some(newest) = self.steps.back_mut() {
            *newest += counts;
        }
    }

    /// Drops the steps that are out of range at `time_s`. Returns whether any is left.
    pub(super) fn expire(&mut self, resolution: Resolution, time_s: u64) -> bool {
        let oldest = resolution.oldest_step(time_s);
        while self.first < oldest && self.steps.pop_front().is_some() {
            self.first += 1;
        }
        if self.steps.is_empty() {
            self.steps.shrink_to_fit();
        }
        !self.steps.is_empty()
    }

    /// Returns the sum of the steps that are in range at `time_s`.
    pub(super) fn sum(&self, resolution: Resolution, time_s: u64) -> T {
        let expired = resolution.oldest_step(time_s).saturating_sub(self.first);
        let mut sum = T::default();
        self.steps
            .iter()
            .skip(expired as usize)
            .for_each(|step| sum += *step);
        sum
    }

    /// Adds each step to its element of `sums`, whose first element is step number `first`.
    pub(super) fn add_to(&self, first: u64, sums: &mut [T]) {
        let sums = sums
            .iter_mut()
            .skip(self.first.saturating_sub(first) as usize);
        for (sum, step) in sums.zip(
            self.steps
                .iter()
                .skip(first.saturating_sub(self.first) as usize),
        ) {
            *sum += *step;
        }
    }
}
