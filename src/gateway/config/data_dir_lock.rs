//! A file lock that prevents two gateways from using the same data directory.

use std::{
    fs::{File, TryLockError},
    io,
    path::{Path, PathBuf},
};

use thiserror::Error;

/// An exclusive lock on a data directory. The operating system releases it even if the process crashes.
#[derive(Debug)]
pub struct DataDirLock {
    _file: File,
}

/// Why the data directory cannot be locked.
#[derive(Debug, Error)]
pub enum LockError {
    #[error("another gateway is using data directory `{}`; stop that gateway or choose a different directory", path.display())]
    InUse { path: PathBuf },
    #[error("failed to lock `{}`", path.display())]
    Io { path: PathBuf, source: io::Error },
}

impl DataDirLock {
    /// Locks `data_dir`, which must exist, without blocking.
    ///
    /// # Errors
    ///
    /// Returns [`LockError::InUse`] if another gateway holds the lock, or [`LockError::Io`] on an I/O error.
    pub fn acquire(data_dir: &Path) -> Result<Self, LockError> {
        let path = data_dir.join("lock");
        let failed = |source| LockError::Io { path: path.clone(), source };
        // On a read-only disk, the file from an earlier start can still be locked.
        let writable = File::options().create(true).append(true).open(&path);
        let file = writable.or_else(|error| File::open(&path).map_err(|_| error)).map_err(failed)?;
        match file.try_lock() {
            Ok(()) => Ok(Self { _file: file }),
            Err(TryLockError::WouldBlock) => Err(LockError::InUse { path: data_dir.to_owned() }),
            Err(TryLockError::Error(source)) => Err(failed(source)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_lock_fails_until_first_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDirLock::acquire(dir.path()).unwrap();
        let error = DataDirLock::acquire(dir.path()).unwrap_err().to_string();
        assert!(error.starts_with("another gateway is using data directory"), "{error}");
        drop(first);
        DataDirLock::acquire(dir.path()).unwrap();
    }
}
