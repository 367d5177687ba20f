//! WebDAV write locks (RFC 4918, sections 6 and 7).
//!
//! ```text
//! LOCK ─▶ agent 1 ─▶ lock table in the folder ◀─ agent 2 ◀─ PUT
//! ```
//! Each request may be routed to a different agent, so locks are stored on the folder's disk rather
//! than in memory. They also survive the loss of an agent.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use cap_std::fs::Dir;
use hyper::StatusCode;
use thiserror::Error;
use tokio::sync::OnceCell;
use unicode_normalization::UnicodeNormalization;

use super::{FolderShared, unicode_names};

mod dav;
mod storage;
mod table;

pub(crate) use storage::unix_seconds;
pub(crate) use table::WriteKind;
use table::{LockTable, MAX_LOCKS};

/// The directory that holds the lock table. Its prefix hides it from callers.
pub(crate) const LOCK_DIR: &str = ".warren-part-locks";
/// Maximum size of a lock's `owner` element, in bytes.
const MAX_OWNER_SIZE: usize = 1_024;

/// A handle through which one request reads and checks a folder's WebDAV locks. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct RequestLocks {
    dir: Arc<Dir>,
    shared: Arc<FolderShared>,
    request: Arc<RequestLockState>,
}

#[derive(Debug, Default)]
struct RequestLockState {
    caller: String,
    /// The lock tokens that the request submitted.
    tokens: OnceLock<Vec<String>>,
    /// The folder's lock table. It is read only once per request, because a listing looks up the
    /// locks of every file.
    table: OnceCell<Result<LockTable, LockError>>,
    error: OnceLock<LockError>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(crate) enum LockError {
    #[error("the path is locked by a WebDAV client; try again later")]
    Locked,
    #[error("lock token not found; the lock may have expired")]
    TokenNotFound,
    #[error("the lock is held by another caller")]
    HeldByOtherCaller,
    #[error("the folder's lock table is full (maximum {MAX_LOCKS} locks)")]
    TableFull,
    #[error("the lock's owner field exceeds the limit of {MAX_OWNER_SIZE} bytes")]
    OwnerTooLarge,
    #[error("timed out waiting for the folder's lock table; try again")]
    Timeout,
    #[error("failed to access the folder's lock table ({LOCK_DIR}): {0}")]
    Io(io::ErrorKind),
}

impl RequestLocks {
    /// Creates the locks of a request that holds none of its own.
    pub(crate) fn without_caller(dir: Arc<Dir>, shared: Arc<FolderShared>) -> Self {
        Self {
            dir,
            shared,
            request: Arc::default(),
        }
    }

    pub(crate) fn new(dir: Arc<Dir>, shared: Arc<FolderShared>, caller: &str) -> Self {
        let request = RequestLockState {
            caller: caller.to_owned(),
            ..RequestLockState::default()
        };
        Self {
            dir,
            shared,
            request: Arc::new(request),
        }
    }

    /// Checks that no lock prevents this request from making `change` at `path`. Blocks on disk
    /// I/O.
    pub(crate) fn check_write(&self, path: &Path, change: WriteKind) -> Result<(), LockError> {
        let table = storage::read_table(&self.dir)?;
        if table.locks.is_empty() {
            return Ok(());
        }

        // If the path does not exist, the change creates its topmost missing component.
        let on_disk = unicode_names::match_unicode_form_on_disk(&self.dir, path);
        let created = on_disk
            .ancestors()
            .take_while(|path| !path.as_os_str().is_empty() && !self.dir.exists(path))
            .last();
        let (path, change) = match created {
            Some(created) => (created, WriteKind::Entry),
            None => (path, change),
        };

        let tokens = self.request.tokens.get().map_or(&[][..], Vec::as_slice);
        let is_allowed = table.allows_write(
            &normalized_components(path),
            change,
            &self.request.caller,
            tokens,
        );
        if !is_allowed {
            return Err(LockError::Locked);
        }
        Ok(())
    }

    /// The asynchronous form of [`Self::check_write`]. Records the error for [`Self::error`].
    pub(crate) async fn is_write_allowed(&self, path: PathBuf, change: WriteKind) -> bool {
        let locks = self.clone();
        self.record_error(
            storage::run_blocking(&self.dir, move |_| locks.check_write(&path, change)).await,
        )
        .is_some()
    }

    /// Returns the first lock error of this request. dav-server does not pass the reason on.
    pub(crate) fn error(&self) -> Option<LockError> {
        self.request.error.get().copied()
    }

    fn record_error<T>(&self, result: Result<T, LockError>) -> Option<T> {
        result.map_err(|error| self.request.error.set(error)).ok()
    }

    async fn load_table_once(&self) -> Option<&LockTable> {
        let table = self
            .request
            .table
            .get_or_init(|| storage::run_blocking(&self.dir, |dir| storage::read_table(dir)))
            .await;
        self.record_error(table.as_ref().map_err(|error| *error))
    }
}

/// Splits `path` into NFC-normalized components, so that both Unicode forms of a name share one
/// lock.
fn normalized_components(path: &Path) -> Vec<String> {
    path.iter()
        .map(|name| name.to_string_lossy().nfc().collect())
        .collect()
}

impl LockError {
    /// Returns the HTTP status for this error, or `None` if the status depends on the request
    /// method.
    pub(crate) const fn status(self) -> Option<StatusCode> {
        Some(match self {
            Self::TokenNotFound => return None,
            Self::Locked => StatusCode::LOCKED,
            Self::HeldByOtherCaller => StatusCode::FORBIDDEN,
            Self::TableFull => StatusCode::INSUFFICIENT_STORAGE,
            Self::OwnerTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            // Never respond with 412, which makes clients discard their changes.
            Self::Timeout | Self::Io(_) => StatusCode::SERVICE_UNAVAILABLE,
        })
    }
}

impl From<io::Error> for LockError {
    fn from(error: io::Error) -> Self {
        Self::Io(error.kind())
    }
}
