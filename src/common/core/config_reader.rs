//! Reads configuration files and reports all of their errors at once.
//!
//! A [`SectionReader`] reads one section. Its methods record errors instead of stopping, and
//! [`SectionReader::finish`] records unknown keys. [`ProblemCollector::into_result`] then returns all errors,
//! with suggestions for the unknown keys, and [`ConfigError::with_line_numbers`] adds line numbers.

use std::{
    cell::{Cell, RefCell},
    collections::HashSet,
    fmt,
    ops::RangeInclusive,
    str::FromStr,
    time::Duration,
};

use serde_json::{Map, Value};
use thiserror::Error;

mod line_index;
mod suggest;
mod yaml;

use line_index::{LineIndex, with_ancestors};
use suggest::{SectionKeys, UnknownKey};

use crate::message_formatting::truncate;

/// Maximum number of errors that are listed for one document. The rest are only counted.
const MAX_PROBLEMS: usize = 1_000;
/// Maximum length of an error's message, in bytes. It may quote a value of any length.
const MAX_MESSAGE_BYTES: usize = 1_024;
/// Maximum number of valid sections that are remembered for "did you mean" hints.
const MAX_HINT_SECTIONS: usize = 10_000;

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
        let (path, message) = (String::new(), message.to_string());
        let problem = ConfigProblem { path, message, location: ProblemLocation::Unknown };
        Self { origin: origin.to_owned(), problems: vec![problem] }
    }

    /// Adds line numbers from `text`, the document that was read, and sorts the errors by line.
    ///
    /// An error about a missing key gets the line of the enclosing section.
    #[must_use]
    pub fn with_line_numbers(self, text: &str) -> Self {
        let origin = self.origin.clone();
        self.with_line_numbers_in(&[(origin.as_str(), text)], &[])
    }

    /// Like [`Self::with_line_numbers`], for a configuration merged from `files` (name and text, highest precedence
    /// first) and from flags that set the `overridden` paths. Replaces any earlier line numbers.
    #[must_use]
    pub fn with_line_numbers_in(mut self, files: &[(&str, &str)], overridden: &[String]) -> Self {
        let paths: HashSet<_> =
            self.problems.iter().flat_map(|problem| with_ancestors(&problem.path)).collect();
        let files: Vec<_> = files.iter().map(|(name, text)| (*name, LineIndex::new(text, &paths))).collect();
        let find = |path: &str| {
            let (file, line) = files.iter().find_map(|(name, index)| Some((*name, index.line(path)?)))?;
            Some(ProblemLocation::Line { file: file.to_owned(), line })
        };
        for problem in &mut self.problems {
            problem.location = if problem.location == ProblemLocation::Override
                || is_overridden(&problem.path, overridden)
            {
                ProblemLocation::Override
            } else {
                with_ancestors(&problem.path).find_map(find).unwrap_or(ProblemLocation::Unknown)
            };
        }
        self.problems.sort_by_key(|problem| match &problem.location {
            ProblemLocation::Line { file, line } => (false, file.clone(), *line),
            ProblemLocation::Unknown | ProblemLocation::Override => (true, String::new(), 0),
        });
        self
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.problems.len();
        write!(f, "{}: {count} error{}", self.origin, if count == 1 { "" } else { "s" })?;
        for ConfigProblem { path, message, location } in &self.problems {
            f.write_str("\n  ")?;
            match location {
                ProblemLocation::Unknown => {}
                ProblemLocation::Line { file, line } if *file == self.origin => write!(f, "line {line}: ")?,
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
    sections: RefCell<Vec<SectionKeys>>,
    unknown: RefCell<Vec<UnknownKey>>,
    overridden: RefCell<Vec<String>>,
}

impl ProblemCollector {
    pub fn report(&self, path: impl Into<String>, message: impl fmt::Display) {
        if self.is_full() {
            self.omitted.set(self.omitted.get() + 1);
            return;
        }
        let path = path.into();
        let message = truncate(&message.to_string(), MAX_MESSAGE_BYTES).into_owned();
        let overridden = is_overridden(&path, &self.overridden.borrow());
        let location = if overridden { ProblemLocation::Override } else { ProblemLocation::Unknown };
        self.found.borrow_mut().push(ConfigProblem { path, message, location });
    }

    /// Whether further errors are only counted.
    pub fn is_full(&self) -> bool {
        self.found.borrow().len() >= MAX_PROBLEMS
    }

    /// Attributes later errors about `path` to a flag or environment variable instead of the file.
    pub fn mark_overridden(&self, path: impl Into<String>) {
        self.overridden.borrow_mut().push(path.into());
    }

    /// Returns `value` if there are no errors.
    ///
    /// # Errors
    /// The first 1,000 errors in the order of reading, without line numbers: see [`ConfigError::with_line_numbers`].
    pub fn into_result<T>(self, origin: &str, value: T) -> Result<T, ConfigError> {
        let mut problems = self.found.into_inner();
        let (unknown, sections) = (self.unknown.into_inner(), self.sections.into_inner());
        for (index, hint) in suggest::hints_for_unknown_keys(&unknown, &sections) {
            problems[index].message += &hint;
        }
        let omitted = self.omitted.get();
        if omitted > 0 {
            problems.extend(ConfigError::for_document(origin, format_args!("and {omitted} more")).problems);
        }
        if problems.is_empty() { Ok(value) } else { Err(ConfigError { origin: origin.to_owned(), problems }) }
    }
}

/// Whether `path` is listed in `overridden`, or is an element of a list that is, such as `gateways[1]`.
fn is_overridden(path: &str, overridden: &[String]) -> bool {
    overridden.iter().any(|key| {
        path.strip_prefix(key.as_str()).is_some_and(|rest| rest.is_empty() || rest.starts_with('['))
    })
}

/// Describes the expected format if `T` is `SocketAddr` or `IpAddr`, whose parse errors do not.
fn expected_address_format<T>() -> Option<&'static str> {
    let name = std::any::type_name::<T>();
    if name == std::any::type_name::<std::net::SocketAddr>() {
        Some("IP:PORT, such as 0.0.0.0:8443")
    } else if name == std::any::type_name::<std::net::IpAddr>() {
        Some("an IP address, such as 127.0.0.1")
    } else {
        None
    }
}

fn join_path(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") }
}

/// Whether a YAML document has only comments and whitespace.
pub(crate) fn is_blank(text: &str) -> bool {
    text.lines().all(|line| line.trim().is_empty() || line.trim_start().starts_with('#'))
}

/// Parses YAML or JSON into a tree. An empty document is an empty mapping.
///
/// Every scalar keeps its text: `42` is a number and `true` a boolean, but `0042`, `1.10` and `no` are strings.
///
/// # Errors
///
/// Fails on a syntax error, a duplicate key, an unknown tag, a key of more than 256 bytes, more than 250,000
/// nodes, or aliases that add more than 4 MiB. The message omits the source lines, which may contain secrets.
pub fn parse_yaml(origin: &str, text: &str) -> Result<Value, ConfigError> {
    if is_blank(text) {
        return Ok(Value::Object(Map::new()));
    }
    yaml::parse(text).map_err(|error| {
        // Omit the surrounding lines: they may contain a token or a password.
        let message = error.without_snippet().render_with_formatter(&serde_saphyr::UserMessageFormatter);
        ConfigError::for_document(
            origin,
            format_args!("invalid YAML: {}", truncate(&message, MAX_MESSAGE_BYTES)),
        )
    })
}

/// Reads the keys of one mapping. Each getter returns `None` if its key is absent or invalid, and records the
/// error in the latter case.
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
                problems.report(path.clone(), format!("expected a mapping, found {}", type_name_of(&other)));
                Map::new()
            }
        };
        Self { path, map, known: Vec::new(), problems }
    }

    pub fn problems(&self) -> &'p ProblemCollector {
        self.problems
    }

    /// Full path of a key of this section.
    pub fn path_of(&self, key: &str) -> String {
        join_path(&self.path, key)
    }

    /// Records an error for `key`.
    pub fn report(&self, key: &str, message: impl fmt::Display) {
        self.problems.report(self.path_of(key), message);
    }

    pub fn section(&mut self, key: &'static str) -> Self {
        let value = self.take(key).unwrap_or(Value::Null);
        Self::at_path(self.path_of(key), value, self.problems)
    }

    /// Reads the section `key` with `read`, or returns `None` if the section is absent.
    ///
    /// `read` also runs on an absent section, with its errors discarded, so that the section's keys can be
    /// suggested when one of them appears at the wrong level.
    pub fn optional_section<T>(
        &mut self,
        key: &'static str,
        read: impl FnOnce(Self) -> Option<T>,
    ) -> Option<T> {
        let (is_present, error_count) = (self.has(key), self.problems.found.borrow().len());
        let omitted = self.problems.omitted.get();
        let value = read(self.section(key));
        if !is_present {
            self.problems.omitted.set(omitted);
            self.problems.found.borrow_mut().truncate(error_count);
        }
        value.filter(|_| is_present)
    }

    /// Attributes later errors about `key` to a flag or environment variable instead of the file.
    pub fn mark_overridden(&self, key: &str) {
        self.problems.mark_overridden(self.path_of(key));
    }

    pub fn string(&mut self, key: &'static str) -> Option<String> {
        let value = self.take(key)?;
        self.expect_string(&self.path_of(key), value)
    }

    /// Reads `true` or `false`, or their YAML 1.1 spellings such as `yes` and `off`.
    pub fn boolean(&mut self, key: &'static str) -> Option<bool> {
        let is_one_of =
            |text: &str, words: [&str; 4]| words.iter().any(|word| text.eq_ignore_ascii_case(word));
        match self.take(key)? {
            Value::Bool(flag) => Some(flag),
            Value::String(text) if is_one_of(&text, ["true", "yes", "y", "on"]) => Some(true),
            Value::String(text) if is_one_of(&text, ["false", "no", "n", "off"]) => Some(false),
            other => self.report_type_mismatch(key, "true or false", &other),
        }
    }

    /// Reads an integer within `bounds`.
    pub fn integer(&mut self, key: &'static str, bounds: RangeInclusive<u64>) -> Option<u64> {
        let value = self.take(key)?;
        value.as_u64().filter(|number| bounds.contains(number)).or_else(|| {
            let expected = format!("an integer from {} to {}", bounds.start(), bounds.end());
            self.report_type_mismatch(key, &expected, &value)
        })
    }

    /// Reads a string and parses it with [`FromStr`].
    pub fn parse<T: FromStr<Err: fmt::Display>>(&mut self, key: &'static str) -> Option<T> {
        let text = self.string(key)?;
        self.parse_or_report(&self.path_of(key), &text)
    }

    /// Like [`Self::parse`], but a value from a flag or environment variable takes precedence. Both are
    /// validated.
    pub fn parse_with_override<T: FromStr<Err: fmt::Display>>(
        &mut self,
        key: &'static str,
        flag: Option<&str>,
    ) -> Option<T> {
        let own = self.parse(key);
        if flag.is_some() {
            self.mark_overridden(key);
        }
        flag.and_then(|text| self.parse_or_report(&self.path_of(key), text.trim())).or(own)
    }

    /// Reads a duration such as `500ms`, `30s`, `5m`, `1h` or `7d`.
    pub fn duration(&mut self, key: &'static str) -> Option<Duration> {
        let text = self.string(key)?;
        let parsed = parse_duration(&text);
        if parsed.is_none() {
            let expected = "expected a value such as 500ms, 30s, 5m, 1h or 7d";
            self.report(key, format!("invalid duration `{text}`: {expected}"));
        }
        parsed
    }

    /// Reads a size such as `500B`, `64KiB`, `10MiB`, `5GiB` or `1TiB`, in bytes.
    pub fn byte_size(&mut self, key: &'static str) -> Option<u64> {
        let text = self.string(key)?;
        let parsed = SIZE_UNITS
            .iter()
            .find_map(|(unit, bytes)| text.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(*bytes));
        if parsed.is_none() {
            let expected = "expected a value such as 500B, 64KiB, 10MiB or 5GiB";
            self.report(key, format!("invalid size `{text}`: {expected}"));
        }
        parsed
    }

    /// Reads a list of strings and parses each. A single string counts as a list of one.
    pub fn list<T: FromStr<Err: fmt::Display>>(&mut self, key: &'static str) -> Option<Vec<T>> {
        Some(self.list_with_paths(key)?.into_iter().map(|(_, item)| item).collect())
    }

    /// Like [`Self::list`], with each item's path for later errors. Invalid items are left out, so an item's
    /// position is not its index in the document.
    pub fn list_with_paths<T: FromStr<Err: fmt::Display>>(
        &mut self,
        key: &'static str,
    ) -> Option<Vec<(String, T)>> {
        let items = match self.take(key)? {
            Value::Array(items) => items,
            single @ Value::String(_) => vec![single],
            other => return self.report_type_mismatch(key, "a list", &other),
        };
        let mut parsed = Vec::with_capacity(items.len());
        for (index, item) in items.into_iter().enumerate() {
            let path = format!("{}[{index}]", self.path_of(key));
            let text = self.expect_string(&path, item);
            let item = text.and_then(|text| self.parse_or_report(&path, &text));
            parsed.extend(item.map(|item| (path, item)));
        }
        Some(parsed)
    }

    /// Reads a mapping, or a list of `key=value` strings, and parses each entry in the form `key=value`.
    pub fn key_value_list<T: FromStr<Err: fmt::Display>>(&mut self, key: &'static str) -> Option<Vec<T>> {
        if !self.has_mapping(key) {
            return self.list(key);
        }
        let mut parsed = Vec::new();
        for (name, value) in self.section(key).entries() {
            let path = join_path(&self.path_of(key), &name);
            let text = self.expect_string(&path, value);
            parsed.extend(text.and_then(|text| self.parse_or_report::<T>(&path, &format!("{name}={text}"))));
        }
        Some(parsed)
    }

    /// Whether the value of `key` is a mapping.
    pub fn has_mapping(&self, key: &str) -> bool {
        self.map.get(key).is_some_and(Value::is_object)
    }

    /// Returns all entries, for sections whose keys are user-defined names.
    pub fn entries(self) -> Vec<(String, Value)> {
        self.map.into_iter().collect()
    }

    /// Whether `key` has a value.
    pub fn has(&self, key: &str) -> bool {
        self.map.get(key).is_some_and(|value| !value.is_null())
    }

    /// Records an error if `key` is present without a value. Use it where the default would be unsafe.
    pub fn reject_null(&self, key: &str) {
        if self.map.get(key).is_some_and(Value::is_null) {
            self.report(key, "must not be empty; set a value or remove the key");
        }
    }

    /// Whether `key` is present with an empty list or without a value.
    pub fn has_empty_list(&self, key: &str) -> bool {
        self.map.get(key).is_some_and(|value| value.is_null() || value.as_array().is_some_and(Vec::is_empty))
    }

    /// Records an error if the list `key` is present but empty. Use it for a restriction that is lifted when
    /// the key is absent, because an empty list looks like "allow nothing". `advice` says what to write instead.
    pub fn reject_empty_list(&self, key: &str, advice: &str) {
        if self.has_empty_list(key) {
            self.report(key, format_args!("must not be empty; {advice}"));
        }
    }

    /// Takes the raw value of `key`; a `null` counts as absent.
    pub fn take(&mut self, key: &'static str) -> Option<Value> {
        self.known.push(key);
        self.map.remove(key).filter(|value| !value.is_null())
    }

    /// Records an error for every key that was not read.
    pub fn finish(self) {
        let Self { path, map, known: mut keys, problems } = self;
        keys.sort_unstable();
        keys.dedup();
        let section = problems.sections.borrow().len();
        let unknown_before = problems.unknown.borrow().len();
        for (key, value) in map {
            let problem = problems.found.borrow().len();
            problems.report(join_path(&path, &key), "unknown key");
            if problem < MAX_PROBLEMS {
                let children = value.as_object().map(|map| map.keys().cloned().collect()).unwrap_or_default();
                problems.unknown.borrow_mut().push(UnknownKey { problem, section, key, children });
            }
        }
        if section < MAX_HINT_SECTIONS || problems.unknown.borrow().len() > unknown_before {
            problems.sections.borrow_mut().push(SectionKeys { path, keys });
        }
    }

    /// Returns the text of the scalar `value`. Records an error at `path` for any other value.
    pub fn expect_string(&self, path: &str, value: Value) -> Option<String> {
        match value {
            Value::String(text) => Some(text),
            scalar @ (Value::Number(_) | Value::Bool(_)) => Some(scalar.to_string()),
            other => {
                self.problems.report(path, format!("expected a string, found {}", type_name_of(&other)));
                None
            }
        }
    }

    fn parse_or_report<T: FromStr<Err: fmt::Display>>(&self, path: &str, text: &str) -> Option<T> {
        let report = |error: T::Err| match expected_address_format::<T>() {
            Some(format) => {
                self.problems.report(path, format!("invalid address `{text}`: expected {format}"))
            }
            None => self.problems.report(path, error),
        };
        text.parse::<T>().map_err(report).ok()
    }

    fn report_type_mismatch<T>(&self, key: &str, expected: &str, found: &Value) -> Option<T> {
        let found = match found {
            Value::String(text) => format!("`{text}`"),
            Value::Number(number) => number.to_string(),
            other => type_name_of(other).to_owned(),
        };
        self.report(key, format!("expected {expected}, found {found}"));
        None
    }
}

