//! Declares the keys of the gateway's and the agent's config files.
//!
//! [`crate::config_section!`] declares each key once, as a field. The reader, `--dump-config`, the
//! tables in `docs/reference/configuration.md` and the Helm charts' values schemas are all derived
//! from that declaration.
//!
//! ```text
//! config_section! {
//!     #[derive(Debug)]
//!     pub struct PoolConfig {
//!         /// How long an unused connection stays open.
//!         #[key(default = "30s", range = "1s"..="1h")]
//!         pub idle_timeout: Duration,
//!         /// CA certificate file for verifying the server. Default: System trust store.
//!         #[key(check = check_ca_file)]
//!         pub ca: Option<PathBuf>,
//!     }
//! }
//! ```
//!
//! The doc comment is the key's description in the reference. A final `Default: TEXT.` describes a
//! default that is not a constant. The options in `#[key]` are the methods of [`Key`].

use std::ops::RangeInclusive;

use serde::Serialize;
pub use serde_json::Value;
use serde_json::json;

use crate::settings::config_reader::{
    ProblemCollector, SectionReader, ValueReader, parse_duration,
};

mod overrides;
mod values;

pub use overrides::KeyOverrides;
pub use values::ByteSize;

/// A type that a key can have.
pub trait ConfigValue: Sized {
    /// Reads the value, which is `null` if the key is absent and has no default. Records all
    /// errors, and returns `None` if they leave nothing usable.
    fn read(reader: ValueReader<'_>) -> Option<Self>;

    /// Returns the value as the config file has it, or `null` if it is a secret.
    fn to_value(&self) -> Value;

    /// Describes the values that [`Self::read`] accepts.
    fn shape() -> Shape {
        Shape::Text
    }
}

/// The structure of a [`ConfigValue`], for the reference and the schemas.
#[derive(Debug)]
pub enum Shape {
    Text,
    /// Text that may end with a file path. The function returns that path.
    Path(fn(&str) -> Option<&str>),
    Boolean,
    Integer,
    Duration,
    List(Box<Self>),
    /// A mapping whose keys the user chooses.
    Map(Box<Self>),
    Section(Vec<Key>),
}

/// Checks the text of a value. The error is the message for the user.
pub type TextCheck = fn(&str) -> Result<(), String>;

/// The declaration of one key.
#[derive(Debug)]
pub struct Key {
    pub name: &'static str,
    /// The doc comment, in Markdown.
    pub description: &'static str,
    pub shape: fn() -> Shape,
    pub default: Value,
    pub range: Option<[Value; 2]>,
    pub required: Option<&'static str>,
    check: Option<TextCheck>,
}

impl Key {
    pub fn new(name: &'static str, description: &'static str, shape: fn() -> Shape) -> Self {
        Self {
            name,
            description,
            shape,
            default: Value::Null,
            range: None,
            required: None,
            check: None,
        }
    }

    /// Sets a name other than the field's. A name such as `log.format` puts the key in a nested
    /// mapping.
    pub fn name(self, name: &'static str) -> Self {
        Self { name, ..self }
    }

    /// Sets the default, written as in the config file. Options, collections and sections need
    /// none.
    pub fn default(self, value: impl Serialize) -> Self {
        Self {
            default: json!(value),
            ..self
        }
    }

    /// Limits an integer or a duration. The bounds are written as in the config file.
    pub fn range(self, range: RangeInclusive<impl Serialize>) -> Self {
        Self {
            range: Some([json!(range.start()), json!(range.end())]),
            ..self
        }
    }

    /// Makes a missing key an error. `advice` says what to write.
    pub fn required(self, advice: &'static str) -> Self {
        Self {
            required: Some(advice),
            ..self
        }
    }

    /// Checks the text of the value, or of each item of a list.
    pub fn check(self, check: TextCheck) -> Self {
        Self {
            check: Some(check),
            ..self
        }
    }

