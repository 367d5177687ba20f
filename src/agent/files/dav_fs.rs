//! Implements dav-server's file system interface for a folder.

use std::{
    io::{self, SeekFrom},
    path::Path,
    pin::Pin,
};

use bytes::{Buf, Bytes, BytesMut};
use cap_std::fs::{Dir, DirEntry, Metadata, OpenOptions};
use dav_server::{
    davpath::DavPath,
    fs::{
        DavDirEntry, DavFile, DavFileSystem, DavMetaData, DavProp, FsError, FsFuture, FsResult,
        FsStream, OpenOptions as DavOptions, ReadDirMeta,
    },
};
use futures_util::{StreamExt, stream};
use hyper::StatusCode;
use tokio::{
    fs::File,
    io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt},
    task::spawn_blocking,
};

use super::{
    FileInfo, FolderFs, ListedEntry, OverwriteError, PutContext, RequestLocks, TEMP_PREFIX,
    TempFile, UploadError, UploadMeter, WriteKind, dead_properties, file_or_dir_metadata,
    ignore_not_found, is_reserved_temp_name, modified_time, remove_temp_if_abandoned,
    sync_parent_dir, to_fs_error,
};

/// The number of entries in a listing whose properties are read, and that are sent, at a time.
pub(crate) const LISTING_BATCH_SIZE: usize = 128;

impl FolderFs {
    async fn open_for_download(&self, path: &DavPath) -> FsResult<OpenFile> {
        // Check the file type first: opening a pipe would block forever.
        let file = self
            .run_blocking(path, |dir, path| {
                file_or_dir_metadata(dir, path).and_then(|_| dir.open(path))
            })
            .await?;
        Ok(OpenFile::without_upload(file))
    }

    async fn create_empty_file(&self, path: &DavPath) -> FsResult<OpenFile> {
        let limits = self.limits;
        let file = self
            .run_blocking_write(path, move |dir, path| {
                limits.check_write(dir, 0)?;
                dir.open_with(path, OpenOptions::new().write(true).create_new(true))
            })
            .await?;
        Ok(OpenFile::without_upload(file))
    }

