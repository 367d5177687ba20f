//! Reads one value of a configuration file.

use std::{
    any::type_name,
    fmt::Display,
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
    path::PathBuf,
    str::FromStr,
    time::Duration,
};

use serde_json::Value;

use super::{ProblemCollector, SectionReader, join_path, parse_duration, type_name_of};

/// A value with its place in the file. Each getter records an error and returns `None` if the value
/// is invalid.
#[derive(Debug, Clone)]
pub struct ValueReader<'p> {
    pub path: String,
    pub value: Value,
    pub problems: &'p ProblemCollector,
}

impl<'p> ValueReader<'p> {
    /// Records an error, and returns `None`.
    pub fn reject<T>(&self, message: impl Display) -> Option<T> {
        self.problems.report(&self.path, message);
        None
    }

    /// Records an error that says what was expected and quotes a scalar, and returns `None`.
    pub fn reject_type<T>(&self, expected: &str) -> Option<T> {
        let found = match &self.value {
            Value::String(text) => format!("`{text}`"),
            Value::Number(number) => number.to_string(),
            other => type_name_of(other).to_owned(),
        };
        self.reject(format_args!("expected {expected}, found {found}"))
    }

    /// Returns the text of any scalar.
    pub fn string(&self) -> Option<String> {
        match &self.value {
            Value::String(text) => Some(text.clone()),
            scalar @ (Value::Number(_) | Value::Bool(_)) => Some(scalar.to_string()),
            _ => self.reject_type("a string"),
        }
    }

    /// Reads `true` or `false`, or their YAML 1.1 spellings such as `yes` and `off`.
    pub fn boolean(&self) -> Option<bool> {
        match self.value.as_str().map(str::to_ascii_lowercase).as_deref() {
            Some("true" | "yes" | "y" | "on") => Some(true),
            Some("false" | "no" | "n" | "off") => Some(false),
            _ => self
                .value
                .as_bool()
                .or_else(|| self.reject_type("true or false")),
        }
    }

    /// Reads an integer within `bounds`.
    pub fn integer(&self, bounds: RangeInclusive<u64>) -> Option<u64> {
        let number = self.value.as_u64().filter(|number| bounds.contains(number));
        number.or_else(|| {
            self.reject_type(&format!(
                "an integer from {} to {}",
                bounds.start(),
                bounds.end()
            ))
        })
    }

    /// Reads a duration such as `500ms`, `30s`, `5m`, `1h` or `7d`.
    pub fn duration(&self) -> Option<Duration> {
        let text: String = self.parse()?;
        let expected = "expected a value such as 500ms, 30s, 5m, 1h or 7d";
        parse_duration(&text)
            .or_else(|| self.reject(format_args!("invalid duration `{text}`: {expected}")))
    }

    /// Reads a string and parses it with [`FromStr`].
    pub fn parse<T: FromStr<Err: Display>>(&self) -> Option<T> {
        let text = self.string()?;
        // Environment files and comma-separated lists add white space, which only a path can
        // contain on purpose.
        let is_padded =
            self.problems.is_overridden(&self.path) && type_name::<T>() != type_name::<PathBuf>();
        self.parse_text(if is_padded { text.trim() } else { &text })
    }

    /// Parses `text`, and records an error at this value's path.
    pub fn parse_text<T: FromStr<Err: Display>>(&self, text: &str) -> Option<T> {
        // The standard library's errors for addresses do not describe the format.
        match text.parse() {
            Ok(value) => Some(value),
            Err(_) if type_name::<T>() == type_name::<SocketAddr>() => self.reject(format_args!(
                "invalid address `{text}`: expected IP:PORT, such as 0.0.0.0:8443"
            )),
            Err(_) if type_name::<T>() == type_name::<IpAddr>() => self.reject(format_args!(
                "invalid address `{text}`: expected an IP address, such as 127.0.0.1"
            )),
            Err(error) => self.reject(error),
        }
    }

    /// Returns the items of a list. A single string counts as a list of one, and `null` as an empty
    /// list.
    pub fn items(self) -> Option<Vec<Self>> {
        let items = match self.value {
            Value::Array(items) => items,
            single @ Value::String(_) => vec![single],
            Value::Null => Vec::new(),
            _ => return self.reject_type("a list"),
        };
        let mut readers = Vec::new();
        for (index, value) in items.into_iter().enumerate() {
            readers.push(Self {
                path: format!("{}[{index}]", self.path),
                value,
                problems: self.problems,
            });
        }
        Some(readers)
    }

    /// Parses the items of a list, and leaves out the invalid ones.
    pub fn list<T: FromStr<Err: Display>>(self) -> Option<Vec<T>> {
        Some(self.items()?.iter().filter_map(Self::parse).collect())
    }

    /// Reads a mapping, or a list of `key=value` strings, and parses each entry in the form
    /// `key=value`.
    pub fn key_value_list<T: FromStr<Err: Display>>(self) -> Option<Vec<T>> {
        if !self.value.is_object() {
            return self.list();
        }
        let entries = self.entries().into_iter();
        Some(
            entries
                .filter_map(|(name, entry)| {
                    entry.parse_text(&format!("{name}={}", entry.string()?))
                })
                .collect(),
        )
    }

    /// Returns the entries of a mapping whose keys the user chooses.
    pub fn entries(self) -> Vec<(String, Self)> {
        let SectionReader {
            path,
            map,
            problems,
            ..
        } = self.section();
        let mut entries = Vec::new();
        for (name, value) in map {
            let path = join_path(&path, &name);
            entries.push((
                name,
                Self {
                    path,
                    value,
                    problems,
                },
            ));
        }
        entries
    }

    /// Returns a reader for a mapping with fixed keys.
    pub fn section(self) -> SectionReader<'p> {
        SectionReader::at_path(self.path, self.value, self.problems)
    }
}
