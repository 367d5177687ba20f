//! Command definitions, and the substitution of callers' values into their arguments.
//!
//! Each value must match its parameter's pattern, and becomes part of exactly one argument. No shell is
//! involved.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use regex_lite::Regex;
use serde_json::{Map, Value, json};
use thiserror::Error;

/// The URL path of the MCP endpoint. It is reserved, so no command can have this name.
pub const MCP_PATH: &str = "mcp";
/// Maximum length of a parameter value, in bytes.
const MAX_VALUE_LEN: usize = 32 << 10;

/// A command defined in the agent's config file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandSpec {
    /// The executable and its arguments. `{table}` is a placeholder for the parameter `table`.
    argv: Vec<String>,
    /// A description for users and MCP clients.
    pub description: String,
    /// The regular expression that each parameter's entire value must match, by parameter name.
    parameters: BTreeMap<String, String>,
    /// Whether the process keeps running and reads calls from stdin.
    persistent: bool,
    pub limits: CommandLimits,
}

/// The limits and execution environment of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandLimits {
    /// After this time, the command's process group is killed. Default: 90 s.
    pub timeout: Duration,
    /// Maximum number of concurrent calls on one agent. Default: 10.
    pub max_concurrency: usize,
    /// The working directory. Default: `/`.
    pub working_dir: PathBuf,
    /// Maximum combined size of stdout and stderr in bytes, above which the command is killed. Default:
    /// unlimited.
    pub max_output: Option<u64>,
    /// The user to run as. Default: the agent's user.
    pub user: Option<UnixUser>,
}

/// A Unix user account on the agent's host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnixUser {
    pub name: String,
    pub uid: u32,
    pub gid: u32,
    pub home: PathBuf,
}

impl Default for CommandLimits {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(90),
            max_concurrency: 10,
            working_dir: PathBuf::from("/"),
            max_output: None,
            user: None,
        }
    }
}

/// A command's definition is invalid.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum CommandSpecError {
    #[error(
        "expected a list containing the absolute path of the executable followed by its arguments, such \
         as [/usr/local/bin/reindex, \"{{table}}\"]"
    )]
    InvalidExecutable,
    #[error("an argument refers to undefined parameter `{{{0}}}`")]
    UndefinedParameter(String),
    #[error("parameter `{0}` is not used in any argument")]
    UnusedParameter(String),
    #[error("parameter `{0}` cannot be used in an argument: persistent commands receive parameters on stdin")]
    PlaceholderInPersistent(String),
    #[error(
        "option `{0}` would consume the next argument if its parameter were empty; pass the value as a separate \
         argument, use the form --name={{value}}, or make the parameter required"
    )]
    OptionalOptionValue(String),
    #[error("invalid pattern for parameter `{name}`: {cause}")]
    InvalidPattern { name: String, cause: String },
}

/// A caller's parameter values are invalid.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(crate) enum ParameterError {
    #[error("expected a JSON object with {0}")]
    NotAnObject(String),
    #[error("missing parameter `{0}`")]
    Missing(String),
    #[error("unknown parameter `{0}`")]
    Unknown(String),
    #[error("parameter `{name}` must match the pattern {pattern}")]
    Mismatch { name: String, pattern: String },
    #[error("parameter `{0}` must not start with a dash, because it would be parsed as an option")]
    LooksLikeOption(String),
}

impl CommandSpec {
    /// Validates a command definition, and creates the command with default limits.
    ///
    /// # Errors
    ///
    /// Fails if the executable's path is not absolute, a pattern is invalid, or the placeholders do not match
    /// the parameters.
    pub fn new(
        argv: Vec<String>,
        description: String,
        parameters: BTreeMap<String, String>,
        persistent: bool,
    ) -> Result<Self, CommandSpecError> {
        if !argv.first().is_some_and(|program| std::path::Path::new(program).is_absolute()) {
            return Err(CommandSpecError::InvalidExecutable);
        }
        for (name, pattern) in &parameters {
            compile_anchored(pattern).map_err(|cause| CommandSpecError::InvalidPattern {
                name: name.clone(),
                cause: cause.to_string(),
            })?;
            let is_used = argv[1..].iter().any(|argument| argument.contains(&placeholder(name)));
            match (is_used, persistent) {
                (false, false) => return Err(CommandSpecError::UnusedParameter(name.clone())),
                (true, true) => return Err(CommandSpecError::PlaceholderInPersistent(name.clone())),
                _ => {}
            }
        }
        for argument in &argv[1..] {
            if let Some(name) = placeholder_names(argument).find(|name| !parameters.contains_key(*name)) {
                return Err(CommandSpecError::UndefinedParameter(name.to_owned()));
            }
        }
        let is_optional =
            |name: &str| parameters.get(name).is_some_and(|pattern| matches_pattern(pattern, ""));
        // An empty value turns `-o{file}` into `-o`, which takes the next argument as its value.
        let can_lose_value = |argument: &&String| {
            let is_attached = argument.starts_with('-') && !argument.contains('=');
            is_attached
                && placeholder_names(argument).next().is_some()
                && placeholder_names(argument).all(is_optional)
        };
        if let Some(option) = argv[1..].iter().rev().skip(1).find(can_lose_value) {
            return Err(CommandSpecError::OptionalOptionValue(option.clone()));
        }
        Ok(Self { argv, description, parameters, persistent, limits: CommandLimits::default() })
    }

