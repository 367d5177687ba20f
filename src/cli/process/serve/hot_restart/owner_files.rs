//! The files through which `upgrade` finds the running process, and learns the result.
//!
//! A socket in the data directory would break the tools that back it up. A file with a process ID
//! could be out of date, or from another PID namespace. So the system is asked who holds a POSIX
//! lock.

use std::{
    fs::{File, OpenOptions},
    io,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use rustix::{
    fs::{FlockOperation, OFlags, fcntl_lock},
    process::{Flock, FlockType, Pid, fcntl_getlk},
};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use warren_core::message_formatting::error_chain;
use warren_identity::{owner_only_file::write_private, permissions};
use warren_terminal::files::if_exists;

const RESULT_FILE: &str = "upgrade.json";

/// Marks this process as the one that carries out hot restarts, until it is dropped.
#[derive(Debug)]
pub(super) struct OwnerMark {
    _file: File,
}

/// The result of the latest attempt.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct UpgradeResult {
    /// When it started, in milliseconds since the Unix epoch.
    pub(super) started_ms: u64,
    pub(super) outcome: Result<Upgrade, String>,
}

/// A hot restart that has succeeded. This is the output of `upgrade`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Upgrade {
    pub(super) pid: u32,
    pub(super) version: String,
    pub(super) previous_pid: u32,
    pub(super) previous_version: String,
}

impl OwnerMark {
    /// Only logs a failure, because SIGUSR2 works without the mark.
    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    pub(super) fn acquire(data_dir: &Path, role: &str) -> Option<Self> {
        let path = mark_path(data_dir, role);
        let created = permissions::with_private_mode(OpenOptions::new().create(true).append(true))
            .open(&path)
            .map(drop);
        // On a read-only disk, the file from an earlier start can still be locked.
        let locked = File::open(&path)
            .or_else(|error| created.and(Err(error)))
            .and_then(|file| {
                fcntl_lock(&file, FlockOperation::NonBlockingLockShared)?;
                Ok(Self { _file: file })
            });
        locked.inspect_err(|error| tracing::warn!(path = %path.display(), %error, "failed to lock a file that `upgrade` needs")).ok()
    }

    /// Returns the process that has the mark, unless there is none or it is in a PID namespace that
    /// is not visible.
    pub(super) fn find_holder(data_dir: &Path, role: &str) -> io::Result<Option<Pid>> {
        let Some(file) = if_exists(open_untrusted(&mark_path(data_dir, role)))? else {
            return Ok(None);
        };
        let holder =
            fcntl_getlk(&file, &Flock::from(FlockType::WriteLock))?.and_then(|lock| lock.pid);
        // A lock that belongs to no single process is reported as -1, which `kill` takes to
        // mean all of them.
        Ok(holder.filter(|pid| pid.as_raw_pid() > 0))
    }
}

impl UpgradeResult {
    #[allow(clippy::disallowed_methods, reason = "runs off the runtime")]
    pub(super) async fn store(self, data_dir: &Path) {
        let path = data_dir.join(RESULT_FILE);
        let written = spawn_blocking(move || {
            write_private(&path, &serde_json::to_vec(&self)?).map_err(io::Error::other)
        })
        .await;

        if let Err(error) = written.map_err(io::Error::from).flatten() {
            tracing::warn!(
                error = error_chain(&error),
                "failed to store the result of the hot restart"
            );
        }
    }

    pub(super) fn load(data_dir: &Path) -> Option<Self> {
        serde_json::from_reader(io::BufReader::new(
            open_untrusted(&data_dir.join(RESULT_FILE)).ok()?,
        ))
        .ok()
    }
}

/// `role` is "agent" or "gateway".
fn mark_path(data_dir: &Path, role: &str) -> PathBuf {
    data_dir.join(format!("{role}.process"))
}

/// Opens a file that the service's user controls, which may be a link or a FIFO.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn open_untrusted(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .custom_flags((OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed())
        .open(path)
}
