//! The serde deserializer for a parsed config file.
//!
//! Flags are merged into the parsed file, so serde-saphyr cannot deserialize the settings from the
//! text. serde_json's deserializer for [`Value`] quotes values of the wrong type, which may be
//! secrets, and lacks the syntax that every key shares:
//!
//! - A key without a value is unset.
//! - Any scalar is a string, and a single string is a list of one.
//! - `yes`, `no`, `on` and `off` are booleans, as in YAML 1.1.

use std::{
    any::type_name,
    fmt::Display,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    vec,
};

use serde::{
    de::{
        self, DeserializeOwned, DeserializeSeed, Deserializer, Error as _, Expected,
        IntoDeserializer, MapAccess, SeqAccess, Unexpected, Visitor,
    },
    forward_to_deserialize_any,
};
use serde_json::Value;
use thiserror::Error;

use super::{ProblemCollector, join_path, scalar_text, suggest, type_name_of};

/// Deserializes `value`, which is at `path`. Records the first error, and then returns `None`.
pub(super) fn deserialize<T: DeserializeOwned>(
    path: &str,
    value: &Value,
    problems: &ProblemCollector,
) -> Option<T> {
    let deserializer = ValueDeserializer {
        path: path.to_owned(),
        value,
        problems,
    };
    T::deserialize(deserializer)
        .map_err(|error| problems.report(error.path.as_deref().unwrap_or(path), error.message))
        .ok()
}

/// Returns the keys of a struct that derives `Deserialize` and has no flattened field.
pub fn keys_of<T: DeserializeOwned>() -> &'static [&'static str] {
    let mut keys: &[&str] = &[];
    // This always fails, after it has recorded the keys.
    let _ = T::deserialize(KeyRecorder(&mut keys));
    keys
}

#[derive(Debug, Error)]
#[error("{message}")]
struct ValueError {
    message: String,
    /// The innermost value that the error concerns. Serde creates errors without it.
    path: Option<String>,
    missing_key: Option<&'static str>,
}

impl ValueError {
    fn or_at(mut self, path: String) -> Self {
        self.path.get_or_insert(path);
        self
    }
}

impl de::Error for ValueError {
    fn custom<T: Display>(message: T) -> Self {
        Self {
            message: message.to_string(),
            path: None,
            missing_key: None,
        }
    }

    fn invalid_type(_: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::custom(format_args!("expected {expected}"))
    }

    fn invalid_value(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::invalid_type(found, expected)
    }

    fn unknown_field(key: &str, valid: &'static [&'static str]) -> Self {
        Self::custom(suggest::describe_unknown_key(key, valid))
    }

    /// Only an enum that is a mapping's key gets here. `deserialize_enum` checks the others.
    fn unknown_variant(key: &str, valid: &'static [&'static str]) -> Self {
        Self::unknown_field(key, valid)
    }

    fn missing_field(key: &'static str) -> Self {
        Self {
            missing_key: Some(key),
            ..Self::custom("required")
        }
    }
}

struct ValueDeserializer<'a> {
    path: String,
    value: &'a Value,
    problems: &'a ProblemCollector,
}

impl<'a> ValueDeserializer<'a> {
    fn wrong_type(&self, expected: &str) -> ValueError {
        let found = type_name_of(self.value);
        ValueError::custom(format_args!("expected {expected}, found {found}"))
    }

    fn text(&self) -> Result<String, ValueError> {
        scalar_text(self.value).ok_or_else(|| self.wrong_type("a string"))
    }

    fn child(&self, path: String, value: &'a Value) -> Self {
        Self {
            path,
            value,
            problems: self.problems,
        }
    }

    /// Returns the entries of a mapping, without those of `keys` that have no value.
    fn entries(&self, expected: &str, keys: &[&str]) -> Result<Entries<'a>, ValueError> {
        if !self.value.is_object() && !self.value.is_null() {
            return Err(self.wrong_type(expected));
        }
        let mut entries = Vec::new();
        for (key, value) in self.value.as_object().into_iter().flatten() {
            if !value.is_null() || !keys.contains(&key.as_str()) {
                entries.push((key.as_str(), self.child(join_path(&self.path, key), value)));
            }
        }
        Ok(Entries {
            rest: entries.into_iter(),
            value: None,
        })
    }

    fn read<'de, S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, ValueError> {
        let path = self.path.clone();
        seed.deserialize(self).map_err(|error| error.or_at(path))
    }
}

