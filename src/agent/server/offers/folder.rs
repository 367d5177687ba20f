//! Folders that callers read and write by HTTP, WebDAV and S3.
//!
//! Everything happens below an opened directory: neither a name nor a link leads out of it. A file that is being written has
//! another name until it is whole, so that nobody reads half of it and a broken upload leaves the old one.

use std::{
    io::{self, SeekFrom},
    path::{Path, PathBuf},
    pin::Pin,
    sync::{Arc, Mutex},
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
use tokio::{
    fs::File,
    io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt},
    sync::Semaphore,
    task::spawn_blocking,
};
use warren_protocols::s3::{BUCKET, PLACE};

mod bounds;
mod locks;
mod part;
mod properties;
mod protected;
mod s3;
mod spelling;
#[cfg(test)]
mod tests;
mod transfer;
mod webdav;

pub(crate) use bounds::Bounds;
use bounds::Meter;
use locks::{Change, LOCKS, Locks};
use part::{Part, rights, settle};
pub(crate) use protected::ProtectedPath;

/// How names of files begin that are being written.
const PART: &str = ".warren-part-";
/// A file that nobody has written to for so long belongs to no upload any more.
const LEFT_AFTER: Duration = Duration::from_secs(86_400);
const READ_AT_ONCE: usize = 256 << 10;
/// Threads that open one folder. If its disk hangs, so do they.
const OPENING_MAX: usize = 8;
/// Copies within one folder at once. Programs ask for about ten.
const COPYING_MAX: usize = 32;

/// A folder, as the agent's file has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Folder {
    pub path: PathBuf,
    /// Callers may write, too. Default: no.
    pub write: bool,
    pub bounds: Bounds,
    /// The agent's own files, which the folder must not overlap.
    pub protected: Vec<ProtectedPath>,
}

/// What all connections to one folder share.
#[derive(Debug)]
pub(super) struct Common {
    /// For threads that open the folder.
    pub(super) opening: Arc<Semaphore>,
    /// For copies, which go on without their callers.
    copying: Arc<Semaphore>,
    /// Held from the look at a file until another one has its name.
    naming: Mutex<()>,
    /// Held while the table of locks is changed.
    locking: tokio::sync::Mutex<()>,
}

impl Default for Common {
    fn default() -> Self {
        let [opening, copying] = [OPENING_MAX, COPYING_MAX].map(|count| Arc::new(Semaphore::new(count)));
        Self { opening, copying, naming: Mutex::default(), locking: tokio::sync::Mutex::default() }
    }
}

#[derive(Debug, Clone)]
struct Below {
    dir: Arc<Dir>,
    write: bool,
    bounds: Bounds,
    common: Arc<Common>,
    locks: Locks,
}

impl Folder {
    /// Answers requests for the folder. Fails when it cannot be opened.
    pub(super) fn handler(&self, common: Arc<Common>) -> io::Result<Handler> {
        let dir = Arc::new(self.open()?);
        // Requests of S3 hold no locks.
        let locks = Locks::new(dir.clone(), common.clone(), "");
        let below = Below { dir, write: self.write, bounds: self.bounds, common, locks };
        let methods = if self.write { DavMethodSet::WEBDAV_RW } else { DavMethodSet::WEBDAV_RO };
        let handler = DavHandler::builder().filesystem(Box::new(below.clone())).methods(methods);
        let dav = handler.autoindex(true).read_buf_size(READ_AT_ONCE).build_handler();
        Ok(Handler { dav, below })
    }

    pub(super) fn open(&self) -> io::Result<Dir> {
        // Links and mounts may have changed since the config file was read.
        self.check_overlap().map_err(io::Error::other)?;
        Dir::open_ambient_dir(&self.path, ambient_authority())
    }
}

/// An open folder, for one connection. Cheap to clone.
#[derive(Clone)]
pub(super) struct Handler {
    dav: DavHandler,
    below: Below,
}

pub(super) type Answer = Response<UnsyncBoxBody<Bytes, io::Error>>;

