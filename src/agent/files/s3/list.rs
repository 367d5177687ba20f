//! Lists files in S3 order, which is the byte order of the full key.
//!
//! Sync clients merge two sorted listings, and treat a misplaced key as missing. `dir-2/x` sorts
//! before `dir.txt`, which sorts before `dir/x`. A directory is therefore sorted by its name with a
//! trailing slash.

use std::{collections::BinaryHeap, io, ops::ControlFlow, path::Path, time::Instant};

use cap_std::fs::{Dir, DirEntry, FileType};
use tokio_util::sync::CancellationToken;

use super::{
    super::{
        FileInfo, TEMP_PREFIX, is_reserved_temp_name, remove_temp_if_abandoned, unicode_names,
    },
    directories,
    error::S3Error,
    key_path::MAX_KEY_LEN,
    name_cache::{BatchQuery, NAME_BATCH_SIZE, NameCache},
};

/// The parameters of a listing.
#[derive(Debug, Clone, Default)]
pub(super) struct ListQuery {
    pub(super) prefix: String,
    /// Only keys greater than this are listed.
    pub(super) after: String,
    /// Whether subdirectories are listed as common prefixes instead of being traversed
    /// (`delimiter=/`).
    pub(super) use_delimiter: bool,
    pub(super) max: usize,
    /// Whether to remove abandoned temporary files along the way.
    pub(super) remove_abandoned: bool,
    /// Canceled when the caller disconnects.
    pub(super) canceled: CancellationToken,
}

/// One page of a listing.
#[derive(Debug, Default)]
pub(super) struct ListPage {
    /// In key order.
    pub(super) entries: Vec<ListEntry>,
    /// Whether more keys follow.
    pub(super) is_truncated: bool,
}

#[derive(Debug)]
pub(super) enum ListEntry {
    Object {
        key: String,
        info: FileInfo,
    },
    /// A subdirectory in a listing with a delimiter.
    CommonPrefix(String),
}

impl ListEntry {
    pub(super) fn key(&self) -> &str {
        match self {
            Self::Object { key, .. } | Self::CommonPrefix(key) => key,
        }
    }
}

/// Lists one page. Fails if any entry is unreadable, because sync clients delete their copy of
/// whatever a listing omits.
pub(super) fn list_page(
    dir: &Dir,
    cache: &NameCache,
    query: &ListQuery,
) -> Result<ListPage, S3Error> {
    let mut walker = DirWalker {
        cache,
        query,
        page: ListPage::default(),
    };

    // Start at the deepest directory that the prefix names.
    let base = query
        .prefix
        .rfind('/')
        .map_or("", |end| &query.prefix[..=end]);
    let opened = match base {
        "" => dir.try_clone(),
        base if base[..base.len() - 1].split('/').all(is_listable_name) => dir.open_dir(
            unicode_names::match_unicode_form_on_disk(dir, Path::new(base)),
        ),
        _ => return Ok(walker.page),
    };

    if let Some(opened) = ignore_not_found(opened, base)?
        && query.max > 0
    {
        // The page itself records whether it is full.
        let _ = walker.visit_dir(&opened, base)?;
    }
    Ok(walker.page)
}

fn is_listable_name(name: &str) -> bool {
    !matches!(name, "" | "." | "..") && !is_reserved_temp_name(name.as_bytes())
}

/// Returns `None` instead of an error if the entry `key` was removed or replaced during the
/// listing.
fn ignore_not_found<T>(found: io::Result<T>, key: &str) -> Result<Option<T>, S3Error> {
    match found {
        Ok(found) => Ok(Some(found)),
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) =>
        {
            Ok(None)
        }
        Err(error) => {
            let message = format!("failed to list objects: cannot read `{key}`: {error}");
            Err(S3Error {
                message,
                ..error.into()
            })
        }
    }
}

/// Returns the type of an entry. Some file systems do not include it in the directory.
fn read_file_type(entry: &DirEntry) -> io::Result<FileType> {
    match entry.file_type()? {
        kind if kind == FileType::unknown() => Ok(entry.metadata()?.file_type()),
        kind => Ok(kind),
    }
}

struct DirWalker<'a> {
    cache: &'a NameCache,
    query: &'a ListQuery,
    page: ListPage,
}

