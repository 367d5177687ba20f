//! `warren agent audit`: searches the site's audit log.

use std::{
    fs::File,
    io::{self, BufRead, BufReader},
    iter::Peekable,
    path::Path,
};

use anyhow::Context;
use clap::Args;
use jiff::Timestamp;
use serde_json::{Map, Value};
use warren_agent_records::audit_log::AuditFile;
use warren_terminal::{
    exit::CliError,
    files::if_exists,
    output::{self, OutputFormat, print_stderr},
    value_parsers::parse_since,
};

use super::AgentSelector;

/// The event that stands for entries that were lost.
const GAP_EVENT: &str = "gap";
const EVENTS: [&str; 22] = [
    "session_opened",
    "session_closed",
    "session_refused",
    "http_request",
    "gateway_request",
    "connection_attempted",
    "connection_denied",
    "locks_changed",
    "secret_used",
    "secret_refused",
    "config_changed",
    "config_file_reloaded",
    "config_file_rejected",
    "members_changed",
    "agent_started",
    "agent_stopped",
    "update",
    "pause_requested",
    "resume_requested",
    "paused",
    "resumed",
    GAP_EVENT,
];

#[derive(Debug, Args)]
pub(crate) struct SearchArgs {
    #[command(flatten)]
    agent: AgentSelector,
    /// Show only entries since this time, such as 7d (7 days ago) or 2027-01-31T08:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    since: Option<Timestamp>,
    /// Show only entries before this time
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    until: Option<Timestamp>,
    /// Show only events whose name starts with this, such as session, secret_used or config
    #[arg(long, value_name = "EVENT", value_parser = parse_event)]
    event: Option<String>,
    /// Show only the sessions and requests of this resource
    #[arg(long, value_name = "NAME")]
    resource: Option<String>,
    /// Show only the sessions and requests that the gateway attributes to this caller
    #[arg(long, value_name = "NAME")]
    caller: Option<String>,
    /// Show only entries that contain this text
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
}

struct LogEntry {
    time: Timestamp,
    line: String,
    fields: Map<String, Value>,
}

pub(super) fn search(args: &SearchArgs, format: OutputFormat) -> anyhow::Result<()> {
    let dir = &args.agent.enter_data_dir()?;
    let mut files = Vec::new();
    for file in AuditFile::ALL {
        let copies = open_copies(file, dir)
            .with_context(|| format!("failed to open the audit log in `{}`", dir.display()))?;
        if !copies.is_empty() {
            files.push(copies.into_iter().flat_map(read_entries).peekable());
        }
    }
    if files.is_empty() {
        return Err(CliError::not_found(format!(
            "`{}` has no audit log; check --data-dir",
            dir.display()
        ))
        .into());
    }

    while let Some(entry) = next_in_time_order(&mut files) {
        let entry = entry.context("failed to read the audit log")?;
        if args.matches(&entry) {
            let line = if format.is_table() {
                entry.to_text()
            } else {
                entry.line
            };
            output::print(&line)?;
        }
    }
    Ok(())
}

/// Takes the oldest of the files' next entries. An error comes before any entry.
fn next_in_time_order(
    files: &mut [Peekable<impl Iterator<Item = io::Result<LogEntry>>>],
) -> Option<io::Result<LogEntry>> {
    let mut oldest: Option<(Timestamp, usize)> = None;
    for (index, file) in files.iter_mut().enumerate() {
        let time = match file.peek() {
            Some(Ok(entry)) => entry.time,
            Some(Err(_)) => return file.next(),
            None => continue,
        };
        if oldest.is_none_or(|(oldest_time, _)| time < oldest_time) {
            oldest = Some((time, index));
        }
    }

    let (_, index) = oldest?;
    files[index].next()
}

/// Refuses a prefix that matches no event, so that a typo does not look like an empty log.
fn parse_event(prefix: &str) -> Result<String, String> {
    if EVENTS.iter().any(|event| event.starts_with(prefix)) {
        return Ok(prefix.to_owned());
    }
    Err(format!(
        "expected the start of one of: {}",
        EVENTS.join(", ")
    ))
}

/// Opens all copies at once, so that a rotation during the search hides nothing. Returns the oldest
/// first.
fn open_copies(file: AuditFile, dir: &Path) -> io::Result<Vec<File>> {
    let opened = file.paths(dir).into_iter().map(File::open);
    opened
        .filter_map(|result| if_exists(result).transpose())
        .collect()
}

fn read_entries(file: File) -> impl Iterator<Item = io::Result<LogEntry>> {
    BufReader::new(file)
        .split(b'\n')
        .filter_map(|line| line.map(parse_or_warn).transpose())
}

fn parse_or_warn(line: Vec<u8>) -> Option<LogEntry> {
    let entry = LogEntry::parse(line);
    if entry.is_none() {
        print_stderr("Skipped an incomplete entry, which a crash or a full disk has left.");
    }
    entry
}

impl SearchArgs {
    /// A gap in the period always matches, since it may hide a match.
    fn matches(&self, entry: &LogEntry) -> bool {
        let start = entry.start();
        let is_in_period = self.since.is_none_or(|since| entry.time >= since)
            && self.until.is_none_or(|until| start < until);

        is_in_period && (entry.text("event") == GAP_EVENT || self.matches_content(entry))
    }

    fn matches_content(&self, entry: &LogEntry) -> bool {
        if let Some(prefix) = &self.event
            && !entry.text("event").starts_with(prefix)
        {
            return false;
        }
        if let Some(name) = &self.resource
            && entry.text("resource") != name
        {
            return false;
        }

        if let Some(name) = &self.caller {
            let caller = entry
                .fields
                .get("gateway_claims")
                .and_then(|claims| claims["caller"].as_str())
                .unwrap_or_default();
            if caller != name && caller.rsplit('/').next() != Some(name.as_str()) {
                return false;
            }
        }

        self.search
            .as_ref()
            .is_none_or(|text| entry.line.contains(text))
    }
}

impl LogEntry {
    fn parse(line: Vec<u8>) -> Option<Self> {
        let line = String::from_utf8(line).ok()?;
        let fields: Map<String, Value> = serde_json::from_str(&line).ok()?;
        Some(Self {
            time: fields.get("time")?.as_str()?.parse().ok()?,
            line,
            fields,
        })
    }

    /// Returns when the entry's period starts, which is its time unless it has a `first` field.
    fn start(&self) -> Timestamp {
        let first = self.fields.get("first").and_then(Value::as_str);
        first
            .and_then(|text| text.parse().ok())
            .unwrap_or(self.time)
    }

    fn text(&self, key: &str) -> &str {
        self.fields
            .get(key)
            .and_then(Value::as_str)
            .unwrap_or_default()
    }

    /// Values stay in JSON syntax, so that no gateway's claim can pass for another field or line.
    fn to_text(&self) -> String {
        let details = self
            .fields
            .iter()
            .filter(|(key, value)| !["time", "event"].contains(&key.as_str()) && *value != "");
        let details: Vec<_> = details
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        format!(
            "{:.3}  {}  {}",
            self.time,
            self.text("event"),
            details.join(" ")
        )
    }
}
