//! How much callers may write.
//!
//! Both bounds follow from one file and from the disk. So agents that share a folder need no common count.

use std::{io, sync::Arc};

use cap_std::fs::Dir;
use tokio::task::spawn_blocking;

/// Bytes of an upload between two looks at the disk.
const LOOK_EVERY: u64 = 1 << 20;

/// In bytes. Default: none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bounds {
    /// The largest file that callers may write.
    pub max_file_size: Option<u64>,
    /// What callers must leave free on the folder's disk.
    pub min_free_space: Option<u64>,
}

impl Bounds {
    /// Whether a file of this size may be written now. Waits for the disk.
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

/// Counts the bytes of an upload, which need not announce its length.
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

    /// Whether so many more bytes may be written.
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
