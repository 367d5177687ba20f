//! How long attempts pause after consecutive failures.

use std::time::Duration;

use super::record::{Failure, FailureKind, Moment};
use crate::group::timing::Timing;

/// The most failed logins before a long pause, unless the secret's policy lowers it.
pub const MAX_FAILED_LOGINS: u8 = 7;
/// The same, for a credential that has never worked. It is probably mistyped.
const MAX_FAILED_LOGINS_IF_UNPROVEN: u8 = 2;

// Pauses are multiples of `Timing::login_pause`, which is 15 seconds.

/// 15 seconds, 1 minute, 5 minutes and 15 minutes.
const SHORT_PAUSES: [u32; 4] = [1, 4, 20, 60];
/// 31 minutes. Lockout counters commonly expire after at most 30.
const LONG_PAUSE: u32 = 124;
/// 1 hour.
const LONG_PAUSE_IF_UNPROVEN: u32 = 240;
/// 4 minutes, which doubles 14 times in a month. Five agents on one host then stay below the 100
/// aborted handshakes that MySQL allows by default.
const FIRST_INCOMPATIBLE_PAUSE: u32 = 16;

/// What a server does about repeated failures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lockout {
    /// Nothing, so attempts never pause.
    None,
    /// It locks the account.
    ///
    /// A credential that has worked gets three attempts, and then one after a further 15 seconds,
    /// 1 minute, 5 minutes and 15 minutes. After `max_failures`, it gets one every 31 minutes. One
    /// that has never worked gets two, and then one an hour.
    Account { max_failures: u8 },
    /// It blocks the host, and only a success resets its counter, like MySQL's
    /// `max_connect_errors`. Any fixed rate would reach that limit, so pauses keep doubling.
    Host,
}

/// The latest pause that a run of failures has caused.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pause {
    start: Moment,
    length: Duration,
    /// Which of the short pauses this is, from 1. It is `None` for any other pause.
    pub(super) number: Option<usize>,
    /// Whether the server has seen all the failures that it may see before a long pause.
    pub(super) is_exhausted: bool,
}

/// The number of attempts that a credential gets.
#[derive(Debug, Clone, Copy)]
pub(super) struct Allowance {
    /// Before the first pause.
    pub(super) initial: u8,
    /// Before the first long pause.
    pub(super) total: u8,
    long_pause: u32,
}

impl Lockout {
    pub const DEFAULT: Self = Self::Account {
        max_failures: MAX_FAILED_LOGINS,
    };

    /// Returns whether an attempt can be set aside for use during a pause.
    pub(super) const fn allows_early_attempts(self) -> bool {
        matches!(self, Self::Account { max_failures: 2.. })
    }

    /// Returns the latest pause after `failures`, which must be oldest first. With `keeps_spare`,
    /// one attempt is set aside for an agent or a route that the failures say nothing about.
    pub(super) fn pause_after(
        self,
        failures: &[Failure],
        has_worked: bool,
        keeps_spare: bool,
    ) -> Option<Pause> {
        match self {
            Self::None => None,
            Self::Account { max_failures } => {
                let spare = u8::from(keeps_spare && self.allows_early_attempts());
                Allowance::new(max_failures, has_worked).pause_after(failures, spare)
            }
            Self::Host => doubling_pause_after(failures),
        }
    }
}

impl Allowance {
    pub(super) fn new(max_failures: u8, has_worked: bool) -> Self {
        if !has_worked {
            let total = max_failures.min(MAX_FAILED_LOGINS_IF_UNPROVEN);
            return Self {
                initial: total,
                total,
                long_pause: LONG_PAUSE_IF_UNPROVEN,
            };
        }

        // A lower limit gives up an initial attempt first, since a later one can end an outage. It
        // keeps two of them, which a rotation needs.
        let initial = match max_failures {
            MAX_FAILED_LOGINS.. => 3,
            lower => lower.min(2),
        };
        Self {
            initial,
            total: max_failures,
            long_pause: LONG_PAUSE,
        }
    }

