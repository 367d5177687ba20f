//! The alert state machine: decides when a pending alert fires and when a firing alert resolves.
//!
//! ```text
//! pending ── pending period ──▶ firing ── resolve delay ──▶ resolved ── 30 minutes ──▶ evicted
//!   └─ condition clears: dropped without a notification
//! ```
//! The resolve delay doubles each time an alert fires again before it is evicted, which dampens
//! flapping. Fired alerts are saved in the store, so neither a restart nor a failover repeats a
//! notification.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use warren_core::group::timing::{Timing, millis};

use crate::{Alert, alert::AlertResolution};

const MAX_RESOLVE_DELAY_DOUBLINGS: u32 = 6;
/// An alert that fires again within this time of resolving counts as flapping.
const FLAP_WINDOW_MS: u64 = 1_800_000;
/// How long a resolution may be held back to be reported together with others in the same group.
const RESOLVE_BATCH_WINDOW_MS: u64 = 30_000;
/// When an alert fires, other pending alerts of its group fire early with it if they have been
/// active for at least this long.
const EARLY_FIRE_MIN_AGE_MS: u64 = 1_000;
/// Only alerts whose pending period is at most this long may fire early, together with another
/// alert of their group.
const EARLY_FIRE_MAX_PENDING_MS: u64 = 15_000;

/// The alerts of one group that fired or resolved, and those that are still firing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AlertChanges {
    pub firing: Vec<FiredAlert>,
    pub resolved: Vec<FiredAlert>,
    /// Alerts that fired earlier and have not resolved.
    pub still_firing: Vec<FiredAlert>,
}

/// An alert that has fired, and may have resolved since.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FiredAlert {
    #[serde(flatten)]
    pub alert: Alert,
    /// When the condition was first observed, in Unix milliseconds.
    pub since_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resolved_ms: Option<u64>,
    /// Why the alert resolved. Only meaningful in [`AlertChanges::resolved`].
    #[serde(default)]
    pub resolution: AlertResolution,
    /// How often the alert has fired again after resolving.
    #[serde(default)]
    recurrences: u32,
    /// When the condition cleared, in Unix milliseconds. `None` while it is active or masked.
    #[serde(skip)]
    cleared_ms: Option<u64>,
}

/// Tracks the pending, firing and recently resolved alerts of one group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct AlertTracker {
    /// When each active condition was first observed, by alert key.
    active_since: BTreeMap<String, u64>,
    fired: BTreeMap<String, FiredAlert>,
}

impl AlertTracker {
    /// Replaces the fired alerts with the result of [`Self::snapshot`].
    pub(crate) fn restore(&mut self, fired: Vec<FiredAlert>) {
        self.fired = fired
            .into_iter()
            .map(|fired| (fired.alert.key(), fired))
            .collect();
    }

    /// Returns the state to persist: all firing and recently resolved alerts.
    pub(crate) fn snapshot(&self) -> Vec<FiredAlert> {
        self.fired.values().cloned().collect()
    }

    /// Returns whether there are no pending, firing or recently resolved alerts.
    pub(crate) fn is_idle(&self) -> bool {
        self.active_since.is_empty() && self.fired.is_empty()
    }

    /// Returns when [`Self::update`] must be called even if the conditions stay the same, in Unix
    /// milliseconds. That is `now_ms` while an alert is about to fire or resolve.
    pub(crate) fn next_update_ms(&self, now_ms: u64) -> Option<u64> {
        let is_pending = self.active_since.keys().any(|key| !self.is_firing(key));
        let deadlines = self
            .fired
            .values()
            .filter_map(|fired| match fired.resolved_ms {
                Some(resolved_ms) => Some(resolved_ms + FLAP_WINDOW_MS),
                None => fired.cleared_ms.map(|_| now_ms),
            });
        deadlines.chain(is_pending.then_some(now_ms)).min()
    }

