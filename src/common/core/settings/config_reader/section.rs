//! One mapping of a config file, to deserialize and to validate.

use std::fmt;

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::{
    ProblemCollector,
    deserializer::{deserialize, keys_of},
    join_path, scalar_text, suggest, type_name_of,
};

/// A mapping with its place in the file.
///
/// Several types may read their keys from one mapping. `#[serde(flatten)]` cannot do that here,
/// because it loses the path of an error and does not work with `deny_unknown_fields`.
///
/// The methods that validate take dotted keys, such as `egress.allow`.
#[derive(Debug)]
pub struct SectionReader<'p> {
    path: String,
    map: Map<String, Value>,
    known: Vec<&'static str>,
    problems: &'p ProblemCollector,
}

impl<'p> SectionReader<'p> {
    /// Creates a reader for the top level of a file.
    pub fn root(value: Value, problems: &'p ProblemCollector) -> Self {
        Self::at_path(String::new(), value, problems)
    }

    /// Creates a reader for the mapping at `path`, such as an element of a list.
    pub fn at_path(path: String, value: Value, problems: &'p ProblemCollector) -> Self {
        let map = match value {
            Value::Object(map) => map,
            Value::Null => Map::new(),
            other => {
                problems.report(
                    path.clone(),
                    format!("expected a mapping, found {}", type_name_of(&other)),
                );
                Map::new()
            }
        };
        Self {
            path,
            map,
            known: Vec::new(),
            problems,
        }
    }

