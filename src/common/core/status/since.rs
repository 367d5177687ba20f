//! Tracks when a periodically sampled value last changed.

/// The latest sample of a value, and the time at which it took that value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Since<T> {
    known: Option<(T, u64)>,
}

impl<T> Default for Since<T> {
    fn default() -> Self {
        Self { known: None }
    }
}

impl<T: PartialEq + Clone> Since<T> {
    /// Records a sample. Returns the time of the last change, in Unix milliseconds.
    pub fn note(&mut self, value: &T, now_ms: u64) -> u64 {
        match &self.known {
            // If the clock was set back, the time must not be in the future.
            Some((known, since)) if known == value => (*since).min(now_ms),
            _ => {
                self.known = Some((value.clone(), now_ms));
                now_ms
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_changes_with_the_value_only() {
        let mut since = Since::default();
        let told = [("a", 5), ("a", 6), ("b", 7), ("b", 9), ("a", 10)].map(|(v, now)| since.note(&v, now));
        assert_eq!(told, [5, 5, 7, 7, 10]);
        assert_eq!(since.note(&"a", 3), 3, "a clock set back");
    }
}
