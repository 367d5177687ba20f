//! Serves local directories to callers over HTTP, WebDAV (RFC 4918) and the S3 API.
//!
//! The agent's config file defines each [`Folder`]. [`Folders::open`] returns a [`Handler`] that serves one
//! connection's requests. The gateway has already authenticated the caller.
//!
//! All file access is relative to an open directory handle (`cap-std`), so neither a path nor a symbolic link
//! can escape the folder. Uploads are written to a temporary file and renamed when complete, so readers never
//! see a partial file and a failed upload leaves the previous version in place.

use std::{
    collections::BTreeMap,
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use cap_std::{
    ambient_authority,
    fs::{Dir, DirEntry, Metadata},
};
use dav_server::{
    DavHandler, DavMethodSet,
    davpath::DavPath,
    fs::{DavMetaData, FsError, FsResult},
};
use http_body_util::combinators::UnsyncBoxBody;
use hyper::{Request, Response, body::Incoming};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::{sync::Semaphore, task::spawn_blocking, time::timeout};
use warren_protocols::s3::{BUCKET, PLACE};

mod copy_move;
mod dav_fs;
mod limits;
mod locks;
mod normalize;
mod properties;
mod protected;
mod s3;
mod temp_file;
#[cfg(test)]
mod tests;
mod webdav;

pub use limits::Bounds;
use limits::Meter;
use locks::{Change, LOCKS, Locks};
pub use protected::{OverlapError, ProtectedPath};
use temp_file::{Part, rights, settle};

/// The name prefix of temporary files. Names with this prefix are hidden from callers.
const PART: &str = ".warren-part-";
/// A temporary file that has not been written to for this long is considered abandoned.
const LEFT_AFTER: Duration = Duration::from_secs(86_400);
const READ_AT_ONCE: usize = 256 << 10;
/// Maximum number of threads that may be opening one folder. They all block if its disk hangs.
const OPENING_MAX: usize = 8;
/// Maximum number of concurrent copies in one folder. S3 clients typically run about ten.
const COPYING_MAX: usize = 32;

/// The settings of a folder in the agent's config file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Folder {
    /// The absolute path of the directory.
    pub path: PathBuf,
    /// Whether callers may modify the folder. Default: false.
    pub write: bool,
    pub bounds: Bounds,
    /// The agent's own files, which the folder must not overlap.
    pub protected: Vec<ProtectedPath>,
}

/// Opens folders, and holds the state that all connections to the same folder share. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Folders(Arc<Mutex<BTreeMap<String, Arc<Common>>>>);

/// A folder could not be opened.
#[derive(Debug, Error)]
pub enum OpenFolderError {
    #[error("timed out opening {}", .0.display())]
    Timeout(PathBuf),
    #[error("failed to open {}: {error}", path.display())]
    Io { path: PathBuf, error: io::Error },
}

impl Folders {
    /// Opens `folder` for one connection. `name` is its key in the agent's config file.
    ///
    /// # Errors
    ///
    /// Fails if the directory overlaps a protected path, or cannot be opened within `limit`.
    pub async fn open(
        &self,
        name: &str,
        folder: Folder,
        limit: Duration,
    ) -> Result<Handler, OpenFolderError> {
        self.run_blocking(name, folder, limit, Folder::handler).await
    }

    /// Checks that `folder` can be opened and listed.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::open`], or if the first directory entry cannot be read.
    pub async fn probe(&self, name: &str, folder: Folder, limit: Duration) -> Result<(), OpenFolderError> {
        let read_entry = |folder: &Folder, _| folder.open()?.entries()?.next().transpose().map(drop);
        self.run_blocking(name, folder, limit, read_entry).await
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        name: &str,
        folder: Folder,
        limit: Duration,
        operation: impl FnOnce(&Folder, Arc<Common>) -> io::Result<T> + Send + 'static,
    ) -> Result<T, OpenFolderError> {
        let path = folder.path.clone();
        let shared = self.0.lock().entry(name.to_owned()).or_default().clone();
        let task = async {
            let permit = shared.opening.clone().acquire_owned().await.map_err(io::Error::other)?;
            let blocking = spawn_blocking(move || {
                let result = operation(&folder, shared);
                drop(permit);
                result
            });
            blocking.await.map_err(io::Error::other)?
        };
        match timeout(limit, task).await {
            Ok(result) => result.map_err(|error| OpenFolderError::Io { path, error }),
            Err(_) => Err(OpenFolderError::Timeout(path)),
        }
    }
}

