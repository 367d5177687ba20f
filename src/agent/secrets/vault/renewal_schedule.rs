//! Decides when to renew or replace a Vault lease or token.

use std::time::{Duration, Instant};

/// The time to live of a token or a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LeaseTtl {
    granted_at: Instant,
    /// The current TTL, or `None` if it never expires.
    current: Option<Duration>,
    /// The initial TTL, which each renewal requests again.
    initial: Duration,
    is_renewable: bool,
}

/// The action that a token, lease or cached secret needs now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DueAction {
    Wait,
    Renew,
    Replace,
}

impl LeaseTtl {
    /// Starts a TTL of `seconds`. Zero means that it never expires.
    pub(super) fn new(seconds: u64, is_renewable: bool, now: Instant) -> Self {
        let initial = Duration::from_secs(seconds);
        Self {
            granted_at: now,
            current: (seconds > 0).then_some(initial),
            initial,
            is_renewable,
        }
    }

    /// Creates a TTL that never ends, and so is never renewed.
    pub(super) fn unlimited(now: Instant) -> Self {
        Self {
            granted_at: now,
            current: None,
            initial: Duration::ZERO,
            is_renewable: false,
        }
    }

    pub(super) fn record_renewal(&mut self, seconds: u64, now: Instant) {
        self.granted_at = now;
        // Here, zero means that Vault refused to extend the TTL.
        self.current = self.current.map(|_| Duration::from_secs(seconds));
    }

    /// Returns the increment to request in a renewal, in seconds.
    pub(super) const fn renewal_increment(&self) -> u64 {
        self.initial.as_secs()
    }

    pub(super) fn due_action(&self, now: Instant) -> DueAction {
        let Some(current) = self.current else {
            return DueAction::Wait;
        };
        // A shortened TTL means that the maximum TTL is near, and another renewal would fail.
        // Replace the lease now, which leaves time for sessions on the old one to finish.
        if current < self.initial * 9 / 10 {
            return DueAction::Replace;
        }
        match now.duration_since(self.granted_at) {
            age if age < current * 2 / 3 => DueAction::Wait,
            // If renewals keep failing, obtain a replacement before expiry.
            age if self.is_renewable && age < current * 5 / 6 => DueAction::Renew,
            _ => DueAction::Replace,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_is_renewed_until_max_ttl_is_near() {
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        let mut ttl = LeaseTtl::new(60, true, start);
        assert_eq!(
            [
                ttl.due_action(at(39)),
                ttl.due_action(at(40)),
                ttl.due_action(at(50))
            ],
            [DueAction::Wait, DueAction::Renew, DueAction::Replace]
        );
        ttl.record_renewal(60, at(40));
        assert_eq!(
            [ttl.due_action(at(79)), ttl.due_action(at(80))],
            [DueAction::Wait, DueAction::Renew]
        );
        for remaining in [53, 0] {
            ttl.record_renewal(remaining, at(80));
            assert_eq!(ttl.due_action(at(80)), DueAction::Replace);
        }
    }

    #[test]
    fn non_renewable_lease_is_replaced_and_unlimited_one_is_kept() {
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        let ttl = LeaseTtl::new(60, false, start);
        assert_eq!(
            [ttl.due_action(at(39)), ttl.due_action(at(40))],
            [DueAction::Wait, DueAction::Replace]
        );
        assert_eq!(
            LeaseTtl::new(0, true, start).due_action(at(1 << 30)),
            DueAction::Wait
        );
    }
}
