//! How the log's folder differs by operating system: who may read new files, and how to make a new file
//! durable.

use std::{fs::OpenOptions, io, path::Path};

/// Makes new files private to their owner.
#[cfg(unix)]
pub(super) fn private(options: &mut OpenOptions) -> &mut OpenOptions {
    std::os::unix::fs::OpenOptionsExt::mode(options, 0o600)
}

/// On Windows a file inherits the access list of its folder.
#[cfg(windows)]
pub(super) fn private(options: &mut OpenOptions) -> &mut OpenOptions {
    options
}

#[cfg(unix)]
pub(super) fn sync(folder: &Path) -> io::Result<()> {
    std::fs::File::open(folder)?.sync_all()
}

/// A folder cannot be synced on Windows. NTFS writes changes of names in order, and before any data that is
/// flushed later. The log's file is flushed with each transaction, and the first one makes its tables.
#[cfg(windows)]
#[expect(clippy::unnecessary_wraps, reason = "elsewhere it can fail")]
pub(super) fn sync(_folder: &Path) -> io::Result<()> {
    Ok(())
}