/// The state that all connections to one folder share.
#[derive(Debug)]
struct Common {
    /// Limits the threads that are opening the folder.
    opening: Arc<Semaphore>,
    /// Limits copies, which continue after their callers disconnect.
    copying: Arc<Semaphore>,
    /// Makes an S3 upload's precondition check and its rename atomic within this agent.
    naming: Mutex<()>,
    /// Serializes this agent's updates to the lock table.
    locking: tokio::sync::Mutex<()>,
}

impl Default for Common {
    fn default() -> Self {
        let [opening, copying] = [OPENING_MAX, COPYING_MAX].map(|count| Arc::new(Semaphore::new(count)));
        Self { opening, copying, naming: Mutex::default(), locking: tokio::sync::Mutex::default() }
    }
}

/// An open folder directory with its limits and locks, on which both WebDAV and S3 operate.
#[derive(Debug, Clone)]
struct Below {
    dir: Arc<Dir>,
    write: bool,
    bounds: Bounds,
    common: Arc<Common>,
    locks: Locks,
}

impl Folder {
    /// Opens the directory and creates a request handler for it.
    fn handler(&self, common: Arc<Common>) -> io::Result<Handler> {
        let dir = Arc::new(self.open()?);
        // S3 requests never hold locks, so the caller name is empty. WebDAV requests substitute their own.
        let locks = Locks::new(dir.clone(), common.clone(), "");
        let below = Below { dir, write: self.write, bounds: self.bounds, common, locks };
        let methods = if self.write { DavMethodSet::WEBDAV_RW } else { DavMethodSet::WEBDAV_RO };
        let handler = DavHandler::builder().filesystem(Box::new(below.clone())).methods(methods);
        let dav = handler.autoindex(true).read_buf_size(READ_AT_ONCE).build_handler();
        Ok(Handler { dav, below })
    }

    fn open(&self) -> io::Result<Dir> {
        // Links and mounts may have changed since the config file was read.
        self.check_overlap().map_err(io::Error::other)?;
        Dir::open_ambient_dir(&self.path, ambient_authority())
    }
}

/// Serves the requests of one connection to a folder. Cheap to clone.
#[derive(Clone)]
pub struct Handler {
    dav: DavHandler,
    below: Below,
}

type Answer = Response<UnsyncBoxBody<Bytes, io::Error>>;

impl Handler {
    /// Serves one WebDAV or S3 request. `name` is the folder's key in the agent's config file, which S3
    /// clients may use as the bucket name. Failures are reported in the response.
    pub async fn answer(&self, name: &str, request: Request<Incoming>) -> Answer {
        let bucket = request.headers().get(BUCKET).cloned();
        if let Some(bucket) = bucket.filter(|_| request.uri().path().starts_with(PLACE)) {
            return s3::answer(self, [bucket.as_bytes(), name.as_bytes()], request).await;
        }
        Box::pin(webdav::answer(self, request)).await
    }
}

impl fmt::Debug for Handler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handler").finish_non_exhaustive()
    }
}

impl Below {
    fn meter(&self) -> Meter {
        Meter::new(self.dir.clone(), self.bounds)
    }