    fn pause_after(self, failures: &[Failure], spare: u8) -> Option<Pause> {
        let mut used = spare;
        let mut since_long_pause = 0_u8;
        let mut short_pauses = SHORT_PAUSES.into_iter().zip(1..);
        let mut pause: Option<Pause> = None;

        for failure in failures {
            let is_during_pause = pause.is_some_and(|pause| pause.covers(failure.at));
            // It was in flight already, or its agent could not hear the others. Counting it would
            // make an outage longer with every agent.
            if is_during_pause && !failure.is_early {
                continue;
            }

            if used >= self.total && !is_during_pause {
                since_long_pause = 0;
            }
            since_long_pause = since_long_pause.saturating_add(1);
            used = used.saturating_add(1);

            if used >= self.total {
                pause = Some(Pause {
                    is_exhausted: since_long_pause >= self.total,
                    ..Pause::new(failure.at, self.long_pause)
                });
            } else if used >= self.initial
                && !is_during_pause
                && let Some((length, number)) = short_pauses.next()
            {
                pause = Some(Pause {
                    number: Some(number),
                    ..Pause::new(failure.at, length)
                });
            }
        }
        pause
    }
}

fn doubling_pause_after(failures: &[Failure]) -> Option<Pause> {
    let last = failures.last()?;
    let earlier = failures.iter().filter(|it| it.kind == last.kind).count() - 1;
    let (first_pause, doublings) = match last.kind {
        FailureKind::Incompatible | FailureKind::NotAllowed => (FIRST_INCOMPATIBLE_PAUSE, earlier),
        // One broken connection is no reason to wait.
        _ => (1, earlier.checked_sub(1)?),
    };
    let factor = 2_u32.saturating_pow(doublings.try_into().unwrap_or(u32::MAX));
    Some(Pause::new(last.at, first_pause.saturating_mul(factor)))
}

impl Pause {
    fn new(start: Moment, units: u32) -> Self {
        Self {
            start,
            length: Timing::current().login_pause.saturating_mul(units),
            number: None,
            is_exhausted: false,
        }
    }

    pub(super) fn end(self) -> Moment {
        self.start + self.length
    }

    /// Returns the end for an agent that has not failed itself. It goes a second ahead of those
    /// that have, which could otherwise use up every attempt.
    pub(super) fn early_end(self) -> Moment {
        self.end() - Timing::current().login_pause / 15
    }

    /// Agents' times for a pause differ a little, so only its first half is certain to be in it.
    fn covers(self, time: Moment) -> bool {
        time < self.start + self.length / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Moment {
        Moment::EARLIEST + Duration::from_secs(seconds)
    }

    /// Returns the pause after failed logins at these seconds. The one at `early_s` was made during a
    /// pause on purpose.
    fn pause(lockout: Lockout, times_s: &[u64], early_s: Option<u64>) -> Option<Pause> {
        let failures: Vec<_> = times_s
            .iter()
            .map(|&time_s| Failure {
                id: time_s,
                at: at(time_s),
                kind: FailureKind::Login,
                is_early: Some(time_s) == early_s,
            })
            .collect();
        lockout.pause_after(&failures, true, false)
    }

    #[test]
    fn failure_in_the_first_half_of_a_pause_does_not_lengthen_it() {
        // The second pause lasts from 20 to 80.
        for (fifth_s, end_s) in [(49, 80), (50, 350)] {
            let pause = pause(Lockout::DEFAULT, &[0, 1, 2, 20, fifth_s], None).unwrap();
            assert_eq!((pause.early_end(), pause.end()), (at(end_s - 1), at(end_s)));
        }
    }

    #[test]
    fn each_long_pause_starts_a_new_count_toward_the_limit() {
        let lockout = Lockout::Account { max_failures: 2 };
        for (times_s, early_s, is_exhausted) in [
            (&[0, 1][..], None, true),
            (&[0, 1, 2_000], None, false),
            (&[0, 1, 2_000, 2_001], None, false),
            (&[0, 1, 2_000, 2_001], Some(2_001), true),
        ] {
            let pause = pause(lockout, times_s, early_s).unwrap();
            assert_eq!(pause.is_exhausted, is_exhausted, "{times_s:?} {early_s:?}");
        }
    }

    #[test]
    fn pauses_for_a_host_double_from_the_second_failure() {
        assert!(pause(Lockout::Host, &[0], None).is_none());
        assert_eq!(
            pause(Lockout::Host, &[0, 100, 200], None).unwrap().end(),
            at(230)
        );
    }

    #[test]
    fn only_attempt_cannot_be_set_aside() {
        assert!(!Lockout::Account { max_failures: 1 }.allows_early_attempts());
    }
}
