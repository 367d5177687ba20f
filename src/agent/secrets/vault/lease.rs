//! Decides when to renew or replace a Vault lease or token.

use std::time::{Duration, Instant};

/// The time to live of a token or a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Life {
    since: Instant,
    /// The current TTL, or `None` if it never expires.
    length: Option<Duration>,
    /// The initial TTL, which each renewal requests again.
    first: Duration,
    is_renewable: bool,
}

/// The action that a token, lease or cached secret needs now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Due {
    Nothing,
    Renewal,
    Another,
}

impl Life {
    /// Starts a TTL of `seconds`. Zero means that it never expires.
    pub(super) fn new(seconds: u64, is_renewable: bool, now: Instant) -> Self {
        let first = Duration::from_secs(seconds);
        Self { since: now, length: (seconds > 0).then_some(first), first, is_renewable }
    }

    pub(super) fn renewed(&mut self, seconds: u64, now: Instant) {
        self.since = now;
        // Here, zero means that Vault refused to extend the TTL.
        self.length = self.length.map(|_| Duration::from_secs(seconds));
    }

    /// Returns the increment to request in a renewal, in seconds.
    pub(super) const fn seconds(&self) -> u64 {
        self.first.as_secs()
    }

    pub(super) fn due(&self, now: Instant) -> Due {
        let Some(length) = self.length else { return Due::Nothing };
        // A shortened TTL means that the maximum TTL is near, and another renewal would fail. Replace the
        // lease now, which leaves time for sessions on the old one to finish.
        if length < self.first * 9 / 10 {
            return Due::Another;
        }
        match now.duration_since(self.since) {
            age if age < length * 2 / 3 => Due::Nothing,
            // If renewals keep failing, obtain a replacement before expiry.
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