    /// Reads this key from `section`, and records its errors. An invalid value is replaced with the
    /// default, so that the rest of the section can still be validated. Returns `None` if there is
    /// no default.
    pub fn read<T: ConfigValue>(self, section: &mut SectionReader<'_>) -> Option<T> {
        let reader = section.value(self.name);
        if reader.value.is_null() && self.required.is_none() {
            return T::read(ValueReader {
                value: self.default,
                ..reader
            });
        }
        let value = self.validate(&reader).and_then(|()| T::read(reader));
        value.or_else(|| {
            let problems = &ProblemCollector::default();
            T::read(ValueReader {
                path: String::new(),
                value: self.default,
                problems,
            })
        })
    }

    /// Records the errors that the options find. Returns `None` if the value must not be read.
    fn validate(&self, reader: &ValueReader<'_>) -> Option<()> {
        if let Some(advice) = self.required.filter(|_| reader.value.is_null()) {
            return reader.reject(format_args!("required: {advice}"));
        }
        if let Some([min, max]) = &self.range
            && !(magnitude(min)..=magnitude(max)).contains(&magnitude(&reader.value))
        {
            let kind = if min.is_number() {
                "an integer"
            } else {
                "a duration"
            };
            return reader.reject_type(&format!("{kind} from {min} to {max}").replace('"', ""));
        }
        if let Some(check) = self.check {
            let items = if reader.value.is_array() {
                reader.clone().items()?
            } else {
                vec![reader.clone()]
            };
            for item in items {
                if let Err(message) = check(&item.string()?) {
                    item.problems.report(item.path, message);
                }
            }
        }
        Some(())
    }
}

/// Returns an integer, or a duration in milliseconds.
fn magnitude(value: &Value) -> Option<u128> {
    value
        .as_u64()
        .map(u128::from)
        .or_else(|| Some(parse_duration(value.as_str()?)?.as_millis()))
}

/// A mapping with fixed keys. [`crate::config_section!`] implements this.
pub trait ConfigSection: Sized {
    /// Returns the keys, in the order of their declaration.
    fn keys() -> Vec<Key>;

    /// Reads and validates the keys, and records all errors. Returns `None` if a required key has
    /// no valid value.
    fn read_keys(section: &mut SectionReader<'_>) -> Option<Self>;

    /// Returns the value of each key, in the order of [`Self::keys`].
    fn values(&self) -> Vec<Value>;

    /// Returns the names of the keys whose values differ.
    fn changed_keys(&self, other: &Self) -> Vec<&'static str>;

    /// Like [`Self::read_keys`], for a section whose keys all have a fallback.
    ///
    /// # Panics
    ///
    /// Panics if a key that is not an `Option`, a collection or a section lacks a valid default.
    fn read_or_default(section: &mut SectionReader<'_>) -> Self {
        Self::read_keys(section).expect("every key has a default")
    }

    /// Returns the settings of an empty file. Panics like [`Self::read_or_default`].
    fn defaults() -> Self {
        Self::read_or_default(&mut SectionReader::root(
            Value::Null,
            &ProblemCollector::default(),
        ))
    }

    /// Adds the keys that are set to `mapping`, without secrets.
    fn dump_into(&self, mapping: &mut Value) {
        for (key, value) in Self::keys().iter().zip(self.values()) {
            // An empty list is written only where leaving it out would mean something else.
            let is_implied = key.default.is_null() && key.required.is_none();
            let is_empty = value == json!([]) || value == json!({});
            if !(value.is_null() || is_empty && is_implied) {
                insert_at(mapping, key.name, value);
            }
        }
    }
}

impl<T: ConfigSection> ConfigValue for T {
    fn read(reader: ValueReader<'_>) -> Option<Self> {
        let mut section = reader.section();
        let value = T::read_keys(&mut section);
        section.finish();
        value
    }

    fn to_value(&self) -> Value {
        let mut mapping = json!({});
        self.dump_into(&mut mapping);
        mapping
    }

