//! Reads configuration files and reports all of their errors at once.
//!
//! A [`SectionReader`] reads one section. Its methods record errors instead of stopping, and
//! [`SectionReader::finish`] records unknown keys. [`ProblemCollector::into_result`] then returns
//! all errors, with suggestions for the unknown keys, and [`ConfigError::with_line_numbers`] adds
//! line numbers.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, HashSet},
    fmt,
    ops::RangeInclusive,
    str::FromStr,
    time::Duration,
};

use serde_json::{Map, Value};
use thiserror::Error;

mod line_index;
mod suggest;
mod value_reader;
mod yaml;

use line_index::{LineIndex, with_ancestors};
use suggest::{SectionKeys, UnknownKey};
pub use value_reader::ValueReader;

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
        let find = |path: &str| {
            let (file, line) = files
                .iter()
                .find_map(|(name, index)| Some((*name, index.line(path)?)))?;
            Some(ProblemLocation::Line {
                file: file.to_owned(),
                line,
            })
        };
        for problem in &mut self.problems {
            problem.location = if problem.location == ProblemLocation::Override
                || is_overridden(&problem.path, overridden)
            {
                ProblemLocation::Override
            } else {
                with_ancestors(&problem.path)
                    .find_map(find)
                    .unwrap_or(ProblemLocation::Unknown)
            };
        }
        self.problems
            .sort_by_key(|problem| match &problem.location {
                ProblemLocation::Line { file, line } => (false, file.clone(), *line),
                ProblemLocation::Unknown | ProblemLocation::Override => (true, String::new(), 0),
            });
        self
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

    /// Runs `read`, and discards the errors that it records.
    pub(crate) fn ignore_errors<T>(&self, read: impl FnOnce() -> T) {
        let count = self.found.borrow().len();
        let omitted = self.omitted.get();
        read();
        self.omitted.set(omitted);
        self.found.borrow_mut().truncate(count);
    }

    /// Returns `value` if there are no errors.
    ///
    /// # Errors
    /// The first 1,000 errors in the order of reading, without line numbers: see
    /// [`ConfigError::with_line_numbers`].
    pub fn into_result<T>(self, origin: &str, value: T) -> Result<T, ConfigError> {
        let mut problems = self.found.into_inner();
        let unknown = self.unknown.into_inner();
        let sections = self.sections.into_inner();
        for (index, hint) in suggest::hints_for_unknown_keys(&unknown, &sections) {
            problems[index].message += &hint;
        }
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
        ConfigError::for_document(
            origin,
            format_args!("invalid YAML: {}", truncate(&message, MAX_MESSAGE_BYTES)),
        )
    })
}

