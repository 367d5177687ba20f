//! Copies the audit entries that this gateway writes to a file of JSON lines, for a log collector.

use std::{io, path::Path, time::SystemTime};

use jiff::Timestamp;
use serde_json::{Value, json};
use warren_core::id::GatewayId;
use warren_fs::line_appender::{AppenderOptions, Gap, LineAppender, LineResult, LogRotation};

use super::{AuditDropReason, count_dropped_entries};
use crate::{AuditRecord, Store};

/// Starts copying entries to the file at `path`, which an external program rotates.
pub fn open_file(store: &Store, path: &Path, gateway: GatewayId) -> io::Result<()> {
    let options = AppenderOptions {
        rotation: LogRotation::External,
        queue_capacity: 4_096,
        count,
        format_gap,
    };
    let file = LineAppender::start(path, options, move |entry, text| {
        format_entry(entry, gateway, text)
    })?;
    store.database.audit_file.get_or_init(|| file);
    Ok(())
}

/// Waits until all earlier entries are in the file.
pub async fn flush_file(store: &Store) {
    if let Some(file) = store.database.audit_file.get() {
        file.flush().await;
    }
}

fn count(result: LineResult, lines: u64) {
    if result != LineResult::Written {
        count_dropped_entries(AuditDropReason::FileUnwritable, lines);
    }
}

fn format_entry(entry: &AuditRecord, gateway: GatewayId, text: &mut Vec<u8>) {
    let time = i64::try_from(entry.at_ms)
        .ok()
        .and_then(|at_ms| Timestamp::from_millisecond(at_ms).ok());
    let line = json!({
        "time": time.unwrap_or_default().to_string(),
        "gateway": gateway,
        "actor": entry.actor,
        "actor_id": entry.actor_id,
        "actor_address": entry.address,
        "action": entry.action,
        "subject": entry.subject,
        "outcome": entry.outcome,
        "changes": entry.changes,
        "customer_id": entry.customer,
        "group_id": entry.group,
    });
    push_line(&line, text);
}

fn format_gap(gap: &Gap, text: &mut Vec<u8>) {
    let line = json!({
        "time": format_time(gap.last),
        "action": "gap",
        "since": format_time(gap.first),
        "entries": gap.lines,
        "cause": gap.cause,
    });
    push_line(&line, text);
}

fn format_time(time: SystemTime) -> String {
    Timestamp::try_from(time).unwrap_or_default().to_string()
}

fn push_line(line: &Value, text: &mut Vec<u8>) {
    text.extend(line.to_string().bytes().chain(*b"\n"));
}
