//! The site's audit log: JSON lines in the data directory, which no gateway can read, change or
//! turn off.
//!
//! Whatever the agent has only been told by a gateway is under `gateway_claims`. Each [`AuditFile`]
//! rotates by itself, and never deletes a young entry. What does not fit is only counted.
//! `docs/reference/site-audit-log.md` lists the entries.

use std::{
    hash::RandomState,
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use jiff::Timestamp;
use parking_lot::Mutex;
use serde::Serialize;
use warren_agent_config::AuditLogConfig;
use warren_core::limits::keyed_rate_limit::RateLimit;
use warren_net::line_appender::{
    AppenderOptions, Gap, LineAppender, LineResult, LogRotation, is_younger_than, rotated_path,
};

use crate::metrics::AUDIT_LOG_LINES_TOTAL;

mod budget;
mod config_changes;
pub mod entry;
pub mod session_summary;

pub use config_changes::record_config_changes;
pub use entry::{AuditEntry, AuditedSession, SessionTarget, session_source};

use budget::{EntryBudget, LogSpace};

/// How many lines may wait for the disk, for each file.
const QUEUE_CAPACITY: usize = 32_768;
/// An entry that repeats is written this many times, and then once per interval with a count.
const REPEAT_BURST: u32 = 20;
const REPEAT_INTERVAL: Duration = Duration::from_mins(15);
/// The files are measured again after this much has been written.
const MEASURE_INTERVAL_BYTES: usize = 64 << 10;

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
pub struct AuditLog {
    files: Arc<[OpenFile]>,
    repeats: Arc<Mutex<RateLimit<u64>>>,
    hasher: RandomState,
    is_required: bool,
}

#[derive(Debug)]
struct OpenFile {
    /// `None` makes the writer measure the files, which age even if nothing is written.
    appender: LineAppender<Option<AuditLine>>,
    budget: Arc<Mutex<EntryBudget>>,
}

/// Applies a file's budget, on the thread that writes the file.
struct BudgetedWriter {
    file: AuditFile,
    path: PathBuf,
    config: AuditLogConfig,
    budget: Arc<Mutex<EntryBudget>>,
    unmeasured_bytes: usize,
}

#[derive(Debug, Serialize)]
struct AuditLine {
    #[serde(serialize_with = "serialize_time")]
    time: SystemTime,
    #[serde(flatten)]
    entry: AuditEntry,
    /// The number of identical entries that were left out before this one.
    #[serde(skip_serializing_if = "Option::is_none")]
    repeats: Option<u64>,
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
            Self::Secrets | Self::Changes => 7,
        }
    }

    const fn max_bytes(self) -> u32 {
        match self {
            Self::Sessions => 16 << 20,
            Self::Secrets | Self::Changes => 4 << 20,
        }
    }
}

impl AuditLog {
    /// Opens the files. A full or read-only disk is no error, and leads to a gap instead.
    pub fn open(data_dir: &Path, config: &AuditLogConfig) -> io::Result<Self> {
        let start = |file: AuditFile| {
            let rotation = LogRotation::BySize {
                max_bytes: file.max_bytes().into(),
                min_age: config.min_age,
                keep: file.rotated_copies(),
            };
            let options = AppenderOptions {
                rotation,
                queue_capacity: QUEUE_CAPACITY,
                count,
                format_gap,
            };
            let path = file.path(data_dir);
            let budget = Arc::new(Mutex::new(EntryBudget::new(
                file.max_bytes(),
                config.min_age,
            )));
            let mut writer = BudgetedWriter {
                file,
                path: path.clone(),
                config: config.clone(),
                budget: budget.clone(),
                unmeasured_bytes: 0,
            };
            writer.measure();
            let appender = LineAppender::start(&path, options, move |line, text| match line {
                Some(line) => writer.format(line, text),
                None => writer.measure(),
            })?;
            Ok(OpenFile { appender, budget })
        };
        Ok(Self {
            files: AuditFile::ALL
                .into_iter()
                .map(start)
                .collect::<io::Result<_>>()?,
            repeats: Arc::new(Mutex::new(RateLimit::new(REPEAT_INTERVAL, REPEAT_BURST))),
            hasher: RandomState::new(),
            is_required: config.required,
        })
    }

    pub fn record(&self, entry: AuditEntry) {
        let repeats = match entry.repeat_key(&self.hasher) {
            Some(key) => self.repeats.lock().sample(key, Instant::now()),
            None => Some(0),
        };
        if let Some(repeats) = repeats {
            self.files[entry.file() as usize].append(entry, repeats);
        }
    }

    /// Returns whether the site refuses access by `source`, because it could not be recorded.
    pub fn refuses(&self, source: &str) -> bool {
        if !self.is_required {
            return false;
        }
        let is_unusable = |file: &OpenFile| {
            file.appender.gap().is_some() || file.budget.lock().space == LogSpace::Full
        };
        let sessions = &self.files[AuditFile::Sessions as usize].budget;
        self.files.iter().any(is_unusable) || !sessions.lock().has_room_for(source, Instant::now())
    }

