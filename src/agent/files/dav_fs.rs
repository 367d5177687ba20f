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
        DavDirEntry, DavFile, DavFileSystem, DavMetaData, DavProp, FsError, FsFuture, FsStream,
        OpenOptions as DavOptions, ReadDirMeta,
    },
};
use hyper::StatusCode;
use tokio::{
    fs::File,
    io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt},
    task::spawn_blocking,
};

use super::{Below, Change, Found, Locks, Meter, PART, Part, is_hidden, look, properties, sweep, told};

impl Below {
    fn opened(&self, file: std::fs::File, part: Option<Part>, size: Option<u64>) -> Box<dyn DavFile> {
        let (file, meter, locks) = (File::from_std(file), self.meter(), self.locks.clone());
        Box::new(Open { file, part, size, meter, locks })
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
