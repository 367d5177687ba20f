//! File permissions and durability on Unix.

use std::{
    fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions},
    io,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt},
    path::Path,
};

const OWNERS_FILE: u32 = 0o600;
const OWNERS_FOLDER: u32 = 0o700;
const READABLE: u32 = 0o644;
const OTHERS: u32 = 0o077;

/// Makes `options` create files that only their owner can access.
pub fn private(options: &mut OpenOptions) -> &mut OpenOptions {
    options.mode(OWNERS_FILE)
}

/// Returns the file's mode if it grants any access to the group or others.
pub fn loose(facts: &Metadata) -> Option<u32> {
    let mode = facts.permissions().mode() & 0o777;
    (mode & OTHERS != 0).then_some(mode)
}

/// Creates a directory and its parents with owner-only access. Existing directories are not changed.
///
/// # Errors
///
/// Fails if a directory cannot be created.
pub fn make_folder(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(OWNERS_FOLDER).create(path)
}

/// Sets a directory's mode to 0700.
///
/// # Errors
///
/// Fails if the mode cannot be read or changed.
pub fn close_folder(path: &Path) -> io::Result<()> {
    if fs::metadata(path)?.permissions().mode() & 0o777 == OWNERS_FOLDER {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(OWNERS_FOLDER))
}

/// Sets a file's mode to 0644.
///
/// # Errors
///
/// Fails if the mode cannot be changed.
pub fn open_to_readers(path: &Path) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(READABLE))
}

/// Syncs the parent directory of `path`, so that the file's directory entry survives a power loss.
///
/// # Errors
///
/// Fails if the directory cannot be opened or synced.
pub fn sync_name(path: &Path) -> io::Result<()> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(folder)?.sync_all()
}
