//! Detects folders that would expose the agent's own files.

#![allow(clippy::disallowed_methods, reason = "blocking API")]

use std::{
    fs,
    path::{self, Component, Path, PathBuf},
};

use thiserror::Error;

use super::FolderConfig;

/// Maximum number of symbolic links followed for one path, as on Linux.
const MAX_SYMLINKS: usize = 40;

/// A file or directory that callers must not reach through a folder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProtectedPath {
    /// What the path is, such as `the site key`.
    pub description: String,
    pub path: PathBuf,
    /// Whether callers may read it, so that only writable folders must not contain it.
    pub is_public: bool,
}

/// A folder contains a protected path, or is inside one.
#[derive(Debug, Error)]
#[error(
    "the folder overlaps {} (`{}`); share a directory that neither contains it nor is inside it",
    .0.description,
    .0.path.display()
)]
pub struct OverlapError(ProtectedPath);

impl FolderConfig {
    /// Checks the folder against its protected paths, which need not exist yet. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the folder contains a protected path or is inside one. A symbolic link on the way
    /// to a protected path counts too, because a caller could replace it.
    pub fn check_overlap(&self) -> Result<(), OverlapError> {
        let root = resolve_symlinks(&self.path, &mut Vec::new());

        for protected in self
            .protected
            .iter()
            .filter(|protected| self.writable || !protected.is_public)
        {
            let mut links = Vec::new();
            let real = resolve_symlinks(&protected.path, &mut links);
            let mut link_dirs = links.iter().filter_map(|link| link.parent());

            if contains(&root, &real)
                || contains(&real, &root)
                || link_dirs.any(|dir| contains(&root, dir))
            {
                return Err(OverlapError(protected.clone()));
            }
        }

        Ok(())
    }
}

/// Makes `path` absolute and resolves symbolic links as far as it exists. Adds each link's location
/// to `links`.
fn resolve_symlinks(path: &Path, links: &mut Vec<PathBuf>) -> PathBuf {
    let mut real = PathBuf::new();
    for component in path::absolute(path)
        .unwrap_or_else(|_| path.to_owned())
        .components()
    {
        if component == Component::ParentDir {
            real.pop();
            continue;
        }

        real.push(component);
        if links.len() < MAX_SYMLINKS
            && let Ok(target) = fs::read_link(&real)
        {
            links.push(real.clone());
            real.pop();
            real = resolve_symlinks(&real.join(target), links);
        }
    }

    real
}

/// Whether `path` is `dir` or is inside it. Both must be resolved.
fn contains(dir: &Path, path: &Path) -> bool {
    let id = file_id(dir);
    path.starts_with(dir)
        || id.is_some() && path.ancestors().any(|ancestor| file_id(ancestor) == id)
}

/// Returns a file's device and inode numbers, which identify it whichever path is used to reach it.
#[cfg(unix)]
fn file_id(path: &Path) -> Option<(u64, u64)> {
    use std::os::unix::fs::MetadataExt;
    fs::metadata(path)
        .ok()
        .map(|metadata| (metadata.dev(), metadata.ino()))
}

#[cfg(not(unix))]
fn file_id(path: &Path) -> Option<PathBuf> {
    fs::canonicalize(path).ok()
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::symlink;

    use super::{super::tests::folder_config, *};

    #[test]
    fn overlap_is_found_through_symbolic_links() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        for dir in ["share/sub", "share-2", "etc"] {
            fs::create_dir_all(at(dir)).unwrap();
        }
        for (link, target) in [
            ("to-share", "share"),
            ("etc/to-sub", "../share/sub"),
            ("share/to-etc", "../etc"),
            ("etc/through-share", "../share/to-etc/key"),
            ("etc/loop", "loop"),
        ] {
            symlink(target, at(link)).unwrap();
        }
        let overlaps = |folder: &str, write: bool, path: &str, is_public: bool| {
            let protected = vec![ProtectedPath {
                description: String::new(),
                path: at(path),
                is_public,
            }];
            FolderConfig {
                protected,
                ..folder_config(&at(folder), write)
            }
            .check_overlap()
            .is_err()
        };
        for (folder, path, expected) in [
            ("share", "share", true),
            ("share", "share/not/yet", true),
            ("share/sub", "share", true),
            ("to-share", "share/key", true),
            ("etc/to-sub/..", "share/key", true),
            ("share", "etc/to-sub/key", true),
            ("share", "etc/through-share", true),
            ("share", "share-2/key", false),
            ("share", "etc/key", false),
            ("share", "etc/loop", false),
        ] {
            assert_eq!(
                overlaps(folder, false, path, false),
                expected,
                "{folder} {path}"
            );
        }
        assert!(
            overlaps("share", true, "share/tool", true)
                && !overlaps("share", false, "share/tool", true)
        );
    }
}
