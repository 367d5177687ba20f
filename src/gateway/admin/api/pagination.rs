//! Keyset pagination for list methods.
//!
//! A page token holds the last key instead of an offset, so concurrent inserts and deletes never
//! cause other entries to be repeated or skipped. It also has a checksum of the key and the list's
//! name, which reveals a token that was damaged or belongs to another list. It is not a secret: any
//! key is a valid position.

use std::num::NonZeroU32;

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use warren_identity::bearer_secret::hash_secret;
use warren_problem::Problem;
use warren_store::{Page, Selection};

use crate::validate;

const CHECKSUM_BYTES: usize = 4;
/// The longest key is that of an SSO user.
const MAX_KEY_BYTES: usize = 1_024;

/// The page that a request asks for.
pub(crate) struct PageRequest {
    list: &'static str,
    /// The key of the previous page's last entry. Empty for the first page.
    pub(crate) after: String,
    /// `None` for no limit.
    size: Option<NonZeroU32>,
}

/// The fields that list responses share.
pub(crate) struct ListPage<T> {
    pub(crate) entries: Vec<T>,
    pub(crate) next_page_token: String,
    pub(crate) total_size: u32,
}

impl PageRequest {
    /// # Errors
    /// Fails if `token` is neither empty nor a token of the same `list`.
    pub(crate) fn parse(list: &'static str, size: u32, token: &str) -> Result<Self, Problem> {
        let after = if token.is_empty() {
            String::new()
        } else {
            decode_key(token)
                .filter(|key| encode_token(list, key) == token)
                .ok_or_else(validate::invalid_page_token)?
        };

        Ok(Self {
            list,
            after,
            size: NonZeroU32::new(size),
        })
    }

    /// Returns the token of the page that follows the entry with this key.
    pub(crate) fn token_after(&self, key: &str) -> String {
        encode_token(self.list, key)
    }

    /// Reads the page from the store.
    pub(crate) async fn fetch<T: Clone>(
        &self,
        selection: Selection<'_, T>,
    ) -> Result<ListPage<T>, Problem> {
        let size = self.size.map(NonZeroU32::get);
        let after = (!self.after.is_empty()).then_some(self.after.as_str());
        let Page { entries, next } = selection.clone().page(after, size).await?;

        let is_only_page = self.after.is_empty() && next.is_none();
        let total_size = if is_only_page {
            count_u32(&entries)
        } else {
            selection.count().await?
        };

        Ok(ListPage {
            entries,
            next_page_token: next.map(|key| self.token_after(&key)).unwrap_or_default(),
            total_size,
        })
    }

    /// Takes the page from a list that is in memory anyway, in any order.
    pub(crate) fn take<T>(&self, all: Vec<T>, key: impl Fn(&T) -> String) -> ListPage<T> {
        let total_size = count_u32(&all);
        let keyed = all.into_iter().map(|entry| (key(&entry), entry));
        let mut rest: Vec<_> = keyed.filter(|(key, _)| *key > self.after).collect();
        rest.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));

        let mut next_page_token = String::new();
        if let Some(size) = self.size.map(|size| size.get() as usize)
            && rest.len() > size
        {
            rest.truncate(size);
            let (last_key, _) = &rest[size - 1];
            next_page_token = self.token_after(last_key);
        }

        ListPage {
            entries: rest.into_iter().map(|(_, entry)| entry).collect(),
            next_page_token,
            total_size,
        }
    }
}

pub(crate) fn count_u32(all: impl IntoIterator) -> u32 {
    u32::try_from(all.into_iter().count()).unwrap_or(u32::MAX)
}

fn encode_token(list: &str, key: &str) -> String {
    let checksum = hash_secret(&format!("{list} {key}"));
    URL_SAFE_NO_PAD.encode([&checksum[..CHECKSUM_BYTES], key.as_bytes()].concat())
}

/// Anyone can compute a checksum, so this also rejects the keys that PostgreSQL would fail on.
fn decode_key(token: &str) -> Option<String> {
    let bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
    let key = str::from_utf8(bytes.get(CHECKSUM_BYTES..)?).ok()?;
    let is_valid = key.len() <= MAX_KEY_BYTES && !key.contains(char::is_control);
    is_valid.then(|| key.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_stable_under_inserts_and_deletes() {
        let take = |token: &str, all: &[&'static str]| {
            let request = PageRequest::parse("names", 2, token).unwrap();
            request.take(all.to_vec(), ToString::to_string)
        };
        let first = take("", &["b", "d", "c", "a"]);
        assert_eq!((first.entries, first.total_size), (vec!["a", "b"], 4));
        // `b` was deleted, and `aa` was inserted before it.
        let second = take(&first.next_page_token, &["d", "c", "aa", "a"]);
        assert_eq!(second.entries, ["c", "d"]);
        assert_eq!(second.next_page_token, "");
    }

    #[test]
    fn foreign_damaged_and_forged_tokens_are_rejected() {
        let groups = PageRequest::parse("groups", 1, "").unwrap();
        let valid = groups.token_after("acme,site,");
        assert_eq!(
            PageRequest::parse("groups", 1, &valid).unwrap().after,
            "acme,site,"
        );
        for (list, token) in [
            ("agents", valid.clone()),
            ("groups", valid[..valid.len() - 3].to_owned()),
            ("groups", groups.token_after("a\0")),
            ("groups", groups.token_after(&"a".repeat(MAX_KEY_BYTES + 1))),
        ] {
            let problem = PageRequest::parse(list, 1, &token).err().unwrap();
            assert_eq!(problem.field.as_deref(), Some("page_token"));
        }
    }
}
