//! Keeps the sorted names of large directories between the pages of a listing.
//!
//! A directory is not stored in key order, so each page would otherwise have to scan all of it.
//! Names are reused only while the directory's timestamps are unchanged, so a page shows every
//! write that preceded it, through any agent or at the site.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use parking_lot::Mutex;

use super::{super::FileInfo, error::S3Error};

/// The number of names in a batch. A little more than a page, which must also know its successor.
pub(super) const NAME_BATCH_SIZE: usize = 1_024;
/// Maximum number of names that are kept of one directory.
const MAX_NAMES: usize = 128 * NAME_BATCH_SIZE;
/// Maximum number of directories that are kept of one folder.
const MAX_DIRS: usize = 4;
/// Two changes within this time can get the same timestamp, on a file system that records fractions
/// of a second.
const TIMESTAMP_RESOLUTION: Duration = Duration::from_millis(25);
/// Limits the effect of a file system that does not update a directory's timestamps.
const MAX_AGE: Duration = Duration::from_secs(60);

/// The large directories of one folder that were listed last.
#[derive(Debug, Default)]
pub(crate) struct NameCache {
    /// The most recently scanned one comes first.
    dirs: Mutex<VecDeque<CachedDir>>,
    /// Held during a scan for [`MAX_NAMES`] names, which bounds the memory of concurrent listings.
    scan_lock: Mutex<()>,
}

/// A request for the first [`NAME_BATCH_SIZE`] names of a directory that are not less than `from`.
#[derive(Debug, Clone, Copy)]
pub(super) struct BatchQuery<'a> {
    /// The directory's key.
    pub(super) base: &'a str,
    pub(super) info: &'a FileInfo,
    /// A time after `info` was read.
    pub(super) now: Instant,
    pub(super) from: &'a str,
    /// Whether an earlier page ended in this directory. Otherwise, it is always scanned.
    pub(super) is_resumed: bool,
}

#[derive(Debug, Clone)]
struct CachedDir {
    base: String,
    info: FileInfo,
    /// When the directory was first seen with `info`.
    seen_at: Instant,
    names: Option<Arc<SortedNames>>,
}

/// The first [`MAX_NAMES`] names of a directory that are not less than `from`.
#[derive(Debug)]
struct SortedNames {
    from: String,
    names: Vec<String>,
}

impl NameCache {
    /// Returns a batch of names, in order. `scan(count)` must read the first `count` of them from
    /// the disk.
    pub(super) fn read_batch(
        &self,
        query: BatchQuery<'_>,
        scan: impl FnOnce(usize) -> Result<Vec<String>, S3Error>,
    ) -> Result<Vec<String>, S3Error> {
        let cached = self.find(query);
        let seen_at = cached.as_ref().map_or(query.now, |cached| cached.seen_at);
        let names = cached.and_then(|cached| cached.names);
        if query.is_resumed
            && let Some(names) = names
            && let Some(batch) = names.batch(query.from)
        {
            return Ok(batch);
        }

        // From then on, any change gets a new timestamp. The file server's clock does not matter.
        let is_settled = query.now - seen_at >= TIMESTAMP_RESOLUTION;
        if query.is_resumed
            && is_settled
            && let Some(_guard) = self.scan_lock.try_lock()
        {
            let names = scan(MAX_NAMES)?;
            let batch = names.iter().take(NAME_BATCH_SIZE).cloned().collect();
            let from = query.from.to_owned();
            self.insert(query, seen_at, Some(Arc::new(SortedNames { from, names })));
            return Ok(batch);
        }

        let batch = scan(NAME_BATCH_SIZE)?;
        if batch.len() == NAME_BATCH_SIZE && has_precise_timestamps(query.info) {
            self.insert(query, seen_at, None);
        }
        Ok(batch)
    }

    fn find(&self, query: BatchQuery<'_>) -> Option<CachedDir> {
        let mut dirs = self.dirs.lock();
        dirs.retain(|dir| query.now - dir.seen_at < MAX_AGE);
        dirs.iter()
            .find(|dir| dir.base == query.base && dir.info == *query.info)
            .cloned()
    }

