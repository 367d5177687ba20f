//! The site's audit log: JSON lines in the data directory, which no gateway can read, change or
//! turn off.
//!
//! Whatever the agent has only been told by a gateway is under `gateway_claims`. Each [`AuditFile`]
//! rotates by itself, and never deletes a young entry. What its [`budget`] has no room for is only
//! counted. `docs/reference/site-audit-log.md` lists the entries.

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
use warren_fs::line_appender::{
    AppenderOptions, Gap, LineAppender, LineResult, LogRotation, rotated_path,
};

use crate::metrics::AUDIT_LOG_LINES_TOTAL;

mod budget;
mod config_changes;
pub mod entry;
pub mod session_summary;

pub use config_changes::record_config_changes;
pub use entry::{AuditEntry, AuditSource, AuditedSession, SessionTarget};

use budget::{EntryBudget, ExistingFile};

/// How many lines may wait for the disk, for each file.
const QUEUE_CAPACITY: usize = 32_768;
/// An entry that repeats is written this many times, and then once per interval with a count.
const REPEAT_BURST: u32 = 20;
const REPEAT_INTERVAL: Duration = Duration::from_mins(15);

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
    appender: LineAppender<AuditLine>,
    budget: Arc<Mutex<EntryBudget>>,
}

/// Applies a file's budget, on the thread that writes the file.
struct BudgetedWriter {
    file: AuditFile,
    is_required: bool,
    budget: Arc<Mutex<EntryBudget>>,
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

    /// Returns the size of each copy. The copies of all three files add up to `log_bytes`.
    const fn max_bytes(self, log_bytes: u64) -> u64 {
        match self {
            Self::Sessions => log_bytes / 16,
            Self::Secrets | Self::Changes => log_bytes / 64,
        }
    }

    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    fn measure_copies(self, data_dir: &Path) -> Vec<ExistingFile> {
        let mut copies = Vec::new();
        for file in self.paths(data_dir).iter().flat_map(|path| path.metadata()) {
            let modified = file.modified().unwrap_or(SystemTime::UNIX_EPOCH);
            copies.push(ExistingFile {
                bytes: file.len(),
                // A time far in the future is from a wrong clock, and counts as old.
                age: modified.elapsed().unwrap_or_else(|ahead| ahead.duration()),
            });
        }
        copies
    }
}

impl AuditLog {
    /// Opens the files. A full or read-only disk is no error, and leads to a gap instead.
    pub fn open(data_dir: &Path, config: &AuditLogConfig) -> io::Result<Self> {
        let files = AuditFile::ALL
            .into_iter()
            .map(|file| Self::open_file(file, data_dir, config))
            .collect::<io::Result<_>>()?;

        Ok(Self {
            files,
            repeats: Arc::new(Mutex::new(RateLimit::new(REPEAT_INTERVAL, REPEAT_BURST))),
            hasher: RandomState::new(),
            is_required: config.required,
        })
    }

    /// Starts the writer of one file, with a budget that accounts for its existing copies.
    fn open_file(
        file: AuditFile,
        data_dir: &Path,
        config: &AuditLogConfig,
    ) -> io::Result<OpenFile> {
        let max_bytes = file.max_bytes(config.max_size.0);
        let rotation = LogRotation::BySize {
            max_bytes,
            min_age: config.min_age,
            keep: file.rotated_copies(),
        };
        let options = AppenderOptions {
            rotation,
            queue_capacity: QUEUE_CAPACITY,
            count,
            format_gap,
        };

        // One copy does not count, because each rotation deletes a whole one.
        let capacity = max_bytes * u64::from(file.rotated_copies());
        let existing = file.measure_copies(data_dir);
        let budget = EntryBudget::new(capacity, config.min_age, &existing, Instant::now());
        let budget = Arc::new(Mutex::new(budget));

        let writer = BudgetedWriter {
            file,
            is_required: config.required,
            budget: budget.clone(),
        };
        let appender = LineAppender::start(
            &file.path(data_dir),
            options,
            move |line: &AuditLine, text: &mut Vec<u8>| writer.format(line, text),
        )?;
        Ok(OpenFile { appender, budget })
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
    pub fn refuses(&self, source: AuditSource<'_>) -> bool {
        if !self.is_required {
            return false;
        }

        let now = Instant::now();
        if self
            .files
            .iter()
            .any(|file| file.appender.gap().is_some() || file.budget.lock().is_full(now))
        {
            return true;
        }

        let sessions = &self.files[AuditFile::Sessions as usize].budget;
        !sessions.lock().has_room_for(source, now)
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
            file.appender.flush().await;
        }
    }

