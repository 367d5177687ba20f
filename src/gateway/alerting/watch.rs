//! Decides when people are told of trouble, and when that it is over.
//!
//! ```text
//! seen ── lasts for its patience ──▶ told ── gone for long enough ──▶ over, told ── half an hour ──▶ forgotten
//!   └─ gone before ─▶ nothing           └─ seen again ─▶ still told      └─ seen again ─▶ told, and next time its end later
//! ```
//! What was told is kept in the store, so that neither a restart nor another gateway tells it again.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Trouble, trouble::Resolution};

/// How long a thing must be well before its trouble is over. Doubles each time that it comes back soon.
const CALM_MS: u64 = 10_000;
const DOUBLINGS_MAX: u32 = 6;
/// Trouble that comes back within this time is the same that has not settled.
const FORGET_MS: u64 = 1_800_000;
/// The word of one trouble waits this long for the rest of its group's.
const TOGETHER_MS: u64 = 30_000;
/// What goes with a trouble that is told is told with it once it has lasted this long.
const ALONG_MS: u64 = 1_000;
/// Only what would be told this soon anyway goes along.
const SOON_MS: u64 = 15_000;

/// What has changed in one group, for people.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct News {
    pub new: Vec<Told>,
    pub over: Vec<Told>,
    /// Told before, and not over.
    pub still: Vec<Told>,
}

/// One trouble that was told.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Told {
    #[serde(flatten)]
    pub trouble: Trouble,
    /// Milliseconds since the Unix epoch.
    pub since_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub over_ms: Option<u64>,
    /// Why the alert ended. Only meaningful in [`News::over`].
    #[serde(default)]
    pub resolution: Resolution,
    /// How often it has come back.
    #[serde(default)]
    again: u32,
    /// Since when it has not been seen.
    #[serde(skip)]
    well_ms: Option<u64>,
}

/// What a gateway remembers of one group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Watch {
    /// Since when each trouble is seen.
    seen: BTreeMap<String, u64>,
    told: BTreeMap<String, Told>,
}

impl Watch {
    /// Goes on from what was told before.
    pub(crate) fn resume(told: Vec<Told>) -> Self {
        Self {
            seen: BTreeMap::new(),
            told: told.into_iter().map(|told| (told.trouble.key(), told)).collect(),
        }
    }

    /// What [`Self::resume`] needs.
    pub(crate) fn told(&self) -> Vec<Told> {
        self.told.values().cloned().collect()
    }

    /// Nothing is wrong, and nothing was told.
    pub(crate) fn is_idle(&self) -> bool {
        self.seen.is_empty() && self.told.is_empty()
    }

    /// Takes what is wrong now. What it returns must be told, and [`Self::told`] kept.
    pub(crate) fn look(&mut self, troubles: &[Trouble], now_ms: u64) -> Option<News> {
        self.note(troubles, now_ms);
        let lasts = |trouble: &Trouble| {
            // The clock may be set back.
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

    /// Troubles whose end is to be told now.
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
