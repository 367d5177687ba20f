//! The building blocks for declaring the keys of the gateway's and the agent's config files.
//!
//! Each key is declared once, as a field. The reader, `--dump-config`, the tables in
//! `docs/reference/configuration.md`, the editor schemas and the Helm charts' values schemas are
//! all derived from that declaration.
//!
//! ```text
//! #[derive(SmartDefault, Serialize, Deserialize, JsonSchema)]
//! #[serde(default, deny_unknown_fields)]
//! pub struct PoolConfig {
//!     /// How long an unused connection stays open.
//!     #[default(Duration::from_secs(30))]
//!     #[serde(with = "DurationRange::<SECOND, HOUR>")]
//!     pub idle_timeout: Duration,
//!     /// CA certificate file for verifying the server. Default: System trust store.
//!     #[schemars(extend("format" = "path"))]
//!     pub ca: Option<PathBuf>,
//! }
//! ```
//!
//! The doc comment is the key's description in the reference. A final `Default: TEXT.` describes a
//! default that is not a constant. The installers make a value with the format `path` absolute. A
//! section with required keys says what it needs in `#[serde(expecting)]`, for the error message.
//!
//! A file is parsed into a tree, flags replace keys in it, and the result is deserialized and then
//! validated. A key without a value is unset, so validation checks the tree to reject an empty key
//! that restricts access.

use std::{borrow::Cow, str::FromStr, time::Duration};

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use serde_json::{Value, json};

use super::config_reader::{SIZE_UNITS, format_duration, format_size, parse_duration};

// The units of a `DurationRange`, in milliseconds.
pub const SECOND: u64 = 1_000;
pub const MINUTE: u64 = 60 * SECOND;
pub const HOUR: u64 = 60 * MINUTE;
pub const DAY: u64 = 24 * HOUR;

/// For `#[schemars(with)]`: a mapping that users may also write as the value of its main key.
#[derive(Debug, JsonSchema)]
#[serde(untagged)]
#[schemars(description = "")]
pub enum OrShortForm<Full, Short> {
    Short(Short),
    Full(Full),
}

/// For `#[serde(with)]`: an integer from `MIN` to `MAX`.
#[derive(Debug)]
pub struct IntegerRange<const MIN: u64, const MAX: u64>;

impl<const MIN: u64, const MAX: u64> IntegerRange<MIN, MAX> {
    pub fn deserialize<'de, D: Deserializer<'de>, T: TryFrom<u64>>(from: D) -> Result<T, D::Error> {
        u64::deserialize(from)
            .ok()
            .filter(|number| (MIN..=MAX).contains(number))
            .and_then(|number| number.try_into().ok())
            .ok_or_else(|| {
                D::Error::custom(format_args!("expected an integer from {MIN} to {MAX}"))
            })
    }

    pub fn serialize<S: Serializer>(number: &impl Serialize, to: S) -> Result<S::Ok, S::Error> {
        number.serialize(to)
    }
}

impl<const MIN: u64, const MAX: u64> JsonSchema for IntegerRange<MIN, MAX> {
    fn schema_name() -> Cow<'static, str> {
        format!("IntegerFrom{MIN}To{MAX}").into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({"type": "integer", "minimum": MIN, "maximum": MAX})
    }
}

/// For `#[serde(with)]`: a duration such as `30s`, which may be optional, within bounds in
/// milliseconds.
#[derive(Debug)]
pub struct DurationRange<const MIN_MS: u64, const MAX_MS: u64>;

/// For `#[serde(with)]`: a duration without bounds.
pub type AnyDuration = DurationRange<0, { u64::MAX }>;

impl<const MIN_MS: u64, const MAX_MS: u64> DurationRange<MIN_MS, MAX_MS> {
    const MIN: Duration = Duration::from_millis(MIN_MS);
    const MAX: Duration = Duration::from_millis(MAX_MS);

    pub fn deserialize<'de, D: Deserializer<'de>, T: From<Duration>>(
        from: D,
    ) -> Result<T, D::Error> {
        let text = String::deserialize(from).unwrap_or_default();
        let duration = parse_duration(&text).ok_or_else(|| D::Error::custom(INVALID_DURATION))?;
        if !(Self::MIN..=Self::MAX).contains(&duration) {
            let [min, max] = [Self::MIN, Self::MAX].map(format_duration);
            return Err(D::Error::custom(format_args!(
                "expected a duration from {min} to {max}"
            )));
        }
        Ok(duration.into())
    }

