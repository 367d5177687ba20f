//! The local copy of the store: a log of rows, which grows by those that change.
//!
//! Each line of the file is a [`LogLine`] in JSON. The first batch has all rows. A later one deletes
//! the keys that have changed, and adds their current rows. A batch counts once its `Commit` is there.

use std::{
    collections::BTreeMap,
    error::Error,
    fs::{self, File},
    io::{self, Read, Seek, Write},
    path::PathBuf,
    time::Duration,
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};
use warren_identity::owner_only_file;

use super::{
    Statement,
    json_row::{JsonRow, insert_statement},
};
use crate::{Result, Table};

/// The tables in the copy.
pub(crate) const COPIED_TABLES: &[Table] = &[
    Table::Settings,
    Table::Customers,
    Table::Groups,
    Table::Tokens,
    Table::Agents,
    Table::GroupStates,
    Table::ConfigEntries,
    Table::ResourceMetadata,
    Table::ResourceHistory,
    Table::Locks,
    Table::Users,
    Table::ConsoleSessions,
    Table::Callers,
    Table::Ports,
    Table::Gateways,
];

/// The log starts over once its batches are larger than both this and its first part.
const MIN_GROWTH_BYTES: usize = 8 << 20;

/// The log. Its methods block.
#[derive(Debug)]
pub(crate) struct CopyLog {
    /// The size at which this process has started or found the log.
    first_bytes: usize,
    content: Mutex<LogContent>,
}

#[derive(Debug, Default)]
struct LogContent {
    /// The file, and how much of it is valid. It stays readable if another process replaces it.
    file: Option<(File, usize)>,
    /// What follows that part. It is empty unless the file cannot be written.
    unsaved: String,
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum LogLine {
    Row {
        table: String,
        row: Map<String, Json>,
    },
    /// Removes the rows whose [`key_column`] has this value.
    Delete { table: String, key: String },
    /// Ends a batch, which was read from the database at `read_s`, in Unix seconds.
    Commit { read_s: u64 },
}

impl CopyLog {
    /// Starts a log in memory, with the lines of all rows.
    pub(crate) fn new(rows: String, read_s: u64) -> Self {
        let unsaved = rows + &LogLine::Commit { read_s }.to_text();
        Self {
            first_bytes: unsaved.len(),
            content: Mutex::new(LogContent {
                file: None,
                unsaved,
            }),
        }
    }

    /// Opens the file of an earlier process. Returns it with the time at which it was current.
    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    pub(crate) fn open(config: &StoreCacheConfig) -> io::Result<(Self, u64)> {
        let file = File::open(&config.path)?;
        let size = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
        let content = LogContent {
            file: Some((file, size)),
            unsaved: String::new(),
        };
        let log = Self {
            first_bytes: size,
            content: Mutex::new(content),
        };
        let (_, read_s) = log.replay()?;
        Ok((log, read_s))
    }

    /// Adds the lines of one batch, in memory.
    pub(crate) fn add_batch(&self, rows: &str, read_s: u64) {
        let unsaved = &mut self.content.lock().unsaved;
        *unsaved += rows;
        *unsaved += &LogLine::Commit { read_s }.to_text();
    }

    /// Returns whether a new log would be much smaller.
    pub(crate) fn is_overgrown(&self) -> bool {
        let content = self.content.lock();
        let size = content.file.as_ref().map_or(0, |(_, size)| *size) + content.unsaved.len();
        size > self.first_bytes + self.first_bytes.max(MIN_GROWTH_BYTES)
    }

    /// Moves what is in memory to the file. If that fails, the file is removed, because it may lack
    /// a revocation.
    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    pub(crate) fn save(
        &self,
        config: &StoreCacheConfig,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let mut content = self.content.lock();
        if content.append(config).is_ok() {
            return Ok(());
        }
        let rewritten = content.rewrite(config);
        if rewritten.is_err() {
            drop(fs::remove_file(&config.path));
        }
        // On a full disk, the removal may have freed enough space.
        rewritten.or_else(|_| content.rewrite(config))
    }