    /// Returns the executable and its arguments, with placeholders intact.
    pub fn argv(&self) -> &[String] {
        &self.argv
    }

    /// Returns each parameter's pattern, by name.
    pub fn parameters(&self) -> &BTreeMap<String, String> {
        &self.parameters
    }

    /// Returns whether the process keeps running between calls.
    pub fn is_persistent(&self) -> bool {
        self.persistent
    }

    /// Returns the absolute path of the executable.
    pub fn executable(&self) -> &str {
        &self.argv[0]
    }

    /// Substitutes the caller's values into the command's arguments.
    ///
    /// An argument that becomes empty is passed as an empty string, so that later arguments keep their
    /// positions. Trailing arguments that become empty are omitted.
    ///
    /// # Errors
    ///
    /// Fails if a value is missing, unknown, does not match its pattern or would be parsed as an option.
    pub(crate) fn build_arguments(&self, values: &Value) -> Result<Vec<String>, ParameterError> {
        let validated = self.validate_parameters(values)?;
        let (mut arguments, mut length) = (Vec::new(), 0);
        for argument in &self.argv[1..] {
            let filled = substitute(argument, &validated);
            if filled.starts_with('-') && !argument.starts_with('-') {
                let name = placeholder_names(argument).next().unwrap_or_default();
                return Err(ParameterError::LooksLikeOption(name.to_owned()));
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
    pub(crate) fn validate_parameters(
        &self,
        values: &Value,
    ) -> Result<BTreeMap<&str, String>, ParameterError> {
        let none = Map::new();
        let values = match values {
            Value::Object(values) => values,
            Value::Null => &none,
            _ => return Err(ParameterError::NotAnObject(self.describe_parameters())),
        };
        if let Some(unknown) = values.keys().find(|name| !self.parameters.contains_key(*name)) {
            return Err(ParameterError::Unknown(unknown.clone()));
        }
        let mut validated = BTreeMap::new();
        for (name, pattern) in &self.parameters {
            validated.insert(name.as_str(), validate_value(name, pattern, values.get(name))?);
        }
        Ok(validated)
    }

    /// Returns the JSON Schema of the parameters.
    pub(crate) fn parameter_schema(&self) -> Value {
        let property = |(name, pattern): (&String, &String)| {
            (name.clone(), json!({ "type": "string", "pattern": format!("^(?:{pattern})$") }))
        };
        let required = self.parameters.iter().filter(|(_, pattern)| !matches_pattern(pattern, ""));
        let required: Vec<_> = required.map(|(name, _)| name).collect();
        json!({
            "type": "object",
            "properties": self.parameters.iter().map(property).collect::<Map<_, _>>(),
            "required": required,
            "additionalProperties": false,
        })
    }

    fn describe_parameters(&self) -> String {
        let names: Vec<_> = self.parameters.keys().map(|name| format!("`{name}`")).collect();
        if names.is_empty() { "no fields".to_owned() } else { names.join(", ") }
    }
}

/// Validates one value. Values other than strings are converted to their JSON text.
fn validate_value(name: &str, pattern: &str, value: Option<&Value>) -> Result<String, ParameterError> {
    let value = match value {
        None | Some(Value::Null) if matches_pattern(pattern, "") => return Ok(String::new()),
        None | Some(Value::Null) => return Err(ParameterError::Missing(name.to_owned())),
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
    };
    // An argument cannot contain a NUL byte.
    let is_valid = value.len() <= MAX_VALUE_LEN && !value.contains('\0') && matches_pattern(pattern, &value);
    let mismatch = || ParameterError::Mismatch { name: name.to_owned(), pattern: pattern.to_owned() };
    if is_valid { Ok(value) } else { Err(mismatch()) }
}

fn compile_anchored(pattern: &str) -> Result<Regex, regex_lite::Error> {
    // Compile the pattern alone first: an unbalanced parenthesis could escape the anchored group.
    Regex::new(pattern)?;
    Regex::new(&format!(r"\A(?:{pattern})\z"))
}

fn matches_pattern(pattern: &str, value: &str) -> bool {
    compile_anchored(pattern).is_ok_and(|pattern| pattern.is_match(value))
}

fn placeholder(name: &str) -> String {
    format!("{{{name}}}")
}

/// Returns the names of the placeholders in `argument`.
fn placeholder_names(argument: &str) -> impl Iterator<Item = &str> {
    argument.split('{').skip(1).filter_map(|rest| rest.split_once('}')).map(|(name, _)| name)
}

/// Replaces the placeholders in `argument`. Substituted values are not scanned for further placeholders.
fn substitute(argument: &str, values: &BTreeMap<&str, String>) -> String {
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

    fn command(argv: &[&str], parameters: &[(&str, &str)]) -> Result<CommandSpec, CommandSpecError> {
        let owned = |(name, pattern): &(&str, &str)| ((*name).to_owned(), (*pattern).to_owned());
        let argv = argv.iter().map(|word| (*word).to_owned()).collect();
        CommandSpec::new(argv, String::new(), parameters.iter().map(owned).collect(), false)
    }

    #[test]
    fn values_are_validated_and_substituted_literally() {
        let reindex = command(
            &["/bin/reindex", "--table={table}", "{mode}", "a{table}b{mode}"],
            &[("table", "[a-z{} ;$]+"), ("mode", "(fast|full)?")],
        )
        .unwrap();
        let arguments = |values: Value| reindex.build_arguments(&values).map_err(|error| error.to_string());
        assert_eq!(arguments(json!({ "table": "x" })).unwrap(), ["--table=x", "", "axb"]);
        let hostile = json!({ "table": "{mode}; $x", "mode": "fast" });
        assert_eq!(arguments(hostile).unwrap(), ["--table={mode}; $x", "fast", "a{mode}; $xbfast"]);
        for (values, expected) in [
            (json!({}), "missing parameter `table`"),
            (json!({ "table": "A" }), "`table` must match"),
            (json!({ "table": "x\n" }), "`table` must match"),
            (json!({ "table": "x", "mode": "fastest" }), "`mode` must match"),
            (json!({ "table": "x", "run": "/bin/sh" }), "unknown parameter `run`"),
            (json!(["x"]), "expected a JSON object with `mode`, `table`"),
        ] {
            assert!(arguments(values.clone()).unwrap_err().contains(expected), "{values}");
        }
    }

    #[test]
    fn empty_parameters_do_not_shift_later_arguments() {
        let optional = [("a", ".*"), ("b", ".*")];
        let copy = command(&["/bin/copy", "--mode", "{a}", "{b}"], &optional).unwrap();
        assert_eq!(copy.build_arguments(&json!({ "b": "x" })).unwrap(), ["--mode", "", "x"]);
        assert_eq!(copy.build_arguments(&json!({ "a": "x" })).unwrap(), ["--mode", "x"]);
        assert_eq!(copy.build_arguments(&json!({})).unwrap(), ["--mode"]);

        let attached = command(&["/bin/copy", "-o{a}", "{b}"], &optional);
        assert_eq!(attached, Err(CommandSpecError::OptionalOptionValue("-o{a}".into())));
        assert!(command(&["/bin/copy", "{b}", "-o{a}"], &optional).is_ok());
        assert!(command(&["/bin/copy", "-o{a}", "x"], &[("a", ".+")]).is_ok());
    }

    #[test]
    fn value_cannot_become_an_option() {
        let list = command(&["/bin/ls", "{folder}", "--sort={folder}"], &[("folder", ".*")]).unwrap();
        assert_eq!(
            list.build_arguments(&json!({ "folder": "-R" })),
            Err(ParameterError::LooksLikeOption("folder".into()))
        );
        let sort = command(&["/bin/ls", "--sort={by}"], &[("by", ".*")]).unwrap();
        assert_eq!(sort.build_arguments(&json!({ "by": "-R" })).unwrap(), ["--sort=-R"]);
    }

    #[test]
    fn invalid_command_definition_is_rejected() {
        assert_eq!(command(&["reindex"], &[]), Err(CommandSpecError::InvalidExecutable));
        assert_eq!(command(&["/bin/a", "{x}"], &[]), Err(CommandSpecError::UndefinedParameter("x".into())));
        assert_eq!(command(&["/bin/a"], &[("x", ".")]), Err(CommandSpecError::UnusedParameter("x".into())));
        for pattern in ["(", ")|("] {
            assert!(matches!(
                command(&["/bin/a", "{x}"], &[("x", pattern)]),
                Err(CommandSpecError::InvalidPattern { .. })
            ));
        }
    }

    #[test]
    fn schema_lists_required_parameters() {
        let command = command(&["/bin/a", "{x}", "{y}"], &[("x", "[0-9]+"), ("y", ".*")]).unwrap();
        let parameter_schema = command.parameter_schema();
        assert_eq!(parameter_schema["required"], json!(["x"]));
        assert_eq!(parameter_schema["properties"]["x"]["pattern"], "^(?:[0-9]+)$");
        assert_eq!(command.build_arguments(&json!({ "x": 7 })).unwrap(), ["7"]);
    }
}
