//! Parses the `commands` section of the config file.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use serde::Serializer;
use serde_json::{Value, json};
use warren_core::{
    fields::{Fields, Problems, format_duration, write_size},
    id::Name,
};
use warren_exec::{Command, CommandSet, Limits, MCP, find_user};

const WITHIN_MAX: Duration = Duration::from_secs(3_600);
const AT_ONCE_MAX: u64 = 1_000;

/// Parses all command sets.
pub(super) fn read(section: Fields<'_>) -> BTreeMap<Name, CommandSet> {
    let problems = section.problems();
    let mut sets = BTreeMap::new();
    for (name, value) in section.entries() {
        let path = format!("commands.{name}");
        let commands = Fields::at(path.clone(), value, problems).entries();
        let commands =
            commands.into_iter().filter_map(|(name, value)| read_command(&path, &name, value, problems));
        let commands = commands.collect();
        if let Some(name) = read_name(&path, &name, problems) {
            sets.insert(name, commands);
        }
    }
    sets
}

fn read_name(path: &str, name: &str, problems: &Problems) -> Option<Name> {
    name.parse().map_err(|error| problems.note(path.to_owned(), error)).ok()
}

fn read_command(path: &str, name: &str, value: Value, problems: &Problems) -> Option<(Name, Command)> {
    let path = format!("{path}.{name}");
    if name == MCP {
        problems.note(path, "this name is reserved for the MCP endpoint");
        return None;
    }
    let mut fields = Fields::at(path.clone(), value, problems);
    let usual = Limits::default();
    let within = fields.duration("timeout").unwrap_or(usual.within);
    if within.is_zero() || within > WITHIN_MAX {
        fields.note("timeout", "must be between 1ms and 1h");
    }
    let at_once =
        fields.number("max_concurrency", 1..=AT_ONCE_MAX).and_then(|number| usize::try_from(number).ok());
    let folder = fields.text("working_dir").map_or(usual.folder, PathBuf::from);
    let max_output = fields.size("max_output");
    let user = fields.text("user").map(|name| find_user(&name));
    let user = user.and_then(|found| found.map_err(|error| fields.note("user", error)).ok());
    let limits = Limits { within, at_once: at_once.unwrap_or(usual.at_once), folder, max_output, user };
    let run = fields.list("run").unwrap_or_default();
    let about = fields.text("description").unwrap_or_default();
    let parameters = fields.section("parameters").entries().into_iter();
    let parameters = parameters.map(|(name, pattern)| match pattern {
        Value::String(pattern) => (name, pattern),
        other => (name, other.to_string()),
    });
    let stays = fields.flag("persistent").unwrap_or_default();
    if stays && max_output.is_some() {
        fields.note(
            "max_output",
            "not supported for persistent commands, which have a fixed limit of 4MiB per response",
        );
    }
    let command = Command::new(run, about, parameters.collect(), stays);
    let command = command.map_err(|error| fields.note("run", error)).ok();
    fields.finish();
    let mut command = command?;
    command.limits = limits;
    Some((read_name(&path, name, problems)?, command))
}

/// Serializes the settings in the form that the config file uses.
pub(super) fn serialize<S: Serializer>(
    sets: &BTreeMap<Name, CommandSet>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let command = |(name, command): (&Name, &Command)| {
        let Limits { within, at_once, folder, max_output, user } = &command.limits;
        let told = json!({
            "run": command.run(),
            "description": command.about,
            "parameters": command.parameters(),
            "persistent": command.stays(),
            "timeout": format_duration(*within),
            "max_concurrency": at_once,
            "working_dir": folder,
            "max_output": max_output.map(write_size),
            "user": user.as_ref().map(|user| &user.name),
        });
        (name.to_string(), told)
    };
    serializer.collect_map(
        sets.iter().map(|(name, set)| (name.to_string(), set.iter().map(command).collect::<Value>())),
    )
}
