//! Lists files in S3 order, which is the byte order of the full key.
//!
//! Sync clients merge two sorted listings, and treat a misplaced key as missing. `dir-2/x` sorts before
//! `dir.txt`, which sorts before `dir/x`. A directory is therefore sorted by its name with a trailing slash.

use std::{collections::BinaryHeap, io, path::Path};

use cap_std::fs::Dir;
use tokio_util::sync::CancellationToken;

use super::{
    super::{Found, PART, is_hidden, look, normalize, sweep},
    error::Refused,
    key::KEY_BYTES_MAX,
};

/// Maximum number of names from one directory that are held in memory at a time, which is about one page.
const NAMES_AT_ONCE: usize = 1_000;

/// The parameters of a listing.
#[derive(Debug, Clone, Default)]
pub(super) struct Asked {
    pub(super) prefix: String,
    /// Only keys greater than this are listed.
    pub(super) after: String,
    /// Whether subdirectories are listed as common prefixes instead of being traversed (`delimiter=/`).
    pub(super) by_folder: bool,
    pub(super) max: usize,
    /// Whether to remove abandoned temporary files along the way.
    pub(super) may_clean: bool,
    /// Canceled when the caller disconnects.
    pub(super) left: CancellationToken,
}

/// One page of a listing.
#[derive(Debug, Default)]
pub(super) struct Page {
    /// The keys in order. Common prefixes end with a slash and have no metadata.
    pub(super) found: Vec<(String, Option<Found>)>,
    /// Whether more keys follow.
    pub(super) is_cut: bool,
}

/// Lists one page. Fails if any entry is unreadable, because sync clients delete their copy of whatever a
/// listing omits.
pub(super) fn list(dir: &Dir, asked: &Asked) -> Result<Page, Refused> {
    let mut walk = Walk { asked, page: Page::default() };
    // Start at the deepest directory that the prefix names.
    let base = asked.prefix.rfind('/').map_or("", |end| &asked.prefix[..=end]);
    let is_path = |name: &str| !matches!(name, "" | "." | "..") && !is_hidden(name.as_bytes());
    let opened = match base {
        "" => dir.try_clone(),
        base if base[..base.len() - 1].split('/').all(is_path) => {
            dir.open_dir(normalize::on_disk(dir, Path::new(base)))
        }
        _ => return Ok(walk.page),
    };
    if let Some(opened) = unless_gone(opened, base)?
        && asked.max > 0
    {
        walk.visit(&opened, base)?;
    }
    Ok(walk.page)
}

/// Converts the error for an entry that was removed or replaced during the listing into `None`.
fn unless_gone<T>(found: io::Result<T>, key: &str) -> Result<Option<T>, Refused> {
    match found {
        Ok(found) => Ok(Some(found)),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(None)
        }
        Err(error) => {
            let message = format!("failed to list objects: cannot read `{key}`: {error}");
            Err(Refused { message, ..error.into() })
        }
    }
}

struct Walk<'a> {
    asked: &'a Asked,
    page: Page,
}

