//! Limits on what callers may write to a folder.
//!
//! Both limits depend only on one file's size and on the disk's free space, so agents that share a folder
//! need no shared counter.

use std::{io, sync::Arc};

use cap_std::fs::Dir;
use tokio::task::spawn_blocking;

/// Number of bytes uploaded between checks of the free space.
const LOOK_EVERY: u64 = 1 << 20;

/// A folder's write limits, in bytes. Default: unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bounds {
    /// The size of the largest file that callers may write.
    pub max_file_size: Option<u64>,
    /// The free space that writes must leave on the folder's disk.
    pub min_free_space: Option<u64>,
}

impl Bounds {
    /// Checks that a file of `size` bytes may be written now. Blocks on disk I/O.
    pub(crate) fn admit(self, dir: &Dir, size: u64) -> io::Result<()> {
        self.admit_size(size)?;
        match self.min_free_space {
            Some(kept) if free(dir)? < kept.saturating_add(size) => Err(io::ErrorKind::StorageFull.into()),
            _ => Ok(()),
        }
    }

    fn admit_size(self, size: u64) -> io::Result<()> {
        match self.max_file_size {
            Some(max) if size > max => Err(io::ErrorKind::FileTooLarge.into()),
            _ => Ok(()),
        }
    }
}

/// Enforces the write limits while an upload streams in, since it need not declare its length.
#[derive(Debug)]
pub(crate) struct Meter {
    dir: Arc<Dir>,
    bounds: Bounds,
    pub(crate) written: u64,
    look_at: u64,
}

impl Meter {
    pub(crate) fn new(dir: Arc<Dir>, bounds: Bounds) -> Self {
        Self { dir, bounds, written: 0, look_at: 0 }
    }

    /// Accounts for `count` more bytes, and fails if that exceeds a limit.
    pub(crate) async fn take(&mut self, count: usize) -> io::Result<()> {
        self.written += count as u64;
        self.bounds.admit_size(self.written)?;
        if self.bounds.min_free_space.is_none() || self.written < self.look_at {
            return Ok(());
        }
        self.look_at = self.written + LOOK_EVERY;
        let (dir, bounds) = (self.dir.clone(), self.bounds);
        spawn_blocking(move || bounds.admit(&dir, count as u64)).await?
    }
}

#[cfg(unix)]
fn free(dir: &Dir) -> io::Result<u64> {
    let disk = rustix::fs::fstatvfs(dir)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

#[cfg(not(unix))]
fn free(_: &Dir) -> io::Result<u64> {
    Err(io::ErrorKind::Unsupported.into())
}
