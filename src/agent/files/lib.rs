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
    fmt,
    io::{self, SeekFrom},
    path::{Path, PathBuf},
    pin::Pin,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::{Buf, Bytes, BytesMut};
use cap_std::{
    ambient_authority,
    fs::{Dir, DirEntry, Metadata, OpenOptions},
};
use dav_server::{
    DavHandler, DavMethodSet,
    davpath::DavPath,
    fs::{
        DavDirEntry, DavFile, DavFileSystem, DavMetaData, DavProp, FsError, FsFuture, FsResult, FsStream,
        OpenOptions as DavOptions, ReadDirMeta,
    },
};
use http_body_util::combinators::UnsyncBoxBody;
use hyper::{Request, Response, StatusCode, body::Incoming};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::{
    fs::File,
    io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt},
    sync::Semaphore,
    task::spawn_blocking,
    time::timeout,
};
use warren_protocols::s3::{BUCKET, PLACE};

mod copy_move;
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

    fn opened(&self, file: std::fs::File, part: Option<Part>, size: Option<u64>) -> Box<dyn DavFile> {
        let (file, meter, locks) = (File::from_std(file), self.meter(), self.locks.clone());
        Box::new(Open { file, part, size, meter, locks })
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

impl DavFileSystem for Below {
    fn open<'a>(&'a self, path: &'a DavPath, options: DavOptions) -> FsFuture<'a, Box<dyn DavFile>> {
        Box::pin(async move {
            if !options.write {
                // Check the file type first: opening a pipe would block forever.
                let open = |dir: &Dir, path: &Path| look(dir, path).and_then(|_| dir.open(path));
                let file = self.work(path, open).await?;
                return Ok(self.opened(file.into_std(), None, None));
            }
            // `LOCK` on an unmapped URL creates an empty file (RFC 4918, section 7.3).
            if !options.truncate {
                let bounds = self.bounds;
                let make = move |dir: &Dir, path: &Path| {
                    bounds.admit(dir, 0)?;
                    dir.open_with(path, OpenOptions::new().write(true).create_new(true))
                };
                return Ok(self.opened(self.change(path, make).await?.into_std(), None, None));
            }
            let bounds = self.bounds;
            let (is_new, size, dir) = (options.create_new, options.size, self.dir.clone());
            let opened = self.change(path, move |_, path| {
                if is_new && dir.metadata(path).is_ok() {
                    return Err(io::ErrorKind::AlreadyExists.into());
                }
                bounds.admit(&dir, size.unwrap_or_default())?;
                Part::begin(dir, path)
            });
            let (file, part) = opened.await?;
            Ok(self.opened(file, Some(part), size))
        })
    }

    fn read_dir<'a>(
        &'a self,
        path: &'a DavPath,
        _: ReadDirMeta,
    ) -> FsFuture<'a, FsStream<Box<dyn DavDirEntry>>> {
        Box::pin(async move {
            let may_clean = self.write;
            let read = move |dir: &Dir, path: &Path| -> io::Result<Vec<Entry>> {
                let dir = dir.open_dir(path)?;
                let entries = dir.entries()?.filter_map(|entry| {
                    let entry = entry.ok()?;
                    if may_clean && entry.file_name().as_encoded_bytes().starts_with(PART.as_bytes()) {
                        sweep(&dir, &entry);
                    }
                    Entry::read(&entry)
                });
                let mut entries: Vec<_> = entries.collect();
                entries.sort_by(|one, other| one.name.cmp(&other.name));
                Ok(entries)
            };
            let entries = self.work(path, read).await?;
            let entries = entries.into_iter().map(|entry| Ok(Box::new(entry) as Box<dyn DavDirEntry>));
            Ok(Box::pin(tokio_stream::iter(entries)) as FsStream<_>)
        })
    }

    fn metadata<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, Box<dyn DavMetaData>> {
        Box::pin(async move {
            let found = self.work(path, look).await?;
            Ok(Box::new(Found::of(&found)) as Box<dyn DavMetaData>)
        })
    }

    /// Reports a symbolic link as a file, so that `DELETE` removes the link and not what it points to.
    fn symlink_metadata<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, Box<dyn DavMetaData>> {
        Box::pin(self.work(path, |dir, path| {
            let (found, is_dir) = (Found::of(&look(dir, path)?), dir.symlink_metadata(path)?.is_dir());
            Ok(Box::new(Found { is_dir, ..found }) as Box<dyn DavMetaData>)
        }))
    }

    fn create_dir<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, ()> {
        let bounds = self.bounds;
        Box::pin(self.change(path, move |dir, path| bounds.admit(dir, 0).and_then(|()| dir.create_dir(path))))
    }

    fn remove_dir<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, ()> {
        Box::pin(self.change(path, |dir, path| dir.remove_dir(path)))
    }

    fn remove_file<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, ()> {
        Box::pin(self.change(path, |dir, path| dir.remove_file(path)))
    }

    fn have_props<'a>(&'a self, _: &'a DavPath) -> Pin<Box<dyn Future<Output = bool> + Send + 'a>> {
        Box::pin(std::future::ready(true))
    }

    fn patch_props<'a>(
        &'a self,
        path: &'a DavPath,
        changes: Vec<(bool, DavProp)>,
    ) -> FsFuture<'a, Vec<(StatusCode, DavProp)>> {
        let bounds = self.bounds;
        Box::pin(self.change(path, move |dir, path| {
            bounds.admit(dir, 0)?;
            properties::change(dir, path, changes)
        }))
    }

    fn get_props<'a>(&'a self, path: &'a DavPath, with_content: bool) -> FsFuture<'a, Vec<DavProp>> {
        Box::pin(self.work(path, move |dir, path| properties::all(dir, path, with_content)))
    }

    fn get_prop<'a>(&'a self, path: &'a DavPath, wanted: DavProp) -> FsFuture<'a, Vec<u8>> {
        Box::pin(self.work(path, move |dir, path| properties::one(dir, path, &wanted)))
    }
}