/// Reads the keys of one mapping. Each getter returns `None` if its key is absent or invalid, and
/// records the error in the latter case.
#[derive(Debug)]
pub struct SectionReader<'p> {
    path: String,
    map: Map<String, Value>,
    known: Vec<&'static str>,
    /// The nested mappings from which [`Self::value`] has read dotted keys.
    nested: BTreeMap<&'static str, Self>,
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
            nested: BTreeMap::new(),
            problems,
        }
    }

    pub fn problems(&self) -> &'p ProblemCollector {
        self.problems
    }

    /// Gives access to the keys, in order to complete them before they are read.
    pub fn keys_mut(&mut self) -> &mut Map<String, Value> {
        &mut self.map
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

    pub fn section(&mut self, key: &'static str) -> Self {
        let value = self.take(key).unwrap_or(Value::Null);
        Self::at_path(self.path_of(key), value, self.problems)
    }

    /// Returns a copy of the value of `key`, which is `null` if it is absent. The key may be
    /// dotted, such as `log.format`. Unlike [`Self::take`], this leaves the key for [`Self::has`]
    /// to find.
    pub fn value(&mut self, key: &'static str) -> ValueReader<'p> {
        let Some((name, rest)) = key.split_once('.') else {
            self.known.push(key);
            return self.reader_for(key, self.get(key).cloned().unwrap_or_default());
        };
        let mapping = self.value(name);
        self.nested
            .entry(name)
            .or_insert_with(|| mapping.section())
            .value(rest)
    }

    /// Looks up a key, which may be dotted.
    fn get(&self, key: &str) -> Option<&Value> {
        let mut names = key.split('.');
        let first = self.map.get(names.next()?)?;
        names.try_fold(first, |mapping, name| mapping.get(name))
    }

    fn reader_for(&self, key: &str, value: Value) -> ValueReader<'p> {
        ValueReader {
            path: self.path_of(key),
            value,
            problems: self.problems,
        }
    }

    fn take_reader(&mut self, key: &'static str) -> Option<ValueReader<'p>> {
        self.take(key).map(|value| self.reader_for(key, value))
    }

    /// See [`ValueReader::string`].
    pub fn string(&mut self, key: &'static str) -> Option<String> {
        self.take_reader(key)?.string()
    }

    /// See [`ValueReader::boolean`].
    pub fn boolean(&mut self, key: &'static str) -> Option<bool> {
        self.take_reader(key)?.boolean()
    }

    /// See [`ValueReader::integer`].
    pub fn integer(&mut self, key: &'static str, bounds: RangeInclusive<u64>) -> Option<u64> {
        self.take_reader(key)?.integer(bounds)
    }

    /// See [`ValueReader::parse`].
    pub fn parse<T: FromStr<Err: fmt::Display>>(&mut self, key: &'static str) -> Option<T> {
        self.take_reader(key)?.parse()
    }

    /// See [`ValueReader::duration`].
    pub fn duration(&mut self, key: &'static str) -> Option<Duration> {
        self.take_reader(key)?.duration()
    }

    /// See [`ValueReader::list`].
    pub fn list<T: FromStr<Err: fmt::Display>>(&mut self, key: &'static str) -> Option<Vec<T>> {
        self.take_reader(key)?.list()
    }

    /// Like [`Self::list`], with each item's path for later errors. Invalid items are left out, so
    /// an item's position is not its index in the document.
    pub fn list_with_paths<T: FromStr<Err: fmt::Display>>(
        &mut self,
        key: &'static str,
    ) -> Option<Vec<(String, T)>> {
        let items = self.take_reader(key)?.items()?;
        Some(
            items
                .iter()
                .filter_map(|item| Some((item.path.clone(), item.parse()?)))
                .collect(),
        )
    }

    /// See [`ValueReader::key_value_list`].
    pub fn key_value_list<T: FromStr<Err: fmt::Display>>(
        &mut self,
        key: &'static str,
    ) -> Option<Vec<T>> {
        self.take_reader(key)?.key_value_list()
    }

    /// Whether the value of `key` is a mapping.
    pub fn has_mapping(&self, key: &str) -> bool {
        self.get(key).is_some_and(Value::is_object)
    }

    /// Returns all entries, for sections whose keys are user-defined names.
    pub fn entries(self) -> Vec<(String, Value)> {
        self.map.into_iter().collect()
    }

    /// Whether `key` has a value.
    pub fn has(&self, key: &str) -> bool {
        self.get(key).is_some_and(|value| !value.is_null())
    }

    /// Records an error if `key` is present without a value. Use it where the default would be
    /// unsafe.
    pub fn reject_null(&self, key: &str) {
        if self.get(key).is_some_and(Value::is_null) {
            self.report(key, "must not be empty; set a value or remove the key");
        }
    }

    /// Whether `key` is present with an empty list or without a value.
    pub fn has_empty_list(&self, key: &str) -> bool {
        self.get(key)
            .is_some_and(|value| value.is_null() || value.as_array().is_some_and(Vec::is_empty))
    }

    /// Records an error if the list `key` is present but empty. Use it for a restriction that is
    /// lifted when the key is absent, because an empty list looks like "allow nothing". `advice`
    /// says what to write instead.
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

    /// The keys that have been asked for so far.
    pub fn known_keys(&self) -> &[&'static str] {
        &self.known
    }

    /// Records an error for every key that was not read.
    pub fn finish(self) {
        let Self {
            path,
            map,
            known: mut keys,
            nested,
            problems,
        } = self;
        nested.into_values().for_each(Self::finish);
        keys.sort_unstable();
        keys.dedup();
        let section = problems.sections.borrow().len();
        let unknown_before = problems.unknown.borrow().len();
        for (key, value) in map
            .into_iter()
            .filter(|(key, _)| !keys.contains(&key.as_str()))
        {
            let problem = problems.found.borrow().len();
            problems.report(join_path(&path, &key), "unknown key");
            if problem < MAX_PROBLEMS {
                let children = value
                    .as_object()
                    .map(|map| map.keys().cloned().collect())
                    .unwrap_or_default();
                problems.unknown.borrow_mut().push(UnknownKey {
                    problem,
                    section,
                    key,
                    children,
                });
            }
        }
        if section < MAX_HINT_SECTIONS || problems.unknown.borrow().len() > unknown_before {
            problems
                .sections
                .borrow_mut()
                .push(SectionKeys { path, keys });
        }
    }

    /// Returns the text of the scalar `value`. Records an error at `path` for any other value.
    pub fn expect_string(&self, path: &str, value: Value) -> Option<String> {
        ValueReader {
            path: path.to_owned(),
            value,
            problems: self.problems,
        }
        .string()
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
    let units = [
        (86_400_000, "d"),
        (3_600_000, "h"),
        (60_000, "m"),
        (1_000, "s"),
    ];
    match units.into_iter().find(|(size, _)| ms.is_multiple_of(*size)) {
        Some(_) if ms == 0 => "0s".to_owned(),
        Some((size, unit)) => format!("{}{unit}", ms / size),
        None => format!("{ms}ms"),
    }
}

/// Size units, largest first.
pub(crate) const SIZE_UNITS: [(&str, u64); 5] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("B", 1),
];

/// Formats a size in the largest unit that is exact, in the form that
/// [`crate::settings::config_schema::ByteSize`] reads.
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
        let has_sso = root.has("sso");
        let mut sso = root.section("sso");
        if sso.string("issuer").is_none() && has_sso {
            sso.report("issuer", "required");
        }
        sso.finish();
        let rules = root
            .take("rules")
            .and_then(|rules| rules.as_array().cloned())
            .unwrap_or_default();
        for (index, rule) in rules.into_iter().enumerate() {
            let mut rule = SectionReader::at_path(format!("rules[{index}]"), rule, &problems);
            rule.list::<u16>("ports");
            rule.finish();
        }
        root.finish();
        problems
            .into_result("gateway.yaml", ())
            .unwrap_err()
            .with_line_numbers(text)
    }

    #[test]
    fn all_errors_are_reported_in_line_order() {
        let text = "listen: 127.0.0.1\nlimits:\n  sessions: many\n  opens: 0\ndrain_timeout: soon\nmetricz: 1\n";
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
        let keys: String = (0..MAX_PROBLEMS + 50)
            .map(|number| format!("k{number}: 1\n"))
            .collect();
        let problems =
            parse_errors(&format!("drain_timeout: {}\n{keys}", "x".repeat(100_000))).problems;
        assert_eq!(problems.len(), MAX_PROBLEMS + 1);
        assert_eq!(problems[0].message.len(), MAX_MESSAGE_BYTES);
        assert_eq!(problems[MAX_PROBLEMS].message, "and 51 more");
    }

    #[test]
    fn lines_are_found_in_every_yaml_style() {
        for (text, expected) in [
            (
                "# comment\n\nlimits: {sessions: 1,\n  opns: 2}\n",
                "line 4: limits.opns:",
            ),
            (
                "{\n \"limits\": {\n  \"opns\": 2\n }\n}",
                "line 3: limits.opns:",
            ),
            (
                "rules:\n- ports: [1]\n- ports:\n  - 2\n  - x\n",
                "line 5: rules[1].ports[1]:",
            ),
            ("rules: [{},\n  {prts: [1]}]\n", "line 2: rules[1].prts:"),
            ("metrics: |\n  limit: 1\nlimit: 1\n", "line 3: limit:"),
            (
                "listen:\r\nmetrics: &m x\r\nlimits:\r\n  opens: *m\r\n",
                "line 4: limits.opens:",
            ),
            (
                "rules:\n- &first {}\n- *first\n- x: 1\n",
                "line 4: rules[2].x:",
            ),
            ("\nsso: {}\n", "line 2: sso.issuer: required"),
        ] {
            let error = parse_errors(text).to_string();
            assert!(
                error.starts_with(&format!("gateway.yaml: 1 error\n  {expected}")),
                "{text}\n{error}"
            );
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
            (
                "sessions: 1",
                ", did you mean `sessions` under `limits`?",
                valid,
            ),
            (
                "limits.opens: 1",
                ", did you mean `opens` under `limits` or `limits`?",
                valid,
            ),
            ("issuer: x", ", did you mean `issuer` under `sso`?", valid),
            (
                "limits: {listen: 1}",
                ", did you mean `listen` at the top level?",
                " (valid keys here: opens, sessions)",
            ),
            ("meters: 1", "; the nearest valid key is `metrics`", valid),
        ] {
            assert_eq!(
                parse_errors(text).problems[0].message,
                format!("unknown key{hint}{valid}"),
                "{text}"
            );
        }
    }

    #[test]
    fn merged_configuration_names_the_source_of_each_error() {
        let files = [
            ("new.yaml", "limits: {opens: 0}"),
            ("old.yaml", "listen: 0.0.0.0:1\nlimits:\n  sessions: 0"),
        ];
        let error = parse_errors("listen: x\nlimits: {opens: 0, sessions: 0}")
            .with_line_numbers_in(&files, &["listen".to_owned()]);
        let error = error.to_string();
        for part in [
            "new.yaml, line 1: limits.opens",
            "old.yaml, line 3: limits.sessions",
            "variable: listen",
        ] {
            assert!(error.contains(part), "{error}");
        }
    }

    #[test]
    fn yaml_syntax_error_names_the_file() {
        let error = parse_yaml("agent.yaml", "a: [1, 2").unwrap_err();
        assert!(
            error.to_string().starts_with("agent.yaml: 1 error\n"),
            "{error}"
        );
        let error = parse_yaml("agent.yaml", "token: secret\na: [1, 2")
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("line 2") && !error.contains("secret"),
            "{error}"
        );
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
