//! Gives directories the behavior of S3 prefixes.
//!
//! In S3, a prefix exists while any key starts with it. Clients keep an empty directory by creating
//! a *marker*, which is an empty object whose key ends with a slash. Here, a directory counts as
//! having a marker unless it is *implicit*: an upload created it as a missing parent, or its marker
//! was deleted. Only an implicit directory is removed with its last entry.
//!
//! A directory that no S3 client has created is the site's, and is never removed. Clients delete
//! every key that they list, and its owner and permissions would be lost.
//!
//! An extended attribute tells the three apart. On a file system without them, every directory
//! counts as a client's marker.

use std::{io, path::Path};

use cap_std::fs::Dir;

use super::super::{FolderFs, WriteKind, dead_properties::attribute, sync_parent_dir};

/// Is [`IMPLICIT`] or [`MARKER`]. The site's directories lack it.
const ORIGIN_ATTRIBUTE: &str = "user.warren.implicit";
const IMPLICIT: &[u8] = b"1";
const MARKER: &[u8] = b"0";
/// Maximum number of attempts to create an entry whose parents are being removed.
const MAX_ATTEMPTS: usize = 8;

pub(super) fn is_implicit(dir: &Dir, path: &Path) -> bool {
    attribute::get(dir, path, ORIGIN_ATTRIBUTE).is_ok_and(|value| value == IMPLICIT)
}

/// Calls `create`, which creates an entry next to `path`, and supplies any missing parents.
pub(super) fn create_with_parents<T>(
    dir: &Dir,
    path: &Path,
    create: impl Fn() -> io::Result<T>,
) -> io::Result<T> {
    let mut result = create();
    for _ in 0..MAX_ATTEMPTS {
        if !result
            .as_ref()
            .is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
        {
            break;
        }
        result = create_parents(dir, path).and_then(|()| create());
    }
    result
}

pub(super) fn create_marker(dir: &Dir, path: &Path) -> io::Result<()> {
    create_with_parents(dir, path, || {
        match dir.create_dir(path) {
            Ok(()) => record_origin(dir, path, MARKER),
            Err(_) if is_implicit(dir, path) => {
                attribute::set(dir, path, ORIGIN_ATTRIBUTE, MARKER)?
            }
            Err(_) if dir.is_dir(path) => {}
            Err(error) => return Err(error),
        }
        sync_parent_dir(dir, path)
    })
}

/// Removes an empty directory, or makes any other implicit. Leaves the site's own as they are.
pub(super) fn delete_marker(dir: &Dir, path: &Path) -> io::Result<()> {
    if attribute::is_known_to_be_absent(dir, path, ORIGIN_ATTRIBUTE)? {
        return Ok(());
    }
    dir.remove_dir(path).or_else(|error| {
        if error.kind() != io::ErrorKind::DirectoryNotEmpty {
            return Err(error);
        }
        record_origin(dir, path, IMPLICIT);
        // Its last entry may have been deleted in the meantime.
        dir.remove_dir(path)
    })
}

/// Removes the implicit directories that are empty now that `path` has been deleted.
pub(super) fn remove_empty_parents(fs: &FolderFs, path: &Path) {
    for parent in parents(path) {
        let is_removed = is_implicit(&fs.dir, parent)
            && fs.locks.check_write(parent, WriteKind::Entry).is_ok()
            && fs.dir.remove_dir(parent).is_ok();
        if !is_removed {
            break;
        }
    }
}

fn create_parents(dir: &Dir, path: &Path) -> io::Result<()> {
    let missing: Vec<_> = parents(path)
        .take_while(|parent| !dir.exists(parent))
        .collect();
    for parent in missing.into_iter().rev() {
        match dir.create_dir(parent) {
            Ok(()) => record_origin(dir, parent, IMPLICIT),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
        // An upload syncs only its own directory, and would be lost together with it.
        sync_parent_dir(dir, parent)?;
    }
    Ok(())
}

fn record_origin(dir: &Dir, path: &Path, origin: &[u8]) {
    if let Err(error) = attribute::set(dir, path, ORIGIN_ATTRIBUTE, origin) {
        tracing::debug!(%error, "failed to record the origin of a directory");
    }
}

/// Returns the directories that contain `path`, innermost first, without the folder itself.
fn parents(path: &Path) -> impl Iterator<Item = &Path> {
    path.ancestors()
        .skip(1)
        .filter(|parent| !parent.as_os_str().is_empty())
}