    /// Runs `operation` on the blocking thread pool. Fails with `NotFound` if `path` is hidden.
    async fn work<T: Send + 'static>(
        &self,
        path: &DavPath,
        work: impl FnOnce(&Dir, &Path) -> io::Result<T> + Send + 'static,
    ) -> FsResult<T> {
        self.work_at(inside(path)?, work).await
    }

    /// Like [`Self::run_blocking`], for a path that has already been validated.
    async fn work_at<T: Send + 'static>(
        &self,
        path: PathBuf,
        work: impl FnOnce(&Dir, &Path) -> io::Result<T> + Send + 'static,
    ) -> FsResult<T> {
        let dir = self.dir.clone();
        let work = move || work(&dir, &normalize::on_disk(&dir, &path));
        spawn_blocking(work).await.map_err(|_| FsError::GeneralFailure)?.map_err(told)
    }

    /// Like [`Self::run_blocking`], but fails with `Forbidden` if the folder is read-only.
    async fn change<T: Send + 'static>(
        &self,
        path: &DavPath,
        work: impl FnOnce(&Dir, &Path) -> io::Result<T> + Send + 'static,
    ) -> FsResult<T> {
        if self.write { self.work(path, work).await } else { Err(FsError::Forbidden) }
    }
}

/// Converts a request path to a path relative to the folder. Fails with `NotFound` if a component is hidden.
fn inside(path: &DavPath) -> FsResult<PathBuf> {
    let path = path.as_rel_ospath();
    if path.iter().any(|name| is_hidden(name.as_encoded_bytes())) {
        return Err(FsError::NotFound);
    }
    Ok(if path.as_os_str().is_empty() { PathBuf::from(".") } else { path.to_owned() })
}

/// Returns whether `name` is reserved for temporary files. Ignores case, because some file systems do.
fn is_hidden(name: &[u8]) -> bool {
    name.get(..PART.len()).is_some_and(|begin| begin.eq_ignore_ascii_case(PART.as_bytes()))
}

/// Returns the metadata of a regular file or directory. Pipes and devices are reported as not found.
fn look(dir: &Dir, path: &Path) -> io::Result<Metadata> {
    let found = dir.metadata(path)?;
    if found.is_dir() || found.is_file() { Ok(found) } else { Err(io::ErrorKind::NotFound.into()) }
}

/// Removes a temporary file or directory that a killed agent or a client abandoned more than a day ago.
fn sweep(dir: &Dir, entry: &DirEntry) {
    // Never remove the lock table, which may be in use.
    if entry.file_name() == LOCKS {
        return;
    }
    let Ok(found) = entry.metadata() else { return };
    let written = found.modified().map(cap_std::time::SystemTime::into_std);
    if written.is_ok_and(|written| written.elapsed().is_ok_and(|age| age > LEFT_AFTER)) {
        let _ = if found.is_dir() { dir.remove_dir_all(entry.file_name()) } else { entry.remove_file() };
    }
}

fn told(error: io::Error) -> FsError {
    use io::ErrorKind as K;
    match error.kind() {
        K::NotFound | K::NotADirectory => FsError::NotFound,
        K::AlreadyExists | K::DirectoryNotEmpty => FsError::Exists,
        K::PermissionDenied | K::ReadOnlyFilesystem | K::IsADirectory => FsError::Forbidden,
        K::StorageFull | K::QuotaExceeded => FsError::InsufficientStorage,
        K::FileTooLarge => FsError::TooLarge,
        K::InvalidFilename => FsError::PathTooLong,
        _ => {
            tracing::debug!(%error, "folder operation failed");
            FsError::GeneralFailure
        }
    }
}

/// The file metadata that callers can see.
#[derive(Debug, Clone)]
struct Found {
    length: u64,
    modified: Option<SystemTime>,
    is_dir: bool,
}

impl Found {
    fn of(found: &Metadata) -> Self {
        let modified = found.modified().ok().map(cap_std::time::SystemTime::into_std);
        Self { length: found.len(), modified, is_dir: found.is_dir() }
    }
}

impl DavMetaData for Found {
    fn len(&self) -> u64 {
        self.length
    }

    fn modified(&self) -> FsResult<SystemTime> {
        self.modified.ok_or(FsError::NotImplemented)
    }

    fn is_dir(&self) -> bool {
        self.is_dir
    }

    /// Always includes a hyphen, because some S3 clients treat an ETag without one as an MD5 digest.
    fn etag(&self) -> Option<String> {
        let since = self.modified?.duration_since(SystemTime::UNIX_EPOCH).ok()?;
        Some(format!("{:x}-{:x}", self.length, since.as_micros()))
    }
}