impl DirWalker<'_> {
    /// Adds a directory's keys to the page. Breaks if the page is full.
    fn visit_dir(&mut self, dir: &Dir, base: &str) -> Result<ControlFlow<()>, S3Error> {
        let ListQuery { prefix, after, .. } = self.query;
        // The first name that can match. If `after` is in a subdirectory, that is its name.
        let start = prefix.max(after).as_str();
        let mut from = match start.strip_prefix(base) {
            Some(rest) => rest
                .split_inclusive('/')
                .next()
                .unwrap_or_default()
                .to_owned(),
            None if start < base => String::new(),
            None => return Ok(ControlFlow::Continue(())),
        };

        let Some(metadata) = ignore_not_found(dir.dir_metadata(), base)? else {
            return Ok(ControlFlow::Continue(()));
        };
        let info = FileInfo::from_metadata(&metadata);

        loop {
            let names = self.read_name_batch(dir, &info, base, &from)?;

            // The marker precedes all entries. Clients see an empty directory only by its marker.
            let has_marker = from.is_empty()
                && base > after.as_str()
                && (names.is_empty() || !directories::is_implicit(dir, Path::new(".")));
            if has_marker {
                let marker = ListEntry::Object {
                    key: base.to_owned(),
                    info: info.clone(),
                };
                if self.add_entry(marker).is_break() {
                    return Ok(ControlFlow::Break(()));
                }
            }

            let is_last_batch = names.len() < NAME_BATCH_SIZE;
            for name in names {
                let key = format!("{base}{name}");
                if !key.starts_with(prefix) {
                    return Ok(ControlFlow::Continue(()));
                }
                if self.can_match_query(&key) && self.visit_entry(dir, &name, key)?.is_break() {
                    return Ok(ControlFlow::Break(()));
                }

                // The least string that is greater than the name.
                from = name + "\0";
            }

            if is_last_batch {
                return Ok(ControlFlow::Continue(()));
            }
        }
    }

    /// Adds the keys of the entry `name` in `dir` to the page. Breaks if the page is full.
    fn visit_entry(
        &mut self,
        dir: &Dir,
        name: &str,
        key: String,
    ) -> Result<ControlFlow<()>, S3Error> {
        match name.strip_suffix('/') {
            Some(_) if self.query.use_delimiter => Ok(self.add_entry(ListEntry::CommonPrefix(key))),
            Some(folder) => match ignore_not_found(dir.open_dir(folder), &key)? {
                Some(inner) => self.visit_dir(&inner, &key),
                None => Ok(ControlFlow::Continue(())),
            },
            None => match ignore_not_found(dir.symlink_metadata(name), &key)? {
                Some(metadata) if metadata.is_file() => {
                    let info = FileInfo::from_metadata(&metadata);
                    Ok(self.add_entry(ListEntry::Object { key, info }))
                }
                _ => Ok(ControlFlow::Continue(())),
            },
        }
    }

    /// Adds an entry to the page. Breaks if it does not fit.
    fn add_entry(&mut self, entry: ListEntry) -> ControlFlow<()> {
        if self.page.entries.len() == self.query.max {
            self.page.is_truncated = true;
            return ControlFlow::Break(());
        }

        self.page.entries.push(entry);
        ControlFlow::Continue(())
    }

    fn read_name_batch(
        &self,
        dir: &Dir,
        info: &FileInfo,
        base: &str,
        from: &str,
    ) -> Result<Vec<String>, S3Error> {
        let after = &self.query.after;
        let query = BatchQuery {
            base,
            info,
            now: Instant::now(),
            from,
            is_resumed: !after.is_empty() && after.starts_with(base),
        };
        self.cache
            .read_batch(query, |count| self.scan_names(dir, base, from, count))
    }

    /// Scans `dir` and returns, in order, the first `count` names that are not less than `from`.
    /// Directory names end with a slash.
    fn scan_names(
        &self,
        dir: &Dir,
        base: &str,
        from: &str,
        count: usize,
    ) -> Result<Vec<String>, S3Error> {
        let mut batch = BinaryHeap::new();
        for entry in ignore_not_found(dir.entries(), base)?.into_iter().flatten() {
            if self.query.canceled.is_cancelled() {
                return Err(io::Error::from(io::ErrorKind::Interrupted).into());
            }
            let Some(entry) = ignore_not_found(entry, base)? else {
                continue;
            };

            // S3 keys must be valid UTF-8.
            let Ok(mut name) = entry.file_name().into_string() else {
                continue;
            };
            if name.starts_with(TEMP_PREFIX) {
                if self.query.remove_abandoned {
                    remove_temp_if_abandoned(dir, &entry);
                }
                continue;
            }

            // Symbolic links are omitted, as in WebDAV listings.
            match ignore_not_found(read_file_type(&entry), base)? {
                Some(kind) if kind.is_dir() => name.push('/'),
                Some(kind) if kind.is_file() => {}
                _ => continue,
            }

            if *name >= *from && (batch.len() < count || batch.peek() > Some(&name)) {
                batch.push(name);
                if batch.len() > count {
                    batch.pop();
                }
            }
        }

        Ok(batch.into_sorted_vec())
    }

    fn can_match_query(&self, key: &str) -> bool {
        let ListQuery {
            after,
            use_delimiter,
            ..
        } = self.query;
        let contains_start =
            key.ends_with('/') && after.starts_with(key) && !(*use_delimiter && after == key);
        (key > after.as_str() || contains_start) && key.len() <= MAX_KEY_LEN
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use cap_std::ambient_authority;

    use super::*;

    fn create_tree(files: &[&str]) -> (tempfile::TempDir, Dir) {
        let folder = tempfile::tempdir().unwrap();
        for file in files {
            let path = folder.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            if !file.ends_with('/') {
                fs::write(path, "x").unwrap();
            }
        }
        let dir = Dir::open_ambient_dir(folder.path(), ambient_authority()).unwrap();
        (folder, dir)
    }

    /// Collects all keys, using pages of `max` entries.
    fn collect_keys(dir: &Dir, query: &ListQuery, max: usize) -> Vec<String> {
        let mut keys = Vec::new();
        let mut query = ListQuery {
            max,
            ..query.clone()
        };
        let cache = NameCache::default();
        loop {
            let page = list_page(dir, &cache, &query).unwrap();
            assert!(page.entries.len() <= max);
            keys.extend(page.entries.iter().map(|entry| entry.key().to_owned()));
            if !page.is_truncated {
                return keys;
            }
            query.after = keys.last().unwrap().clone();
        }
    }

    #[test]
    fn listing_is_sorted_and_complete_for_any_page_size() {
        let files = [
            "dir/x",
            "dir/y/z",
            "dir.txt",
            "dir-2/x",
            "dir/",
            "a",
            "empty/deep/",
            "Ü",
            "dir/.warren-part-1",
            "dir0",
            "dir/y.z",
            "e/e/e",
        ];
        let (_folder, dir) = create_tree(&files);
        let order = "a dir-2/ dir-2/x dir.txt dir/ dir/x dir/y.z dir/y/ dir/y/z dir0 e/ e/e/ e/e/e empty/ Ü";
        for max in [1, 2, 3, 5, 100] {
            assert_eq!(
                collect_keys(&dir, &ListQuery::default(), max).join(" "),
                order,
                "{max}"
            );
        }
        let list_joined = |prefix: &str, use_delimiter, after: &str| {
            let query = ListQuery {
                prefix: prefix.into(),
                use_delimiter,
                after: after.into(),
                ..ListQuery::default()
            };
            let pages = [1, 2, 100].map(|max| collect_keys(&dir, &query, max));
            assert!(pages.iter().all(|page| *page == pages[2]), "{pages:?}");
            pages[2].join(" ")
        };
        assert_eq!(
            list_joined("", true, ""),
            "a dir-2/ dir.txt dir/ dir0 e/ empty/ Ü"
        );
        assert_eq!(list_joined("dir", true, ""), "dir-2/ dir.txt dir/ dir0");
        assert_eq!(list_joined("dir/", true, ""), "dir/ dir/x dir/y.z dir/y/");
        assert_eq!(list_joined("dir/y", false, ""), "dir/y.z dir/y/ dir/y/z");
        assert_eq!(
            list_joined("", false, "dir/x"),
            "dir/y.z dir/y/ dir/y/z dir0 e/ e/e/ e/e/e empty/ Ü"
        );
        assert_eq!(
            list_joined("", false, "dir/"),
            "dir/x dir/y.z dir/y/ dir/y/z dir0 e/ e/e/ e/e/e empty/ Ü"
        );
        assert_eq!(list_joined("", true, "dir/"), "dir0 e/ empty/ Ü");
        assert_eq!(list_joined("dir/", false, "dir0"), "");
        assert_eq!(list_joined("dir/", true, "a"), "dir/ dir/x dir/y.z dir/y/");
        for invalid_prefix in ["../", "dir//", "/", "a/", "x/y", "./", "dir/../"] {
            assert_eq!(
                list_joined(invalid_prefix, false, ""),
                "",
                "{invalid_prefix}"
            );
        }
    }

    #[test]
    fn pages_of_a_large_directory_reuse_its_names_until_it_changes() {
        let (folder, dir) = create_tree(&[]);
        for number in 0..NAME_BATCH_SIZE + 10 {
            fs::write(folder.path().join(format!("{number:04}")), "").unwrap();
        }
        let cache = NameCache::default();
        let query = ListQuery {
            after: "0000".into(),
            max: 2,
            ..ListQuery::default()
        };
        // A canceled listing fails as soon as it scans.
        let canceled = ListQuery {
            canceled: CancellationToken::new(),
            ..query.clone()
        };
        canceled.canceled.cancel();
        assert!(list_page(&dir, &cache, &canceled).is_err());
        let is_cached = (0..1_000).any(|_| {
            list_page(&dir, &cache, &query).unwrap();
            list_page(&dir, &cache, &canceled).is_ok()
        });
        assert!(is_cached);
        fs::write(folder.path().join("0001.new"), "").unwrap();
        let page = list_page(&dir, &cache, &query).unwrap();
        assert_eq!(page.entries[1].key(), "0001.new");
        let keys = collect_keys(&dir, &ListQuery::default(), 2 * NAME_BATCH_SIZE);
        assert!(keys.len() == NAME_BATCH_SIZE + 11 && keys.is_sorted());
    }

    #[test]
    fn listing_uses_unicode_form_of_prefix() {
        let (_folder, dir) = create_tree(&["U\u{308}/a", "U\u{308}/b"]);
        let query = ListQuery {
            prefix: "\u{dc}/".into(),
            ..ListQuery::default()
        };
        assert_eq!(
            collect_keys(&dir, &query, 1),
            ["\u{dc}/", "\u{dc}/a", "\u{dc}/b"]
        );
    }

    #[test]
    fn listing_ignores_only_not_found_errors() {
        for (kind, code) in [
            (io::ErrorKind::NotFound, None),
            (io::ErrorKind::NotADirectory, None),
            (io::ErrorKind::PermissionDenied, Some("AccessDenied")),
            (io::ErrorKind::Other, Some("InternalError")),
        ] {
            let found = ignore_not_found(Err::<(), _>(kind.into()), "may/");
            assert!(
                found
                    .as_ref()
                    .is_err_and(|s3_error| s3_error.message.contains("`may/`"))
                    == code.is_some()
            );
            assert_eq!(found.err().map(|s3_error| s3_error.code), code);
        }
    }

    #[cfg(unix)]
    #[test]
    fn unreadable_directory_fails_listing() {
        use std::os::unix::fs::PermissionsExt;

        let (folder, dir) = create_tree(&["a", "closed/b"]);
        let closed = folder.path().join("closed");
        fs::set_permissions(&closed, fs::Permissions::from_mode(0o0)).unwrap();
        let listed = list_page(
            &dir,
            &NameCache::default(),
            &ListQuery {
                max: 9,
                ..ListQuery::default()
            },
        );
        // Root can read the directory regardless of its mode.
        let is_closed = fs::read_dir(&closed).is_err();
        fs::set_permissions(&closed, fs::Permissions::from_mode(0o700)).unwrap();
        assert_eq!(
            listed.err().map(|s3_error| s3_error.code),
            is_closed.then_some("AccessDenied")
        );
    }
}
