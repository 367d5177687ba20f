//! Command definitions, and the substitution of callers' values into their arguments.
//!
//! Each value must match its parameter's pattern, and becomes part of exactly one argument. No
//! shell is involved.

use std::{
    collections::BTreeMap,
    iter,
    path::{Path, PathBuf},
    time::Duration,
};

use regex_lite::Regex;
use serde_json::{Map, Value, json, value::RawValue};
use thiserror::Error;

use crate::argument_template::{ArgumentTemplate, DoubledBraces};

/// The URL path of the MCP endpoint. It is reserved, so no command can have this name.
pub const MCP_PATH: &str = "mcp";
/// Maximum length of a parameter value, in bytes.
const MAX_VALUE_LEN: usize = 32 << 10;

/// A command defined in the agent's config file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandSpec {
    /// An absolute path.
    executable: String,
    arguments: Vec<Argument>,
    /// A description for users and MCP clients.
    pub description: String,
    /// Each parameter's pattern, by name.
    parameters: BTreeMap<String, Pattern>,
    /// Whether the process keeps running and reads calls from stdin.
    persistent: bool,
    pub limits: CommandLimits,
}

/// One item of a command's `run` list.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct CommandArgument {
    /// The argument. `{table}` is a placeholder if `table` is a parameter, and `{!table}` is the
    /// text `{table}`.
    pub value: String,
    /// A parameter that must not be empty for the argument to be passed.
    pub condition: Option<String>,
}

impl From<&str> for CommandArgument {
    fn from(value: &str) -> Self {
        Self {
            value: value.to_owned(),
            condition: None,
        }
    }
}

/// A parsed argument after the executable.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Argument {
    /// The argument as configured, with placeholders intact.
    source: String,
    template: ArgumentTemplate,
    /// A parameter that must not be empty for the argument to be passed.
    condition: Option<String>,
}

impl Argument {
    fn parse(
        argument: CommandArgument,
        parameters: &BTreeMap<String, String>,
    ) -> Result<Self, CommandSpecError> {
        let CommandArgument { value, condition } = argument;
        let template = ArgumentTemplate::parse(&value, |name| parameters.contains_key(name))
            .map_err(|DoubledBraces(name)| CommandSpecError::DoubledBraces(name))?;

        Ok(Self {
            source: value,
            template,
            condition,
        })
    }

    fn depends_on(&self, parameter: &str) -> bool {
        self.condition.as_deref() == Some(parameter)
    }

    fn uses(&self, parameter: &str) -> bool {
        self.depends_on(parameter) || self.template.placeholders().any(|name| name == parameter)
    }
}

/// A regular expression that a parameter's entire value must match.
#[derive(Debug, Clone)]
struct Pattern {
    /// The expression as configured, without anchors.
    source: String,
    regex: Regex,
}

impl Pattern {
    fn compile(source: String) -> Result<Self, regex_lite::Error> {
        // Compile the pattern alone first: an unbalanced parenthesis could escape the anchored
        // group.
        Regex::new(&source)?;

        let regex = Regex::new(&format!(r"\A(?:{source})\z"))?;
        Ok(Self { source, regex })
    }

    fn matches(&self, value: &str) -> bool {
        self.regex.is_match(value)
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.source == other.source
    }
}

impl Eq for Pattern {}

/// The limits and execution environment of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandLimits {
    /// After this time, the command's process group is killed. Default: 90 s.
    pub timeout: Duration,
    /// Maximum number of concurrent calls on one agent. Default: 10.
    pub max_concurrency: usize,
    /// Maximum number of calls that wait for a running call to finish. Default: 100.
    pub max_queued: usize,
    /// How long a call may wait. This does not count toward `timeout`. Default: 30 s.
    pub queue_timeout: Duration,
    /// The working directory. Default: `/`.
    pub working_dir: PathBuf,
    /// Maximum combined size of stdout and stderr in bytes, above which the command is killed.
    /// Default: unlimited.
    pub max_output: Option<u64>,
    /// The user to run as. Default: the agent's user.
    pub user: Option<UnixUser>,
}

