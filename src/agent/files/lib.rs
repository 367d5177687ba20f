//! Serves local directories to callers over HTTP, WebDAV (RFC 4918) and the S3 API.
//!
//! The agent's config file defines each [`FolderConfig`]. [`FolderAccess::open`] returns a
//! [`FolderHandler`] that serves one connection's requests. The gateway has already authenticated
//! the caller.
//!
//! All file access is relative to an open directory handle (`cap-std`), so neither a path nor a
//! symbolic link can escape the folder. Uploads are written to a temporary file and renamed when
//! complete, so readers never see a partial file and a failed upload leaves the previous version in
//! place.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

use std::{
    collections::{BTreeMap, HashMap},
    ffi::OsString,
    fmt, io,
    path::{Path, PathBuf},
    sync::{Arc, LazyLock, OnceLock},
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use cap_std::{
    ambient_authority,
    fs::{Dir, Metadata},
};
use dav_server::{
    DavHandler, DavMethodSet,
    davpath::DavPath,
    fs::{DavProp, FsError, FsResult},
};
use http_body_util::combinators::UnsyncBoxBody;
use hyper::{Request, Response, body::Incoming};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::{
    sync::{OwnedMutexGuard, Semaphore},
    task::spawn_blocking,
    time::timeout,
};
use warren_core::{group::state::FolderIdentity, id::Name};
use warren_protocols::{
    http::{ERROR_HEADER, error_header_value},
    rejection::MAX_MESSAGE_LEN,
    s3::{BUCKET_HEADER, PATH_PREFIX},
};

mod abandoned_uploads;
mod copy_move;
mod dav_fs;
mod dead_properties;
mod doctype;
mod file_info;
mod identity;
mod locks;
mod modified_time;
mod overwrite;
mod protected_path_check;
mod s3;
mod temp_file;
#[cfg(test)]
mod tests;
mod unicode_names;
mod upload_checksum;
mod webdav;
mod write_limits;

use abandoned_uploads::{CLOCK, remove_temp_if_abandoned};
use file_info::FileInfo;
use identity::RecordFile;
pub use identity::{FolderRecord, MARKER_FILE, forget_folder};
use locks::{RequestLocks, WriteKind};
use overwrite::{OverwriteError, permissions_without_setuid};
pub use protected_path_check::{OverlapError, ProtectedPath};
use temp_file::{TempFile, sync_parent_dir, sync_parent_dirs};
use upload_checksum::ChecksumVerifier;
use write_limits::UploadMeter;
pub use write_limits::WriteLimits;

/// The name prefix of temporary files. Names with this prefix are hidden from callers.
const TEMP_PREFIX: &str = ".warren-part-";
/// The extended attribute that holds an S3 object's metadata.
const S3_METADATA_ATTRIBUTE: &str = "user.warren.s3";
/// The last second of the year 9999. An HTTP date cannot be later.
const MAX_UNIX_TIME_S: u64 = 253_402_300_799;
const READ_BUFFER_SIZE: usize = 256 << 10;
/// Maximum number of threads that may be opening one folder. They all block if its disk hangs.
const MAX_CONCURRENT_OPENS: usize = 8;
/// Maximum number of concurrent copies in one folder. S3 clients typically run about ten.
const MAX_CONCURRENT_COPIES: usize = 32;

/// The settings of a folder in the agent's config file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FolderConfig {
    /// The absolute path of the directory.
    pub path: PathBuf,
    /// Whether callers may modify the folder. Default: false.
    pub writable: bool,
    pub limits: WriteLimits,
    /// The agent's own files, which the folder must not overlap.
    pub protected: Vec<ProtectedPath>,
}

/// Opens folders, and holds the state that all connections to the same folder share. Cheap to
/// clone.
#[derive(Debug, Clone)]
pub struct FolderRegistry {
    shared: Arc<Mutex<BTreeMap<Name, Arc<FolderShared>>>>,
    data_dir: Arc<Path>,
    may_repair: bool,
}

/// One folder of a [`FolderRegistry`], with its current settings.
#[derive(Debug, Clone, Copy)]
pub struct FolderAccess<'a> {
    pub registry: &'a FolderRegistry,
    /// The folder's key in the agent's config file.
    pub name: &'a Name,
    pub config: &'a FolderConfig,
    /// The timeout of each step.
    pub limit: Duration,
}

/// A folder that is open for one connection.
#[derive(Debug)]
pub struct OpenFolder {
    pub handler: FolderHandler,
    /// The verified identity. `None` if the agent has no record of the folder, and so must not
    /// serve it yet.
    pub identity: Option<FolderIdentity>,
}

