//! Limits on what callers may write to a folder.
//!
//! Both limits depend only on one file's size and on the disk's free space, so agents that share a
//! folder need no shared counter.

use std::{io, sync::Arc};

use cap_std::fs::Dir;
use tokio::task::spawn_blocking;

/// Number of bytes uploaded between checks of the free space.
const FREE_SPACE_CHECK_BYTES: u64 = 1 << 20;

/// A folder's write limits, in bytes. Default: unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WriteLimits {
    /// The size of the largest file that callers may write.
    pub max_file_size: Option<u64>,
    /// The free space that writes must leave on the folder's disk.
    pub min_free_space: Option<u64>,
}

impl WriteLimits {
    /// Checks that a file of `size` bytes may be written now. Blocks on disk I/O.
    pub(crate) fn check_write(self, dir: &Dir, size: u64) -> io::Result<()> {
        self.check_file_size(size)?;
        match self.min_free_space {
            Some(reserved) if free_space(dir)? < reserved.saturating_add(size) => {
                Err(io::ErrorKind::StorageFull.into())
            }
            _ => Ok(()),
        }
    }

    fn check_file_size(self, size: u64) -> io::Result<()> {
        match self.max_file_size {
            Some(max) if size > max => Err(io::ErrorKind::FileTooLarge.into()),
            _ => Ok(()),
        }
    }
}

/// Counts the bytes of an upload as they arrive, and enforces the folder's write limits.
#[derive(Debug)]
pub(crate) struct UploadMeter {
    dir: Arc<Dir>,
    limits: WriteLimits,
    pub(crate) written: u64,
    next_check_at: u64,
}

impl UploadMeter {
    pub(crate) fn new(dir: Arc<Dir>, limits: WriteLimits) -> Self {
        Self {
            dir,
            limits,
            written: 0,
            next_check_at: 0,
        }
    }

    /// Accounts for `count` more bytes, and fails if that exceeds a limit.
    pub(crate) async fn add_bytes(&mut self, count: usize) -> io::Result<()> {
        self.written += count as u64;
        self.limits.check_file_size(self.written)?;
        if self.limits.min_free_space.is_none() || self.written < self.next_check_at {
            return Ok(());
        }
        self.next_check_at = self.written + FREE_SPACE_CHECK_BYTES;
        let dir = self.dir.clone();
        let limits = self.limits;
        spawn_blocking(move || limits.check_write(&dir, count as u64)).await?
    }
}

#[cfg(unix)]
fn free_space(dir: &Dir) -> io::Result<u64> {
    let disk = rustix::fs::fstatvfs(dir)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

#[cfg(not(unix))]
fn free_space(_: &Dir) -> io::Result<u64> {
    Err(io::ErrorKind::Unsupported.into())
}
