//! Command definitions, and the substitution of callers' values into their arguments.
//!
//! Each value must match its parameter's pattern, and becomes part of exactly one argument. No shell is
//! involved.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use regex_lite::Regex;
use serde_json::{Map, Value, json};
use thiserror::Error;

/// The URL path of the MCP endpoint. It is reserved, so no command can have this name.
pub const MCP: &str = "mcp";
/// Maximum length of a parameter value, in bytes.
const VALUE_MAX: usize = 32 << 10;

/// A command defined in the agent's config file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Command {
    /// The executable and its arguments. `{table}` is a placeholder for the parameter `table`.
    run: Vec<String>,
    /// A description for users and MCP clients.
    pub about: String,
    /// The regular expression that each parameter's entire value must match, by parameter name.
    parameters: BTreeMap<String, String>,
    /// Whether the process keeps running and reads calls from stdin.
    stays: bool,
    pub limits: Limits,
}

/// The limits and execution environment of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// After this time, the command's process group is killed. Default: 90 s.
    pub within: Duration,
    /// Maximum number of concurrent calls on one agent. Default: 10.
    pub at_once: usize,
    /// The working directory. Default: `/`.
    pub folder: PathBuf,
    /// Maximum combined size of stdout and stderr in bytes, above which the command is killed. Default:
    /// unlimited.
    pub max_output: Option<u64>,
    /// The user to run as. Default: the agent's user.
    pub user: Option<User>,
}

/// A Unix user account on the agent's host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    pub name: String,
    pub id: u32,
    pub group: u32,
    pub home: PathBuf,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            within: Duration::from_secs(90),
            at_once: 10,
            folder: PathBuf::from("/"),
            max_output: None,
            user: None,
        }
    }
}

/// A command's definition is invalid.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum CommandError {
    #[error(
        "expected a list containing the absolute path of the executable followed by its arguments, such \
         as [/usr/local/bin/reindex, \"{{table}}\"]"
    )]
    Run,
    #[error("an argument refers to undefined parameter `{{{0}}}`")]
    Unknown(String),
    #[error("parameter `{0}` is not used in any argument")]
    Unused(String),
    #[error("parameter `{0}` cannot be used in an argument: persistent commands receive parameters on stdin")]
    Fixed(String),
    #[error(
        "option `{0}` would consume the next argument if its parameter were empty; pass the value as a separate \
         argument, use the form --name={{value}}, or make the parameter required"
    )]
    OptionalOptionValue(String),
    #[error("invalid pattern for parameter `{name}`: {why}")]
    Pattern { name: String, why: String },
}

/// A caller's parameter values are invalid.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(crate) enum ValueError {
    #[error("expected a JSON object with {0}")]
    Object(String),
    #[error("missing parameter `{0}`")]
    Missing(String),
    #[error("unknown parameter `{0}`")]
    Unknown(String),
    #[error("parameter `{name}` must match the pattern {pattern}")]
    Mismatch { name: String, pattern: String },
    #[error("parameter `{0}` must not start with a dash, because it would be parsed as an option")]
    Option(String),
}

impl Command {
    /// Validates a command definition, and creates the command with default limits.
    ///
    /// # Errors
    ///
    /// Fails if the executable's path is not absolute, a pattern is invalid, or the placeholders do not match
    /// the parameters.
    pub fn new(
        run: Vec<String>,
        about: String,
        parameters: BTreeMap<String, String>,
        stays: bool,
    ) -> Result<Self, CommandError> {
        if !run.first().is_some_and(|program| std::path::Path::new(program).is_absolute()) {
            return Err(CommandError::Run);
        }
        for (name, pattern) in &parameters {
            whole(pattern)
                .map_err(|why| CommandError::Pattern { name: name.clone(), why: why.to_string() })?;
            let is_used = run[1..].iter().any(|argument| argument.contains(&placeholder(name)));
            match (is_used, stays) {
                (false, false) => return Err(CommandError::Unused(name.clone())),
                (true, true) => return Err(CommandError::Fixed(name.clone())),
                _ => {}
            }
        }
        for argument in &run[1..] {
            if let Some(name) = named(argument).find(|name| !parameters.contains_key(*name)) {
                return Err(CommandError::Unknown(name.to_owned()));
            }
        }
        let is_optional = |name: &str| parameters.get(name).is_some_and(|pattern| matches(pattern, ""));
        // An empty value turns `-o{file}` into `-o`, which takes the next argument as its value.
        let can_lose_value = |argument: &&String| {
            let is_attached = argument.starts_with('-') && !argument.contains('=');
            is_attached && named(argument).next().is_some() && named(argument).all(is_optional)
        };
        if let Some(option) = run[1..].iter().rev().skip(1).find(can_lose_value) {
            return Err(CommandError::OptionalOptionValue(option.clone()));
        }
        Ok(Self { run, about, parameters, stays, limits: Limits::default() })
    }

