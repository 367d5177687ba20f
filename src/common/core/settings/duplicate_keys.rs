//! Finds repeated keys in a JSON document. serde_json silently keeps the last value, and RFC 8259,
//! section 4 leaves the choice open, so a proxy or a reviewer may see a different request than
//! Warren does.

use std::{collections::BTreeSet, fmt};

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

/// Returns the path of the first key that occurs twice in one object, such as `postgres.user`.
pub fn find_duplicate_key(json: &[u8]) -> Option<String> {
    let DuplicateKeyPath(path) = serde_json::from_slice(json).ok()?;
    path.map(|path| path.trim_start_matches('.').to_owned())
}

/// The path of a repeated key, relative to the value that was read.
struct DuplicateKeyPath(Option<String>);

impl<'de> Deserialize<'de> for DuplicateKeyPath {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self(None))
    }
}

macro_rules! scalars {
    ($($method:ident($($type:ty)?)),+) => {
        $(fn $method<E>(self $(, _: $type)?) -> Result<Self, E> {
            Ok(self)
        })+
    };
}

impl<'de> Visitor<'de> for DuplicateKeyPath {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    scalars!(
        visit_unit(),
        visit_bool(bool),
        visit_i64(i64),
        visit_u64(u64),
        visit_f64(f64),
        visit_str(&str)
    );

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<Self, A::Error> {
        let mut index = 0_usize;
        while let Some(Self(inner)) = items.next_element::<Self>()? {
            self.0 = self
                .0
                .or_else(|| inner.map(|path| format!("[{index}]{path}")));
            index += 1;
        }
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<Self, A::Error> {
        let mut keys = BTreeSet::new();
        while let Some((key, Self(inner))) = entries.next_entry::<String, Self>()? {
            let inner = if keys.contains(&key) {
                Some(String::new())
            } else {
                inner
            };
            self.0 = self.0.or_else(|| inner.map(|path| format!(".{key}{path}")));
            keys.insert(key);
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_keys_are_found_at_any_depth() {
        for (json, path) in [
            (r#"{"a": 1, "b": {"a": [null, true, -1, 0.5, "x"]}}"#, None),
            (r#"{"a": 1, "a": 1}"#, Some("a")),
            (r#"{"a": 1, "\u0061": 2}"#, Some("a")),
            (
                r#"{"a": [{}, {"b": {"c": 1, "c": 2}}], "d": 1}"#,
                Some("a[1].b.c"),
            ),
        ] {
            assert_eq!(
                find_duplicate_key(json.as_bytes()).as_deref(),
                path,
                "{json}"
            );
        }
    }
}