impl Handler {
    /// `name` is the folder's in the agent's file.
    pub(super) async fn answer(&self, name: &str, request: Request<Incoming>) -> Answer {
        let bucket = request.headers().get(BUCKET).cloned();
        if let Some(bucket) = bucket.filter(|_| request.uri().path().starts_with(PLACE)) {
            return s3::answer(self, [bucket.as_bytes(), name.as_bytes()], request).await;
        }
        Box::pin(webdav::answer(self, request)).await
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

    /// Does something with the folder where waiting for a disk holds nobody up.
    async fn work<T: Send + 'static>(
        &self,
        path: &DavPath,
        work: impl FnOnce(&Dir, &Path) -> io::Result<T> + Send + 'static,
    ) -> FsResult<T> {
        self.work_at(inside(path)?, work).await
    }

    /// The same for a path that leads to nothing hidden.
    async fn work_at<T: Send + 'static>(
        &self,
        path: PathBuf,
        work: impl FnOnce(&Dir, &Path) -> io::Result<T> + Send + 'static,
    ) -> FsResult<T> {
        let dir = self.dir.clone();
        let work = move || work(&dir, &spelling::on_disk(&dir, &path));
        spawn_blocking(work).await.map_err(|_| FsError::GeneralFailure)?.map_err(told)
    }

    async fn change<T: Send + 'static>(
        &self,
        path: &DavPath,
        work: impl FnOnce(&Dir, &Path) -> io::Result<T> + Send + 'static,
    ) -> FsResult<T> {
        if self.write { self.work(path, work).await } else { Err(FsError::Forbidden) }
    }
}

/// The path below the folder. Files that are being written are hidden.
fn inside(path: &DavPath) -> FsResult<PathBuf> {
    let path = path.as_rel_ospath();
    if path.iter().any(|name| is_hidden(name.as_encoded_bytes())) {
        return Err(FsError::NotFound);
    }
    Ok(if path.as_os_str().is_empty() { PathBuf::from(".") } else { path.to_owned() })
}

/// Some disks take capital letters for small ones.
fn is_hidden(name: &[u8]) -> bool {
    name.get(..PART.len()).is_some_and(|begin| begin.eq_ignore_ascii_case(PART.as_bytes()))
}

/// Callers see files and folders only, and no pipes or devices.
fn look(dir: &Dir, path: &Path) -> io::Result<Metadata> {
    let found = dir.metadata(path)?;
    if found.is_dir() || found.is_file() { Ok(found) } else { Err(io::ErrorKind::NotFound.into()) }
}

/// Removes what an agent was writing when it was killed, or what a program has given up, a day later.
fn sweep(dir: &Dir, entry: &DirEntry) {
    // Somebody may take a lock at this moment.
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
                // A pipe would hold its reader for ever.
                let open = |dir: &Dir, path: &Path| look(dir, path).and_then(|_| dir.open(path));
                let file = self.work(path, open).await?;
                return Ok(self.opened(file.into_std(), None, None));
            }
            // A lock on a name that is free makes an empty file.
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

/// A file that is read, or written under another name.
#[derive(Debug)]
struct Open {
    file: File,
    part: Option<Part>,
    /// As its writer has announced it.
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

    /// The writer has sent all: the file gets its name.
    fn flush(&mut self) -> FsFuture<'_, ()> {
        Box::pin(async {
            let Some(part) = self.part.take() else { return Ok(()) };
            if self.size.is_some_and(|size| size != self.meter.written) {
                return Err(FsError::GeneralFailure);
            }
            // The outcome of the last write is known only after this.
            self.file.flush().await.map_err(told)?;
            self.file.sync_all().await.map_err(told)?;
            // Somebody may have taken a lock while the file came.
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
    /// `None` for what callers do not see.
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

    /// Always with a hyphen, since some programs take a tag without one for an MD5.
    fn etag(&self) -> Option<String> {
        let since = self.modified?.duration_since(SystemTime::UNIX_EPOCH).ok()?;
        Some(format!("{:x}-{:x}", self.length, since.as_micros()))
    }
}