    async fn open_for_upload(&self, path: &DavPath, options: DavOptions) -> FsResult<OpenFile> {
        let limits = self.limits;
        let is_new = options.create_new;
        let size = options.size;
        let dir = self.dir.clone();
        let upload_error = self.put.error.clone();
        let created = self.run_blocking_write(path, move |_, path| {
            if is_new && dir.metadata(path).is_ok() {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            limits.check_write(&dir, size.unwrap_or_default())?;
            TempFile::create_for_upload(dir, path).inspect_err(|error| {
                if let Some(error) = OverwriteError::from_io_error(error) {
                    let _ = upload_error.set(UploadError::Overwrite(error));
                }
            })
        });
        let (file, temp_file) = created.await?;

        let upload = PendingUpload {
            temp_file,
            size,
            put: self.put.clone(),
            meter: self.upload_meter(),
            locks: self.locks.clone(),
        };
        Ok(OpenFile {
            file: File::from_std(file),
            upload: Some(upload),
        })
    }

    /// Lists a directory, sorted by name. Fails if any entry is unreadable, because sync clients
    /// delete their copy of whatever a listing omits.
    pub(crate) async fn list_dir(&self, path: &DavPath) -> FsResult<Vec<ListedEntry>> {
        let should_clean = self.writable;
        self.run_blocking(path, move |dir, path| read_entries(dir, path, should_clean))
            .await
    }

    /// Reads the dead properties of `batch`, which are entries of the directory `path`. dav-server
    /// requests each property of each entry separately, which would take a blocking task each time.
    async fn prefetch_properties(&self, path: &DavPath, batch: &[ListedEntry]) {
        let Some(listing) = &self.listing else {
            return;
        };
        let names: Vec<_> = batch.iter().map(|entry| entry.name.clone()).collect();
        let read = self.run_blocking(path, |dir, path| {
            let dir = dir.open_dir(path)?;
            let properties = names.into_iter().map(|name| {
                // A file that cannot be opened is listed without them.
                let properties = dead_properties::get_all(&dir, name.as_ref());
                (name, properties.unwrap_or_default())
            });
            Ok(properties.collect())
        });
        let properties = read.await.unwrap_or_default();
        listing.lock().properties = properties;
    }

    async fn load_properties(&self, path: &DavPath) -> FsResult<Vec<DavProp>> {
        let prefetched = self.listing.as_ref().and_then(|listing| {
            let name = path.as_rel_ospath().file_name()?;
            listing.lock().properties.get(name).cloned()
        });
        match prefetched {
            Some(properties) => Ok(properties),
            None => self.run_blocking(path, dead_properties::get_all).await,
        }
    }
}

/// Lists a directory by name. With `should_clean`, also removes abandoned temporary files.
fn read_entries(dir: &Dir, path: &Path, should_clean: bool) -> io::Result<Vec<ListedEntry>> {
    let dir = dir.open_dir(path)?;
    let mut entries = Vec::new();
    for entry in dir.entries()? {
        let entry = entry?;
        if should_clean
            && entry
                .file_name()
                .as_encoded_bytes()
                .starts_with(TEMP_PREFIX.as_bytes())
        {
            remove_temp_if_abandoned(&dir, &entry);
        }
        entries.extend(ListedEntry::from_dir_entry(&entry)?);
    }

    entries.sort_by(|left, right| left.name.cmp(&right.name));
    Ok(entries)
}

impl DavFileSystem for FolderFs {
    fn open<'a>(
        &'a self,
        path: &'a DavPath,
        options: DavOptions,
    ) -> FsFuture<'a, Box<dyn DavFile>> {
        Box::pin(async move {
            let file = if !options.write {
                self.open_for_download(path).await?
            } else if options.truncate {
                self.open_for_upload(path, options).await?
            } else {
                // `LOCK` on an unmapped URL creates an empty file (RFC 4918, section 7.3).
                self.create_empty_file(path).await?
            };
            Ok(Box::new(file) as Box<dyn DavFile>)
        })
    }

    fn read_dir<'a>(
        &'a self,
        path: &'a DavPath,
        _: ReadDirMeta,
    ) -> FsFuture<'a, FsStream<Box<dyn DavDirEntry>>> {
        Box::pin(async move {
            let prefetched = self
                .listing
                .as_ref()
                .map(|listing| std::mem::take(&mut listing.lock().entries));
            let entries = match prefetched {
                Some(entries) => entries,
                None => self.list_dir(path).await?,
            };

            let fs = self.clone();
            let path = path.clone();
            let batches = stream::iter(entries)
                .chunks(LISTING_BATCH_SIZE)
                .then(move |batch| {
                    let fs = fs.clone();
                    let path = path.clone();
                    async move {
                        fs.prefetch_properties(&path, &batch).await;
                        stream::iter(batch)
                    }
                });

            let entries = batches
                .flatten()
                .map(|entry| Ok(Box::new(entry) as Box<dyn DavDirEntry>));
            Ok(Box::pin(entries) as FsStream<_>)
        })
    }

    fn metadata<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, Box<dyn DavMetaData>> {
        Box::pin(async move {
            // dav-server takes the ETag of an upload from here. Another one may have replaced the file
            // already, and its ETag would let this client overwrite content that it has not seen.
            if let Some(stored) = self.put.stored.get() {
                return Ok(Box::new(stored.clone()) as Box<dyn DavMetaData>);
            }

            let info = self.run_blocking(path, file_or_dir_metadata).await?;
            Ok(Box::new(FileInfo::from_metadata(&info)) as Box<dyn DavMetaData>)
        })
    }

    /// Reports a symbolic link as a file, so that `DELETE` removes the link and not what it points
    /// to.
    fn symlink_metadata<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, Box<dyn DavMetaData>> {
        Box::pin(self.run_blocking(path, |dir, path| {
            let entry = dir.symlink_metadata(path)?;
            let is_dir = entry.is_dir();
            let is_link = entry.is_symlink();
            // A broken link can be deleted too.
            let target = file_or_dir_metadata(dir, path);
            let info = FileInfo::from_metadata(&if is_link {
                target.unwrap_or(entry)
            } else {
                target?
            });
            Ok(Box::new(FileInfo { is_dir, ..info }) as Box<dyn DavMetaData>)
        }))
    }

    fn create_dir<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, ()> {
        let limits = self.limits;
        Box::pin(self.run_blocking_write(path, move |dir, path| {
            limits.check_write(dir, 0)?;
            dir.create_dir(path)?;
            sync_parent_dir(dir, path)
        }))
    }

    fn remove_dir<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, ()> {
        Box::pin(self.run_blocking_write(path, remove_dir_with_hidden_entries))
    }

    fn remove_file<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, ()> {
        Box::pin(self.run_blocking_write(path, |dir, path| dir.remove_file(path)))
    }

    fn have_props<'a>(&'a self, _: &'a DavPath) -> Pin<Box<dyn Future<Output = bool> + Send + 'a>> {
        Box::pin(std::future::ready(true))
    }

    fn patch_props<'a>(
        &'a self,
        path: &'a DavPath,
        changes: Vec<(bool, DavProp)>,
    ) -> FsFuture<'a, Vec<(StatusCode, DavProp)>> {
        let limits = self.limits;
        Box::pin(self.run_blocking_write(path, move |dir, path| {
            limits.check_write(dir, 0)?;
            modified_time::patch_properties(dir, path, changes)
        }))
    }

    fn get_props<'a>(
        &'a self,
        path: &'a DavPath,
        with_content: bool,
    ) -> FsFuture<'a, Vec<DavProp>> {
        Box::pin(async move {
            let mut properties = self.load_properties(path).await?;
            if !with_content {
                for property in &mut properties {
                    property.xml = None;
                }
            }
            Ok(properties)
        })
    }

    fn get_prop<'a>(&'a self, path: &'a DavPath, property: DavProp) -> FsFuture<'a, Vec<u8>> {
        Box::pin(async move {
            let properties = self.load_properties(path).await?;
            let found = properties
                .into_iter()
                .find(|other| other.name == property.name && other.namespace == property.namespace);
            found.and_then(|found| found.xml).ok_or(FsError::NotFound)
        })
    }
}

