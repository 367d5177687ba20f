//! The file in which a gateway saves its view of a shared store, so that it can start during an
//! outage of the database.
//!
//! It is a log in JSON Lines. The first line has the whole view, and each later one an update. Keys
//! in it are encrypted with the operator key, and tokens are only hashes. All functions here block.

#![allow(clippy::disallowed_methods, reason = "blocking API")]

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use warren_core::{
    group::signed_config::{ConfigUpdate, SignedConfig},
    id::GroupId,
};
use warren_identity::owner_only_file;

use super::{
    Records,
    update::{Rows, Update},
};
use crate::repository::group_states::StoredGroup;

/// The file starts over once its updates are larger than both this and its first line.
const MIN_GROWTH_BYTES: u64 = 8 << 20;
/// The `read_s` of a line that promises nothing about the time.
const NO_TIME: u64 = 0;

/// Where a gateway saves its view of a shared store, and for how long it trusts the view.
#[derive(Debug, Clone)]
pub struct StoreCacheConfig {
    pub path: PathBuf,
    /// How long after it was read from the database the view may be used. Zero disables the file.
    pub max_age: Duration,
}

/// A file that this process has started.
#[derive(Debug)]
pub(super) struct OutageFile {
    path: PathBuf,
    file: File,
    first_bytes: u64,
    bytes: u64,
    /// The configs that the file leads to.
    configs: BTreeMap<GroupId, Arc<SignedConfig>>,
}

#[derive(Serialize, Deserialize)]
struct Line<U> {
    /// The file has every change that was committed before this Unix time in seconds.
    read_s: u64,
    /// Missing if the line only renews the time.
    changes: Option<(U, Rows<GroupId, SavedGroup>)>,
}

/// A [`StoredGroup`] in the file.
#[derive(Clone, Serialize, Deserialize)]
struct SavedGroup {
    config: Option<ConfigUpdate>,
    /// Whether `config` lacks the entries that the previous config has too.
    is_partial: bool,
    site: String,
    site_version: u64,
    change: u64,
    awaits_report: bool,
}

impl OutageFile {
    /// Replaces the file at `path` with one that has all of `view`.
    pub(super) fn create(path: &Path, view: &Update, read_s: u64) -> io::Result<Self> {
        let mut configs = BTreeMap::new();
        let line = encode_update(view, read_s, &mut configs)?;
        owner_only_file::write_private(path, &line).map_err(io::Error::other)?;

        Ok(Self {
            path: path.to_owned(),
            file: File::options().append(true).open(path)?,
            first_bytes: line.len() as u64,
            bytes: line.len() as u64,
            configs,
        })
    }

    /// Adds updates, and syncs the file. After an error, it must be created again.
    pub(super) fn append(&mut self, updates: &[Update], read_s: u64) -> io::Result<()> {
        // The successor in a hot restart that failed may have replaced the file.
        if fs::metadata(&self.path)?.len() != self.bytes {
            return Err(io::ErrorKind::NotFound.into());
        }

        // Only the last line has the time, because a crash may cut off those before it anywhere.
        let mut lines = Vec::new();
        for update in updates {
            lines.extend(encode_update(update, NO_TIME, &mut self.configs)?);
        }
        lines.extend(encode_time(read_s)?);

        self.file.write_all(&lines)?;
        self.file.sync_data()?;
        self.bytes += lines.len() as u64;
        Ok(())
    }

    /// Returns whether a new file would be much smaller.
    pub(super) fn is_overgrown(&self) -> bool {
        self.bytes > self.first_bytes + self.first_bytes.max(MIN_GROWTH_BYTES)
    }
}

/// Applies the file at `path` to `records`, and returns when it was current, in Unix seconds.
/// Ignores a last line that is incomplete.
pub(super) fn replay(path: &Path, records: &mut Records) -> io::Result<u64> {
    let bytes = fs::read(path)?;
    let mut lines = bytes.split_inclusive(|byte| *byte == b'\n').peekable();
    let mut current_s = NO_TIME;

    while let Some(line) = lines.next() {
        let Line::<Update> { read_s, changes } = match serde_json::from_slice(line) {
            Ok(line) => line,
            Err(_) if lines.peek().is_none() && current_s != NO_TIME => break,
            Err(error) => return Err(error.into()),
        };
        current_s = current_s.max(read_s);
        let Some((mut update, groups)) = changes else {
            continue;
        };

        update.group_states.keys = groups.keys;
        for (group, saved) in groups.values {
            let stored = saved.restore(&records.config(group))?;
            update.group_states.values.push((group, stored));
        }
        records.apply(&update);
    }
    Ok(current_s)
}

/// Returns the line for `update`, and brings `configs` up to date with it.
fn encode_update(
    update: &Update,
    read_s: u64,
    configs: &mut BTreeMap<GroupId, Arc<SignedConfig>>,
) -> io::Result<Vec<u8>> {
    let Rows { keys, values } = &update.group_states;
    let saved = values
        .iter()
        .map(|(id, stored)| (*id, SavedGroup::new(stored, configs.get(id))));
    let saved = Rows::new(keys.clone(), saved);

    keys.remove_from(configs);
    for (id, stored) in values {
        configs.insert(*id, stored.config.clone());
    }

    encode_line(&Line {
        read_s,
        changes: Some((update, saved)),
    })
}

/// Returns a line that only renews the time.
fn encode_time(read_s: u64) -> io::Result<Vec<u8>> {
    encode_line(&Line {
        read_s,
        changes: None,
    })
}

fn encode_line(line: &Line<&Update>) -> io::Result<Vec<u8>> {
    let mut bytes = serde_json::to_vec(line)?;
    bytes.push(b'\n');
    Ok(bytes)
}

impl SavedGroup {
    fn new(stored: &StoredGroup, previous: Option<&Arc<SignedConfig>>) -> Self {
        // After a restore of the store, a config may not follow from the previous one.
        let base = previous.filter(|previous| stored.config.includes(previous));
        // Entries whose deletion is forgotten go away only with an update that has all entries.
        let base = base.filter(|base| stored.config.pruned_from(base).next().is_none());
        let entries = match base {
            Some(base) => stored.config.changes_from(base).cloned().collect(),
            None => stored.config.entries().cloned().collect(),
        };
        let head = stored.config.head().cloned();

        Self {
            config: head.map(|head| ConfigUpdate { head, entries }),
            is_partial: base.is_some(),
            site: stored.site.clone(),
            site_version: stored.site_version,
            change: stored.change,
            awaits_report: stored.awaits_report,
        }
    }

    fn restore(self, previous: &SignedConfig) -> io::Result<StoredGroup> {
        let config = match &self.config {
            Some(update) if self.is_partial => previous.with_update(update),
            Some(update) => SignedConfig::default().with_update(update),
            None => Ok(SignedConfig::default()),
        };

        Ok(StoredGroup {
            config: Arc::new(config.map_err(io::Error::other)?),
            site: self.site,
            site_version: self.site_version,
            change: self.change,
            awaits_report: self.awaits_report,
        })
    }
}
