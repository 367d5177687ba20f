//! Settings from flags and environment variables, which take precedence over the config file.

use std::{collections::BTreeMap, fmt};

use serde::Serialize;
use serde_json::{Value, json};

use super::{ConfigError, ProblemCollector, SectionReader, parse_yaml};

/// Unvalidated values by dotted key. They replace those of the file, and are then read in the same
/// way.
#[derive(Clone, Default)]
pub struct KeyOverrides(pub BTreeMap<String, Value>);

impl KeyOverrides {
    /// Adds `flags`, a struct or map whose fields are named after keys. A `None` or a list without
    /// items is unset.
    ///
    /// # Panics
    ///
    /// Panics if a path is not valid UTF-8. The binary refuses such arguments and variables at
    /// startup.
    pub fn add(&mut self, flags: impl Serialize) {
        let Value::Object(flags) = json!(flags) else {
            return;
        };

        for (key, mut value) in flags {
            if let Some(items) = value.as_array_mut() {
                items.retain(|item| item.as_str().is_none_or(|text| !text.trim().is_empty()));
            }

            // Flags are text. As in the file, only a plain decimal number is an integer.
            if let Some(text) = value.as_str()
                && let Ok(number) = serde_json::from_str::<u64>(text)
            {
                value = number.into();
            }

            if !value.is_null() && value != json!([]) {
                self.0.insert(key, value);
            }
        }
    }

    /// Replaces the values in `document`, which is a parsed config file.
    pub fn apply_to(&self, document: &mut Value) {
        for (key, value) in &self.0 {
            insert_at(document, key, value.clone());
        }
    }

    /// Reads the config file `text` with these overrides. `origin` names the file in errors, and
    /// `read` must read every valid key. It returns `None` after it has recorded an error.
    ///
    /// # Errors
    ///
    /// Each error has its line, or the note that it comes from an override.
    pub fn read_file<T>(
        &self,
        origin: &str,
        text: &str,
        read: impl FnOnce(&mut SectionReader<'_>) -> Option<T>,
    ) -> Result<T, ConfigError> {
        let mut document = parse_yaml(origin, text)?;
        self.apply_to(&mut document);
        let problems = ProblemCollector::default();
        self.0.keys().for_each(|key| problems.mark_overridden(key));
        let mut root = SectionReader::root(document, &problems);
        let config = read(&mut root);
        root.finish();
        problems
            .into_result(origin, config)
            .map_err(|error| error.with_line_numbers(text))?
            .ok_or_else(|| ConfigError::for_document(origin, "invalid configuration"))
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

/// Omits the values, which may be secrets.
impl fmt::Debug for KeyOverrides {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}