    fn insert(&self, query: BatchQuery<'_>, seen_at: Instant, names: Option<Arc<SortedNames>>) {
        let mut dirs = self.dirs.lock();
        dirs.retain(|dir| dir.base != query.base);
        dirs.truncate(MAX_DIRS - 1);
        dirs.push_front(CachedDir {
            base: query.base.to_owned(),
            info: query.info.clone(),
            seen_at,
            names,
        });
    }
}

impl SortedNames {
    /// Returns the batch that starts at `from`, if all of it is here.
    fn batch(&self, from: &str) -> Option<Vec<String>> {
        let rest = &self.names[self.names.partition_point(|name| name.as_str() < from)..];
        let has_end = rest.len() >= NAME_BATCH_SIZE || self.names.len() < MAX_NAMES;
        (self.from.as_str() <= from && has_end)
            .then(|| rest.iter().take(NAME_BATCH_SIZE).cloned().collect())
    }
}

fn has_precise_timestamps(info: &FileInfo) -> bool {
    let modified = info
        .modified
        .and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
    info.revision.changed_ns != 0 || modified.is_some_and(|time| time.subsec_nanos() != 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file_info::FileRevision;

    struct FakeDir {
        cache: NameCache,
        names: Vec<String>,
        info: FileInfo,
        now: Instant,
        scans: usize,
    }

    impl FakeDir {
        fn new(count: usize, changed_ns: i64) -> Self {
            Self {
                cache: NameCache::default(),
                names: (0..count).map(|number| format!("{number:06}")).collect(),
                info: FileInfo {
                    length: 0,
                    modified: None,
                    is_dir: true,
                    revision: FileRevision {
                        inode: 1,
                        changed_s: 1,
                        changed_ns,
                    },
                },
                now: Instant::now(),
                scans: 0,
            }
        }

        /// Reads a page after `delay`, and checks that it is current.
        fn read(&mut self, start: usize, delay: Duration) {
            self.now += delay;
            let rest = &self.names[start..];
            let query = BatchQuery {
                base: "",
                info: &self.info,
                now: self.now,
                from: &rest[0],
                is_resumed: start > 0,
            };
            let batch = self.cache.read_batch(query, |count| {
                self.scans += 1;
                Ok(rest[..count.min(rest.len())].to_vec())
            });
            assert!(
                batch.unwrap() == rest[..NAME_BATCH_SIZE.min(rest.len())],
                "wrong page at {start}"
            );
        }
    }

    #[test]
    fn pages_share_one_scan_for_each_window_of_names() {
        for (count, scans) in [(100_000, 2), (MAX_NAMES + 5_000, 3)] {
            let mut dir = FakeDir::new(count, 1);
            for start in (0..count).step_by(1_000) {
                dir.read(start, TIMESTAMP_RESOLUTION);
            }
            assert_eq!(dir.scans, scans);
            dir.read(1, Duration::ZERO);
        }
    }

    #[test]
    fn page_shows_every_earlier_change() {
        let settle = TIMESTAMP_RESOLUTION;
        for (case, changed_ns, new_changed_ns, delay_before, delay_after, start) in [
            ("new timestamp", 1, 2, settle, settle, 2_000),
            ("same clock tick", 1, 1, Duration::ZERO, settle, 2_000),
            ("whole seconds", 0, 0, settle, settle, 2_000),
            ("constant timestamp, new listing", 1, 1, settle, settle, 0),
            ("constant timestamp, later", 1, 1, settle, MAX_AGE, 2_000),
        ] {
            println!("{case}");
            let mut dir = FakeDir::new(3_000, changed_ns);
            dir.read(0, Duration::ZERO);
            dir.read(1_000, delay_before);
            dir.names.push("new".to_owned());
            dir.info.revision.changed_ns = new_changed_ns;
            dir.read(start, delay_after);
            dir.read(2_000, settle);
        }
    }
}