    /// Waits until all earlier entries and the markers for gaps are on disk, or have failed. A marker
    /// for omitted entries waits for its interval, unless this flush `is_last`.
    pub async fn flush(&self, is_last: bool) {
        for file in self.files.iter() {
            file.appender.flush().await;
            let now = Instant::now();
            let is_due = is_last || file.budget.lock().may_write_gap(now);
            if is_due && let Some(gap) = file.budget.lock().take_gap(now) {
                file.append(gap, 0);
            }
            file.appender.append(Box::new(None));
            file.appender.flush().await;
        }
    }

    /// Says why entries are being lost, if they are.
    pub fn describe_gap(&self) -> Option<String> {
        let gaps = self.files.iter().filter_map(|file| file.appender.gap());
        let Some(oldest) = gaps.min_by_key(|gap| gap.first) else {
            let is_exceeded = |file: &OpenFile| file.budget.lock().is_exceeded(Instant::now());
            let detail = "the log is over its budget, so some entries are only counted";
            return self
                .files
                .iter()
                .any(is_exceeded)
                .then(|| detail.to_owned());
        };
        let since = warren_core::message_formatting::display_timestamp(oldest.first);
        Some(format!(
            "entries are missing since {since}: {}",
            oldest.cause
        ))
    }
}

impl OpenFile {
    fn append(&self, entry: AuditEntry, repeats: u64) {
        self.appender.append(Box::new(Some(AuditLine {
            time: SystemTime::now(),
            entry,
            repeats: (repeats > 0).then_some(repeats),
        })));
    }
}

impl BudgetedWriter {
    /// Appends `line` to `text` if there is room for it, and counts it otherwise.
    fn format(&mut self, line: &AuditLine, text: &mut Vec<u8>) {
        if self.unmeasured_bytes >= MEASURE_INTERVAL_BYTES {
            self.measure();
        }
        let start = text.len();
        format_line(line, text);
        let bytes = text.len() - start;
        self.unmeasured_bytes += bytes;
        let Some(source) = line.entry.source() else {
            return;
        };
        let mut budget = self.budget.lock();
        let fits = budget.charge(source, bytes, Instant::now());
        // Such entries are limited by refusing access instead.
        let is_mandatory = self.config.required
            && match self.file {
                AuditFile::Sessions => line.entry.is_access(),
                AuditFile::Secrets | AuditFile::Changes => budget.space != LogSpace::Full,
            };
        if !fits && !is_mandatory {
            text.truncate(start);
            budget.record_omitted(source, line.time);
            count(LineResult::Dropped, 1);
        }
    }

    /// Goes by the files alone, so that a restart does not renew the budget.
    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    fn measure(&mut self) {
        let copies = self.file.rotated_copies();
        let is_young = |age| is_younger_than(&rotated_path(&self.path, age), self.config.min_age);
        let size = self.path.metadata().map_or(0, |file| file.len());
        let space = if size >= self.file.max_bytes().into() && is_young(copies) {
            LogSpace::Full
        } else if is_young(copies.div_ceil(2)) {
            LogSpace::Scarce
        } else {
            LogSpace::Ample
        };
        self.budget.lock().space = space;
        self.unmeasured_bytes = 0;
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
        sources: Default::default(),
    };
    format_line(
        &AuditLine {
            time: gap.last,
            entry,
            repeats: None,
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

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::{entry::AuthorClaims, *};

    fn change(author: &str, text: &str) -> AuditEntry {
        AuditEntry::ConfigChanged {
            previous_revision: 1,
            revision: 2,
            changes: vec![text.to_owned()],
            gateway_claims: Some(AuthorClaims {
                author: author.to_owned(),
                time: 0,
            }),
        }
    }

    #[tokio::test]
    async fn flood_displaces_nothing_and_is_counted() {
        let dir = tempfile::tempdir().unwrap();
        let paths = AuditFile::Changes.paths(dir.path());
        let read = || -> String { paths.iter().flat_map(fs::read_to_string).collect() };
        let log = AuditLog::open(dir.path(), &AuditLogConfig::default()).unwrap();
        let large = "x".repeat(400_000);
        log.record(change("ann", "before"));
        for authors in [1, 60] {
            for number in 0..60 {
                log.record(change(&format!("mallory-{}", number % authors), &large));
                log.flush(false).await;
            }
            log.record(change("ann", &format!("after {authors}")));
        }
        log.record(AuditEntry::PauseRequested);
        log.flush(true).await;
        let text = read();
        for expected in [
            "before",
            "after 1",
            "pause_requested",
            r#""sources":{"mallory-0":1}"#,
        ] {
            assert!(text.contains(expected), "{expected}");
        }
        assert!(text.len() < 36 << 20 && !text.contains("after 60"));
        assert!(log.describe_gap().is_some());

        let oldest = File::options().write(true).open(&paths[0]).unwrap();
        oldest.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        log.flush(false).await;
        log.record(change("ann", "later"));
        log.flush(false).await;
        assert!(read().contains("later"));
    }

    #[test]
    fn full_log_refuses_access_only_if_it_is_required() {
        let dir = tempfile::tempdir().unwrap();
        let refuses = |required| {
            let config = AuditLogConfig {
                required,
                ..AuditLogConfig::default()
            };
            AuditLog::open(dir.path(), &config).unwrap().refuses("etl")
        };
        assert!(!refuses(true));
        for path in AuditFile::Changes.paths(dir.path()) {
            File::create(path).unwrap().set_len(16 << 20).unwrap();
        }
        assert_eq!([refuses(false), refuses(true)], [false, true]);
    }
}