/// A folder could not be opened.
#[derive(Debug, Error)]
pub enum OpenFolderError {
    #[error("timed out opening {}", .0.display())]
    Timeout(PathBuf),
    #[error("failed to open {}: {error}", path.display())]
    Io { path: PathBuf, error: io::Error },
    #[error(
        "{} is not the directory that this agent served before; mount the share or, if it was replaced on purpose, \
         run `warren agent accept-folder {folder}` on the agent's host",
        path.display()
    )]
    Replaced { path: PathBuf, folder: Name },
    #[error(
        "{} is not on its share, because {} is in /etc/fstab but is not mounted; mount it, or remove the entry",
        path.display(),
        mount_point.display()
    )]
    NotMounted { path: PathBuf, mount_point: PathBuf },
    #[error("failed to access the folder's record {}: {error}", path.display())]
    Record { path: PathBuf, error: io::Error },
}

impl FolderRegistry {
    /// Creates a registry that keeps each folder's [`FolderRecord`] in `data_dir`.
    pub fn new(data_dir: &Path) -> Self {
        Self {
            shared: Arc::default(),
            data_dir: data_dir.into(),
            may_repair: true,
        }
    }

    /// Like [`Self::new`], for a process other than the agent. Opening or probing a folder then
    /// writes nothing.
    pub fn for_diagnosis(data_dir: &Path) -> Self {
        Self {
            may_repair: false,
            ..Self::new(data_dir)
        }
    }
}

impl FolderAccess<'_> {
    /// Opens the folder for one connection.
    ///
    /// # Errors
    ///
    /// Fails if the directory overlaps a protected path, is not the recorded one, or cannot be
    /// opened in time.
    pub async fn open(&self) -> Result<OpenFolder, OpenFolderError> {
        let records = self.record_file();
        let shared = self.shared();

        self.run_blocking(move |folder| {
            let handler = folder
                .create_handler(shared)
                .map_err(|error| folder.open_error(error))?;
            let identity = records.verify(&handler.fs.dir, folder)?;
            Ok(OpenFolder { handler, identity })
        })
        .await
    }

    /// Checks that the folder can be opened and listed.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::open`], or if the directory cannot be read.
    pub async fn probe(&self) -> Result<(), OpenFolderError> {
        self.is_blank().await.map(drop)
    }

    /// Returns whether the directory has neither a marker nor any file, like a bare mount point.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::probe`].
    pub async fn is_blank(&self) -> Result<bool, OpenFolderError> {
        let dir = self.open().await?.handler.fs.dir;
        self.run_blocking(move |folder| {
            identity::is_blank(&dir).map_err(|error| folder.open_error(error))
        })
        .await
    }

    /// Describes the directory that is at the folder's path. If `should_mark` is set, first tries
    /// to give it a marker.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::open`].
    pub async fn identify(&self, should_mark: bool) -> Result<FolderRecord, OpenFolderError> {
        let dir = self.open().await?.handler.fs.dir;

        self.run_blocking(move |folder| {
            if should_mark {
                identity::create_new_marker(&dir, folder);
            }
            FolderRecord::observe(&dir, &folder.path).map_err(|error| folder.open_error(error))
        })
        .await
    }

    /// Waits until no other task is deciding on the folder's record.
    ///
    /// # Errors
    ///
    /// Fails on a timeout.
    pub async fn lock_record(&self) -> Result<OwnedMutexGuard<()>, OpenFolderError> {
        let guard = self.shared().record_guard.clone();
        timeout(self.limit, guard.lock_owned())
            .await
            .map_err(|_| OpenFolderError::Timeout(self.config.path.clone()))
    }

    /// Reads the folder's record, if it has one.
    pub async fn load_record(&self) -> Result<Option<FolderRecord>, OpenFolderError> {
        let records = self.record_file();
        self.run_blocking(move |folder| records.load(folder)).await
    }

    /// Makes `record` the one that the directory must match from now on.
    pub async fn store_record(&self, record: FolderRecord) -> Result<(), OpenFolderError> {
        let records = self.record_file();
        self.run_blocking(move |_| records.store(&record)).await
    }

    fn shared(&self) -> Arc<FolderShared> {
        self.registry
            .shared
            .lock()
            .entry(self.name.clone())
            .or_default()
            .clone()
    }

    fn record_file(&self) -> RecordFile {
        RecordFile {
            data_dir: self.registry.data_dir.to_path_buf(),
            folder: self.name.clone(),
            may_repair: self.registry.may_repair,
        }
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&FolderConfig) -> Result<T, OpenFolderError> + Send + 'static,
    ) -> Result<T, OpenFolderError> {
        let permits = self.shared().open_permits.clone();
        let config = self.config.clone();
        let task = async {
            let permit = permits.acquire_owned().await.map_err(io::Error::other)?;
            let blocking = spawn_blocking(move || {
                let result = operation(&config);
                drop(permit);
                result
            });
            blocking.await.map_err(io::Error::other)
        };
        match timeout(self.limit, task).await {
            Ok(result) => result.map_err(|error| self.config.open_error(error))?,
            Err(_) => Err(OpenFolderError::Timeout(self.config.path.clone())),
        }
    }
}

