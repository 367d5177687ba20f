//! Tracks when a periodically sampled value last changed.

/// The latest sample of a value, and the time at which it took that value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangeTracker<T> {
    last: Option<(T, u64)>,
}

impl<T> Default for ChangeTracker<T> {
    fn default() -> Self {
        Self { last: None }
    }
}

impl<T: PartialEq + Clone> ChangeTracker<T> {
    /// Records a sample. Returns the time of the last change, in Unix milliseconds.
    pub fn record(&mut self, value: &T, now_ms: u64) -> u64 {
        match &self.last {
            // If the clock was set back, the time must not be in the future.
            Some((known, since)) if known == value => (*since).min(now_ms),
            _ => {
                self.last = Some((value.clone(), now_ms));
                now_ms
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamp_changes_only_with_the_value() {
        let mut since = ChangeTracker::default();
        let times = [("a", 5), ("a", 6), ("b", 7), ("b", 9), ("a", 10)]
            .map(|(v, now)| since.record(&v, now));
        assert_eq!(times, [5, 5, 7, 7, 10]);
        assert_eq!(since.record(&"a", 3), 3, "a clock set back");
    }
}