/// Reads `500ms`, `30s`, `5m`, `1h`, `7d`; `None` for anything else.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let split = text.find(|c: char| !c.is_ascii_digit())?;
    let (digits, unit) = text.split_at(split);
    let count: u64 = digits.parse().ok()?;
    let seconds = match unit {
        "ms" => return Some(Duration::from_millis(count)),
        "s" => 1,
        "m" => 60,
        "h" => 3_600,
        "d" => 86_400,
        _ => return None,
    };
    count.checked_mul(seconds).map(Duration::from_secs)
}

/// Formats a duration in the largest unit that is exact, in the form that [`parse_duration`] reads.
pub fn format_duration(duration: Duration) -> String {
    let ms = duration.as_millis();
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    match units.into_iter().find(|(size, _)| ms.is_multiple_of(*size)) {
        Some(_) if ms == 0 => "0s".to_owned(),
        Some((size, unit)) => format!("{}{unit}", ms / size),
        None => format!("{ms}ms"),
    }
}

/// Size units, largest first.
const SIZE_UNITS: [(&str, u64); 5] =
    [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1)];

/// Formats a size in the largest unit that is exact, in the form that [`SectionReader::byte_size`] reads.
pub fn format_size(size: u64) -> String {
    let (unit, bytes) = SIZE_UNITS
        .into_iter()
        .find(|(_, bytes)| size >= *bytes && size.is_multiple_of(*bytes))
        .unwrap_or(("B", 1));
    format!("{}{unit}", size / bytes)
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
mod tests {
    use super::*;

    /// Reads a small schema with a section, an optional section and a list of sections.
    fn parse_errors(text: &str) -> ConfigError {
        let problems = ProblemCollector::default();
        let mut root = SectionReader::root(parse_yaml("gateway.yaml", text).unwrap(), &problems);
        root.parse::<std::net::SocketAddr>("listen");
        root.string("metrics");
        root.duration("drain_timeout");
        let mut limits = root.section("limits");
        limits.integer("sessions", 1..=10);
        limits.integer("opens", 1..=10);
        limits.finish();
        root.optional_section("sso", |mut sso| {
            let issuer = sso.string("issuer");
            if issuer.is_none() {
                sso.report("issuer", "required");
            }
            sso.finish();
            issuer
        });
        let rules = root.take("rules").and_then(|rules| rules.as_array().cloned()).unwrap_or_default();
        for (index, rule) in rules.into_iter().enumerate() {
            let mut rule = SectionReader::at_path(format!("rules[{index}]"), rule, &problems);
            rule.list::<u16>("ports");
            rule.finish();
        }
        root.finish();
        problems.into_result("gateway.yaml", ()).unwrap_err().with_line_numbers(text)
    }

    #[test]
    fn all_errors_are_reported_in_line_order() {
        let text =
            "listen: 127.0.0.1\nlimits:\n  sessions: many\n  opens: 0\ndrain_timeout: soon\nmetricz: 1\n";
        assert_eq!(
            parse_errors(text).to_string(),
            "gateway.yaml: 5 errors\n  \
             line 1: listen: invalid address `127.0.0.1`: expected IP:PORT, such as 0.0.0.0:8443\n  \
             line 3: limits.sessions: expected an integer from 1 to 10, found `many`\n  \
             line 4: limits.opens: expected an integer from 1 to 10, found 0\n  \
             line 5: drain_timeout: invalid duration `soon`: expected a value such as 500ms, 30s, 5m, 1h or 7d\n  \
             line 6: metricz: unknown key, did you mean `metrics`?",
        );
    }

    #[test]
    fn number_and_length_of_errors_are_limited() {
        let keys: String = (0..MAX_PROBLEMS + 50).map(|number| format!("k{number}: 1\n")).collect();
        let problems = parse_errors(&format!("drain_timeout: {}\n{keys}", "x".repeat(100_000))).problems;
        assert_eq!(problems.len(), MAX_PROBLEMS + 1);
        assert_eq!(problems[0].message.len(), MAX_MESSAGE_BYTES);
        assert_eq!(problems[MAX_PROBLEMS].message, "and 51 more");
    }

    #[test]
    fn lines_are_found_in_every_yaml_style() {
        for (text, expected) in [
            ("# comment\n\nlimits: {sessions: 1,\n  opns: 2}\n", "line 4: limits.opns:"),
            ("{\n \"limits\": {\n  \"opns\": 2\n }\n}", "line 3: limits.opns:"),
            ("rules:\n- ports: [1]\n- ports:\n  - 2\n  - x\n", "line 5: rules[1].ports[1]:"),
            ("rules: [{},\n  {prts: [1]}]\n", "line 2: rules[1].prts:"),
            ("metrics: |\n  limit: 1\nlimit: 1\n", "line 3: limit:"),
            ("listen:\r\nmetrics: &m x\r\nlimits:\r\n  opens: *m\r\n", "line 4: limits.opens:"),
            ("rules:\n- &first {}\n- *first\n- x: 1\n", "line 4: rules[2].x:"),
            ("\nsso: {}\n", "line 2: sso.issuer: required"),
        ] {
            let error = parse_errors(text).to_string();
            assert!(error.starts_with(&format!("gateway.yaml: 1 error\n  {expected}")), "{text}\n{error}");
        }
    }

    #[test]
    fn unknown_keys_get_the_nearest_valid_key() {
        let valid = " (valid keys here: drain_timeout, limits, listen, metrics, rules, sso)";
        for (text, hint, valid) in [
            ("drainTimeout: 1", ", did you mean `drain_timeout`?", ""),
            ("drain: 1", ", did you mean `drain_timeout`?", ""),
            ("quota: {sessions: 1}", ", did you mean `limits`?", ""),
            ("stop_timeout: 1", ", did you mean `drain_timeout`?", valid),
            ("sessions: 1", ", did you mean `sessions` under `limits`?", valid),
            ("limits.opens: 1", ", did you mean `opens` under `limits` or `limits`?", valid),
            ("issuer: x", ", did you mean `issuer` under `sso`?", valid),
            (
                "limits: {listen: 1}",
                ", did you mean `listen` at the top level?",
                " (valid keys here: opens, sessions)",
            ),
            ("meters: 1", "; the nearest valid key is `metrics`", valid),
        ] {
            assert_eq!(parse_errors(text).problems[0].message, format!("unknown key{hint}{valid}"), "{text}");
        }
    }

    #[test]
    fn merged_configuration_names_the_source_of_each_error() {
        let files =
            [("new.yaml", "limits: {opens: 0}"), ("old.yaml", "listen: 0.0.0.0:1\nlimits:\n  sessions: 0")];
        let error = parse_errors("listen: x\nlimits: {opens: 0, sessions: 0}")
            .with_line_numbers_in(&files, &["listen".to_owned()]);
        let error = error.to_string();
        for part in
            ["new.yaml, line 1: limits.opens", "old.yaml, line 3: limits.sessions", "variable: listen"]
        {
            assert!(error.contains(part), "{error}");
        }
    }

    #[test]
    fn yaml_syntax_error_names_the_file() {
        let error = parse_yaml("agent.yaml", "a: [1, 2").unwrap_err();
        assert!(error.to_string().starts_with("agent.yaml: 1 error\n"), "{error}");
        let error = parse_yaml("agent.yaml", "token: secret\na: [1, 2").unwrap_err().to_string();
        assert!(error.contains("line 2") && !error.contains("secret"), "{error}");
    }

    #[test]
    fn durations_round_trip_with_units() {
        assert_eq!(parse_duration("500ms"), Some(Duration::from_millis(500)));
        assert_eq!(parse_duration("7d"), Some(Duration::from_secs(604_800)));
        for text in ["0s", "1500ms", "90s", "15m", "36h", "7d"] {
            assert_eq!(format_duration(parse_duration(text).unwrap()), text);
        }
        for text in ["", "s", "5", "5 s", "-1s", "99999999999999999999h"] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }
}