/// Removes a directory that callers see as empty. dav-server has deleted only the entries that they
/// can list.
fn remove_dir_with_hidden_entries(dir: &Dir, path: &Path) -> io::Result<()> {
    match dir.remove_dir(path) {
        // The root holds the lock table.
        Err(error)
            if error.kind() == io::ErrorKind::DirectoryNotEmpty && path != Path::new(".") => {}
        result => return result,
    }

    let inner = dir.open_dir(path)?;
    let mut hidden = Vec::new();
    for entry in inner.entries()? {
        let entry = entry?;
        if ListedEntry::from_dir_entry(&entry)?.is_some() {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        hidden.push(entry.file_name());
    }

    for name in hidden {
        let removed = inner.symlink_metadata(&name).and_then(|entry| {
            if entry.is_dir() {
                inner.remove_dir_all(&name)
            } else {
                inner.remove_file(&name)
            }
        });
        ignore_not_found(removed)?;
    }

    // Windows cannot remove an open directory.
    drop(inner);
    dir.remove_dir(path)
}

/// A file that is being read, or an upload that is being written to a temporary file.
#[derive(Debug)]
struct OpenFile {
    file: File,
    /// `None` if the file cannot be written, or once the upload has been flushed.
    upload: Option<PendingUpload>,
}

impl OpenFile {
    async fn info(&self) -> FsResult<FileInfo> {
        let info = self.file.metadata().await.map_err(to_fs_error)?;
        Ok(FileInfo::from_metadata(&Metadata::from_just_metadata(info)))
    }

    fn without_upload(file: cap_std::fs::File) -> Self {
        Self {
            file: File::from_std(file.into_std()),
            upload: None,
        }
    }
}

/// An upload that has not replaced its destination yet.
#[derive(Debug)]
struct PendingUpload {
    temp_file: TempFile,
    /// The length of the upload as declared by the client, in bytes.
    size: Option<u64>,
    put: PutContext,
    meter: UploadMeter,
    locks: RequestLocks,
}

impl DavFile for OpenFile {
    fn metadata(&mut self) -> FsFuture<'_, Box<dyn DavMetaData>> {
        Box::pin(async { Ok(Box::new(self.info().await?) as Box<dyn DavMetaData>) })
    }

    fn write_buf(&mut self, mut bytes: Box<dyn Buf + Send>) -> FsFuture<'_, ()> {
        let bytes = bytes.copy_to_bytes(bytes.remaining());
        self.write_bytes(bytes)
    }

    fn write_bytes(&mut self, bytes: Bytes) -> FsFuture<'_, ()> {
        Box::pin(async move {
            let upload = self.upload.as_mut().ok_or(FsError::Forbidden)?;
            upload
                .meter
                .add_bytes(bytes.len())
                .await
                .map_err(to_fs_error)?;
            upload.put.checksums.update(&bytes);
            self.file.write_all(&bytes).await.map_err(to_fs_error)
        })
    }

    fn read_bytes(&mut self, count: usize) -> FsFuture<'_, Bytes> {
        Box::pin(async move {
            let mut bytes = BytesMut::with_capacity(count);
            // The file was truncated during the download. dav-server would send zeros for the rest.
            if self.file.read_buf(&mut bytes).await.map_err(to_fs_error)? == 0 {
                return Err(to_fs_error(io::ErrorKind::UnexpectedEof.into()));
            }
            Ok(bytes.freeze())
        })
    }

    fn seek(&mut self, to: SeekFrom) -> FsFuture<'_, u64> {
        Box::pin(async move { self.file.seek(to).await.map_err(to_fs_error) })
    }

    /// Completes an upload by syncing the temporary file and renaming it into place.
    fn flush(&mut self) -> FsFuture<'_, ()> {
        Box::pin(async {
            let Some(mut upload) = self.upload.take() else {
                return Ok(());
            };

            // An upload that was cut short must not replace the file.
            if upload.size.is_some_and(|size| size != upload.meter.written) {
                return Err(FsError::GeneralFailure);
            }
            if let Err(error) = upload.put.checksums.finish() {
                let _ = upload.put.error.set(error);
                return Err(FsError::Forbidden);
            }

            // Tokio reports an error from the last write only on flush.
            self.file.flush().await.map_err(to_fs_error)?;
            self.file.sync_all().await.map_err(to_fs_error)?;

            // Another client may have locked the path during the upload.
            if !upload
                .locks
                .is_write_allowed(upload.temp_file.destination.clone(), WriteKind::Content)
                .await
            {
                return Err(FsError::Forbidden);
            }

            let temp_file = upload.temp_file;
            let mtime = upload.put.mtime;
            let renamed = spawn_blocking(move || {
                if let Some(mtime) = mtime {
                    modified_time::set_for_upload(&temp_file.dir, &temp_file.temp_path, mtime);
                }
                temp_file.persist()
            });
            renamed
                .await
                .map_err(|_| FsError::GeneralFailure)?
                .map_err(to_fs_error)?;

            // The upload has succeeded, even if its metadata cannot be read.
            if let Ok(info) = self.info().await {
                let _ = upload.put.stored.set(info);
            }
            Ok(())
        })
    }
}

impl ListedEntry {
    /// Converts a directory entry for a listing. Returns `None` if it is hidden or has just been
    /// removed.
    fn from_dir_entry(entry: &DirEntry) -> io::Result<Option<Self>> {
        let name = entry.file_name();
        if is_reserved_temp_name(name.as_encoded_bytes()) {
            return Ok(None);
        }
        let info = ignore_not_found(entry.metadata())?;
        let info = info.filter(|info| info.is_dir() || info.is_file());
        Ok(info.map(|info| Self {
            name,
            info: FileInfo::from_metadata(&info),
        }))
    }
}

impl DavDirEntry for ListedEntry {
    fn name(&self) -> Vec<u8> {
        self.name.as_encoded_bytes().to_vec()
    }

    fn metadata(&self) -> FsFuture<'_, Box<dyn DavMetaData>> {
        Box::pin(std::future::ready(Ok(
            Box::new(self.info.clone()) as Box<dyn DavMetaData>
        )))
    }
}