impl Walk<'_> {
    /// Adds a directory's keys to the page. Returns whether the page is full.
    fn visit(&mut self, dir: &Dir, base: &str) -> Result<bool, Refused> {
        let mut last = String::new();
        loop {
            let names = self.names(dir, base, &last)?;
            let is_all = names.len() < NAMES_AT_ONCE;
            for name in names {
                let key = format!("{base}{name}");
                let found = match name.strip_suffix('/') {
                    Some(_) if self.asked.by_folder => Some(None),
                    Some(folder) => match unless_gone(dir.open_dir(folder), &key)? {
                        Some(inner) if self.visit(&inner, &key)? => return Ok(true),
                        _ => None,
                    },
                    None => {
                        unless_gone(look(dir, Path::new(&name)), &key)?.map(|found| Some(Found::of(&found)))
                    }
                };
                if found.is_some() && self.page.found.len() == self.asked.max {
                    self.page.is_cut = true;
                    return Ok(true);
                }
                self.page.found.extend(found.map(|found| (key, found)));
                last = name;
            }
            if is_all {
                return Ok(false);
            }
        }
    }

    /// Returns the next sorted batch of names after `last` that can lead to a matching key. Directory names
    /// end with a slash. Each call scans the whole directory.
    fn names(&self, dir: &Dir, base: &str, last: &str) -> Result<Vec<String>, Refused> {
        let mut first = BinaryHeap::new();
        for entry in unless_gone(dir.entries(), base)?.into_iter().flatten() {
            if self.asked.left.is_cancelled() {
                return Err(io::Error::from(io::ErrorKind::Interrupted).into());
            }
            let Some(entry) = unless_gone(entry, base)? else { continue };
            // S3 keys must be valid UTF-8.
            let Ok(mut name) = entry.file_name().into_string() else { continue };
            if name.starts_with(PART) {
                if self.asked.may_clean {
                    sweep(dir, &entry);
                }
                continue;
            }
            // Symbolic links are omitted, as in WebDAV listings.
            match unless_gone(entry.file_type(), &format!("{base}{name}"))? {
                Some(kind) if kind.is_dir() => name.push('/'),
                Some(kind) if kind.is_file() => {}
                _ => continue,
            }
            if *name > *last && self.is_wanted(&format!("{base}{name}")) {
                first.push(name);
                if first.len() > NAMES_AT_ONCE {
                    first.pop();
                }
            }
        }
        Ok(first.into_sorted_vec())
    }

    fn is_wanted(&self, key: &str) -> bool {
        let Asked { prefix, after, by_folder, .. } = self.asked;
        let holds_after = key.ends_with('/') && after.starts_with(key) && !(*by_folder && after == key);
        key.starts_with(prefix.as_str())
            && (key > after.as_str() || holds_after)
            && key.len() <= KEY_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use cap_std::ambient_authority;

    use super::*;

    fn folder(files: &[&str]) -> (tempfile::TempDir, Dir) {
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
    fn keys(dir: &Dir, asked: &Asked, max: usize) -> Vec<String> {
        let (mut keys, mut asked) = (Vec::new(), Asked { max, ..asked.clone() });
        loop {
            let page = list(dir, &asked).unwrap();
            assert!(page.found.len() <= max);
            keys.extend(page.found.into_iter().map(|(key, _)| key));
            if !page.is_cut {
                return keys;
            }
            asked.after = keys.last().unwrap().clone();
        }
    }

    #[test]
    fn each_key_comes_once_and_in_order_whatever_the_page() {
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
        let (_folder, dir) = folder(&files);
        let order = ["a", "dir-2/x", "dir.txt", "dir/x", "dir/y.z", "dir/y/z", "dir0", "e/e/e", "Ü"];
        for max in [1, 2, 3, 5, 100] {
            assert_eq!(keys(&dir, &Asked::default(), max), order, "{max}");
        }
        let some = |prefix: &str, by_folder, after: &str| {
            let asked = Asked { prefix: prefix.into(), by_folder, after: after.into(), ..Asked::default() };
            let pages = [1, 2, 100].map(|max| keys(&dir, &asked, max));
            assert!(pages.iter().all(|page| *page == pages[2]), "{pages:?}");
            pages[2].join(" ")
        };
        assert_eq!(some("", true, ""), "a dir-2/ dir.txt dir/ dir0 e/ empty/ Ü");
        assert_eq!(some("dir", true, ""), "dir-2/ dir.txt dir/ dir0");
        assert_eq!(some("dir/", true, ""), "dir/x dir/y.z dir/y/");
        assert_eq!(some("dir/y", false, ""), "dir/y.z dir/y/z");
        assert_eq!(some("", false, "dir/x"), "dir/y.z dir/y/z dir0 e/e/e Ü");
        assert_eq!(some("", false, "dir/"), "dir/x dir/y.z dir/y/z dir0 e/e/e Ü");
        assert_eq!(some("", true, "dir/"), "dir0 e/ empty/ Ü");
        for nowhere in ["../", "dir//", "/", "a/", "x/y", "./", "dir/../"] {
            assert_eq!(some(nowhere, false, ""), "", "{nowhere}");
        }
    }

    #[test]
    fn a_folder_is_read_once_for_many_names_and_not_at_all_for_nobody() {
        let (_folder, dir) = folder(&["a/x/", "b/x/", "c/x/", "d/e"]);
        let asked = Asked { max: 1, ..Asked::default() };
        let walk = Walk { asked: &asked, page: Page::default() };
        assert_eq!(walk.names(&dir, "", "").unwrap(), ["a/", "b/", "c/", "d/"]);
        asked.left.cancel();
        assert!(list(&dir, &asked).is_err());
    }

    #[test]
    fn a_folder_is_found_by_either_spelling_and_told_in_the_one_that_was_asked_for() {
        let (_folder, dir) = folder(&["U\u{308}/a", "U\u{308}/b"]);
        let asked = Asked { prefix: "\u{dc}/".into(), ..Asked::default() };
        assert_eq!(keys(&dir, &asked, 1), ["\u{dc}/a", "\u{dc}/b"]);
    }

    #[test]
    fn a_list_that_would_not_be_whole_fails() {
        for (kind, code) in [
            (io::ErrorKind::NotFound, None),
            (io::ErrorKind::NotADirectory, None),
            (io::ErrorKind::PermissionDenied, Some("AccessDenied")),
            (io::ErrorKind::Other, Some("InternalError")),
        ] {
            let found = unless_gone(Err::<(), _>(kind.into()), "may/");
            assert!(
                found.as_ref().is_err_and(|refused| refused.message.contains("`may/`")) == code.is_some()
            );
            assert_eq!(found.err().map(|refused| refused.code), code);
        }
    }

    #[cfg(unix)]
    #[test]
    fn a_folder_that_cannot_be_opened_is_not_left_out() {
        use std::os::unix::fs::PermissionsExt;

        let (folder, dir) = folder(&["a", "closed/b"]);
        let closed = folder.path().join("closed");
        fs::set_permissions(&closed, fs::Permissions::from_mode(0o0)).unwrap();
        let listed = list(&dir, &Asked { max: 9, ..Asked::default() });
        // Root can read the directory regardless of its mode.
        let is_closed = fs::read_dir(&closed).is_err();
        fs::set_permissions(&closed, fs::Permissions::from_mode(0o700)).unwrap();
        assert_eq!(listed.err().map(|refused| refused.code), is_closed.then_some("AccessDenied"));
    }
}
