//! When something that Vault lends for a time is renewed, and when another one takes its place.

use std::time::{Duration, Instant};

/// The life of a token, or of a user that Vault has made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Life {
    since: Instant,
    /// `None` for no end.
    length: Option<Duration>,
    /// What Vault grants at most without another one.
    first: Duration,
    is_renewable: bool,
}

/// What is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Due {
    Nothing,
    Renewal,
    Another,
}

impl Life {
    /// `seconds` is zero for no end.
    pub(super) fn new(seconds: u64, is_renewable: bool, now: Instant) -> Self {
        let first = Duration::from_secs(seconds);
        Self { since: now, length: (seconds > 0).then_some(first), first, is_renewable }
    }

    pub(super) fn renewed(&mut self, seconds: u64, now: Instant) {
        self.since = now;
        // Zero is an end here: Vault gives no more.
        self.length = self.length.map(|_| Duration::from_secs(seconds));
    }

    /// What a renewal asks for.
    pub(super) const fn seconds(&self) -> u64 {
        self.first.as_secs()
    }

    pub(super) fn due(&self, now: Instant) -> Due {
        let Some(length) = self.length else { return Due::Nothing };
        // Vault gives less at a renewal only when the greatest life comes near. The next one begins at once: sessions on the last
        // one have time left, and Vault answers a further renewal with an error.
        if length < self.first * 9 / 10 {
            return Due::Another;
        }
        match now.duration_since(self.since) {
            age if age < length * 2 / 3 => Due::Nothing,
            // After failures, the next one must be there before the end.
            age if self.is_renewable && age < length * 5 / 6 => Due::Renewal,
            _ => Due::Another,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_is_renewed_until_its_greatest_life_comes_near() {
        let begin = Instant::now();
        let at = |seconds: u64| begin + Duration::from_secs(seconds);
        let mut life = Life::new(60, true, begin);
        assert_eq!(
            [life.due(at(39)), life.due(at(40)), life.due(at(50))],
            [Due::Nothing, Due::Renewal, Due::Another]
        );
        life.renewed(60, at(40));
        assert_eq!([life.due(at(79)), life.due(at(80))], [Due::Nothing, Due::Renewal]);
        for left in [53, 0] {
            life.renewed(left, at(80));
            assert_eq!(life.due(at(80)), Due::Another);
        }
    }

    #[test]
    fn what_cannot_be_renewed_is_replaced_and_what_has_no_end_stays() {
        let begin = Instant::now();
        let at = |seconds: u64| begin + Duration::from_secs(seconds);
        let life = Life::new(60, false, begin);
        assert_eq!([life.due(at(39)), life.due(at(40))], [Due::Nothing, Due::Another]);
        assert_eq!(Life::new(0, true, begin).due(at(1 << 30)), Due::Nothing);
    }
}