    fn shape() -> Shape {
        Shape::Section(T::keys())
    }
}

/// Sets the key at the dotted `path`. Leaves an enclosing value that is not a mapping for the
/// reader to report.
fn insert_at(mapping: &mut Value, path: &str, value: Value) {
    if mapping.is_object() || mapping.is_null() {
        match path.split_once('.') {
            Some((section, rest)) => insert_at(&mut mapping[section], rest, value),
            None => mapping[path] = value,
        }
    }
}

/// Returns `config` as YAML, or a YAML comment that says why it cannot be serialized. The keys of a
/// [`Value`] are sorted.
pub fn to_yaml(config: &impl Serialize) -> String {
    serde_saphyr::to_string(config)
        .unwrap_or_else(|error| format!("# failed to serialize the configuration: {error}\n"))
}

/// Declares a struct whose fields are the keys of a section. See the [module's
/// example](crate::settings::config_schema).
///
/// Two optional parts may follow the struct:
///
/// - `computed { FIELDS }` adds fields that are not keys. They start with their type's default.
/// - `validate: FUNCTION` names a `fn(&mut Self, &SectionReader)` that checks combinations of keys
///   and fills in computed fields.
#[macro_export]
macro_rules! config_section {
    (
        $(#[$attribute:meta])*
        $visibility:vis struct $name:ident {
            $(
                $(#[doc = $doc:literal])*
                $(#[key($($option:ident = $setting:expr),+)])?
                $field_visibility:vis $field:ident: $type:ty,
            )+
        }
        $(computed {
            $($(#[$computed_doc:meta])* $computed_visibility:vis $computed:ident: $computed_type:ty,)+
        })?
        $(validate: $validate:expr)?
    ) => {
        $(#[$attribute])*
        $visibility struct $name {
            $($(#[doc = $doc])* $field_visibility $field: $type,)+
            $($($(#[$computed_doc])* $computed_visibility $computed: $computed_type,)+)?
        }

        impl $crate::settings::config_schema::ConfigSection for $name {
            fn keys() -> Vec<$crate::settings::config_schema::Key> {
                vec![$(
                    $crate::settings::config_schema::Key::new(
                        stringify!($field),
                        concat!($($doc),*),
                        <$type as $crate::settings::config_schema::ConfigValue>::shape,
                    )
                    $($(.$option($setting))+)?
                ),+]
            }

            fn read_keys(section: &mut $crate::settings::config_reader::SectionReader<'_>) -> Option<Self> {
                let mut keys = Self::keys().into_iter();
                // Every key is read before any can fail the section.
                $(let $field = keys.next()?.read(section);)+
                #[allow(unused_mut, reason = "only `validate` changes it")]
                let mut config = Self { $($field: $field?,)+ $($($computed: Default::default(),)+)? };
                $($validate(&mut config, section);)?
                Some(config)
            }

            fn values(&self) -> Vec<$crate::settings::config_schema::Value> {
                vec![$($crate::settings::config_schema::ConfigValue::to_value(&self.$field)),+]
            }

            fn changed_keys(&self, other: &Self) -> Vec<&'static str> {
                let keys = Self::keys().into_iter().zip([$(self.$field != other.$field),+]);
                keys.filter(|(_, is_changed)| *is_changed).map(|(key, _)| key.name).collect()
            }
        }
    };
}

/// Implements [`ConfigValue`] for types that are read with `FromStr` and written with `Display`.
///
/// `text_value!(TYPE => |value| EXPRESSION)` writes something else. A type that may hold a secret
/// must use it to return `None`. A final `path: FUNCTION` gives the type the shape [`Shape::Path`].
#[macro_export]
macro_rules! text_value {
    ($($type:ty),+) => {
        $($crate::text_value!($type => |value| value.to_string());)+
    };
    ($type:ty => |$value:ident| $dump:expr $(, path: $path:expr)?) => {
        impl $crate::settings::config_schema::ConfigValue for $type {
            fn read(reader: $crate::settings::config_reader::ValueReader<'_>) -> Option<Self> {
                reader.parse()
            }

            fn to_value(&self) -> $crate::settings::config_schema::Value {
                let $value = self;
                $dump.into()
            }

            $(fn shape() -> $crate::settings::config_schema::Shape {
                $crate::settings::config_schema::Shape::Path($path)
            })?
        }
    };
}

#[cfg(test)]
mod tests;
