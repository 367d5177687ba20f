//! Chooses between a secret's current value and its previous one, so that a rotation fails no login
//! if the secret changes before the server does.

use std::time::Duration;

use super::{record::Moment, schedule::Lockout};

/// How often a rejected new value is tried again while the previous one works.
const RETRY_INTERVAL: Duration = Duration::from_secs(3_600);
/// How long the previous value is kept after a request has succeeded with the current one. That
/// request's URL may need no credential.
const PREVIOUS_RETENTION: Duration = Duration::from_secs(300);

/// One value of a secret.
pub trait CredentialValue: Clone {
    /// Returns how this value differs from an `earlier` one of the same secret.
    fn compare(&self, earlier: &Self) -> ValueChange;

    /// Identifies the value on every agent, if it is stored in the group. Must not be derived from
    /// the value, since other agents could then test guesses.
    fn version(&self) -> Option<u64>;

    /// Tells most values apart across a restart. It is stored in the data directory, and too short
    /// to confirm a guess.
    fn digest(&self) -> u16;

    fn lockout(&self) -> Lockout;
}

/// How a secret has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValueChange {
    None,
    /// The same value was set again.
    SetAgain,
    /// Only the value differs, so the earlier one may be used in its place.
    Rotated,
    /// The earlier value may not be used anymore, for example because the policy has changed.
    Unrelated,
}

#[derive(Debug, Clone)]
pub(super) struct Rotation<V> {
    current: V,
    /// The latest earlier value that has worked.
    previous: Option<V>,
    standing: Standing,
}

/// What the server has said about the current value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    Untried,
    /// The previous value is used until `retry_at`, or until it is rejected too.
    Rejected {
        retry_at: Moment,
    },
    Accepted {
        since: Moment,
    },
}

impl<V: CredentialValue> Rotation<V> {
    pub(super) const fn new(current: V) -> Self {
        Self {
            current,
            previous: None,
            standing: Standing::Untried,
        }
    }

    pub(super) const fn current(&self) -> &V {
        &self.current
    }

    pub(super) const fn has_previous(&self) -> bool {
        self.previous.is_some()
    }

    pub(super) fn has_value(&self, value: &V) -> bool {
        let mut values = self.previous.iter().chain([&self.current]);
        values.any(|known| value.compare(known) == ValueChange::None)
    }

    /// Makes `latest` the current value. `is_failing` says whether the server rejects the old one.
    /// Returns whether any value is left that may have worked.
    pub(super) fn replace(&mut self, latest: V, change: ValueChange, is_failing: bool) -> bool {
        let replaced = std::mem::replace(&mut self.current, latest);
        if change == ValueChange::SetAgain && self.previous.is_none() {
            return true;
        }

        let last_working = match std::mem::replace(&mut self.standing, Standing::Untried) {
            Standing::Accepted { .. } => Some(replaced),
            Standing::Untried | Standing::Rejected { .. } => self.previous.take(),
        };
        self.previous = None;
        let Some(last_working) = last_working else {
            return false;
        };

        match self.current.compare(&last_working) {
            // The change was taken back.
            ValueChange::None | ValueChange::SetAgain => true,
            ValueChange::Rotated if !is_failing => {
                self.previous = Some(last_working);
                true
            }
            ValueChange::Rotated | ValueChange::Unrelated => false,
        }
    }

    /// Returns whether the next attempt tries a current value that was rejected long ago.
    pub(super) fn is_retry_due(&self, now: Moment) -> bool {
        matches!(self.standing, Standing::Rejected { retry_at } if now >= retry_at)
    }

    /// Returns the value for an attempt, and whether it is the previous one.
    pub(super) fn choose(
        &mut self,
        can_repeat: bool,
        prefers_previous: bool,
        now: Moment,
    ) -> (V, bool) {
        if let Standing::Accepted { since } = self.standing
            && now >= since + PREVIOUS_RETENTION
        {
            self.previous = None;
        }

        let wants_previous = match self.standing {
            // A retry that is likely to fail waits for an attempt that can be repeated.
            Standing::Rejected { retry_at } => prefers_previous || now < retry_at || !can_repeat,
            Standing::Untried => prefers_previous,
            Standing::Accepted { .. } => false,
        };
        match &self.previous {
            Some(previous) if wants_previous => (previous.clone(), true),
            _ => (self.current.clone(), false),
        }
    }

    pub(super) fn record_accepted(&mut self, value: &V, is_request: bool, now: Moment) {
        if !self.is_current(value) {
            return;
        }

        if !is_request {
            self.previous = None;
        }
        if !matches!(self.standing, Standing::Accepted { .. }) {
            self.standing = Standing::Accepted { since: now };
        }
    }

    pub(super) fn record_rejected(&mut self, value: &V, now: Moment) {
        if self.previous.is_none() {
            return;
        }

        if self.is_current(value) {
            self.standing = Standing::Rejected {
                retry_at: now + RETRY_INTERVAL,
            };
        } else if matches!(self.standing, Standing::Rejected { .. }) {
            // The server's password has probably changed, so its earlier rejection is out of date.
            self.standing = Standing::Untried;
        }
    }

    fn is_current(&self, value: &V) -> bool {
        value.compare(&self.current) == ValueChange::None
    }
}
