//! Reads configuration files, and reports their errors with file, line and key.
//!
//! [`parse_yaml`] turns the text into a tree, and a [`SectionReader`] deserializes it with serde.
//! Deserialization stops at its first error, but validation continues. Both record their errors in
//! a [`ProblemCollector`], and [`ConfigError::with_line_numbers`] adds line numbers.

use std::{
    cell::{Cell, RefCell},
    collections::HashSet,
    fmt,
};

use serde_json::{Map, Value};
use thiserror::Error;

mod deserializer;
mod line_index;
mod overrides;
mod section;
mod suggest;
mod units;
mod yaml;

pub use deserializer::keys_of;
use line_index::{LineIndex, with_ancestors};
pub use overrides::KeyOverrides;
pub use section::SectionReader;
pub(crate) use units::SIZE_UNITS;
pub use units::{format_duration, format_size, parse_duration};

use crate::message_formatting::{hide_credentials, truncate};

/// Maximum number of errors that are listed for one document. The rest are only counted.
const MAX_PROBLEMS: usize = 1_000;
/// Maximum length of an error's message, in bytes. It may quote a value of any length.
const MAX_MESSAGE_BYTES: usize = 1_024;

/// One configuration error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigProblem {
    /// Dotted path such as `log.format` or `gateways[1]`; empty for the whole document.
    pub path: String,
    pub message: String,
    pub location: ProblemLocation,
}

/// Where the offending key or value came from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProblemLocation {
    /// The line has not been looked up yet, or there is none, as for a missing top-level key.
    Unknown,
    /// A 1-based line of a file.
    Line { file: String, line: usize },
    /// A flag or environment variable that overrides the file.
    Override,
}

impl ProblemLocation {
    fn file_and_line(&self) -> Option<(&str, usize)> {
        match self {
            Self::Line { file, line } => Some((file, *line)),
            Self::Unknown | Self::Override => None,
        }
    }
}

/// All errors in one configuration.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub struct ConfigError {
    /// The file name, or a description of another source.
    pub origin: String,
    pub problems: Vec<ConfigProblem>,
}

impl ConfigError {
    /// A single error that concerns the whole document.
    pub fn for_document(origin: &str, message: impl fmt::Display) -> Self {
        let path = String::new();
        let message = message.to_string();
        let problem = ConfigProblem {
            path,
            message,
            location: ProblemLocation::Unknown,
        };
        Self {
            origin: origin.to_owned(),
            problems: vec![problem],
        }
    }

    /// Adds line numbers from `text`, the document that was read, and sorts the errors by line.
    ///
    /// An error about a missing key gets the line of the enclosing section.
    #[must_use]
    pub fn with_line_numbers(self, text: &str) -> Self {
        let origin = self.origin.clone();
        self.with_line_numbers_in(&[(origin.as_str(), text)], &[])
    }

    /// Like [`Self::with_line_numbers`], for a configuration merged from `files` (name and text,
    /// highest precedence first) and from flags that set the `overridden` paths. Replaces any
    /// earlier line numbers.
    #[must_use]
    pub fn with_line_numbers_in(mut self, files: &[(&str, &str)], overridden: &[String]) -> Self {
        let paths: HashSet<_> = self
            .problems
            .iter()
            .flat_map(|problem| with_ancestors(&problem.path))
            .collect();
        let files: Vec<_> = files
            .iter()
            .map(|(name, text)| (*name, LineIndex::new(text, &paths)))
            .collect();

        for problem in &mut self.problems {
            problem.location = if problem.location == ProblemLocation::Override
                || is_overridden(&problem.path, overridden)
            {
                ProblemLocation::Override
            } else {
                with_ancestors(&problem.path)
                    .find_map(|path| Self::locate(&files, path))
                    .unwrap_or(ProblemLocation::Unknown)
            };
        }

        // Errors without a line come last, in their original order.
        self.problems.sort_by(|left, right| {
            let left = left.location.file_and_line();
            let right = right.location.file_and_line();
            (left.is_none(), left).cmp(&(right.is_none(), right))
        });
        self
    }

    /// Returns where the first of `files` that has `path` sets it.
    fn locate(files: &[(&str, LineIndex)], path: &str) -> Option<ProblemLocation> {
        files.iter().find_map(|(name, index)| {
            let line = index.line(path)?;
            Some(ProblemLocation::Line {
                file: (*name).to_owned(),
                line,
            })
        })
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.problems.len();
        write!(
            f,
            "{}: {count} error{}",
            self.origin,
            if count == 1 { "" } else { "s" }
        )?;

        for ConfigProblem {
            path,
            message,
            location,
        } in &self.problems
        {
            f.write_str("\n  ")?;
            match location {
                ProblemLocation::Unknown => {}
                ProblemLocation::Line { file, line } if *file == self.origin => {
                    write!(f, "line {line}: ")?
                }
                ProblemLocation::Line { file, line } => write!(f, "{file}, line {line}: ")?,
                ProblemLocation::Override => f.write_str("flag or environment variable: ")?,
            }

            match path.as_str() {
                "" => f.write_str(message)?,
                _ => write!(f, "{path}: {message}")?,
            }
        }

        Ok(())
    }
}

