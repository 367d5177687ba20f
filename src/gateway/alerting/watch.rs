//! The alert state machine: decides when a pending alert fires and when a firing alert resolves.
//!
//! ```text
//! pending ── pending period ──▶ firing ── resolve delay ──▶ resolved ── 30 minutes ──▶ evicted
//!   └─ condition clears: dropped without a notification
//! ```
//! The resolve delay doubles each time an alert fires again before it is evicted, which dampens flapping.
//! Fired alerts are saved in the store, so neither a restart nor a failover repeats a notification.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Trouble, trouble::Resolution};

/// How long a condition must be absent before its alert resolves. Doubles with each recurrence.
const CALM_MS: u64 = 10_000;
const DOUBLINGS_MAX: u32 = 6;
/// An alert that fires again within this time of resolving counts as flapping.
const FORGET_MS: u64 = 1_800_000;
/// How long a resolution may be held back to be reported together with others in the same group.
const TOGETHER_MS: u64 = 30_000;
/// Minimum age at which a pending alert fires early, together with another alert of its group.
const ALONG_MS: u64 = 1_000;
/// Only alerts whose pending period is at most this long may fire early.
const SOON_MS: u64 = 15_000;

/// The alerts of one group that fired or resolved, and those that are still firing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct News {
    pub new: Vec<Told>,
    pub over: Vec<Told>,
    /// Alerts that fired earlier and have not resolved.
    pub still: Vec<Told>,
}

/// An alert that has fired, and may have resolved since.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Told {
    #[serde(flatten)]
    pub trouble: Trouble,
    /// When the condition was first observed, in Unix milliseconds.
    pub since_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub over_ms: Option<u64>,
    /// Why the alert resolved. Only meaningful in [`AlertChanges::resolved`].
    #[serde(default)]
    pub resolution: Resolution,
    /// How often the alert has fired again after resolving.
    #[serde(default)]
    again: u32,
    /// When the condition cleared, in Unix milliseconds. `None` while it is active or masked.
    #[serde(skip)]
    well_ms: Option<u64>,
}

/// Tracks the pending, firing and recently resolved alerts of one group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Watch {
    /// When each active condition was first observed, by alert key.
    seen: BTreeMap<String, u64>,
    told: BTreeMap<String, Told>,
}

impl Watch {
    /// Restores a tracker from the result of [`Self::snapshot`].
    pub(crate) fn resume(told: Vec<Told>) -> Self {
        Self {
            seen: BTreeMap::new(),
            told: told.into_iter().map(|told| (told.trouble.key(), told)).collect(),
        }
    }

    /// Returns the state to persist: all firing and recently resolved alerts.
    pub(crate) fn told(&self) -> Vec<Told> {
        self.told.values().cloned().collect()
    }

    /// Returns whether there are no pending, firing or recently resolved alerts.
    pub(crate) fn is_idle(&self) -> bool {
        self.seen.is_empty() && self.told.is_empty()
    }

    /// Updates the tracker with the currently active conditions. If this returns changes, the caller must
    /// persist [`Self::snapshot`] and send them.
    pub(crate) fn look(&mut self, troubles: &[Trouble], now_ms: u64) -> Option<News> {
        self.note(troubles, now_ms);
        let lasts = |trouble: &Trouble| {
            // Saturates, because the clock may move backward.
            let since = self.seen.get(&trouble.key()).copied().unwrap_or(now_ms);
            now_ms.saturating_sub(since)
        };
        let untold = || troubles.iter().filter(|trouble| !self.is_open(&trouble.key()));
        let is_due = untold().any(|trouble| lasts(trouble) >= trouble.patience_ms());
        let along = |trouble: &&Trouble| {
            let patience = trouble.patience_ms();
            lasts(trouble) >= patience || patience <= SOON_MS && lasts(trouble) >= ALONG_MS
        };
        let new: Vec<Trouble> = if is_due { untold().filter(along).cloned().collect() } else { Vec::new() };
        let over = self.over(now_ms, is_due);
        if new.is_empty() && over.is_empty() {
            return None;
        }
        let still = self.told.iter().filter(|(key, told)| told.over_ms.is_none() && !over.contains(key));
        let still = still.map(|(_, told)| told.clone()).collect();
        let over = over.iter().filter_map(|key| {
            let told = self.told.get_mut(key)?;
            told.over_ms = told.well_ms;
            Some(told.clone())
        });
        let over = over.collect();
        let new = new.into_iter().map(|trouble| self.tell(trouble, now_ms)).collect();
        Some(News { new, over, still })
    }

    fn is_open(&self, key: &str) -> bool {
        self.told.get(key).is_some_and(|told| told.over_ms.is_none())
    }

    fn note(&mut self, troubles: &[Trouble], now_ms: u64) {
        let now: BTreeMap<String, &Trouble> =
            troubles.iter().map(|trouble| (trouble.key(), trouble)).collect();
        self.seen.retain(|key, since| {
            *since = now_ms.min(*since);
            now.contains_key(key)
        });
        for key in now.keys() {
            self.seen.entry(key.clone()).or_insert(now_ms);
        }
        for (key, told) in &mut self.told {
            if now.contains_key(key) || troubles.iter().any(|trouble| trouble.hides(&told.trouble)) {
                told.well_ms = None;
            } else {
                told.well_ms.get_or_insert(now_ms);
            }
        }
        self.told.retain(|key, told| {
            let is_fresh = told.over_ms.is_none_or(|over| now_ms.saturating_sub(over) < FORGET_MS);
            is_fresh || now.contains_key(key)
        });
    }

    /// Returns the keys of the alerts to resolve now. Waits for others that are about to resolve, unless a
    /// notification is being sent anyway.
    fn over(&self, now_ms: u64, is_told_anyway: bool) -> Vec<String> {
        let well = |told: &Told| now_ms.saturating_sub(told.well_ms.unwrap_or(now_ms));
        let open = || self.told.iter().filter(|(_, told)| told.over_ms.is_none());
        let calm: Vec<String> =
            open().filter(|(_, told)| well(told) >= told.calm_ms()).map(|(key, _)| key.clone()).collect();
        let more = open().any(|(key, told)| {
            let left = told.calm_ms().saturating_sub(well(told));
            told.well_ms.is_some() && !calm.contains(key) && left <= TOGETHER_MS
        });
        if more && !is_told_anyway { Vec::new() } else { calm }
    }

    fn tell(&mut self, trouble: Trouble, now_ms: u64) -> Told {
        let key = trouble.key();
        let since_ms = self.seen.get(&key).copied().unwrap_or(now_ms);
        let again = self.told.get(&key).map_or(0, |before| before.again + 1);
        let told = Told {
            trouble,
            since_ms,
            over_ms: None,
            resolution: Resolution::default(),
            again,
            well_ms: None,
        };
        self.told.insert(key, told.clone());
        told
    }
}

impl Told {
    fn calm_ms(&self) -> u64 {
        CALM_MS << self.again.min(DOUBLINGS_MAX)
    }
}

#[cfg(test)]
mod tests;
