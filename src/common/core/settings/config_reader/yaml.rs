//! Parses YAML without changing the text of any scalar.
//!
//! A YAML parser guesses types before the schema is known, so `0042` becomes 42, `1.10` becomes 1.1
//! and `no` becomes `false`. Here a scalar is a number or a boolean only if it prints as it was
//! written.

use std::fmt;

use serde::de::{Deserialize, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};
use serde_saphyr::{Budget, Error, NonFiniteFloatPolicy, Options};

/// Maximum length of a mapping key, in bytes. The path of every nested key repeats it.
const MAX_KEY_BYTES: usize = 256;
/// How many bytes of text the aliases of a document may add to it.
const MAX_ALIASED_BYTES: usize = 4 << 20;

pub(super) fn parse(text: &str) -> Result<Value, Error> {
    // The default budget also limits a document to 250,000 nodes and 64 levels.
    let mut budget = Budget::default();
    budget.max_total_scalar_bytes = text.len() + MAX_ALIASED_BYTES;
    budget.max_recorded_anchor_bytes = text.len() + MAX_ALIASED_BYTES;
    let mut options = Options::default();
    options.budget = Some(budget);
    // An unknown tag would be dropped, which turns `!important note` into `note`.
    options.reject_unsupported_tags = true;
    options.non_finite_float_policy = NonFiniteFloatPolicy::AsString;
    // The parser returns a scalar's text only if asked for a string, so a first pass finds the
    // scalars.
    let guessed =
        serde_saphyr::with_deserializer_from_str_with_options(text, options.clone(), |document| {
            Guessed.deserialize(document)
        })?;
    serde_saphyr::with_deserializer_from_str_with_options(text, options, |document| {
        AsWritten(&guessed).deserialize(document)
    })
}

/// Reads a node with the types that the parser guesses.
///
/// [`Value`] itself would reject an integer of more than 64 bits, such as a long account number.
struct Guessed;

impl<'de> DeserializeSeed<'de> for Guessed {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, node: D) -> Result<Value, D::Error> {
        node.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Guessed {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a YAML node")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i128<E>(self, value: i128) -> Result<Value, E> {
        Ok(value.to_string().into())
    }

    fn visit_u128<E>(self, value: u128) -> Result<Value, E> {
        Ok(value.to_string().into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element_seed(Self)? {
            list.push(item);
        }
        Ok(Value::Array(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut map = Map::new();
        while let Some(key) = entries.next_key()? {
            map.insert(key, entries.next_value_seed(Self)?);
        }
        Ok(Value::Object(map))
    }
}

/// Reads a node again, given its value with guessed types.
struct AsWritten<'a>(&'a Value);

impl<'de> DeserializeSeed<'de> for AsWritten<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, node: D) -> Result<Value, D::Error> {
        match self.0 {
            Value::Array(_) | Value::Object(_) => node.deserialize_any(self),
            Value::Null => Value::deserialize(node),
            Value::String(_) => String::deserialize(node).map(Value::String),
            Value::Bool(_) | Value::Number(_) => {
                let written = String::deserialize(node)?;
                let printed = self.0.to_string();
                Ok(if written == printed {
                    self.0.clone()
                } else {
                    Value::String(written)
                })
            }
        }
    }
}

