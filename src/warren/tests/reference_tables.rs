//! Keeps the generated tables in `docs/reference` in sync with the code.
//! Run `UPDATE=1 cargo test -p warren reference_tables` to regenerate them.

use std::{env, fs};

use clap::{Command, CommandFactory};
use warren_core::{
    condition::{ConditionKind, ConditionScope},
    metric_description::MetricKind,
};
use warren_process::telemetry::metrics_catalog;

use super::repo_root;
use crate::cli::Cli;

#[test]
fn cli_reference_matches_the_code() {
    let root = Cli::command();
    let gateway = root.find_subcommand("gateway").unwrap();
    let agent = root.find_subcommand("agent").unwrap();
    let install = agent.find_subcommand("install").unwrap();
    let commands = format!(
        "| Command | Description |\n|---|---|\n{}",
        command_rows(&root, "warren")
    );
    check_tables(
        "docs/reference/cli.md",
        &[
            ("commands", commands),
            ("flags of warren gateway", flag_table(gateway, None)),
            ("flags of warren agent", flag_table(agent, None)),
            (
                "flags of warren agent install",
                flag_table(install, Some(agent)),
            ),
        ],
    );
}

#[test]
fn metrics_reference_matches_the_code() {
    check_tables("docs/reference/metrics.md", &[("metrics", metric_table())]);
}

#[test]
fn conditions_reference_matches_the_code() {
    let scopes = [
        ConditionScope::Agent,
        ConditionScope::Group,
        ConditionScope::Resource,
        ConditionScope::Gateway,
    ];
    check_tables(
        "docs/reference/conditions.md",
        &scopes.map(|scope| (scope.into_str(), condition_table(scope))),
    );
}

fn condition_table(scope: ConditionScope) -> String {
    let mut table =
        String::from("| Code | Severity | Meaning | Fix | Command |\n|---|---|---|---|---|\n");
    for kind in ConditionKind::ALL
        .iter()
        .filter(|kind| kind.scope() == scope)
    {
        let command = kind
            .command()
            .map(|command| format!("`{command}`"))
            .unwrap_or_default();
        let command = command
            .replace("{group}", "GROUP")
            .replace("{agent}", "ID")
            .replace("{resource}", "RESOURCE");
        let code = kind.code();
        let severity = kind.severity().into_str();
        table.push_str(&format!(
            "| `{code}` | {severity} | {} | {} | {command} |\n",
            kind.summary(),
            kind.advice()
        ));
    }
    table
}

/// Asserts that `page` contains each named table, or rewrites the page if `UPDATE` is set.
pub(super) fn check_tables(page: &str, tables: &[(&str, String)]) {
    let mut expected = fs::read_to_string(repo_root().join(page)).unwrap();
    for (name, table) in tables {
        expected = replace_section(&expected, name, table);
    }
    check_file(page, &expected);
}

/// Asserts that `file` has the `expected` text, or rewrites it if `UPDATE` is set.
pub(super) fn check_file(file: &str, expected: &str) {
    let path = repo_root().join(file);
    if env::var_os("UPDATE").is_some() {
        fs::write(&path, expected).unwrap();
    } else {
        assert!(
            fs::read_to_string(&path).unwrap() == expected,
            "{file} is out of date; run `UPDATE=1 cargo test -p warren reference`"
        );
    }
}

/// Returns a table row for each visible subcommand of `parent`, recursively. `prefix` is the full
/// name of `parent`.
fn command_rows(parent: &Command, prefix: &str) -> String {
    let mut rows = String::new();
    for command in parent
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
    {
        let name = format!("{prefix} {}", command.get_name());
        let about = command
            .get_about()
            .map(ToString::to_string)
            .unwrap_or_default()
            .replace('|', "\\|");
        rows.push_str(&format!("| `{name}` | {about} |\n"));
        rows.push_str(&command_rows(command, &name));
    }
    rows
}

/// Replaces the text between the `begin` and `end` markers called `name`.
fn replace_section(text: &str, name: &str, table: &str) -> String {
    let (before, _, after) = split_at_markers(text, name);
    format!("{before}{table}{after}")
}

/// Returns the text between the `begin` and `end` markers called `name`.
pub(super) fn section_text(text: &str, name: &str) -> String {
    split_at_markers(text, name).1.to_owned()
}

/// Returns the text before, between and after the markers. The markers belong to the outer parts.
fn split_at_markers<'a>(text: &'a str, name: &str) -> (&'a str, &'a str, &'a str) {
    let offset = |comment: &str| {
        text.find(comment)
            .unwrap_or_else(|| panic!("the page has no `{comment}`"))
    };
    let begin = format!("<!-- begin: {name} -->\n");
    let begin = offset(&begin) + begin.len();
    let end = offset(&format!("<!-- end: {name} -->"));
    (&text[..begin], &text[begin..end], &text[end..])
}

/// Returns a table of the command's flags, omitting those that `parent` also has.
fn flag_table(command: &Command, parent: Option<&Command>) -> String {
    let mut table = String::from("| Flag | Environment variable | Description |\n|---|---|---|\n");
    let is_inherited = |long: &str| {
        parent.is_some_and(|parent| {
            parent
                .get_arguments()
                .any(|argument| argument.get_long() == Some(long))
        })
    };
    for argument in command
        .get_arguments()
        .filter(|argument| !argument.is_hide_set() && !argument.is_global_set())
    {
        let Some(long) = argument.get_long().filter(|long| !is_inherited(long)) else {
            continue;
        };
        let value = match argument.get_value_names() {
            Some(names) if argument.get_action().takes_values() => format!(" {}", names[0]),
            _ => String::new(),
        };
        let environment = argument
            .get_env()
            .map(|name| format!("`{}`", name.display()))
            .unwrap_or_default();
        let help = argument
            .get_help()
            .map(ToString::to_string)
            .unwrap_or_default();
        let row = format!("| `--{long}{value}` | {environment} | {help} |\n");
        table.push_str(&escape_pipes(&row));
    }
    table
}

/// A pipe ends a table cell even inside a code span.
fn escape_pipes(row: &str) -> String {
    row.replace("TOKEN|@FILE", "TOKEN\\|@FILE")
}

fn metric_table() -> String {
    let mut table = String::from("| Metric | Type | Labels | Description |\n|---|---|---|---|\n");
    for metric in metrics_catalog::all() {
        let kind = match metric.kind {
            MetricKind::Counter => "counter",
            MetricKind::Gauge => "gauge",
            MetricKind::Histogram => "histogram",
        };
        table.push_str(&format!(
            "| `{}` | {kind} | {} | {} |\n",
            metric.name,
            metric.labels.join(", "),
            metric.help
        ));
    }
    table
}
