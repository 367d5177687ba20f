//! A file lock that keeps two processes from using the same data directory.
//!
//! Kubernetes starts a replacement while the deleted pod is still draining. Exiting then would add
//! the restart backoff to the outage, so the replacement waits.

#![allow(clippy::disallowed_methods, reason = "runs before serving")]

use std::{
    fs::{File, OpenOptions, TryLockError},
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use parking_lot::Mutex;
use thiserror::Error;
use tokio::time::{Instant, sleep};
use warren_core::{message_formatting::display_duration, timeouts};
use warren_identity::permissions;

/// How long a process may need to exit after its drain has timed out.
const EXIT_ALLOWANCE: Duration = Duration::from_secs(30);
const LOCK_FILE: &str = "lock";

/// The lock that this process holds until it exits or hands over.
static HELD: Mutex<Option<File>> = Mutex::new(None);

/// An exclusive lock on a data directory. The operating system releases it even if the process
/// crashes.
#[derive(Debug)]
pub(super) struct DataDirLock(File);

/// Why the data directory cannot be locked.
#[derive(Debug, Error)]
pub(super) enum LockError {
    #[error(
        "data directory `{}` is in use by another process; stop that process or choose a different directory",
        path.display()
    )]
    InUse { path: PathBuf },
    #[error(
        "permission denied for data directory `{}`; run as its owner or change the owner (in Kubernetes, set \
         fsGroup and delete the pod, so that the kubelet applies it)",
        path.display()
    )]
    PermissionDenied { path: PathBuf },
    #[error("failed to lock data directory `{}`", path.display())]
    Io { path: PathBuf, source: io::Error },
}

impl LockError {
    fn from_io(data_dir: &Path, source: io::Error) -> Self {
        let path = data_dir.to_owned();
        match source.kind() {
            io::ErrorKind::PermissionDenied => Self::PermissionDenied { path },
            _ => Self::Io { path, source },
        }
    }
}

impl DataDirLock {
    /// Creates `data_dir` if necessary, and locks it. If another process has the lock, calls
    /// `report` with a description, and waits for as long as a process with this `drain_timeout`
    /// may need to stop.
    pub(super) async fn acquire(
        data_dir: &Path,
        drain_timeout: Duration,
        report: impl FnOnce(&str),
    ) -> Result<Self, LockError> {
        let file =
            open_lock_file(data_dir).map_err(|source| LockError::from_io(data_dir, source))?;

        let started = Instant::now();
        let timeout = drain_timeout + EXIT_ALLOWANCE;
        let mut report = Some(report);
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(Self(file)),
                Err(TryLockError::Error(source)) => {
                    return Err(LockError::from_io(data_dir, source));
                }
                Err(TryLockError::WouldBlock) if started.elapsed() >= timeout => {
                    return Err(LockError::InUse {
                        path: data_dir.to_owned(),
                    });
                }
                Err(TryLockError::WouldBlock) => {}
            }

            if let Some(report) = report.take() {
                let detail =
                    "the data directory is in use by another process, waiting for it to exit";
                tracing::warn!(path = %data_dir.display(), timeout = %display_duration(timeout), "{detail}");
                report(detail);
            }
            sleep(timeouts::LOCAL_POLL).await;
        }
    }

    /// Keeps the lock until this process exits, because other threads may use the directory until
    /// then.
    pub(super) fn hold_until_exit(self) {
        *HELD.lock() = Some(self.0);
    }
}

/// The lock belongs to the open file, so it passes to a successor without ever being free.
#[cfg(unix)]
impl DataDirLock {
    /// Returns the file of the lock that this process holds.
    pub(super) fn share() -> io::Result<File> {
        HELD.lock()
            .as_ref()
            .ok_or(io::ErrorKind::NotFound)?
            .try_clone()
    }

    /// Takes a predecessor's lock, which must be that of `data_dir`.
    pub(super) fn inherit(file: File, data_dir: &Path) -> anyhow::Result<Self> {
        use std::os::unix::fs::MetadataExt;

        let expected = data_dir.join(LOCK_FILE).metadata();
        let inherited = file.metadata()?;
        let is_same = expected.is_ok_and(|expected| {
            expected.dev() == inherited.dev() && expected.ino() == inherited.ino()
        });
        anyhow::ensure!(
            is_same,
            "`{}` is not the data directory of the running process; changing it needs a restart",
            data_dir.display()
        );

        Ok(Self(file))
    }

    pub(super) fn leave_to_successor() {
        *HELD.lock() = None;
    }
}

fn open_lock_file(data_dir: &Path) -> io::Result<File> {
    permissions::create_private_dir(data_dir)?;
    let path = data_dir.join(LOCK_FILE);
    let writable =
        permissions::with_private_mode(OpenOptions::new().create(true).append(true)).open(&path);
    // On a read-only disk, the file from an earlier start can still be locked.
    writable.or_else(|error| File::open(&path).map_err(|_| error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn second_process_waits_for_the_first() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDirLock::acquire(dir.path(), Duration::ZERO, |_| panic!("it is free"))
            .await
            .unwrap();
        let second = DataDirLock::acquire(dir.path(), Duration::ZERO, |_| {});
        assert!(
            tokio::time::timeout(timeouts::LOCAL_POLL * 2, second)
                .await
                .is_err()
        );
        DataDirLock::acquire(dir.path(), Duration::ZERO, |_| drop(first))
            .await
            .unwrap();
    }
}
