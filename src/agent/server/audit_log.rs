//! The site's audit log: JSON lines in the data directory, which no gateway can read, change or
//! turn off.
//!
//! Whatever the agent has only been told by a gateway is under `gateway_claims`. Each [`AuditFile`]
//! rotates by itself, so a flood of one kind of entry cannot push out another.
//! `docs/reference/site-audit-log.md` lists the entries.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use jiff::Timestamp;
use serde::Serialize;
use warren_net::line_appender::{
    AppenderOptions, Gap, LineAppender, LineResult, LogRotation, rotated_path,
};

use crate::metrics::AUDIT_LOG_LINES_TOTAL;

mod config_changes;
mod entry;

pub(crate) use config_changes::record_config_changes;
pub(crate) use entry::{AuditEntry, AuditedSession, SessionTarget};

/// How many lines may wait for the disk, for each file.
const QUEUE_CAPACITY: usize = 32_768;
const MAX_FILE_BYTES: u64 = 16 << 20;

/// One of the log's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuditFile {
    /// Sessions and HTTP requests.
    Sessions,
    /// Uses of secrets, including those by health checks.
    Secrets,
    /// Config changes, pauses and starts.
    Changes,
}

/// Writes the site's audit log without ever waiting for the disk. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct AuditLog(Arc<[LineAppender<AuditLine>]>);

#[derive(Debug, Serialize)]
struct AuditLine {
    #[serde(serialize_with = "serialize_time")]
    time: SystemTime,
    #[serde(flatten)]
    entry: AuditEntry,
}

impl AuditFile {
    pub const ALL: [Self; 3] = [Self::Sessions, Self::Secrets, Self::Changes];

    /// Returns the paths of the file and of its rotated copies, oldest first. They need not exist.
    pub fn paths(self, data_dir: &Path) -> Vec<PathBuf> {
        (0..=self.rotated_copies())
            .rev()
            .map(|age| rotated_path(&self.path(data_dir), age))
            .collect()
    }

    fn path(self, data_dir: &Path) -> PathBuf {
        data_dir.join(match self {
            Self::Sessions => "audit.sessions.jsonl",
            Self::Secrets => "audit.secrets.jsonl",
            Self::Changes => "audit.changes.jsonl",
        })
    }

    const fn rotated_copies(self) -> u32 {
        match self {
            Self::Sessions => 11,
            Self::Secrets | Self::Changes => 1,
        }
    }
}

impl AuditLog {
    /// Opens the files. A full or read-only disk is no error, and leads to a gap instead.
    pub(crate) fn open(data_dir: &Path) -> io::Result<Self> {
        let start = |file: AuditFile| {
            let rotation = LogRotation::BySize {
                max_bytes: MAX_FILE_BYTES,
                keep: file.rotated_copies(),
            };
            let options = AppenderOptions {
                rotation,
                queue_capacity: QUEUE_CAPACITY,
                count,
                format_gap,
            };
            LineAppender::start(&file.path(data_dir), options, format_line)
        };
        AuditFile::ALL
            .into_iter()
            .map(start)
            .collect::<io::Result<_>>()
            .map(Self)
    }

    pub(crate) fn record(&self, entry: AuditEntry) {
        let file = &self.0[entry.file() as usize];
        file.append(Box::new(AuditLine {
            time: SystemTime::now(),
            entry,
        }));
    }

    /// Waits until all earlier entries and the markers for gaps are written, or have failed.
    pub(crate) async fn flush(&self) {
        for file in self.0.iter() {
            file.flush().await;
        }
    }

    /// Describes the lost entries that have no marker in the log yet.
    pub(crate) fn describe_gap(&self) -> Option<String> {
        let gaps = || self.0.iter().filter_map(LineAppender::gap);
        let oldest = gaps().min_by_key(|gap| gap.first)?;
        let since = warren_core::message_formatting::display_timestamp(oldest.first);
        Some(format!(
            "entries are missing since {since}: {}",
            oldest.cause
        ))
    }
}

fn count(result: LineResult, lines: u64) {
    ::metrics::counter!(AUDIT_LOG_LINES_TOTAL, "result" => result.into_str()).increment(lines);
}

fn format_line(line: &AuditLine, text: &mut Vec<u8>) {
    // Writing to memory cannot fail.
    drop(serde_json::to_writer(&mut *text, line));
    text.push(b'\n');
}

fn format_gap(gap: &Gap, text: &mut Vec<u8>) {
    let entry = AuditEntry::Gap {
        lost_entries: gap.lines,
        first: gap.first,
        last: gap.last,
        cause: gap.cause.clone(),
    };
    format_line(
        &AuditLine {
            time: gap.last,
            entry,
        },
        text,
    );
}

/// Writes a fixed number of digits, so that times sort as text.
fn serialize_time<S: serde::Serializer>(
    time: &SystemTime,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!(
        "{:.6}",
        Timestamp::try_from(*time).unwrap_or(Timestamp::MAX)
    ))
}