/// A Unix user account on the agent's host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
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
            max_queued: 100,
            queue_timeout: Duration::from_secs(30),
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
    #[error("an argument cannot contain a NUL character")]
    Nul,
    #[error("invalid parameter name `{0}`: it must not be empty or contain braces or `!`")]
    InvalidParameterName(String),
    #[error(
        "`{{{{{0}}}}}` is ambiguous; write `{{{0}}}` for the parameter's value, or `{{!{0}}}` for the text `{{{0}}}`"
    )]
    DoubledBraces(String),
    #[error("`if` refers to undefined parameter `{0}`")]
    UndefinedParameter(String),
    #[error("parameter `{0}` is not used in any argument")]
    UnusedParameter(String),
    #[error(
        "parameter `{0}` cannot be used in an argument: persistent commands receive parameters on stdin"
    )]
    PlaceholderInPersistent(String),
    #[error(
        "option `{0}` would consume the next argument if its parameter were empty; pass the value as a separate \
         argument, use the form --name={{value}}, add `if`, or make the parameter required"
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
    #[error(
        "parameter `{0}` must be at most {MAX_VALUE_LEN} bytes long and must not contain a NUL character"
    )]
    Unrepresentable(String),
    #[error("parameter `{0}` must not start with a dash, because it would be parsed as an option")]
    LooksLikeOption(String),
}

impl CommandSpec {
    /// Validates a command definition, and creates the command with default limits.
    ///
    /// # Errors
    ///
    /// Fails if the executable's path is not absolute, a pattern is invalid, or the placeholders do
    /// not match the parameters.
    pub fn new(
        argv: Vec<CommandArgument>,
        description: String,
        parameters: BTreeMap<String, String>,
        persistent: bool,
    ) -> Result<Self, CommandSpecError> {
        let has_executable = argv.first().is_some_and(|program| {
            Path::new(&program.value).is_absolute() && program.condition.is_none()
        });
        if !has_executable {
            return Err(CommandSpecError::InvalidExecutable);
        }
        if argv.iter().any(|argument| argument.value.contains('\0')) {
            return Err(CommandSpecError::Nul);
        }

        for name in argv
            .iter()
            .filter_map(|argument| argument.condition.as_ref())
        {
            if !parameters.contains_key(name) {
                return Err(CommandSpecError::UndefinedParameter(name.clone()));
            }
        }

        let mut argv = argv.into_iter();
        let executable = argv.next().expect("the list has an executable").value;
        let arguments = argv
            .map(|argument| Argument::parse(argument, &parameters))
            .collect::<Result<Vec<_>, _>>()?;
        let parameters = compile_parameters(parameters, &arguments, persistent)?;

        let command = Self {
            executable,
            arguments,
            description,
            parameters,
            persistent,
            limits: CommandLimits::default(),
        };
        command.check_optional_options()?;
        Ok(command)
    }

    /// Rejects an option whose attached value may be empty. That would turn `-o{file}` into `-o`,
    /// which takes the next argument as its value.
    fn check_optional_options(&self) -> Result<(), CommandSpecError> {
        // No argument follows the last one.
        for argument in self.arguments.iter().rev().skip(1) {
            let Argument {
                source, template, ..
            } = argument;
            let is_option = source.starts_with('-') && !source.contains('=');
            let has_attached_value = is_option && template.placeholders().next().is_some();
            if has_attached_value
                && template
                    .placeholders()
                    .all(|name| self.may_be_empty(name, argument))
            {
                return Err(CommandSpecError::OptionalOptionValue(source.clone()));
            }
        }

        Ok(())
    }

    /// Returns whether `argument` can be passed while the parameter `name` is empty.
    fn may_be_empty(&self, name: &str, argument: &Argument) -> bool {
        !argument.depends_on(name) && self.parameters[name].matches("")
    }

    /// Returns the executable and its arguments, with placeholders intact.
    pub fn argv(&self) -> Vec<CommandArgument> {
        let arguments = self.arguments.iter().map(|argument| CommandArgument {
            value: argument.source.clone(),
            condition: argument.condition.clone(),
        });
        iter::once(CommandArgument::from(self.executable()))
            .chain(arguments)
            .collect()
    }