/// Collects the errors found while a config is read.
#[derive(Debug, Default)]
pub struct ProblemCollector {
    found: RefCell<Vec<ConfigProblem>>,
    /// The number of errors beyond [`MAX_PROBLEMS`].
    omitted: Cell<usize>,
    overridden: RefCell<Vec<String>>,
}

impl ProblemCollector {
    pub fn report(&self, path: impl Into<String>, message: impl fmt::Display) {
        if self.is_full() {
            self.omitted.set(self.omitted.get() + 1);
            return;
        }

        // A value in the wrong place may be a credential, even where a key belongs.
        let path = hide_credentials(&path.into());
        let message = hide_credentials(&message.to_string());
        let message = truncate(&message, MAX_MESSAGE_BYTES).into_owned();
        let location = if self.is_overridden(&path) {
            ProblemLocation::Override
        } else {
            ProblemLocation::Unknown
        };

        self.found.borrow_mut().push(ConfigProblem {
            path,
            message,
            location,
        });
    }

    pub fn is_empty(&self) -> bool {
        self.found.borrow().is_empty()
    }

    /// Whether further errors are only counted.
    pub fn is_full(&self) -> bool {
        self.found.borrow().len() >= MAX_PROBLEMS
    }

    /// Attributes later errors about `path` to a flag or environment variable instead of the file.
    pub fn mark_overridden(&self, path: impl Into<String>) {
        self.overridden.borrow_mut().push(path.into());
    }

    fn is_overridden(&self, path: &str) -> bool {
        is_overridden(path, &self.overridden.borrow())
    }

    /// Returns `value` if there are no errors.
    ///
    /// # Errors
    /// The first 1,000 errors in the order of reading, without line numbers: see
    /// [`ConfigError::with_line_numbers`].
    pub fn into_result<T>(self, origin: &str, value: T) -> Result<T, ConfigError> {
        let mut problems = self.found.into_inner();
        let omitted = self.omitted.get();
        if omitted > 0 {
            problems.extend(
                ConfigError::for_document(origin, format_args!("and {omitted} more")).problems,
            );
        }
        if problems.is_empty() {
            Ok(value)
        } else {
            Err(ConfigError {
                origin: origin.to_owned(),
                problems,
            })
        }
    }
}

/// Whether `path` is listed in `overridden`, or is an element of a list that is, such as
/// `gateways[1]`.
fn is_overridden(path: &str, overridden: &[String]) -> bool {
    overridden.iter().any(|key| {
        path.strip_prefix(key.as_str())
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('['))
    })
}

fn join_path(path: &str, key: &str) -> String {
    if path.is_empty() {
        key.to_owned()
    } else {
        format!("{path}.{key}")
    }
}

/// Whether a YAML document has only comments and whitespace.
pub(crate) fn is_blank(text: &str) -> bool {
    text.lines()
        .all(|line| line.trim().is_empty() || line.trim_start().starts_with('#'))
}

/// Parses YAML or JSON into a tree. An empty document is an empty mapping.
///
/// Every scalar keeps its text: `42` is a number and `true` a boolean, but `0042`, `1.10` and `no`
/// are strings.
///
/// # Errors
///
/// Fails on a syntax error, a duplicate key, an unknown tag, a key of more than 256 bytes, more
/// than 250,000 nodes, or aliases that add more than 4 MiB. The message omits the source lines,
/// which may contain secrets.
pub fn parse_yaml(origin: &str, text: &str) -> Result<Value, ConfigError> {
    if is_blank(text) {
        return Ok(Value::Object(Map::new()));
    }
    yaml::parse(text).map_err(|error| {
        // Omit the surrounding lines: they may contain a token or a password.
        let message = error
            .without_snippet()
            .render_with_formatter(&serde_saphyr::UserMessageFormatter);
        let message = truncate(&message, MAX_MESSAGE_BYTES);

        let line_number = error.location().map_or(1, |at| at.line() as usize);
        let line = text.lines().nth(line_number.saturating_sub(1));
        let advice = if line.is_some_and(has_unquoted_wildcard) {
            "; put a value that starts with * in quotes, as in '*'"
        } else {
            ""
        };
        ConfigError::for_document(origin, format_args!("invalid YAML: {message}{advice}"))
    })
}

/// YAML reads a leading `*` as an alias, which few people who write a wildcard expect.
fn has_unquoted_wildcard(line: &str) -> bool {
    line.split([' ', '\t', '[', ']', ','])
        .any(|word| word == "*" || word.starts_with("*.") || word.starts_with("*:"))
}

/// Returns the text of a string, a number or a boolean.
fn scalar_text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    }
}

fn type_name_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "a mapping",
    }
}

#[cfg(test)]
mod tests;
