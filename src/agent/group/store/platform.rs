//! Platform-specific file handling: private permissions, and syncing a directory.

use std::{fs::OpenOptions, io, path::Path};

/// Makes new files private to their owner.
#[cfg(unix)]
pub(super) fn restrict_to_owner(options: &mut OpenOptions) -> &mut OpenOptions {
    std::os::unix::fs::OpenOptionsExt::mode(options, 0o600)
}

/// Does nothing: on Windows, a file inherits the ACL of its directory.
#[cfg(windows)]
pub(super) fn restrict_to_owner(options: &mut OpenOptions) -> &mut OpenOptions {
    options
}

#[cfg(unix)]
pub(super) fn sync_directory(dir: &Path) -> io::Result<()> {
    std::fs::File::open(dir)?.sync_all()
}

/// Does nothing: Windows cannot sync a directory. NTFS journals name changes before any data that is flushed
/// later, and the database is flushed by its first transaction.
#[cfg(windows)]
#[expect(clippy::unnecessary_wraps, reason = "elsewhere it can fail")]
pub(super) fn sync_directory(_folder: &Path) -> io::Result<()> {
    Ok(())
}