impl<'de> Visitor<'de> for AsWritten<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list or a mapping")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element_seed(Self(&self.0[list.len()]))? {
            list.push(item);
        }
        Ok(Value::Array(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut map = Map::new();
        while let Some(key) = entries.next_key::<String>()? {
            if key.len() > MAX_KEY_BYTES {
                return Err(serde::de::Error::custom(format_args!(
                    "mapping key is longer than {MAX_KEY_BYTES} bytes"
                )));
            }

            let value = entries.next_value_seed(Self(&self.0[&key]))?;
            // The parser's own check treats `1` and `"1"` as different keys.
            if map.insert(key.clone(), value).is_some() {
                return Err(serde::de::Error::custom(format_args!(
                    "duplicate mapping key: {key}"
                )));
            }
        }

        Ok(Value::Object(map))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::{
        config::GroupDocument,
        settings::config_reader::{ProblemCollector, SectionReader},
    };

    /// Text that a YAML parser may take for something else.
    const AMBIGUOUS: &str = "[-+]?[0-9_]{1,25}|[-+]?[0-9]{0,3}\\.[0-9]{0,3}|[0-9]{1,2}[eE][-+]?[0-9]{1,3}|0[xob][0-9a-f]{1,4}|\
                             (?i-u:y|n|yes|no|on|off|true|false|\\.inf|-\\.inf|\\.nan)|[0-9]{1,2}:[0-9]{2}|2026-01-0[1-9]";

    /// Reads `text` as a string, a list item, a key and a value in a mapping, and through an alias.
    fn read_everywhere(text: &str) -> Vec<String> {
        let document = format!("a: &a {text}\nb:\n- {text}\n- *a\nc:\n  {text}: {text}\n");
        let problems = ProblemCollector::default();
        let mut root = SectionReader::root(parse(&document).unwrap(), &problems);
        let mut found: Vec<String> = root.read_key("a").into_iter().collect();
        found.extend(root.read_key::<Vec<String>>("b").unwrap());
        for (key, value) in root.read_key::<BTreeMap<String, String>>("c").unwrap() {
            found.extend([key, value]);
        }
        found
    }

    #[test]
    fn only_scalars_that_print_as_written_have_a_type() {
        let parsed = parse(
            "[42, -1, 0.5, true, null, ~, '7', 0042, 1e3, 0x10, 1.10, 1_000, no, True, 1e999]",
        );
        let expected = json!([
            42, -1, 0.5, true, null, null, "7", "0042", "1e3", "0x10", "1.10", "1_000", "no",
            "True", "1e999"
        ]);
        assert_eq!(parsed.unwrap(), expected);
        let merged = parse("a: &a {x: 01, y: 02}\nb: {<<: *a, y: [03]}").unwrap();
        assert_eq!(merged["b"], json!({"x": "01", "y": ["03"]}));
    }

    #[test]
    fn integer_of_any_length_keeps_its_text() {
        for digits in 19..=41 {
            for sign in ["", "-"] {
                let text = format!("{sign}{}", "9".repeat(digits));
                assert_eq!(read_everywhere(&text), vec![text; 5]);
            }
        }
    }

    #[test]
    fn documents_that_would_lose_text_are_refused() {
        for text in [
            "a: 1\na: 2",
            r#"{"a": 1, "a": 1}"#,
            "1: a\n'1': b",
            "a: !important note",
            "a: 1\n---\nb: 2",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn documents_that_would_be_amplified_are_refused() {
        let with_key_of = |bytes| parse(&format!("? {}\n: 1", "a".repeat(bytes)));
        assert!(with_key_of(MAX_KEY_BYTES).is_ok());
        let error = with_key_of(MAX_KEY_BYTES + 1).unwrap_err();
        assert!(
            error.to_string().contains("longer than 256 bytes"),
            "{error}"
        );

        let with_copies = |count| {
            parse(&format!(
                "[&a {}{}]",
                "a".repeat(100 << 10),
                ", *a".repeat(count)
            ))
        };
        assert!(with_copies(10).is_ok());
        assert!(with_copies(50).is_err());
    }

    proptest! {
        #[test]
        fn unquoted_scalar_keeps_its_text(text in AMBIGUOUS) {
            prop_assert_eq!(read_everywhere(&text), vec![text; 5]);
        }

        #[test]
        fn exported_value_is_read_back_unchanged(
            text in prop_oneof![AMBIGUOUS, "(?s).{0,12}", "[ -~\t\r\n]{0,6}", "[a \n]{0,120}", "null|~|<<|---"],
        ) {
            let value = json!({"text": text, "list": [text]});
            let yaml = serde_saphyr::to_string(&value).unwrap();
            prop_assert_eq!(parse(&yaml).unwrap(), value, "{}", yaml);

            let login = json!({"user": text, "database": text, "password": {"secret": "s"}});
            let submitted = json!({"resources": {"db": {"target": "db:1", "description": text, "postgres": login}}});
            if let Ok(document) = GroupDocument::parse("test", &submitted.to_string()) {
                let exported = &parse(&document.to_yaml()).unwrap()["resources"]["db"];
                for field in [&exported["description"], &exported["postgres"]["user"], &exported["postgres"]["database"]] {
                    prop_assert_eq!(field.as_str().unwrap_or_default(), text.as_str());
                }
            }
        }
    }
}