    pub fn problems(&self) -> &'p ProblemCollector {
        self.problems
    }

    /// Deserializes the keys that the struct `T` declares. Returns `None` after an error.
    pub fn read<T: DeserializeOwned>(&mut self) -> Option<T> {
        self.read_keys(keys_of::<T>())
    }

    /// Deserializes a mapping that has only `keys`. Returns `None` after an error.
    pub fn read_keys<T: DeserializeOwned>(&mut self, keys: &[&'static str]) -> Option<T> {
        let values = keys.iter().filter_map(|key| Some((*key, self.value(key)?)));
        let mapping = values.collect();
        deserialize(&self.path, &mapping, self.problems)
    }

    /// Deserializes one key. Returns `None` if it is unset, or after an error.
    pub fn read_key<T: DeserializeOwned>(&mut self, key: &'static str) -> Option<T> {
        let value = self.value(key)?;
        deserialize(&self.path_of(key), &value, self.problems)
    }

    /// Reads one key as it is. Returns `None` if it is unset.
    pub fn value(&mut self, key: &'static str) -> Option<Value> {
        self.known.push(key);
        self.map.get(key).filter(|value| !value.is_null()).cloned()
    }

    /// Reads a mapping whose keys the user chooses.
    pub fn entries(&mut self, key: &'static str) -> Map<String, Value> {
        self.known.push(key);
        self.section(key).map
    }

    /// Records an error for every key that was not read.
    pub fn finish(&self) {
        // A key that is not indented leaves its section empty.
        let empty_section = self
            .known
            .iter()
            .find(|key| self.map.get(**key).is_some_and(Value::is_null));

        for key in self.map.keys() {
            if self.known.contains(&key.as_str()) {
                continue;
            }

            // The message is costly, and is formatted only if the error is kept.
            let message = fmt::from_fn(|f| {
                f.write_str(&suggest::describe_unknown_key(key, &self.known))?;
                match empty_section {
                    Some(section) => write!(f, "; if it belongs under `{section}`, indent it"),
                    None => Ok(()),
                }
            });
            self.report(key, message);
        }
    }

    /// Returns the mapping under `name`, in order to validate it.
    pub fn section(&self, name: &str) -> Self {
        let value = self.map.get(name).cloned().unwrap_or_default();
        Self::at_path(self.path_of(name), value, self.problems)
    }

    /// Returns the mapping at `index` in the list `key`, in order to validate it.
    pub fn item(&self, key: &str, index: usize) -> Self {
        let value = self.get(key).and_then(|list| list.get(index));
        let path = self.path_of(&format!("{key}[{index}]"));
        Self::at_path(path, value.cloned().unwrap_or_default(), self.problems)
    }

    pub fn get(&self, key: &str) -> Option<&Value> {
        let mut names = key.split('.');
        let first = self.map.get(names.next()?)?;
        names.try_fold(first, |mapping, name| mapping.get(name))
    }

    /// Gives access to a value, in order to complete it before it is read.
    pub fn get_mut(&mut self, key: &str) -> Option<&mut Value> {
        let mut names = key.split('.');
        let first = self.map.get_mut(names.next()?)?;
        names.try_fold(first, |mapping, name| mapping.get_mut(name))
    }

    /// Whether `key` has a value.
    pub fn has(&self, key: &str) -> bool {
        self.get(key).is_some_and(|value| !value.is_null())
    }

    /// Expands the short form `KEY: VALUE` to `KEY: {NAME: VALUE}`, if the value is a string.
    pub fn expand_short_form(&mut self, key: &str, name: &str) {
        if let Some(value @ Value::String(_)) = self.get_mut(key) {
            *value = Value::from_iter([(name, value.take())]);
        }
    }

    /// Turns labels that are written as a mapping into a list of `KEY=VALUE`.
    pub fn expand_labels(&mut self, key: &str) {
        if let Some(value) = self.get_mut(key)
            && let Some(mapping) = value.as_object()
        {
            // A value that is not a scalar is kept, so that it is reported.
            *value = mapping
                .iter()
                .map(|(name, value)| match scalar_text(value) {
                    Some(text) => Value::from(format!("{name}={text}")),
                    None => value.clone(),
                })
                .collect::<Value>();
        }
    }

    /// Full path of a key of this section.
    pub fn path_of(&self, key: &str) -> String {
        join_path(&self.path, key)
    }

    /// Records an error for `key`.
    pub fn report(&self, key: &str, message: impl fmt::Display) {
        self.problems.report(self.path_of(key), message);
    }

    /// Records an error for the section as a whole.
    pub fn report_section(&self, message: impl fmt::Display) {
        self.problems.report(&self.path, message);
    }

    /// Checks the text of `key` if it is set, or of each item if it is a list.
    pub fn check<E: fmt::Display>(&self, key: &str, check: impl Fn(&str) -> Result<(), E>) {
        match self.get(key) {
            Some(Value::Array(items)) => {
                for (index, item) in items.iter().enumerate() {
                    self.check_scalar(&format!("{key}[{index}]"), item, &check);
                }
            }
            Some(value) => self.check_scalar(key, value, &check),
            None => {}
        }
    }

    /// Reports the error that `check` finds in `value`. Skips a value that is not a scalar.
    fn check_scalar<E: fmt::Display>(
        &self,
        key: &str,
        value: &Value,
        check: &impl Fn(&str) -> Result<(), E>,
    ) {
        if let Some(text) = scalar_text(value)
            && let Err(error) = check(&text)
        {
            self.report(key, error);
        }
    }

    /// Records an error if `key` is present without a value. Use it where the default would be
    /// unsafe.
    pub fn reject_null(&self, key: &str) {
        if self.get(key).is_some_and(Value::is_null) {
            self.report(key, "must not be empty; set a value or remove the key");
        }
    }

    /// Records an error if the list `key` is present but empty or without a value. Use it for a
    /// restriction that is lifted when the key is absent, because an empty list looks like "allow
    /// nothing". `advice` says what to write instead.
    pub fn reject_empty_list(&self, key: &str, advice: &str) {
        if let Some(value) = self.get(key)
            && (value.is_null() || value.as_array().is_some_and(Vec::is_empty))
        {
            self.report(key, format_args!("must not be empty; {advice}"));
        }
    }
}
