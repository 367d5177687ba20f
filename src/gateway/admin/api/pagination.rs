//! Keyset pagination for list methods.
//!
//! A page token holds the last key instead of an offset, so concurrent inserts and deletes never
//! cause other entries to be repeated or skipped.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use warren_core::id::Name;
use warren_store::{GroupRecord, Scope};

use crate::{error::Problem, validate};

/// Distinguishes a page token from arbitrary base64 text.
const TOKEN_PREFIX: &str = "after:";

/// Sorts `all` by key and keeps the page after `token`, with at most `limit` entries (0 for no
/// limit). Returns the token of the next page, which is empty after the last page.
///
/// # Errors
/// Fails if `token` is neither empty nor a token that this function returned.
pub(crate) fn paginate<T>(
    all: &mut Vec<T>,
    limit: u32,
    token: &str,
    key: impl Fn(&T) -> String,
) -> Result<String, Problem> {
    let after = decode_page_token(token)?;
    all.sort_by_cached_key(&key);
    if !after.is_empty() {
        all.drain(..all.partition_point(|entry| key(entry) <= after));
    }
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    if limit == 0 || all.len() <= limit {
        return Ok(String::new());
    }
    all.truncate(limit);
    Ok(encode_page_token(&key(&all[limit - 1])))
}

/// Returns the token of the page that follows the entry with this key.
pub(crate) fn encode_page_token(key: &str) -> String {
    URL_SAFE_NO_PAD.encode(format!("{TOKEN_PREFIX}{key}"))
}

/// Returns the key of the previous page's last entry, or an empty string for the first page.
pub(crate) fn decode_page_token(token: &str) -> Result<String, Problem> {
    if token.is_empty() {
        return Ok(String::new());
    }
    let text = URL_SAFE_NO_PAD
        .decode(token)
        .ok()
        .and_then(|bytes| String::from_utf8(bytes).ok());
    text.and_then(|text| text.strip_prefix(TOKEN_PREFIX).map(str::to_owned))
        .ok_or_else(validate::invalid_page_token)
}

pub(crate) fn count_u32(all: impl IntoIterator) -> u32 {
    u32::try_from(all.into_iter().count()).unwrap_or(u32::MAX)
}

/// Returns the sort key for a group label. Groups without a customer sort first.
pub(crate) fn group_label_sort_key(label: &str) -> String {
    if label.contains('/') {
        label.to_owned()
    } else {
        format!("/{label}")
    }
}

/// Returns a group's sort key, `CUSTOMER/NAME`. It equals the [`group_label_sort_key`] of the
/// group's label.
pub(crate) fn group_sort_key(group: &GroupRecord) -> String {
    [
        group
            .customer
            .as_ref()
            .map_or("", |customer| customer.name.as_str()),
        "/",
        group.name.as_str(),
    ]
    .concat()
}

/// Returns a key that sorts by customer, group and name. A comma sorts before every character of a
/// name.
pub(crate) fn scoped_name_sort_key(scope: &Scope, name: &Name) -> String {
    let (customer, group) = match scope {
        Scope::All => (None, ""),
        Scope::Customer(customer) => (Some(customer), ""),
        Scope::Group(group) => (group.customer.as_ref(), group.name.as_str()),
    };
    format!(
        "{},{group},{name}",
        customer.map_or("", |customer| customer.name.as_str())
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pagination_is_stable_under_inserts_and_deletes() {
        let list = |names: &[&str]| {
            names
                .iter()
                .map(|name| (*name).to_owned())
                .collect::<Vec<_>>()
        };
        let mut first = list(&["b", "acme/a", "c", "a"]);
        let next = paginate(&mut first, 2, "", |name| group_label_sort_key(name)).unwrap();
        assert_eq!(
            (first, decode_page_token(&next).unwrap().as_str()),
            (list(&["a", "b"]), "/b")
        );
        // `b` was deleted, and `aa` was inserted before it.
        let mut second = list(&["acme/a", "c", "aa", "a"]);
        let next = paginate(&mut second, 2, &next, |name| group_label_sort_key(name)).unwrap();
        assert_eq!((second, next.as_str()), (list(&["c", "acme/a"]), ""));
        let mut all = list(&["b", "a"]);
        assert_eq!(
            paginate(&mut all, 0, "", |name| group_label_sort_key(name)).unwrap(),
            ""
        );
        assert_eq!(all, list(&["a", "b"]));
    }
}