    /// Updates the tracker with the currently active conditions. If this returns changes, the
    /// caller must persist [`Self::snapshot`] and send them.
    pub(crate) fn update(&mut self, alerts: &[Alert], now_ms: u64) -> Option<AlertChanges> {
        self.record_conditions(alerts, now_ms);
        let age_ms = |alert: &Alert| {
            // Saturates, because the clock may move backward.
            let since = self
                .active_since
                .get(&alert.key())
                .copied()
                .unwrap_or(now_ms);
            now_ms.saturating_sub(since)
        };
        let pending = || alerts.iter().filter(|alert| !self.is_firing(&alert.key()));
        let is_due = pending().any(|alert| age_ms(alert) >= alert.pending_period_ms());
        let should_fire = |alert: &&Alert| {
            let pending_period = alert.pending_period_ms();
            age_ms(alert) >= pending_period
                || pending_period <= EARLY_FIRE_MAX_PENDING_MS
                    && age_ms(alert) >= EARLY_FIRE_MIN_AGE_MS
        };
        let firing: Vec<Alert> = if is_due {
            pending().filter(should_fire).cloned().collect()
        } else {
            Vec::new()
        };
        let resolved = self.keys_to_resolve(now_ms, is_due);
        if firing.is_empty() && resolved.is_empty() {
            return None;
        }
        let still_firing = self
            .fired
            .iter()
            .filter(|(key, fired)| fired.resolved_ms.is_none() && !resolved.contains(key));
        let still_firing = still_firing.map(|(_, fired)| fired.clone()).collect();
        let resolved = resolved.iter().filter_map(|key| {
            let fired = self.fired.get_mut(key)?;
            fired.resolved_ms = fired.cleared_ms;
            Some(fired.clone())
        });
        let resolved = resolved.collect();
        let firing = firing
            .into_iter()
            .map(|alert| self.fire(alert, now_ms))
            .collect();
        Some(AlertChanges {
            firing,
            resolved,
            still_firing,
        })
    }

    fn is_firing(&self, key: &str) -> bool {
        self.fired
            .get(key)
            .is_some_and(|fired| fired.resolved_ms.is_none())
    }

    fn record_conditions(&mut self, alerts: &[Alert], now_ms: u64) {
        let active: BTreeMap<String, &Alert> =
            alerts.iter().map(|alert| (alert.key(), alert)).collect();
        self.active_since.retain(|key, since| {
            *since = now_ms.min(*since);
            active.contains_key(key)
        });
        for key in active.keys() {
            self.active_since.entry(key.clone()).or_insert(now_ms);
        }
        for (key, fired) in &mut self.fired {
            if active.contains_key(key)
                || alerts
                    .iter()
                    .any(|alert| alert.blocks_resolution_of(&fired.alert))
            {
                fired.cleared_ms = None;
            } else {
                fired.cleared_ms.get_or_insert(now_ms);
            }
        }
        self.fired.retain(|key, fired| {
            let is_fresh = fired
                .resolved_ms
                .is_none_or(|resolved| now_ms.saturating_sub(resolved) < FLAP_WINDOW_MS);
            is_fresh || active.contains_key(key)
        });
    }

    /// Returns the keys of the alerts to resolve now. To batch resolutions, returns none while more
    /// alerts are about to resolve, unless a notification is being sent anyway (`is_notifying`).
    fn keys_to_resolve(&self, now_ms: u64, is_notifying: bool) -> Vec<String> {
        let cleared_for =
            |fired: &FiredAlert| now_ms.saturating_sub(fired.cleared_ms.unwrap_or(now_ms));
        let firing = || {
            self.fired
                .iter()
                .filter(|(_, fired)| fired.resolved_ms.is_none())
        };
        let resolvable: Vec<String> = firing()
            .filter(|(_, fired)| cleared_for(fired) >= fired.resolve_delay_ms())
            .map(|(key, _)| key.clone())
            .collect();
        let others_resolving = firing().any(|(key, fired)| {
            let remaining = fired.resolve_delay_ms().saturating_sub(cleared_for(fired));
            fired.cleared_ms.is_some()
                && !resolvable.contains(key)
                && remaining <= RESOLVE_BATCH_WINDOW_MS
        });
        if others_resolving && !is_notifying {
            Vec::new()
        } else {
            resolvable
        }
    }

    fn fire(&mut self, alert: Alert, now_ms: u64) -> FiredAlert {
        let key = alert.key();
        let since_ms = self.active_since.get(&key).copied().unwrap_or(now_ms);
        let recurrences = self
            .fired
            .get(&key)
            .map_or(0, |before| before.recurrences + 1);
        let fired = FiredAlert {
            alert,
            since_ms,
            resolved_ms: None,
            resolution: AlertResolution::default(),
            recurrences,
            cleared_ms: None,
        };
        self.fired.insert(key, fired.clone());
        fired
    }
}

impl FiredAlert {
    fn resolve_delay_ms(&self) -> u64 {
        millis(Timing::current().alert_resolve_delay)
            << self.recurrences.min(MAX_RESOLVE_DELAY_DOUBLINGS)
    }
}

#[cfg(test)]
mod tests;