    /// Returns the names of the parameters, in sorted order.
    pub fn parameter_names(&self) -> impl Iterator<Item = &str> {
        self.parameters.keys().map(String::as_str)
    }

    /// Returns whether the process keeps running between calls.
    pub fn is_persistent(&self) -> bool {
        self.persistent
    }

    /// Returns the absolute path of the executable.
    pub fn executable(&self) -> &str {
        &self.executable
    }

    /// Substitutes validated values into the command's arguments.
    ///
    /// An argument that becomes empty is passed as an empty string, so that later arguments keep
    /// their positions. Trailing arguments that consist only of omitted parameters are not passed.
    ///
    /// # Errors
    ///
    /// Fails if a value would be parsed as an option.
    pub(crate) fn build_arguments(
        &self,
        values: &BTreeMap<String, String>,
    ) -> Result<Vec<String>, ParameterError> {
        let mut arguments = Vec::new();
        let mut len_without_omitted = 0;
        for Argument {
            source,
            template,
            condition,
        } in &self.arguments
        {
            if let Some(condition) = condition
                && is_unset(values, condition)
            {
                continue;
            }

            let filled = template.fill(values);
            if filled.starts_with('-') && !source.starts_with('-') {
                let name = template
                    .placeholders()
                    .find(|name| !is_unset(values, name))
                    .or_else(|| template.placeholders().next())
                    .unwrap_or_default();
                return Err(ParameterError::LooksLikeOption(name.to_owned()));
            }

            let has_value = template
                .placeholders()
                .any(|name| values.contains_key(name));
            if has_value || !filled.is_empty() || source.is_empty() {
                len_without_omitted = arguments.len() + 1;
            }
            arguments.push(filled);
        }

        arguments.truncate(len_without_omitted);
        Ok(arguments)
    }

    /// Validates the JSON object of a caller's values, and returns those that are not `null`, by
    /// name.
    ///
    /// A value that is not a string keeps its JSON text, so `1.10` does not become `1.1`.
    ///
    /// # Errors
    ///
    /// Fails if a value is missing or unknown, or does not match its pattern.
    pub(crate) fn validate_parameters(
        &self,
        json: &str,
    ) -> Result<BTreeMap<String, String>, ParameterError> {
        let fields: Option<BTreeMap<String, &RawValue>> = serde_json::from_str(json)
            .map_err(|_| ParameterError::NotAnObject(self.describe_parameters()))?;

        let mut values = BTreeMap::new();
        for (name, value) in fields.unwrap_or_default() {
            if !self.parameters.contains_key(&name) {
                return Err(ParameterError::Unknown(name));
            }
            if value.get() != "null" {
                values.insert(name, json_to_text(value));
            }
        }

        for (name, pattern) in &self.parameters {
            validate_value(name, pattern, values.get(name).map(String::as_str))?;
        }
        Ok(values)
    }

    /// Returns the JSON Schema of the parameters.
    pub(crate) fn parameter_schema(&self) -> Value {
        let mut properties = Map::new();
        let mut required = Vec::new();
        for (name, pattern) in &self.parameters {
            let anchored = format!("^(?:{})$", pattern.source);
            let property = json!({ "type": "string", "pattern": anchored });
            properties.insert(name.clone(), property);
            if !pattern.matches("") {
                required.push(name);
            }
        }

        json!({
            "type": "object",
            "properties": properties,
            "required": required,
            "additionalProperties": false,
        })
    }

    fn describe_parameters(&self) -> String {
        let names: Vec<_> = self
            .parameters
            .keys()
            .map(|name| format!("`{name}`"))
            .collect();
        if names.is_empty() {
            "no fields".to_owned()
        } else {
            names.join(", ")
        }
    }
}