    /// Returns an `INSERT` statement for each current row, and when they were current. Ignores a
    /// last batch that is incomplete.
    pub(crate) fn replay(&self) -> io::Result<(Vec<Statement>, u64)> {
        let invalid = || io::Error::new(io::ErrorKind::InvalidData, "the file has an invalid line");
        let text = self.content.lock().read()?;
        let (complete, _) = text.rsplit_once('\n').ok_or_else(invalid)?;
        let mut lines: Vec<_> = complete.lines().collect();
        let last = lines
            .iter()
            .rposition(|line| matches!(serde_json::from_str(line), Ok(LogLine::Commit { .. })));
        lines.truncate(last.ok_or_else(invalid)? + 1);
        let mut rows = BTreeMap::<_, Vec<Statement>>::new();
        let mut current_s = 0;
        for line in lines {
            match serde_json::from_str(line)? {
                LogLine::Delete { table, key } => drop(rows.remove(&(table, key))),
                LogLine::Row { table, row } => {
                    let (key, insert) = to_insert(&table, &row).ok_or_else(invalid)?;
                    rows.entry((table, key)).or_default().push(insert);
                }
                LogLine::Commit { read_s } => current_s = read_s,
            }
        }
        Ok((rows.into_values().flatten().collect(), current_s))
    }
}

impl LogContent {
    fn read(&self) -> io::Result<String> {
        let mut bytes = Vec::new();
        if let Some((file, size)) = &self.file {
            (&*file).rewind()?;
            file.take(*size as u64).read_to_end(&mut bytes)?;
        }
        Ok(String::from_utf8_lossy(&bytes).into_owned() + &self.unsaved)
    }

    /// Replaces the file with one that has the whole log.
    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    fn rewrite(&mut self, config: &StoreCacheConfig) -> Result<(), Box<dyn Error + Send + Sync>> {
        // Closing the old file first lets its removal free space.
        *self = Self {
            unsaved: self.read()?,
            file: None,
        };
        owner_only_file::write_private(&config.path, self.unsaved.as_bytes())?;
        let file = File::options().read(true).append(true).open(&config.path)?;
        *self = Self {
            file: Some((file, self.unsaved.len())),
            unsaved: String::new(),
        };
        Ok(())
    }

    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    fn append(&mut self, config: &StoreCacheConfig) -> io::Result<()> {
        let (file, size) = self.file.as_mut().ok_or(io::ErrorKind::NotFound)?;
        // The successor in a hot restart that failed may have replaced the file.
        if fs::metadata(&config.path)?.len() != *size as u64 {
            return Err(io::ErrorKind::NotFound.into());
        }
        file.write_all(self.unsaved.as_bytes())?;
        file.sync_data()?;
        *size += std::mem::take(&mut self.unsaved).len();
        Ok(())
    }
}

impl LogLine {
    pub(crate) fn to_text(&self) -> String {
        // Serialization fails only for map keys that are not strings.
        serde_json::to_string(self).unwrap_or_default() + "\n"
    }
}

/// Returns the column that the triggers put into the change feed.
pub(crate) const fn key_column(table: Table) -> &'static str {
    match table {
        Table::Settings => "key",
        Table::Agents
        | Table::GroupStates
        | Table::ConfigEntries
        | Table::ResourceMetadata
        | Table::ResourceHistory => "group_id",
        Table::ConsoleSessions => "user_id",
        Table::Ports => "port",
        Table::RevokedCredentials => "number",
        Table::Customers
        | Table::Groups
        | Table::Tokens
        | Table::Locks
        | Table::Users
        | Table::Callers
        | Table::Gateways => "id",
    }
}

pub(crate) fn format_row(name: &str, mut row: JsonRow) -> String {
    if name == <&str>::from(Table::Gateways) {
        // The copy does not follow heartbeats.
        row.insert("last_seen_s".to_owned(), 0.into());
    }
    let table = name.to_owned();
    LogLine::Row { table, row }.to_text()
}

/// Returns the row's key in the change feed, and the statement that inserts it.
fn to_insert(table: &str, row: &JsonRow) -> Option<(String, Statement)> {
    let key = match row.get(key_column(table.parse().ok()?))? {
        Json::String(text) => text.clone(),
        number => number.to_string(),
    };
    let insert = insert_statement(table, row).ok()?;
    // Rows are read at different times, so two can have the same name for a moment.
    Some((
        key,
        insert.with_text_replaced("INSERT", "INSERT OR REPLACE"),
    ))
}

/// Where a gateway caches a shared store, and for how long it trusts the copy.
#[derive(Debug, Clone)]
pub struct StoreCacheConfig {
    pub path: PathBuf,
    /// How long after it was read from the database a copy may be used. Zero disables the cache.
    pub max_age: Duration,
}

#[cfg(unix)]
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_that_can_be_neither_extended_nor_read_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let config = StoreCacheConfig {
            path: dir.path().join("copy"),
            max_age: Duration::MAX,
        };
        let log = CopyLog::new(String::new(), 1);
        log.save(&config).unwrap();
        // Reading and writing a directory both fail.
        log.content.lock().file.as_mut().unwrap().0 = File::open(dir.path()).unwrap();
        log.add_batch("", 2);
        log.save(&config).unwrap_err();
        assert!(!config.path.exists());
    }
}
