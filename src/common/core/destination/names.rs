//! Caches the DNS results of denied host names, so that a denied host cannot be reached by address or alias.
//!
//! The cache performs no I/O. Its owner resolves each name that [`DeniedNameCache::take_due`] returns, and
//! reports the result.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use super::{Rules, address};

/// Maximum number of host names on a deny list. Each one is resolved periodically.
pub const NAMES_MAX: usize = 256;
/// Maximum number of addresses cached for one name.
const ADDRESSES_MAX: usize = 256;
/// Time from a successful lookup to the next one.
const LOOK_EVERY: Duration = Duration::from_secs(30);
/// Time from a failed lookup to the next one.
const LOOK_AGAIN: Duration = Duration::from_secs(5);

/// The known addresses of each denied name. A name that has never resolved has none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Names(BTreeMap<String, BTreeSet<IpAddr>>);

impl Names {
    /// Whether each name that `rules` deny has been looked up at least once.
    pub fn cover(&self, rules: &Rules) -> bool {
        rules.denied_names().all(|name| self.0.contains_key(name))
    }

    pub(super) fn stands_for(&self, name: &str, ip: IpAddr) -> bool {
        self.0.get(name).is_some_and(|known| address::forms(ip).any(|form| known.contains(&form)))
    }
}

/// Schedules the DNS lookups of denied host names and caches their results.
#[derive(Debug, Default)]
pub struct NameBook(BTreeMap<String, Entry>);

#[derive(Debug, Default)]
struct Entry {
    /// `None` during a lookup.
    due: Option<Instant>,
    /// The result of the last successful lookup. `None` until the first lookup has finished.
    addresses: Option<BTreeSet<IpAddr>>,
    is_failing: bool,
}

impl NameBook {
    /// Schedules an immediate lookup for each newly denied name, and drops the names that are no longer
    /// denied.
    pub fn follow(&mut self, rules: &Rules, now: Instant) {
        let denied: BTreeSet<_> = rules.denied_names().collect();
        self.0.retain(|name, _| denied.contains(name.as_str()));
        for name in denied {
            if !self.0.contains_key(name) {
                self.0.insert(name.to_owned(), Entry { due: Some(now), ..Entry::default() });
            }
        }
    }

    /// Returns a name that is due for a lookup. It is not returned again until its result has been recorded.
    pub fn take_due(&mut self, now: Instant) -> Option<String> {
        let is_due = |entry: &Entry| entry.due.is_some_and(|due| due <= now);
        let (name, entry) = self.0.iter_mut().find(|(_, entry)| is_due(entry))?;
        entry.due = None;
        Some(name.clone())
    }

    pub fn next_due(&self) -> Option<Instant> {
        self.0.values().filter_map(|entry| entry.due).min()
    }

    pub fn found(&mut self, name: &str, addresses: impl IntoIterator<Item = IpAddr>, now: Instant) {
        if let Some(entry) = self.0.get_mut(name) {
            let addresses = addresses.into_iter().map(address::plain).take(ADDRESSES_MAX).collect();
            *entry = Entry { due: Some(now + LOOK_EVERY), addresses: Some(addresses), is_failing: false };
        }
    }

    /// Records a failed lookup and keeps the cached addresses. Returns their number on the first failure in a
    /// row, so that it is logged once.
    pub fn failed(&mut self, name: &str, now: Instant) -> Option<usize> {
        let entry = self.0.get_mut(name)?;
        entry.due = Some(now + LOOK_AGAIN);
        let kept = entry.addresses.get_or_insert_default().len();
        (!std::mem::replace(&mut entry.is_failing, true)).then_some(kept)
    }

    pub fn names(&self) -> Names {
        let known = self.0.iter().filter_map(|(name, entry)| Some((name.clone(), entry.addresses.clone()?)));
        Names(known.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deny(names: &[&str]) -> Rules {
        Rules { allow: Vec::new(), deny: names.iter().map(|name| name.parse().unwrap()).collect() }
    }

    #[test]
    fn the_last_good_answer_stays_while_a_name_does_not_resolve() {
        let (mut book, mut now) = (NameBook::default(), Instant::now());
        let rules = deny(&["db.corp", "10.0.0.0/8", "*.corp"]);
        book.follow(&rules, now);
        assert!(!book.names().cover(&rules), "nobody has looked yet");
        assert_eq!(book.take_due(now).as_deref(), Some("db.corp"));
        assert_eq!((book.take_due(now), book.next_due()), (None, None), "one look at a time");
        let address = "10.0.0.5".parse().unwrap();
        book.found("db.corp", [address], now);
        now += LOOK_EVERY;
        assert_eq!(book.take_due(now).as_deref(), Some("db.corp"));
        assert_eq!(book.failed("db.corp", now), Some(1), "told when it begins");
        now += LOOK_AGAIN;
        assert!(book.take_due(now).is_some());
        assert_eq!(book.failed("db.corp", now), None, "and not again");
        assert!(book.names().stands_for("db.corp", address));
        assert!(book.names().stands_for("db.corp", "64:ff9b::10.0.0.5".parse().unwrap()));
    }

    #[test]
    fn a_name_that_never_resolved_covers_nothing_and_holds_up_nobody() {
        let (mut book, now) = (NameBook::default(), Instant::now());
        let rules = deny(&["gone.corp"]);
        book.follow(&rules, now);
        book.take_due(now);
        assert_eq!(book.failed("gone.corp", now), Some(0));
        assert!(book.names().cover(&rules));
        assert!(!book.names().stands_for("gone.corp", "10.0.0.5".parse().unwrap()));
        // A name that is no longer denied is dropped, and a late result is ignored.
        book.follow(&deny(&[]), now);
        book.found("gone.corp", ["10.0.0.5".parse().unwrap()], now);
        assert_eq!(book.names(), Names::default());
    }
}