/// Checks each parameter's name and compiles its pattern. The arguments must use every parameter,
/// or none if the command is persistent.
fn compile_parameters(
    sources: BTreeMap<String, String>,
    arguments: &[Argument],
    persistent: bool,
) -> Result<BTreeMap<String, Pattern>, CommandSpecError> {
    let mut parameters = BTreeMap::new();
    for (name, source) in sources {
        if name.is_empty() || name.contains(['{', '}', '!']) {
            return Err(CommandSpecError::InvalidParameterName(name));
        }

        let pattern =
            Pattern::compile(source).map_err(|cause| CommandSpecError::InvalidPattern {
                name: name.clone(),
                cause: cause.to_string(),
            })?;

        let is_used = arguments.iter().any(|argument| argument.uses(&name));
        if is_used && persistent {
            return Err(CommandSpecError::PlaceholderInPersistent(name));
        }
        if !is_used && !persistent {
            return Err(CommandSpecError::UnusedParameter(name));
        }

        parameters.insert(name, pattern);
    }

    Ok(parameters)
}

/// Whether the caller has omitted the parameter `name`, or left it empty.
fn is_unset(values: &BTreeMap<String, String>, name: &str) -> bool {
    values.get(name).is_none_or(String::is_empty)
}

/// Returns the content of a JSON string, or the text of any other value as it was written.
pub(crate) fn json_to_text(value: &RawValue) -> String {
    serde_json::from_str(value.get()).unwrap_or_else(|_| value.get().to_owned())
}