/// The state that all connections to one folder share.
#[derive(Debug)]
struct FolderShared {
    /// Limits the threads that are opening the folder.
    open_permits: Arc<Semaphore>,
    /// Limits copies, which continue after their callers disconnect.
    copy_permits: Arc<Semaphore>,
    /// Makes an S3 upload's precondition check and its rename atomic within this agent.
    rename_lock: Mutex<()>,
    /// Serializes this agent's updates to the lock table.
    lock_table_guard: tokio::sync::Mutex<()>,
    /// See [`FolderAccess::lock_record`].
    record_guard: Arc<tokio::sync::Mutex<()>>,
    name_cache: s3::NameCache,
}

impl Default for FolderShared {
    fn default() -> Self {
        Self {
            open_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_OPENS)),
            copy_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_COPIES)),
            rename_lock: Mutex::default(),
            lock_table_guard: tokio::sync::Mutex::default(),
            record_guard: Arc::default(),
            name_cache: s3::NameCache::default(),
        }
    }
}

/// The file system of a shared folder, with its write limits and locks. Used by both WebDAV and S3.
#[derive(Debug, Clone)]
struct FolderFs {
    dir: Arc<Dir>,
    writable: bool,
    limits: WriteLimits,
    shared: Arc<FolderShared>,
    locks: RequestLocks,
    put: PutContext,
    /// The directory listing that has been read in advance for a `PROPFIND`.
    listing: Option<Arc<Mutex<PropfindListing>>>,
}

/// What a WebDAV `PUT` needs in addition to what dav-server passes to and from the file system.
#[derive(Debug, Clone, Default)]
struct PutContext {
    /// The modification time that the client asks for.
    mtime: Option<SystemTime>,
    checksums: ChecksumVerifier,
    /// Why the upload was refused. dav-server passes on only a status.
    error: Arc<OnceLock<UploadError>>,
    /// The file that the upload has stored.
    stored: Arc<OnceLock<FileInfo>>,
}

#[derive(Debug, Error)]
enum UploadError {
    #[error(transparent)]
    Overwrite(OverwriteError),
    #[error("the upload does not match its {0} header")]
    ChecksumMismatch(&'static str),
}

#[derive(Debug, Default)]
struct PropfindListing {
    entries: Vec<ListedEntry>,
    /// The dead properties of the batch of entries that is being sent, by name.
    properties: HashMap<OsString, Vec<DavProp>>,
}

#[derive(Debug)]
struct ListedEntry {
    name: OsString,
    info: FileInfo,
}

impl FolderConfig {
    /// Opens the directory and creates a request handler for it.
    fn create_handler(&self, shared: Arc<FolderShared>) -> io::Result<FolderHandler> {
        // The clock is trusted only some time after its first reading.
        LazyLock::force(&CLOCK);

        let dir = Arc::new(self.open_dir()?);
        // S3 requests never hold locks. WebDAV requests substitute their own.
        let locks = RequestLocks::without_caller(dir.clone(), shared.clone());
        let fs = FolderFs {
            dir,
            writable: self.writable,
            limits: self.limits,
            shared,
            locks,
            put: PutContext::default(),
            listing: None,
        };

        let methods = if self.writable {
            DavMethodSet::WEBDAV_RW
        } else {
            DavMethodSet::WEBDAV_RO
        };
        let dav = DavHandler::builder()
            .filesystem(Box::new(fs.clone()))
            .methods(methods)
            .autoindex(true)
            .read_buf_size(READ_BUFFER_SIZE)
            .build_handler();

        Ok(FolderHandler { dav, fs })
    }

    fn open_error(&self, error: io::Error) -> OpenFolderError {
        OpenFolderError::Io {
            path: self.path.clone(),
            error,
        }
    }

