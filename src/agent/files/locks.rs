//! WebDAV write locks (RFC 4918, sections 6 and 7).
//!
//! ```text
//! LOCK ─▶ agent 1 ─▶ lock table in the folder ◀─ agent 2 ◀─ PUT
//! ```
//! Each request may be routed to a different agent, so locks are stored on the folder's disk rather than in
//! memory. They also survive the loss of an agent.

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

use super::{Common, normalize};

mod dav;
mod storage;
mod table;

pub(crate) use table::Change;
use table::{LOCKS_MAX, Table};

/// The directory that holds the lock table. Its prefix hides it from callers.
pub(crate) const LOCKS: &str = ".warren-part-locks";
/// Maximum size of a lock's `owner` element, in bytes.
const OWNER_MAX: usize = 1_024;

/// One request's view of a folder's locks. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Locks {
    dir: Arc<Dir>,
    common: Arc<Common>,
    request: Arc<Asking>,
}

#[derive(Debug, Default)]
struct Asking {
    caller: String,
    /// The lock tokens that the request submitted.
    tokens: OnceLock<Vec<String>>,
    /// Read once per request, because a listing looks up the locks of every file.
    table: OnceCell<Result<Table, LockError>>,
    refusal: OnceLock<LockError>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(crate) enum LockError {
    #[error("the path is locked by a WebDAV client; try again later")]
    Locked,
    #[error("lock token not found; the lock may have expired")]
    Unknown,
    #[error("the lock is held by another caller")]
    Foreign,
    #[error("the folder's lock table is full (maximum {LOCKS_MAX} locks)")]
    Full,
    #[error("the lock's owner field exceeds the limit of {OWNER_MAX} bytes")]
    Owner,
    #[error("timed out waiting for the folder's lock table; try again")]
    Late,
    #[error("failed to access the folder's lock table ({LOCKS}): {0}")]
    Disk(io::ErrorKind),
}

impl Locks {
    pub(crate) fn new(dir: Arc<Dir>, common: Arc<Common>, caller: &str) -> Self {
        Self { dir, common, request: Arc::new(Asking { caller: caller.to_owned(), ..Asking::default() }) }
    }

    /// Checks that no lock prevents this request from making `change` at `path`. Blocks on disk I/O.
    pub(crate) fn admit(&self, path: &Path, change: Change) -> Result<(), LockError> {
        let table = storage::read(&self.dir)?;
        if table.locks.is_empty() {
            return Ok(());
        }
        // If the path does not exist, the change creates its topmost missing component.
        let on_disk = normalize::on_disk(&self.dir, path);
        let is_missing = |path: &&Path| !path.as_os_str().is_empty() && !self.dir.exists(path);
        let new = on_disk.ancestors().take_while(is_missing).last();
        let (path, change) = new.map_or((path, change), |new| (new, Change::Name));
        let tokens = self.request.tokens.get().map_or(&[][..], Vec::as_slice);
        let is_allowed = table.allows(&place(path), change, &self.request.caller, tokens);
        is_allowed.then_some(()).ok_or(LockError::Locked)
    }

    /// The asynchronous form of [`Self::check_write`]. Records the error for [`Self::error`].
    pub(crate) async fn allow(&self, path: PathBuf, change: Change) -> bool {
        let locks = self.clone();
        self.note(storage::run(&self.dir, move |_| locks.admit(&path, change)).await).is_some()
    }

    /// Returns the first lock error of this request. dav-server does not pass the reason on.
    pub(crate) fn refusal(&self) -> Option<LockError> {
        self.request.refusal.get().copied()
    }

    fn note<T>(&self, done: Result<T, LockError>) -> Option<T> {
        done.map_err(|error| self.request.refusal.set(error)).ok()
    }

    async fn table(&self) -> Option<&Table> {
        let table =
            self.request.table.get_or_init(|| storage::run(&self.dir, |dir| storage::read(dir))).await;
        self.note(table.as_ref().map_err(|error| *error))
    }
}

/// Splits `path` into NFC-normalized components, so that both Unicode forms of a name share one lock.
fn place(path: &Path) -> Vec<String> {
    path.iter().map(|name| name.to_string_lossy().nfc().collect()).collect()
}

impl LockError {
    /// Returns the HTTP status, or `None` if it depends on the method.
    pub(crate) const fn status(self) -> Option<StatusCode> {
        Some(match self {
            Self::Unknown => return None,
            Self::Locked => StatusCode::LOCKED,
            Self::Foreign => StatusCode::FORBIDDEN,
            Self::Full => StatusCode::INSUFFICIENT_STORAGE,
            Self::Owner => StatusCode::PAYLOAD_TOO_LARGE,
            // Never respond with 412, which makes clients discard their changes.
            Self::Late | Self::Disk(_) => StatusCode::SERVICE_UNAVAILABLE,
        })
    }
}

impl From<io::Error> for LockError {
    fn from(error: io::Error) -> Self {
        Self::Disk(error.kind())
    }
}
