//! The `commands` section of the config file.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;
use warren_core::{
    id::Name,
    settings::{
        config_reader::SectionReader,
        config_schema::{ByteSize, DurationRange, HOUR, IntegerRange},
    },
};
use warren_exec::{CommandArgument, CommandLimits, CommandSet, CommandSpec, MCP_PATH, find_user};

/// The value of `user` that runs a command as the agent's own user.
const INHERIT_USER: &str = "inherit";

#[derive(Debug, Clone, PartialEq, Eq, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(extend("required" = ["run", "user"]))]
pub struct CommandSection {
    /// [Command](../guides/commands.md) to run, as a list: the absolute path, then the
    /// arguments.
    run: Vec<Argument>,
    /// Description shown to callers.
    description: Option<String>,
    /// Regular expression that the parameter's value must match.
    parameters: BTreeMap<String, String>,
    /// How long the command can run before it is terminated.
    #[default(CommandLimits::default().timeout)]
    #[serde(with = "DurationRange::<1, HOUR>")]
    timeout: Duration,
    /// Whether the command's process keeps running between calls.
    persistent: bool,
    /// Maximum number of concurrent calls to the command on this agent.
    #[default(CommandLimits::default().max_concurrency)]
    #[serde(with = "IntegerRange::<1, 1_000>")]
    max_concurrency: usize,
    /// Maximum number of calls that [wait](../guides/commands.md#limit-concurrent-calls) while
    /// the command is at `max_concurrency`.
    #[default(CommandLimits::default().max_queued)]
    #[serde(with = "IntegerRange::<0, 1_000>")]
    max_queued: usize,
    /// How long a call can wait.
    #[default(CommandLimits::default().queue_timeout)]
    #[serde(with = "DurationRange::<1, HOUR>")]
    queue_timeout: Duration,
    /// Working directory.
    #[default(CommandLimits::default().working_dir)]
    #[schemars(extend("format" = "path"))]
    working_dir: PathBuf,
    /// User to run the command as, which needs an agent that runs as root. With `inherit`, it runs
    /// as the agent's user and can read the agent's keys. Default: Required.
    user: Option<String>,
    /// Maximum output size. The agent terminates a command whose output exceeds this limit.
    max_output: Option<ByteSize>,
}

impl CommandSection {
    fn build_spec(&self, section: &SectionReader<'_>) -> Option<CommandSpec> {
        if self.user.is_none() {
            section.report(
                "user",
                "required: name an unprivileged account, or write `user: inherit` to run the command as the agent's user, who can read the agent's keys",
            );
        }
        if self.persistent && self.max_output.is_some() {
            section.report(
                "max_output",
                "not supported for persistent commands, which have a fixed limit of 4MiB per response",
            );
        }

        let user = match self.user.as_deref() {
            None | Some(INHERIT_USER) => None,
            Some(name) => find_user(name)
                .map_err(|error| section.report("user", error))
                .ok(),
        };
        let limits = CommandLimits {
            timeout: self.timeout,
            max_concurrency: self.max_concurrency,
            max_queued: self.max_queued,
            queue_timeout: self.queue_timeout,
            working_dir: self.working_dir.clone(),
            max_output: self.max_output.map(|size| size.0),
            user,
        };

        let run = self.run.iter().map(Argument::to_command_argument).collect();
        let description = self.description.clone().unwrap_or_default();
        let mut spec = CommandSpec::new(run, description, self.parameters.clone(), self.persistent)
            .map_err(|error| section.report("run", error))
            .ok()?;

        spec.limits = limits;
        Some(spec)
    }
}

/// Returns the valid commands of each set.
pub(super) fn build_command_sets(
    root: &SectionReader<'_>,
    sections: &BTreeMap<Name, BTreeMap<Name, CommandSection>>,
) -> BTreeMap<Name, CommandSet> {
    let mut sets = BTreeMap::new();
    let all_sets = root.section("commands");
    for (set, commands) in sections {
        let section = all_sets.section(set.as_str());
        if commands.keys().any(|name| name.as_str() == MCP_PATH) {
            section.report(MCP_PATH, "this name is reserved for the MCP endpoint");
        }

        let specs = commands.iter().filter_map(|(name, command)| {
            Some((
                name.clone(),
                command.build_spec(&section.section(name.as_str()))?,
            ))
        });
        sets.insert(set.clone(), specs.collect());
    }
    sets
}

/// An item of `run`.
// The error mentions quotes, because YAML reads an unquoted `{table}` as a mapping.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(
    untagged,
    deny_unknown_fields,
    expecting = "expected a string in quotes, or {value: ARGUMENT, if: PARAMETER}"
)]
enum Argument {
    Always(#[schemars(extend("type" = ["string", "number", "boolean"]))] String),
    Conditional { value: String, r#if: String },
}

impl Argument {
    fn to_command_argument(&self) -> CommandArgument {
        match self.clone() {
            Self::Always(value) => CommandArgument {
                value,
                condition: None,
            },
            Self::Conditional { value, r#if } => CommandArgument {
                value,
                condition: Some(r#if),
            },
        }
    }
}