    /// Says why entries are being lost, if they are.
    pub fn describe_gap(&self) -> Option<String> {
        let gaps = self.files.iter().filter_map(|file| file.appender.gap());
        let Some(oldest) = gaps.min_by_key(|gap| gap.first) else {
            let now = Instant::now();
            let mut files = self.files.iter();
            return files.find_map(|file| file.budget.lock().describe_excess(now));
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
        self.appender.append(Box::new(AuditLine {
            time: SystemTime::now(),
            entry,
            repeats: (repeats > 0).then_some(repeats),
        }));
    }
}

impl BudgetedWriter {
    /// Appends `line` to `text` if there is room for it, and counts it otherwise.
    fn format(&self, line: &AuditLine, text: &mut Vec<u8>) {
        let start = text.len();
        format_line(line, text);
        let Some(source) = line.entry.source() else {
            return;
        };

        let now = Instant::now();
        let mut budget = self.budget.lock();
        // Such entries are limited by refusing access instead.
        let is_mandatory = self.is_required
            && match self.file {
                AuditFile::Sessions => line.entry.is_access(),
                AuditFile::Secrets | AuditFile::Changes => !budget.is_full(now),
            };

        if budget.has_room_for(source, now) || is_mandatory {
            budget.charge(source, (text.len() - start) as u64);
        } else {
            text.truncate(start);
            budget.record_omitted(source, line.time);
            count(LineResult::Dropped, 1);
        }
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
    use std::fs;

    use warren_core::{config::ResourceKind, settings::config_schema::ByteSize};
    use warren_tunnel::OpenRequest;

    use super::{entry::AuthorClaims, *};

    fn open_small_log(dir: &Path, required: bool) -> AuditLog {
        let config = AuditLogConfig {
            required,
            max_size: ByteSize(4 << 20),
            min_age: Duration::from_hours(365 * 24),
        };
        AuditLog::open(dir, &config).unwrap()
    }

    fn read(file: AuditFile, dir: &Path) -> String {
        file.paths(dir)
            .iter()
            .flat_map(fs::read_to_string)
            .collect()
    }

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
        let log = open_small_log(dir.path(), false);

        log.record(change("ann", "before"));
        for _ in 0..1_000 {
            log.record(change("mallory", &"x".repeat(1_000)));
        }
        log.record(change("ann", "after"));
        log.record(AuditEntry::PauseRequested);
        log.flush(true).await;

        let text = read(AuditFile::Changes, dir.path());
        for expected in [
            "before",
            "after",
            "pause_requested",
            r#""sources":{"author mallory":"#,
        ] {
            assert!(text.contains(expected), "{expected}");
        }
        assert!(text.len() < 256 << 10);
        assert!(log.describe_gap().unwrap().contains("author mallory"));
    }

    #[tokio::test]
    async fn required_log_refuses_only_the_flooded_resource_whatever_its_callers_are_named() {
        let dir = tempfile::tempdir().unwrap();
        let log = open_small_log(dir.path(), true);
        let kind = ResourceKind::Tcp("app:80".parse().unwrap());

        let mut served = 0;
        while !log.refuses(AuditSource::Resource("app")) {
            let request = OpenRequest {
                caller_name: format!("lease-{served}"),
                ..OpenRequest::resource("app")
            };
            let target = SessionTarget::new(&request, "app".parse().unwrap(), &kind, None);
            let session = AuditedSession::open(&log, target);
            (0..100).for_each(|_| session.record_request("GET", &"x".repeat(1_000)));
            served += 100;
            log.flush(false).await;
        }

        let text = read(AuditFile::Sessions, dir.path());
        assert_eq!(text.matches("http_request").count(), served);
        for log in [log, open_small_log(dir.path(), true)] {
            assert!(!log.refuses(AuditSource::Resource("other")));
            assert!(!log.refuses(AuditSource::Host("app")));
        }
    }

    #[tokio::test]
    async fn full_log_refuses_access_only_if_it_is_required() {
        for required in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let log = open_small_log(dir.path(), required);
            assert!(!log.refuses(AuditSource::Resource("db")));

            log.record(change("mallory", &"x".repeat(1 << 20)));
            log.flush(false).await;
            assert_eq!(log.refuses(AuditSource::Resource("db")), required);
        }
    }
}
