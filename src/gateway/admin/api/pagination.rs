//! Keyset pagination for list methods.
//!
//! A page token holds the last key instead of an offset, so concurrent inserts and deletes never cause other
//! entries to be repeated or skipped.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use warren_core::id::Name;
use warren_store::{GroupRecord, Scope};

use crate::{error::Problem, validate};

/// Distinguishes a page token from arbitrary base64 text.
const TOKEN_PREFIX: &str = "after:";

/// Sorts `all` by key and keeps the page after `token`, with at most `limit` entries (0 for no limit).
/// Returns the token of the next page, which is empty after the last page.
///
/// # Errors
/// Fails if `token` is neither empty nor a token that this function returned.
pub(crate) fn cut<T>(
    all: &mut Vec<T>,
    limit: u32,
    token: &str,
    key: impl Fn(&T) -> String,
) -> Result<String, Problem> {
    let after = decode_token(token)?;
    all.sort_by_cached_key(&key);
    if !after.is_empty() {
        all.drain(..all.partition_point(|entry| key(entry) <= after));
    }
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    if limit == 0 || all.len() <= limit {
        return Ok(String::new());
    }
    all.truncate(limit);
    Ok(all
        .last()
        .map(|last| URL_SAFE_NO_PAD.encode(format!("{TOKEN_PREFIX}{}", key(last))))
        .unwrap_or_default())
}

/// Returns the key of the previous page's last entry, or an empty string for the first page.
pub(crate) fn decode_token(token: &str) -> Result<String, Problem> {
    if token.is_empty() {
        return Ok(String::new());
    }
    let text = URL_SAFE_NO_PAD.decode(token).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    text.and_then(|text| text.strip_prefix(TOKEN_PREFIX).map(str::to_owned))
        .ok_or_else(validate::invalid_page_token)
}

pub(crate) fn count(all: impl IntoIterator) -> u32 {
    u32::try_from(all.into_iter().count()).unwrap_or(u32::MAX)
}

/// Returns the sort key for a group label. Groups without a customer sort first.
pub(crate) fn group_key(label: &str) -> String {
    if label.contains('/') { label.to_owned() } else { format!("/{label}") }
}

/// Returns the same key as [`group_label_key`], from a record.
pub(crate) fn key_of(group: &GroupRecord) -> String {
    [group.customer.as_ref().map_or("", |customer| customer.name.as_str()), "/", group.name.as_str()].concat()
}

/// Returns a key that sorts by customer, group and name. A comma sorts before every character of a name.
pub(crate) fn key_in(scope: &Scope, name: &Name) -> String {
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
        let next = cut(&mut first, 2, "", |name| group_key(name)).unwrap();
        assert_eq!((first, decode_token(&next).unwrap().as_str()), (there(&["a", "b"]), "/b"));
        // `b` was deleted, and `aa` was inserted before it.
        let mut second = there(&["acme/a", "c", "aa", "a"]);
        let next = cut(&mut second, 2, &next, |name| group_key(name)).unwrap();
        assert_eq!((second, next.as_str()), (there(&["c", "acme/a"]), ""));
        let mut all = there(&["b", "a"]);
        assert_eq!(cut(&mut all, 0, "", |name| group_key(name)).unwrap(), "");
        assert_eq!(all, there(&["a", "b"]));
    }
}
