//! Serializes an effective configuration as YAML, for `--dump-config`.
//!
//! The functions other than [`to_yaml`] are for `#[serde(serialize_with)]`. A type that may hold a secret must
//! not derive `Serialize`: it needs an implementation that omits the secret.

use std::{fmt::Display, time::Duration};

use serde::{Serialize, Serializer};
use serde_json::{Map, Value};

use crate::config_reader::format_duration;

/// Returns `config` as YAML with sorted keys, or a YAML comment that says why it cannot be serialized.
///
/// Top-level fields that are null or empty are omitted. A top-level field named `section.key` is nested.
pub fn to_yaml(config: &impl Serialize) -> String {
    let failed = |error: &dyn Display| format!("# failed to serialize the configuration: {error}\n");
    let fields: Map<String, Value> = match serde_json::to_value(config).and_then(serde_json::from_value) {
        Ok(fields) => fields,
        Err(error) => return failed(&error),
    };
    let mut root = Value::Null;
    for (name, value) in fields {
        let is_empty =
            value.as_array().is_some_and(Vec::is_empty) || value.as_object().is_some_and(Map::is_empty);
        match name.split_once('.') {
            Some((section, key)) => root[section][key] = value,
            None if value.is_null() || is_empty => {}
            None => root[&name] = value,
        }
    }
    serde_saphyr::to_string(&root).unwrap_or_else(|error| failed(&error))
}

/// Serializes a duration as text such as `30s`.
///
/// # Errors
///
/// Returns the serializer's error.
pub fn duration<S: Serializer>(value: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&format_duration(*value))
}

/// Serializes a value in its `Display` form.
///
/// # Errors
///
/// Returns the serializer's error.
pub fn display<S: Serializer>(value: &impl Display, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(value)
}

/// Implements `Serialize` for a type by serializing the result of an expression.
#[macro_export]
macro_rules! serialize_as {
    ($type:ty, |$value:ident| $form:expr) => {
        impl serde::Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let $value = self;
                serde::Serialize::serialize(&$form, serializer)
            }
        }
    };
}

serialize_as!(crate::resource_hostname::Domain, |domain| domain.as_str());
serialize_as!(crate::log_format::LogFormat, |format| format.as_str());
serialize_as!(crate::threads::ThreadCount, |threads| threads.count());
serialize_as!(crate::trace::OtlpConfig, |otlp| otlp.dump());

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn dotted_fields_are_nested_and_empty_fields_are_omitted() {
        let config = json!({"a": null, "b": [], "c": {}, "log": {"x": 1}, "log.z": 2, "limits.max": 3});
        assert_eq!(to_yaml(&config), "limits:\n  max: 3\nlog:\n  x: 1\n  z: 2\n");
    }
}