impl<'de> Deserializer<'de> for ValueDeserializer<'_> {
    type Error = ValueError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        match self.value {
            Value::Array(_) => self.deserialize_seq(visitor),
            Value::Object(_) => self.deserialize_map(visitor),
            Value::Null => visitor.visit_unit(),
            _ => self.deserialize_str(visitor),
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        let text = scalar_text(self.value).unwrap_or_default();
        match text.to_ascii_lowercase().as_str() {
            "true" | "yes" | "y" | "on" => visitor.visit_bool(true),
            "false" | "no" | "n" | "off" => visitor.visit_bool(false),
            _ => Err(self.wrong_type("true or false")),
        }
    }

    fn deserialize_u32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        self.deserialize_u64(visitor).map_err(|_| {
            ValueError::custom(format_args!("expected an integer from 0 to {}", u32::MAX))
        })
    }

    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        let number = self.value.as_u64();
        visitor.visit_u64(number.ok_or_else(|| ValueError::custom("expected a positive integer"))?)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        let target = type_name::<V::Value>();
        let text = self.text()?;

        // Environment files and comma-separated lists add white space, which only a path can
        // contain on purpose.
        let is_padded = self.problems.is_overridden(&self.path) && target != type_name::<PathBuf>();
        let text = if is_padded { text.trim() } else { &text };

        visitor.visit_str(text).map_err(|error| {
            // The standard library's errors for addresses do not describe the format.
            let format = if target == type_name::<SocketAddr>() {
                "IP:PORT, such as 0.0.0.0:8443"
            } else if target == type_name::<IpAddr>() {
                "an IP address, such as 127.0.0.1"
            } else {
                return error;
            };
            ValueError::custom(format_args!("invalid address `{text}`: expected {format}"))
        })
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        self.deserialize_str(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        match self.value {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        let values = match self.value {
            Value::Array(values) => values.as_slice(),
            Value::String(_) => std::slice::from_ref(self.value),
            _ => return Err(self.wrong_type("a list")),
        };
        let mut items = Vec::new();
        for (index, value) in values.iter().enumerate() {
            items.push(self.child(format!("{}[{index}]", self.path), value));
        }
        visitor.visit_seq(Items(items.into_iter()))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        visitor.visit_map(self.entries("a mapping", &[])?)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        keys: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ValueError> {
        // Without `#[serde(expecting)]`, this is the name of a Rust type.
        let advice = Some((&visitor as &dyn Expected).to_string())
            .filter(|expected| !expected.starts_with("struct "));
        let entries = self.entries(advice.as_deref().unwrap_or("a mapping"), keys)?;
        visitor.visit_map(entries).map_err(|mut error| {
            let Some(key) = error.missing_key.take() else {
                return error;
            };
            if let Some(advice) = advice {
                error.message = format!("required: expected {advice}");
            }
            error.or_at(join_path(&self.path, key))
        })
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        keywords: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ValueError> {
        let text = self.text()?;
        // Hyphens may replace underscores, as they do in flags.
        let word = text.trim().replace('-', "_");
        if !keywords.contains(&word.as_str()) {
            return Err(ValueError::custom(format_args!(
                "invalid value `{text}`, expected one of: {}",
                keywords.join(", ")
            )));
        }
        visitor.visit_enum(word.into_deserializer())
    }

    forward_to_deserialize_any! {
        i8 i16 i32 i64 u8 u16 f32 f64 char bytes byte_buf unit unit_struct newtype_struct tuple
        tuple_struct identifier ignored_any
    }
}

struct Items<'a>(vec::IntoIter<ValueDeserializer<'a>>);

impl<'de> SeqAccess<'de> for Items<'_> {
    type Error = ValueError;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, ValueError> {
        self.0.next().map(|item| item.read(seed)).transpose()
    }
}

struct Entries<'a> {
    rest: vec::IntoIter<(&'a str, ValueDeserializer<'a>)>,
    /// The value of the key that was read last.
    value: Option<ValueDeserializer<'a>>,
}

impl<'de> MapAccess<'de> for Entries<'_> {
    type Error = ValueError;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, ValueError> {
        let Some((key, value)) = self.rest.next() else {
            return Ok(None);
        };
        let value = self.value.insert(value);
        seed.deserialize(key.into_deserializer())
            .map(Some)
            .map_err(|error: ValueError| error.or_at(value.path.clone()))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<S::Value, ValueError> {
        let value = self.value.take();
        value
            .ok_or_else(|| ValueError::custom("missing key"))?
            .read(seed)
    }
}

/// A deserializer that only records the keys of the struct that it is asked for.
struct KeyRecorder<'a>(&'a mut &'static [&'static str]);

impl<'de> Deserializer<'de> for KeyRecorder<'_> {
    type Error = ValueError;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, ValueError> {
        Err(ValueError::custom("no value"))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        keys: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ValueError> {
        *self.0 = keys;
        self.deserialize_any(visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}