    /// Returns the executable and its arguments, with placeholders intact.
    pub fn run(&self) -> &[String] {
        &self.run
    }

    /// Returns each parameter's pattern, by name.
    pub fn parameters(&self) -> &BTreeMap<String, String> {
        &self.parameters
    }

    /// Returns whether the process keeps running between calls.
    pub fn stays(&self) -> bool {
        self.stays
    }

    /// Returns the absolute path of the executable.
    pub fn program(&self) -> &str {
        &self.run[0]
    }

    /// Substitutes the caller's values into the program's arguments.
    ///
    /// Every argument keeps its position. An argument that becomes empty is passed as an empty string, or
    /// omitted if no other argument follows it.
    ///
    /// # Errors
    ///
    /// Fails if a value is missing, unknown, does not match its pattern or would be parsed as an option.
    pub(crate) fn arguments(&self, values: &Value) -> Result<Vec<String>, ValueError> {
        let checked = self.check(values)?;
        let (mut arguments, mut length) = (Vec::new(), 0);
        for argument in &self.run[1..] {
            let filled = fill(argument, &checked);
            if filled.starts_with('-') && !argument.starts_with('-') {
                let name = named(argument).next().unwrap_or_default();
                return Err(ValueError::Option(name.to_owned()));
            }
            if !filled.is_empty() || argument.is_empty() {
                length = arguments.len() + 1;
            }
            arguments.push(filled);
        }
        arguments.truncate(length);
        Ok(arguments)
    }

    /// Validates the caller's values and returns them by name. An omitted parameter is empty if its pattern
    /// allows that.
    pub(crate) fn check(&self, values: &Value) -> Result<BTreeMap<&str, String>, ValueError> {
        let none = Map::new();
        let values = match values {
            Value::Object(values) => values,
            Value::Null => &none,
            _ => return Err(ValueError::Object(self.told_parameters())),
        };
        if let Some(unknown) = values.keys().find(|name| !self.parameters.contains_key(*name)) {
            return Err(ValueError::Unknown(unknown.clone()));
        }
        let mut checked = BTreeMap::new();
        for (name, pattern) in &self.parameters {
            checked.insert(name.as_str(), check(name, pattern, values.get(name))?);
        }
        Ok(checked)
    }

    /// Returns the JSON Schema of the parameters.
    pub(crate) fn schema(&self) -> Value {
        let property = |(name, pattern): (&String, &String)| {
            (name.clone(), json!({ "type": "string", "pattern": format!("^(?:{pattern})$") }))
        };
        let needed = self.parameters.iter().filter(|(_, pattern)| !matches(pattern, ""));
        let needed: Vec<_> = needed.map(|(name, _)| name).collect();
        json!({
            "type": "object",
            "properties": self.parameters.iter().map(property).collect::<Map<_, _>>(),
            "required": needed,
            "additionalProperties": false,
        })
    }

    fn told_parameters(&self) -> String {
        let names: Vec<_> = self.parameters.keys().map(|name| format!("`{name}`")).collect();
        if names.is_empty() { "no fields".to_owned() } else { names.join(", ") }
    }
}

/// Validates one value. Values other than strings are converted to their JSON text.
fn check(name: &str, pattern: &str, value: Option<&Value>) -> Result<String, ValueError> {
    let value = match value {
        None | Some(Value::Null) if matches(pattern, "") => return Ok(String::new()),
        None | Some(Value::Null) => return Err(ValueError::Missing(name.to_owned())),
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
    };
    // An argument cannot contain a NUL byte.
    let is_good = value.len() <= VALUE_MAX && !value.contains('\0') && matches(pattern, &value);
    let mismatch = || ValueError::Mismatch { name: name.to_owned(), pattern: pattern.to_owned() };
    if is_good { Ok(value) } else { Err(mismatch()) }
}

fn whole(pattern: &str) -> Result<Regex, regex_lite::Error> {
    // Compile the pattern alone first: an unbalanced parenthesis could escape the anchored group.
    Regex::new(pattern)?;
    Regex::new(&format!(r"\A(?:{pattern})\z"))
}

fn matches(pattern: &str, value: &str) -> bool {
    whole(pattern).is_ok_and(|pattern| pattern.is_match(value))
}

fn placeholder(name: &str) -> String {
    format!("{{{name}}}")
}

/// Returns the names of the placeholders in `argument`.
fn named(argument: &str) -> impl Iterator<Item = &str> {
    argument.split('{').skip(1).filter_map(|rest| rest.split_once('}')).map(|(name, _)| name)
}

