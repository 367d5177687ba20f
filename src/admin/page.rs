//! Lists in pages.
//!
//! A page ends with a key, not with a position: entries that come and go meanwhile neither repeat nor hide others.

use warren_core::id::Name;
use warren_store::{GroupRecord, Scope};

/// The entries after the key `after`, sorted by their keys, and at most `limit` of them (0 for all). Returns with what the
/// next page begins, which is empty after the last one.
pub(super) fn cut<T>(all: &mut Vec<T>, limit: u32, after: &str, key: impl Fn(&T) -> String) -> String {
    all.sort_by_cached_key(&key);
    if !after.is_empty() {
        all.drain(..all.partition_point(|entry| *key(entry) <= *after));
    }
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    if limit == 0 || all.len() <= limit {
        return String::new();
    }
    all.truncate(limit);
    all.last().map(key).unwrap_or_default()
}

pub(super) fn count(all: impl IntoIterator) -> u32 {
    u32::try_from(all.into_iter().count()).unwrap_or(u32::MAX)
}

/// Groups of no customer come first.
pub(super) fn group_key(label: &str) -> String {
    if label.contains('/') { label.to_owned() } else { format!("/{label}") }
}

/// The [`group_key`] of the group's label.
pub(super) fn key_of(group: &GroupRecord) -> String {
    [group.customer.as_ref().map_or("", |customer| customer.name.as_str()), "/", group.name.as_str()].concat()
}

/// Sorts by customer, group and name. The comma comes before every character of a name.
pub(super) fn key_in(scope: &Scope, name: &Name) -> String {
    let (customer, group) = match scope {
        Scope::All => (None, ""),
        Scope::Customer(customer) => (Some(customer), ""),
        Scope::Group(group) => (group.customer.as_ref(), group.name.as_str()),
    };
    format!("{},{group},{name}", customer.map_or("", |customer| customer.name.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_make_up_the_whole_while_entries_come_and_go() {
        let there = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let mut first = there(&["b", "acme/a", "c", "a"]);
        let next = cut(&mut first, 2, "", |name| group_key(name));
        assert_eq!((first, next.as_str()), (there(&["a", "b"]), "/b"));
        // `b` is gone, and `aa` came in front of it.
        let mut second = there(&["acme/a", "c", "aa", "a"]);
        let next = cut(&mut second, 2, &next, |name| group_key(name));
        assert_eq!((second, next.as_str()), (there(&["c", "acme/a"]), ""));
        let mut all = there(&["b", "a"]);
        assert_eq!(cut(&mut all, 0, "", |name| group_key(name)), "");
        assert_eq!(all, there(&["a", "b"]));
    }
}