fn validate_value(
    name: &str,
    pattern: &Pattern,
    value: Option<&str>,
) -> Result<(), ParameterError> {
    match value {
        Some(value) if value.len() > MAX_VALUE_LEN || value.contains('\0') => {
            Err(ParameterError::Unrepresentable(name.to_owned()))
        }
        _ if pattern.matches(value.unwrap_or_default()) => Ok(()),
        Some(_) => Err(ParameterError::Mismatch {
            name: name.to_owned(),
            pattern: pattern.source.clone(),
        }),
        None => Err(ParameterError::Missing(name.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn call(command: &CommandSpec, json: &impl ToString) -> Result<Vec<String>, ParameterError> {
        command.build_arguments(&command.validate_parameters(&json.to_string())?)
    }

    fn command(
        argv: &[&str],
        parameters: &[(&str, &str)],
    ) -> Result<CommandSpec, CommandSpecError> {
        let owned = |(name, pattern): &(&str, &str)| ((*name).to_owned(), (*pattern).to_owned());
        let argv = argv
            .iter()
            .map(|word| CommandArgument::from(*word))
            .collect();
        CommandSpec::new(
            argv,
            String::new(),
            parameters.iter().map(owned).collect(),
            false,
        )
    }

    #[test]
    fn values_are_validated_and_substituted_literally() {
        let reindex = command(
            &[
                "/bin/reindex",
                "--table={table}",
                "{mode}",
                "a{table}b{mode}",
            ],
            &[("table", "[a-z{} ;$]+"), ("mode", "(fast|full)?")],
        )
        .unwrap();
        let arguments = |values: Value| call(&reindex, &values).map_err(|error| error.to_string());
        assert_eq!(
            arguments(json!({ "table": "x" })).unwrap(),
            ["--table=x", "", "axb"]
        );
        let hostile = json!({ "table": "{mode}; $x", "mode": "fast" });
        assert_eq!(
            arguments(hostile).unwrap(),
            ["--table={mode}; $x", "fast", "a{mode}; $xbfast"]
        );
        for (values, expected) in [
            (json!({}), "missing parameter `table`"),
            (json!({ "table": "A" }), "`table` must match"),
            (json!({ "table": "x\n" }), "`table` must match"),
            (
                json!({ "table": "x", "mode": "fastest" }),
                "`mode` must match",
            ),
            (
                json!({ "table": "x", "run": "/bin/sh" }),
                "unknown parameter `run`",
            ),
            (json!(["x"]), "expected a JSON object with `mode`, `table`"),
        ] {
            assert!(
                arguments(values.clone()).unwrap_err().contains(expected),
                "{values}"
            );
        }
    }

    #[test]
    fn empty_parameters_do_not_shift_later_arguments() {
        let optional = [("a", ".*"), ("b", ".*")];
        let copy = command(&["/bin/copy", "--mode", "{a}", "{b}"], &optional).unwrap();
        assert_eq!(
            call(&copy, &json!({ "b": "x" })).unwrap(),
            ["--mode", "", "x"]
        );
        assert_eq!(call(&copy, &json!({ "a": "x" })).unwrap(), ["--mode", "x"]);
        assert_eq!(call(&copy, &json!({})).unwrap(), ["--mode"]);
        assert_eq!(
            call(&copy, &json!({ "a": "", "b": null })).unwrap(),
            ["--mode", ""]
        );

        let attached = command(&["/bin/copy", "-o{a}", "{b}"], &optional);
        assert_eq!(
            attached,
            Err(CommandSpecError::OptionalOptionValue("-o{a}".into()))
        );
        assert!(command(&["/bin/copy", "{b}", "-o{a}"], &optional).is_ok());
        assert!(command(&["/bin/copy", "-o{a}", "x"], &[("a", ".+")]).is_ok());
    }

    #[test]
    fn value_cannot_become_an_option() {
        let list = command(
            &["/bin/ls", "{folder}", "--sort={folder}"],
            &[("folder", ".*")],
        )
        .unwrap();
        assert_eq!(
            call(&list, &json!({ "folder": "-R" })),
            Err(ParameterError::LooksLikeOption("folder".into()))
        );
        let sort = command(&["/bin/ls", "--sort={by}"], &[("by", ".*")]).unwrap();
        assert_eq!(call(&sort, &json!({ "by": "-R" })).unwrap(), ["--sort=-R"]);
    }

    #[test]
    fn invalid_command_definition_is_rejected() {
        assert_eq!(
            command(&["reindex"], &[]),
            Err(CommandSpecError::InvalidExecutable)
        );
        assert_eq!(command(&["/bin/a", "\0"], &[]), Err(CommandSpecError::Nul));
        assert_eq!(
            command(&["/bin/a", "{{x}}"], &[("x", ".")])
                .unwrap_err()
                .to_string(),
            "`{{x}}` is ambiguous; write `{x}` for the parameter's value, or `{!x}` for the text `{x}`"
        );
        assert_eq!(
            command(&["/bin/a"], &[("x", ".")]),
            Err(CommandSpecError::UnusedParameter("x".into()))
        );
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
        assert_eq!(
            parameter_schema["properties"]["x"]["pattern"],
            "^(?:[0-9]+)$"
        );
        assert_eq!(call(&command, &json!({ "x": 7 })).unwrap(), ["7"]);
    }

    #[test]
    fn conditional_argument_is_passed_only_with_its_parameter() {
        let new = |condition: &str| {
            let option = CommandArgument {
                value: "-t{to}".into(),
                condition: Some(condition.into()),
            };
            let argv = vec!["/bin/a".into(), option, "last".into()];
            CommandSpec::new(
                argv,
                String::new(),
                [("to".into(), ".*".into())].into(),
                false,
            )
        };
        let report = new("to").unwrap();
        assert_eq!(
            call(&report, &json!({ "to": "x" })).unwrap(),
            ["-tx", "last"]
        );
        assert_eq!(call(&report, &json!({ "to": "" })).unwrap(), ["last"]);
        assert_eq!(call(&report, &Value::Null).unwrap(), ["last"]);
        assert_eq!(
            new("from"),
            Err(CommandSpecError::UndefinedParameter("from".into()))
        );
    }

    proptest! {
        #[test]
        fn string_reaches_the_program_unchanged_or_is_refused(value in "(?s).{0,12}|[-\\x00{}x ]{0,4}") {
            let echo = command(&["/bin/echo", "{x}"], &[("x", "(?s).*")]).unwrap();
            let is_refused = value.starts_with('-') || value.contains('\0');
            prop_assert_eq!(call(&echo, &json!({ "x": value })).ok(), (!is_refused).then(|| vec![value.clone()]));
        }

        #[test]
        fn number_reaches_the_program_as_written(number in "-?[1-9][0-9]{0,30}(\\.[0-9]{1,20})?([eE][-+]?[0-9])?") {
            let echo = command(&["/bin/echo", "--x={x}"], &[("x", ".*")]).unwrap();
            let json = format!("{{\"x\": {number} }}");
            prop_assert_eq!(call(&echo, &json), Ok(vec![format!("--x={number}")]));
        }
    }
}
