//! Caches the DNS results of denied host names, so that a denied host cannot be reached by address
//! or alias.
//!
//! The cache performs no I/O. Its owner resolves each name that [`DeniedNameCache::take_due_name`]
//! returns, and reports the result.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};

use super::{EgressRules, embedded_ipv4};

/// Maximum number of host names on a deny list. Each one is resolved periodically.
pub const MAX_DENIED_NAMES: usize = 256;
/// Maximum number of addresses cached for one name.
const MAX_ADDRESSES_PER_NAME: usize = 256;
/// Time from a successful lookup to the next one.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// Time from a failed lookup to the next one.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The known addresses of each denied name. A name that has never resolved has none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolvedNames(BTreeMap<String, BTreeSet<IpAddr>>);

impl ResolvedNames {
    /// Whether each name that `rules` deny has been looked up at least once.
    pub fn has_all_denied_names(&self, rules: &EgressRules) -> bool {
        rules.denied_names().all(|name| self.0.contains_key(name))
    }

    pub(super) fn resolves_to(&self, name: &str, ip: IpAddr) -> bool {
        self.0.get(name).is_some_and(|known| {
            embedded_ipv4::equivalent_addresses(ip).any(|form| known.contains(&form))
        })
    }
}

/// Schedules the DNS lookups of denied host names and caches their results.
#[derive(Debug, Default)]
pub struct DeniedNameCache(BTreeMap<String, CachedLookup>);

#[derive(Debug, Default)]
struct CachedLookup {
    /// When the next lookup is due, or `None` while one is in progress.
    due: Option<Instant>,
    /// The result of the last successful lookup. `None` until the first lookup has finished.
    addresses: Option<BTreeSet<IpAddr>>,
    is_failing: bool,
}

impl DeniedNameCache {
    /// Starts with the addresses that an earlier process knew, and schedules a lookup of each name.
    pub fn inherit(names: ResolvedNames, now: Instant) -> Self {
        let mut cache = Self::default();
        for (name, addresses) in names.0 {
            let entry = CachedLookup {
                due: Some(now),
                addresses: Some(addresses),
                is_failing: false,
            };
            cache.0.insert(name, entry);
        }
        cache
    }

    /// Schedules an immediate lookup for each newly denied name, and drops the names that are no
    /// longer denied.
    pub fn sync_with_rules(&mut self, rules: &EgressRules, now: Instant) {
        let denied: BTreeSet<_> = rules.denied_names().collect();
        self.0.retain(|name, _| denied.contains(name.as_str()));
        for name in denied {
            if !self.0.contains_key(name) {
                self.0.insert(
                    name.to_owned(),
                    CachedLookup {
                        due: Some(now),
                        ..CachedLookup::default()
                    },
                );
            }
        }
    }

    /// Returns a name that is due for a lookup. It is not returned again until its result has been
    /// recorded.
    pub fn take_due_name(&mut self, now: Instant) -> Option<String> {
        let (name, entry) = self
            .0
            .iter_mut()
            .find(|(_, entry)| entry.due.is_some_and(|due| due <= now))?;
        entry.due = None;
        Some(name.clone())
    }

    pub fn next_due(&self) -> Option<Instant> {
        self.0.values().filter_map(|entry| entry.due).min()
    }

    pub fn record_addresses(
        &mut self,
        name: &str,
        addresses: impl IntoIterator<Item = IpAddr>,
        now: Instant,
    ) {
        if let Some(entry) = self.0.get_mut(name) {
            let addresses = addresses
                .into_iter()
                .map(embedded_ipv4::unwrap_ipv4)
                .take(MAX_ADDRESSES_PER_NAME);
            let due = Some(now + REFRESH_INTERVAL);
            *entry = CachedLookup {
                due,
                addresses: Some(addresses.collect()),
                is_failing: false,
            };
        }
    }

    /// Records a failed lookup and keeps the cached addresses. Returns the number of cached
    /// addresses, or `None` if the previous lookup also failed, so that an outage is logged once.
    pub fn record_failure(&mut self, name: &str, now: Instant) -> Option<usize> {
        let entry = self.0.get_mut(name)?;
        entry.due = Some(now + RETRY_INTERVAL);
        let kept = entry.addresses.get_or_insert_default().len();
        (!std::mem::replace(&mut entry.is_failing, true)).then_some(kept)
    }

    pub fn snapshot(&self) -> ResolvedNames {
        let known = self
            .0
            .iter()
            .filter_map(|(name, entry)| Some((name.clone(), entry.addresses.clone()?)));
        ResolvedNames(known.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deny_rules(names: &[&str]) -> EgressRules {
        EgressRules {
            allow: Vec::new(),
            deny: names.iter().map(|name| name.parse().unwrap()).collect(),
        }
    }

    #[test]
    fn last_addresses_are_kept_while_lookups_fail() {
        let mut cache = DeniedNameCache::default();
        let mut now = Instant::now();
        let rules = deny_rules(&["db.corp", "10.0.0.0/8", "*.corp"]);
        cache.sync_with_rules(&rules, now);
        assert!(
            !cache.snapshot().has_all_denied_names(&rules),
            "nobody has looked yet"
        );
        assert_eq!(cache.take_due_name(now).as_deref(), Some("db.corp"));
        assert_eq!(
            (cache.take_due_name(now), cache.next_due()),
            (None, None),
            "one look at a time"
        );
        let address = "10.0.0.5".parse().unwrap();
        cache.record_addresses("db.corp", [address], now);
        now += REFRESH_INTERVAL;
        assert_eq!(cache.take_due_name(now).as_deref(), Some("db.corp"));
        assert_eq!(
            cache.record_failure("db.corp", now),
            Some(1),
            "the first failure is reported"
        );
        now += RETRY_INTERVAL;
        assert!(cache.take_due_name(now).is_some());
        assert_eq!(cache.record_failure("db.corp", now), None, "and not again");
        assert!(cache.snapshot().resolves_to("db.corp", address));
        assert!(
            cache
                .snapshot()
                .resolves_to("db.corp", "64:ff9b::10.0.0.5".parse().unwrap())
        );
    }

    #[test]
    fn unresolvable_name_matches_no_address_and_does_not_block() {
        let mut cache = DeniedNameCache::default();
        let now = Instant::now();
        let rules = deny_rules(&["gone.corp"]);
        cache.sync_with_rules(&rules, now);
        cache.take_due_name(now);
        assert_eq!(cache.record_failure("gone.corp", now), Some(0));
        assert!(cache.snapshot().has_all_denied_names(&rules));
        assert!(
            !cache
                .snapshot()
                .resolves_to("gone.corp", "10.0.0.5".parse().unwrap())
        );
        // A name that is no longer denied is dropped, and a late result is ignored.
        cache.sync_with_rules(&deny_rules(&[]), now);
        cache.record_addresses("gone.corp", ["10.0.0.5".parse().unwrap()], now);
        assert_eq!(cache.snapshot(), ResolvedNames::default());
    }
}