/// Replaces the placeholders in `argument`. Substituted values are not scanned for further placeholders.
fn fill(argument: &str, values: &BTreeMap<&str, String>) -> String {
    let mut filled = String::new();
    let mut rest = argument;
    while let Some((before, after)) = rest.split_once('{') {
        filled.push_str(before);
        let Some((name, after)) = after.split_once('}') else {
            filled.push('{');
            rest = after;
            continue;
        };
        filled.push_str(values.get(name).map_or("", String::as_str));
        rest = after;
    }
    filled + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(run: &[&str], parameters: &[(&str, &str)]) -> Result<Command, CommandError> {
        let owned = |(name, pattern): &(&str, &str)| ((*name).to_owned(), (*pattern).to_owned());
        let run = run.iter().map(|word| (*word).to_owned()).collect();
        Command::new(run, String::new(), parameters.iter().map(owned).collect(), false)
    }

    #[test]
    fn values_become_parts_of_arguments_and_nothing_else() {
        let reindex = command(
            &["/bin/reindex", "--table={table}", "{mode}", "a{table}b{mode}"],
            &[("table", "[a-z{} ;$]+"), ("mode", "(fast|full)?")],
        )
        .unwrap();
        let arguments = |values: Value| reindex.arguments(&values).map_err(|error| error.to_string());
        assert_eq!(arguments(json!({ "table": "x" })).unwrap(), ["--table=x", "", "axb"]);
        let hostile = json!({ "table": "{mode}; $x", "mode": "fast" });
        assert_eq!(arguments(hostile).unwrap(), ["--table={mode}; $x", "fast", "a{mode}; $xbfast"]);
        for (values, told) in [
            (json!({}), "missing parameter `table`"),
            (json!({ "table": "A" }), "`table` must match"),
            (json!({ "table": "x\n" }), "`table` must match"),
            (json!({ "table": "x", "mode": "fastest" }), "`mode` must match"),
            (json!({ "table": "x", "run": "/bin/sh" }), "unknown parameter `run`"),
            (json!(["x"]), "expected a JSON object with `mode`, `table`"),
        ] {
            assert!(arguments(values.clone()).unwrap_err().contains(told), "{values}");
        }
    }

    #[test]
    fn empty_parameters_do_not_shift_later_arguments() {
        let optional = [("a", ".*"), ("b", ".*")];
        let copy = command(&["/bin/copy", "--mode", "{a}", "{b}"], &optional).unwrap();
        assert_eq!(copy.arguments(&json!({ "b": "x" })).unwrap(), ["--mode", "", "x"]);
        assert_eq!(copy.arguments(&json!({ "a": "x" })).unwrap(), ["--mode", "x"]);
        assert_eq!(copy.arguments(&json!({})).unwrap(), ["--mode"]);

        let attached = command(&["/bin/copy", "-o{a}", "{b}"], &optional);
        assert_eq!(attached, Err(CommandError::OptionalOptionValue("-o{a}".into())));
        assert!(command(&["/bin/copy", "{b}", "-o{a}"], &optional).is_ok());
        assert!(command(&["/bin/copy", "-o{a}", "x"], &[("a", ".+")]).is_ok());
    }

    #[test]
    fn a_value_is_never_an_option() {
        let list = command(&["/bin/ls", "{folder}", "--sort={folder}"], &[("folder", ".*")]).unwrap();
        assert_eq!(list.arguments(&json!({ "folder": "-R" })), Err(ValueError::Option("folder".into())));
        let sort = command(&["/bin/ls", "--sort={by}"], &[("by", ".*")]).unwrap();
        assert_eq!(sort.arguments(&json!({ "by": "-R" })).unwrap(), ["--sort=-R"]);
    }

    #[test]
    fn mistakes_in_the_file_are_found_before_anybody_calls() {
        assert_eq!(command(&["reindex"], &[]), Err(CommandError::Run));
        assert_eq!(command(&["/bin/a", "{x}"], &[]), Err(CommandError::Unknown("x".into())));
        assert_eq!(command(&["/bin/a"], &[("x", ".")]), Err(CommandError::Unused("x".into())));
        for pattern in ["(", ")|("] {
            assert!(matches!(
                command(&["/bin/a", "{x}"], &[("x", pattern)]),
                Err(CommandError::Pattern { .. })
            ));
        }
    }

    #[test]
    fn a_schema_says_what_is_needed() {
        let command = command(&["/bin/a", "{x}", "{y}"], &[("x", "[0-9]+"), ("y", ".*")]).unwrap();
        let schema = command.schema();
        assert_eq!(schema["required"], json!(["x"]));
        assert_eq!(schema["properties"]["x"]["pattern"], "^(?:[0-9]+)$");
        assert_eq!(command.arguments(&json!({ "x": 7 })).unwrap(), ["7"]);
    }
}