    fn open_dir(&self) -> io::Result<Dir> {
        // Links and mounts may have changed since the config file was read.
        self.check_overlap().map_err(io::Error::other)?;
        Dir::open_ambient_dir(&self.path, ambient_authority())
    }
}

/// Serves the requests of one connection to a folder. Cheap to clone.
#[derive(Clone)]
pub struct FolderHandler {
    dav: DavHandler,
    fs: FolderFs,
}

type FolderResponse = Response<UnsyncBoxBody<Bytes, io::Error>>;

impl FolderHandler {
    /// Serves one WebDAV or S3 request. `name` is the folder's key in the agent's config file,
    /// which S3 clients may use as the bucket name. Failures are reported in the response.
    pub async fn handle(&self, name: &str, request: Request<Incoming>) -> FolderResponse {
        if request.uri().path().starts_with(PATH_PREFIX)
            && let Some(bucket) = request.headers().get(BUCKET_HEADER).cloned()
        {
            let bucket_names = s3::BucketNames {
                resource: bucket.as_bytes(),
                folder: name.as_bytes(),
            };
            return s3::handle_request(self, bucket_names, request).await;
        }

        Box::pin(webdav::handle_request(self, request)).await
    }
}

impl fmt::Debug for FolderHandler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FolderHandler").finish_non_exhaustive()
    }
}

impl FolderFs {
    fn upload_meter(&self) -> UploadMeter {
        UploadMeter::new(self.dir.clone(), self.limits)
    }

    /// Runs `operation` on the blocking thread pool. Fails with `NotFound` if `path` is hidden.
    async fn run_blocking<T: Send + 'static>(
        &self,
        path: &DavPath,
        operation: impl FnOnce(&Dir, &Path) -> io::Result<T> + Send + 'static,
    ) -> FsResult<T> {
        self.run_blocking_at(relative_path(path)?, operation).await
    }

    /// Like [`Self::run_blocking`], for a path that has already been validated.
    async fn run_blocking_at<T: Send + 'static>(
        &self,
        path: PathBuf,
        operation: impl FnOnce(&Dir, &Path) -> io::Result<T> + Send + 'static,
    ) -> FsResult<T> {
        let dir = self.dir.clone();

        spawn_blocking(move || {
            let on_disk = unicode_names::match_unicode_form_on_disk(&dir, &path);
            operation(&dir, &on_disk)
        })
        .await
        .map_err(|_| FsError::GeneralFailure)?
        .map_err(to_fs_error)
    }

    /// Like [`Self::run_blocking`], but fails with `Forbidden` if the folder is read-only.
    async fn run_blocking_write<T: Send + 'static>(
        &self,
        path: &DavPath,
        operation: impl FnOnce(&Dir, &Path) -> io::Result<T> + Send + 'static,
    ) -> FsResult<T> {
        if self.writable {
            self.run_blocking(path, operation).await
        } else {
            Err(FsError::Forbidden)
        }
    }
}

/// Makes the gateway add the resource and the session ID to the errors in the body, whatever the
/// status.
fn mark_as_error(response: &mut FolderResponse, message: &str) {
    // The message can quote a long key.
    let message = &message[..message.floor_char_boundary(MAX_MESSAGE_LEN)];
    response
        .headers_mut()
        .insert(ERROR_HEADER, error_header_value(message));
}

/// Converts a request path to a path relative to the folder. Fails with `NotFound` if a component
/// is hidden.
fn relative_path(path: &DavPath) -> FsResult<PathBuf> {
    let path = path.as_rel_ospath();
    if path
        .iter()
        .any(|name| is_reserved_temp_name(name.as_encoded_bytes()))
    {
        return Err(FsError::NotFound);
    }
    Ok(if path.as_os_str().is_empty() {
        PathBuf::from(".")
    } else {
        path.to_owned()
    })
}

/// Returns whether `name` is reserved for temporary files. Ignores case, because some file systems
/// do.
fn is_reserved_temp_name(name: &[u8]) -> bool {
    name.get(..TEMP_PREFIX.len())
        .is_some_and(|prefix| prefix.eq_ignore_ascii_case(TEMP_PREFIX.as_bytes()))
}

/// Returns the metadata of a regular file or directory. Pipes and devices are reported as not
/// found.
fn file_or_dir_metadata(dir: &Dir, path: &Path) -> io::Result<Metadata> {
    // Following links within the folder takes three system calls instead of one.
    let mut metadata = dir.symlink_metadata(path)?;
    if metadata.is_symlink() {
        metadata = dir.metadata(path)?;
    }
    if metadata.is_dir() || metadata.is_file() {
        Ok(metadata)
    } else {
        Err(io::ErrorKind::NotFound.into())
    }
}

fn ignore_not_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn to_fs_error(error: io::Error) -> FsError {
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
