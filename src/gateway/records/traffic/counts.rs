//! The counters that the history keeps for each step of time. They saturate instead of overflowing.

use std::ops::AddAssign;

/// The traffic in one step.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TrafficCounts {
    /// The number of open sessions, integrated over the step. Unlike a peak, it can be added across
    /// agents.
    pub session_seconds: u32,
    /// New sessions, including those that failed to open.
    pub opened: u32,
    /// Sessions that failed to open or were reset, other than by their caller.
    pub failed: u32,
    pub bytes_to_target: u64,
    pub bytes_to_caller: u64,
}

impl AddAssign for TrafficCounts {
    fn add_assign(&mut self, other: Self) {
        self.session_seconds = self.session_seconds.saturating_add(other.session_seconds);
        self.opened = self.opened.saturating_add(other.opened);
        self.failed = self.failed.saturating_add(other.failed);
        self.bytes_to_target = self.bytes_to_target.saturating_add(other.bytes_to_target);
        self.bytes_to_caller = self.bytes_to_caller.saturating_add(other.bytes_to_caller);
    }
}