/// A file that is being read, or an upload that is being written to a temporary file.
#[derive(Debug)]
struct Open {
    file: File,
    part: Option<Part>,
    /// The length that the client declared, in bytes.
    size: Option<u64>,
    meter: Meter,
    locks: Locks,
}

impl DavFile for Open {
    fn metadata(&mut self) -> FsFuture<'_, Box<dyn DavMetaData>> {
        Box::pin(async {
            let found = self.file.metadata().await.map_err(told)?;
            Ok(Box::new(Found::of(&Metadata::from_just_metadata(found))) as Box<dyn DavMetaData>)
        })
    }

    fn write_buf(&mut self, mut bytes: Box<dyn Buf + Send>) -> FsFuture<'_, ()> {
        let bytes = bytes.copy_to_bytes(bytes.remaining());
        self.write_bytes(bytes)
    }

    fn write_bytes(&mut self, bytes: Bytes) -> FsFuture<'_, ()> {
        Box::pin(async move {
            self.part.as_ref().ok_or(FsError::Forbidden)?;
            self.meter.take(bytes.len()).await.map_err(told)?;
            self.file.write_all(&bytes).await.map_err(told)
        })
    }

    fn read_bytes(&mut self, count: usize) -> FsFuture<'_, Bytes> {
        Box::pin(async move {
            let mut bytes = BytesMut::with_capacity(count);
            self.file.read_buf(&mut bytes).await.map_err(told)?;
            Ok(bytes.freeze())
        })
    }

    fn seek(&mut self, to: SeekFrom) -> FsFuture<'_, u64> {
        Box::pin(async move { self.file.seek(to).await.map_err(told) })
    }

    /// Completes an upload by syncing the temporary file and renaming it into place.
    fn flush(&mut self) -> FsFuture<'_, ()> {
        Box::pin(async {
            let Some(part) = self.part.take() else { return Ok(()) };
            if self.size.is_some_and(|size| size != self.meter.written) {
                return Err(FsError::GeneralFailure);
            }
            // Tokio reports an error from the last write only on flush.
            self.file.flush().await.map_err(told)?;
            self.file.sync_all().await.map_err(told)?;
            // Another client may have locked the path during the upload.
            if !self.locks.allow(part.whole.clone(), Change::Content).await {
                return Err(FsError::Forbidden);
            }
            let named = spawn_blocking(move || part.finish());
            named.await.map_err(|_| FsError::GeneralFailure)?.map_err(told)
        })
    }
}

#[derive(Debug)]
struct Entry {
    name: Vec<u8>,
    found: Found,
}

impl Entry {
    /// Returns `None` for entries that are hidden from callers.
    fn read(entry: &DirEntry) -> Option<Self> {
        let name = entry.file_name().into_encoded_bytes();
        let found = entry.metadata().ok().filter(|found| found.is_dir() || found.is_file());
        let found = found.filter(|_| !is_hidden(&name))?;
        Some(Self { name, found: Found::of(&found) })
    }
}

impl DavDirEntry for Entry {
    fn name(&self) -> Vec<u8> {
        self.name.clone()
    }

    fn metadata(&self) -> FsFuture<'_, Box<dyn DavMetaData>> {
        Box::pin(std::future::ready(Ok(Box::new(self.found.clone()) as Box<dyn DavMetaData>)))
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
