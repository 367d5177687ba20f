//! File permissions and durability on Windows.

use std::{
    fs::{self, Metadata, OpenOptions},
    io,
    path::Path,
};

/// Does nothing: a file inherits the ACL of its directory.
pub fn with_private_mode(options: &mut OpenOptions) -> &mut OpenOptions {
    options
}

/// Always returns `None`: there is no mode, and the ACL is not checked.
pub fn insecure_mode(_metadata: &Metadata) -> Option<u32> {
    None
}

/// Always returns `None`, because Windows has no file modes.
pub fn insecure_key_mode(_file: &fs::File, _metadata: &Metadata) -> Option<u32> {
    None
}

/// Always returns `false`, because Kubernetes applies `fsGroup` only on Linux.
pub fn is_fs_group_dir(_metadata: &Metadata) -> bool {
    false
}

/// Creates a directory and its parents, which inherit the ACL of the nearest existing directory.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)
}

/// Does nothing: the directory's creator controls its ACL.
pub fn restrict_dir_to_owner(_path: &Path) -> io::Result<()> {
    Ok(())
}

/// Does nothing: anyone who can read the directory can read the file.
pub fn make_world_readable(_path: &Path) -> io::Result<()> {
    Ok(())
}

/// Flushes the file under its new name, because Windows cannot sync a directory. NTFS commits
/// metadata changes in order, so the flush also commits the rename.
pub fn sync_dir_entry(path: &Path) -> io::Result<()> {
    OpenOptions::new().write(true).open(path)?.sync_all()
}