    pub fn serialize<S: Serializer>(
        duration: &(impl Copy + Into<Option<Duration>>),
        to: S,
    ) -> Result<S::Ok, S::Error> {
        (*duration).into().map(format_duration).serialize(to)
    }
}

impl<const MIN_MS: u64, const MAX_MS: u64> JsonSchema for DurationRange<MIN_MS, MAX_MS> {
    fn schema_name() -> Cow<'static, str> {
        format!("DurationFrom{MIN_MS}To{MAX_MS}").into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        let mut schema = json_schema!({"type": "string", "pattern": "^[0-9]+(ms|s|m|h|d)$"});
        // JSON Schema cannot compare durations, so only the reference uses the bounds.
        if MAX_MS < u64::MAX {
            let range = [Self::MIN, Self::MAX].map(format_duration);
            schema.insert("x-range".to_owned(), json!(range));
        }
        schema
    }
}

/// The error for text that [`parse_duration`] rejects.
pub(crate) const INVALID_DURATION: &str =
    "expected a duration with a unit, such as 500ms, 30s, 5m, 1h or 7d";

/// A number of bytes, written as `500B`, `64KiB`, `10MiB`, `5GiB` or `1TiB`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ByteSize(pub u64);

crate::text_value!(ByteSize => |size| format_size(size.0));

impl FromStr for ByteSize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        SIZE_UNITS
            .iter()
            .find_map(|(unit, bytes)| {
                text.strip_suffix(unit)?
                    .parse::<u64>()
                    .ok()?
                    .checked_mul(*bytes)
            })
            .map(Self)
            .ok_or_else(|| {
                format!(
                    "invalid size `{text}`: expected a value such as 500B, 64KiB, 10MiB or 5GiB"
                )
            })
    }
}

/// Returns the keys of `config` that are set. An empty list is left out too, because it is an error
/// in a key that restricts access.
pub fn dump_keys(config: &impl Serialize) -> Value {
    let mut keys = json!(config);
    remove_unset_keys(&mut keys);
    // Further down, an empty mapping may declare something, such as a set without commands.
    if let Some(sections) = keys.as_object_mut() {
        sections.retain(|_, section| *section != json!({}));
    }
    keys
}

fn remove_unset_keys(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_unset_keys),
        Value::Object(entries) => {
            entries.retain(|_, value| !value.is_null() && *value != json!([]));
            entries.values_mut().for_each(remove_unset_keys);
        }
        _ => {}
    }
}

/// Returns `config` as YAML, or a YAML comment that says why it cannot be serialized. The keys of a
/// [`Value`] are sorted.
pub fn to_yaml(config: &impl Serialize) -> String {
    serde_saphyr::to_string(config)
        .unwrap_or_else(|error| format!("# failed to serialize the configuration: {error}\n"))
}

/// Implements `Deserialize`, `Serialize` and `JsonSchema` for types that are read with `FromStr`
/// and written with `Display`.
///
/// `text_value!(TYPE => |value| EXPRESSION)` writes something else. A type that may hold a secret
/// must use it to write `None`.
#[macro_export]
macro_rules! text_value {
    ($($type:ty),+) => {
        $($crate::text_value!($type => |value| format_args!("{value}"));)+
    };
    ($type:ty => |$value:ident| $written:expr) => {
        impl ::serde::Serialize for $type {
            fn serialize<S: ::serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let $value = self;
                ::serde::Serialize::serialize(&$written, serializer)
            }
        }

        impl<'de> ::serde::Deserialize<'de> for $type {
            fn deserialize<D: ::serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = <String as ::serde::Deserialize>::deserialize(deserializer)?;
                text.parse().map_err(::serde::de::Error::custom)
            }
        }

        impl $crate::schemars::JsonSchema for $type {
            fn schema_name() -> ::std::borrow::Cow<'static, str> {
                stringify!($type).into()
            }

            fn json_schema(generator: &mut $crate::schemars::SchemaGenerator) -> $crate::schemars::Schema {
                generator.subschema_for::<String>()
            }
        }
    };
}
