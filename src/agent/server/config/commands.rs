//! The `commands` section of the config file.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use serde_json::{Value, json};
use warren_core::{
    config_section,
    id::Name,
    settings::{
        config_reader::{SectionReader, ValueReader, format_duration},
        config_schema::{ByteSize, ConfigValue},
    },
};
use warren_exec::{CommandArgument, CommandLimits, CommandSet, CommandSpec, MCP_PATH, find_user};

config_section! {
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub(crate) struct CommandSection {
        /// [Command](../guides/commands.md) to run, as a list: the absolute path, then the
        /// arguments.
        #[key(required = "a list with the absolute path of the command, then its arguments")]
        run: Vec<Argument>,
        /// Description shown to callers.
        description: Option<String>,
        /// Regular expression that the parameter's value must match.
        parameters: BTreeMap<String, String>,
        /// How long the command can run before it is terminated.
        #[key(default = format_duration(CommandLimits::default().timeout), range = "1ms"..="1h")]
        timeout: Duration,
        /// Whether the command's process keeps running between calls.
        #[key(default = false)]
        persistent: bool,
        /// Maximum number of concurrent calls to the command on this agent.
        #[key(default = CommandLimits::default().max_concurrency, range = 1..=1_000)]
        max_concurrency: usize,
        /// Maximum number of calls that [wait](../guides/commands.md#limit-concurrent-calls) while
        /// the command is at `max_concurrency`.
        #[key(default = CommandLimits::default().max_queued, range = 0..=1_000)]
        max_queued: usize,
        /// How long a call can wait.
        #[key(default = format_duration(CommandLimits::default().queue_timeout), range = "1ms"..="1h")]
        queue_timeout: Duration,
        /// Working directory.
        #[key(default = CommandLimits::default().working_dir)]
        working_dir: PathBuf,
        /// User to run the command as. To use this setting, run the agent as root. Default: The
        /// agent's user.
        user: Option<String>,
        /// Maximum output size. The agent terminates a command whose output exceeds this limit.
        max_output: Option<ByteSize>,
    }
    computed {
        /// `None` if the command is invalid.
        spec: Option<CommandSpec>,
    }
    validate: Self::build_spec
}

impl CommandSection {
    fn build_spec(&mut self, section: &SectionReader<'_>) {
        if self.persistent && self.max_output.is_some() {
            section.report(
                "max_output",
                "not supported for persistent commands, which have a fixed limit of 4MiB per response",
            );
        }
        let user = self.user.as_deref().map(find_user);
        let limits = CommandLimits {
            timeout: self.timeout,
            max_concurrency: self.max_concurrency,
            max_queued: self.max_queued,
            queue_timeout: self.queue_timeout,
            working_dir: self.working_dir.clone(),
            max_output: self.max_output.map(|size| size.0),
            user: user.and_then(|found| found.map_err(|error| section.report("user", error)).ok()),
        };
        let run = self.run.iter().map(|argument| argument.0.clone()).collect();
        let description = self.description.clone().unwrap_or_default();
        match CommandSpec::new(run, description, self.parameters.clone(), self.persistent) {
            Ok(spec) => self.spec.insert(spec).limits = limits,
            Err(error) if section.has("run") => section.report("run", error),
            // The missing key has been reported.
            Err(_) => {}
        }
    }
}

/// Returns the valid commands of each set.
pub(super) fn build_command_sets(
    root: &SectionReader<'_>,
    sections: &BTreeMap<Name, BTreeMap<Name, CommandSection>>,
) -> BTreeMap<Name, CommandSet> {
    let mut sets = BTreeMap::new();
    for (set, commands) in sections.clone() {
        if commands.keys().any(|name| name.as_str() == MCP_PATH) {
            root.report(
                &format!("commands.{set}.{MCP_PATH}"),
                "this name is reserved for the MCP endpoint",
            );
        }
        let commands = commands
            .into_iter()
            .filter_map(|(name, command)| Some((name, command.spec?)));
        sets.insert(set, commands.collect());
    }
    sets
}

/// An item of `run`: a string, or `{value: ARGUMENT, if: PARAMETER}`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Argument(CommandArgument);

impl ConfigValue for Argument {
    fn read(reader: ValueReader<'_>) -> Option<Self> {
        if !reader.value.is_object() {
            return Some(Self(CommandArgument {
                value: reader.string()?,
                condition: None,
            }));
        }
        if reader.value["value"].is_null() || reader.value["if"].is_null() {
            // YAML reads an unquoted `{table}` as a mapping.
            return reader
                .reject("expected a string in quotes, or {value: ARGUMENT, if: PARAMETER}");
        }
        let mut section = reader.section();
        let value = section.string("value");
        let condition = section.string("if");
        section.finish();
        Some(Self(CommandArgument {
            value: value?,
            condition,
        }))
    }

    fn to_value(&self) -> Value {
        match &self.0.condition {
            Some(condition) => json!({"value": self.0.value, "if": condition}),
            None => json!(self.0.value),
        }
    }
}
