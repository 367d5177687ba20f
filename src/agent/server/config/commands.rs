//! Parses the `commands` section of the config file.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use serde::Serializer;
use serde_json::{Value, json};
use warren_core::{
    config_reader::{ProblemCollector, SectionReader, format_duration, format_size},
    id::Name,
};
use warren_exec::{CommandArgument, CommandLimits, CommandSet, CommandSpec, MCP_PATH, find_user};

const MAX_TIMEOUT: Duration = Duration::from_secs(3_600);
/// The highest `max_concurrency` and `max_queued`.
const MAX_CALLS: u64 = 1_000;

/// Parses all command sets.
pub(super) fn read_command_sets(section: SectionReader<'_>) -> BTreeMap<Name, CommandSet> {
    let problems = section.problems();
    let mut sets = BTreeMap::new();
    for (name, value) in section.entries() {
        let path = format!("commands.{name}");
        let commands = SectionReader::at_path(path.clone(), value, problems).entries();
        let commands =
            commands.into_iter().filter_map(|(name, value)| read_command(&path, &name, value, problems));
        let commands = commands.collect();
        if let Some(name) = read_name(&path, &name, problems) {
            sets.insert(name, commands);
        }
    }
    sets
}

fn read_name(path: &str, name: &str, problems: &ProblemCollector) -> Option<Name> {
    name.parse().map_err(|error| problems.report(path.to_owned(), error)).ok()
}

fn read_command(
    path: &str,
    name: &str,
    value: Value,
    problems: &ProblemCollector,
) -> Option<(Name, CommandSpec)> {
    let path = format!("{path}.{name}");
    if name == MCP_PATH {
        problems.report(path, "this name is reserved for the MCP endpoint");
        return None;
    }
    let mut fields = SectionReader::at_path(path.clone(), value, problems);
    let defaults = CommandLimits::default();
    let timeout = read_timeout(&mut fields, "timeout", defaults.timeout);
    let queue_timeout = read_timeout(&mut fields, "queue_timeout", defaults.queue_timeout);
    let mut count =
        |key, min| fields.integer(key, min..=MAX_CALLS).and_then(|number| usize::try_from(number).ok());
    let max_concurrency = count("max_concurrency", 1).unwrap_or(defaults.max_concurrency);
    let max_queued = count("max_queued", 0).unwrap_or(defaults.max_queued);
    let working_dir = fields.string("working_dir").map_or(defaults.working_dir, PathBuf::from);
    let max_output = fields.byte_size("max_output");
    let user = fields.string("user").map(|name| find_user(&name));
    let user = user.and_then(|found| found.map_err(|error| fields.report("user", error)).ok());
    let limits =
        CommandLimits { timeout, max_concurrency, max_queued, queue_timeout, working_dir, max_output, user };
    let run = read_run(&mut fields);
    let description = fields.string("description").unwrap_or_default();
    let parameters = fields.section("parameters").entries().into_iter();
    let parameters = parameters.map(|(name, pattern)| {
        let pattern = fields.expect_string(&format!("{path}.parameters.{name}"), pattern);
        (name, pattern.unwrap_or_default())
    });
    let parameters = parameters.collect();
    let persistent = fields.boolean("persistent").unwrap_or_default();
    if persistent && max_output.is_some() {
        fields.report(
            "max_output",
            "not supported for persistent commands, which have a fixed limit of 4MiB per response",
        );
    }
    let command = CommandSpec::new(run, description, parameters, persistent);
    let command = command.map_err(|error| fields.report("run", error)).ok();
    fields.finish();
    let mut command = command?;
    command.limits = limits;
    Some((read_name(&path, name, problems)?, command))
}

fn read_timeout(fields: &mut SectionReader<'_>, key: &'static str, default: Duration) -> Duration {
    let timeout = fields.duration(key).unwrap_or(default);
    if timeout.is_zero() || timeout > MAX_TIMEOUT {
        fields.report(key, "must be between 1ms and 1h");
    }
    timeout
}

/// Reads `run`, whose items are strings or `{value: ARGUMENT, if: PARAMETER}`.
fn read_run(fields: &mut SectionReader<'_>) -> Vec<CommandArgument> {
    let items = match fields.take("run") {
        Some(Value::Array(items)) => items,
        single => single.into_iter().collect(),
    };
    let read = |(index, item): (usize, Value)| {
        let path = format!("{}[{index}]", fields.path_of("run"));
        if !item.is_object() {
            return Some(CommandArgument { value: fields.expect_string(&path, item)?, condition: None });
        }
        if item["value"].is_null() || item["if"].is_null() {
            // YAML reads an unquoted `{table}` as a mapping.
            fields
                .problems()
                .report(path, "expected a string in quotes, or {value: ARGUMENT, if: PARAMETER}");
            return None;
        }
        let mut argument = SectionReader::at_path(path, item, fields.problems());
        let (value, condition) = (argument.string("value"), argument.string("if"));
        argument.finish();
        Some(CommandArgument { value: value?, condition })
    };
    items.into_iter().enumerate().filter_map(read).collect()
}

/// Serializes the settings in the form that the config file uses.
pub(super) fn serialize<S: Serializer>(
    sets: &BTreeMap<Name, CommandSet>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let command = |(name, command): (&Name, &CommandSpec)| {
        let CommandLimits {
            timeout,
            max_concurrency,
            max_queued,
            queue_timeout,
            working_dir,
            max_output,
            user,
        } = &command.limits;
        let run = command.argv().iter().map(|CommandArgument { value, condition }| match condition {
            Some(condition) => json!({"value": value, "if": condition}),
            None => json!(value),
        });
        let fields = json!({
            "run": run.collect::<Value>(),
            "description": command.description,
            "parameters": command.parameters(),
            "persistent": command.is_persistent(),
            "timeout": format_duration(*timeout),
            "max_concurrency": max_concurrency,
            "max_queued": max_queued,
            "queue_timeout": format_duration(*queue_timeout),
            "working_dir": working_dir,
            "max_output": max_output.map(format_size),
            "user": user.as_ref().map(|user| &user.name),
        });
        (name.to_string(), fields)
    };
    serializer.collect_map(
        sets.iter().map(|(name, set)| (name.to_string(), set.iter().map(command).collect::<Value>())),
    )
}
