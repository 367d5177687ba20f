//! WebDAV `COPY` and `MOVE` (RFC 4918, sections 9.8 and 9.9) that either succeed or change nothing.
//!
//! dav-server checks the headers, preconditions and locks, but then deletes the destination before
//! it knows whether the operation can succeed. So it gets [`CopyMoveFs`] as its file system for
//! these requests. The first call that would change something performs the whole operation, and the
//! remaining calls do nothing.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use cap_std::fs::{Dir, Metadata, OpenOptions};
use dav_server::{
    davpath::DavPath,
    fs::{
        DavDirEntry, DavFile, DavFileSystem, DavMetaData, FsError, FsFuture, FsStream,
        OpenOptions as DavOptions, ReadDirMeta,
    },
};
use hyper::StatusCode;
use thiserror::Error;
use tokio::sync::OnceCell;

use super::{
    FileInfo, FolderFs, OverwriteError, TEMP_PREFIX, TempFile, WriteKind, WriteLimits,
    dead_properties, file_or_dir_metadata, is_reserved_temp_name, locks::LockError, modified_time,
    overwrite::check_writable, permissions_without_setuid, relative_path, sync_parent_dir,
    sync_parent_dirs, to_fs_error, unicode_names,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopyMoveKind {
    Move,
    Copy,
    /// `COPY` with `Depth: 0`, which copies a directory without its contents.
    ShallowCopy,
}

/// How a copy or a move treats its destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteMode {
    /// dav-server has asked for the existing destination to be deleted first.
    Replace,
    Create,
}

#[derive(Debug, Clone, Copy, Error)]
pub(crate) enum CopyMoveError {
    #[error("the destination must not be the source, contain it or be inside it")]
    Overlap,
    #[error(transparent)]
    Overwrite(OverwriteError),
    #[error(transparent)]
    Lock(LockError),
    #[error("failed to copy or move the source")]
    Disk(FsError),
}

/// The file system for one `COPY` or `MOVE` request.
#[derive(Debug, Clone)]
pub(crate) struct CopyMoveFs {
    folder: FolderFs,
    source: DavPath,
    operation: CopyMoveKind,
    result: Arc<OnceCell<Result<(), CopyMoveError>>>,
}

impl CopyMoveFs {
    pub(crate) fn new(folder: FolderFs, source: DavPath, operation: CopyMoveKind) -> Self {
        Self {
            folder,
            source,
            operation,
            result: Arc::default(),
        }
    }

    /// Returns why the operation failed, or `None` if it succeeded or was not attempted.
    pub(crate) fn error(&self) -> Option<CopyMoveError> {
        self.result.get()?.err()
    }

    fn copy_or_move_once<'a>(
        &'a self,
        destination: &'a DavPath,
        mode: WriteMode,
    ) -> FsFuture<'a, ()> {
        Box::pin(async move {
            let result = self
                .result
                .get_or_init(|| self.run(destination, mode))
                .await;
            // The response is built from `error`, so this value only stops the library.
            result.map_err(|_| FsError::Forbidden)
        })
    }

    async fn run(&self, destination: &DavPath, mode: WriteMode) -> Result<(), CopyMoveError> {
        let operation = self.operation;
        let destination = relative_path(destination).map_err(CopyMoveError::Disk)?;

        // A copy continues after its caller disconnects, so the number of copies is limited.
        let permit = match operation {
            CopyMoveKind::Move => None,
            CopyMoveKind::Copy | CopyMoveKind::ShallowCopy => {
                let permits = self.folder.shared.copy_permits.clone();
                permits.acquire_owned().await.ok()
            }
        };

        let folder = self.folder.clone();
        self.folder
            .run_blocking_write(&self.source, move |dir, from| {
                let _permit = permit;
                let to = unicode_names::match_unicode_form_on_disk(dir, &destination);
                Ok(copy_or_move(&folder, operation, from, &to, mode))
            })
            .await
            .map_err(CopyMoveError::Disk)?
    }
}

impl CopyMoveError {
    pub(crate) fn status(self) -> StatusCode {
        match self {
            Self::Overlap | Self::Overwrite(_) | Self::Disk(FsError::Forbidden) => {
                StatusCode::FORBIDDEN
            }
            Self::Lock(error) => error.status().unwrap_or(StatusCode::LOCKED),
            Self::Disk(FsError::NotFound) => StatusCode::NOT_FOUND,
            Self::Disk(FsError::Exists) => StatusCode::CONFLICT,
            Self::Disk(FsError::InsufficientStorage) => StatusCode::INSUFFICIENT_STORAGE,
            Self::Disk(FsError::TooLarge) => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Disk(FsError::PathTooLong) => StatusCode::URI_TOO_LONG,
            Self::Disk(_) => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

impl From<io::Error> for CopyMoveError {
    fn from(error: io::Error) -> Self {
        OverwriteError::from_io_error(&error)
            .map_or_else(|| Self::Disk(to_fs_error(error)), Self::Overwrite)
    }
}

impl DavFileSystem for CopyMoveFs {
    fn open<'a>(&'a self, _: &'a DavPath, _: DavOptions) -> FsFuture<'a, Box<dyn DavFile>> {
        Box::pin(std::future::ready(Err(FsError::NotImplemented)))
    }

    /// Returns an empty listing, so that dav-server does not copy the directory's contents a second
    /// time.
    fn read_dir<'a>(
        &'a self,
        _: &'a DavPath,
        _: ReadDirMeta,
    ) -> FsFuture<'a, FsStream<Box<dyn DavDirEntry>>> {
        Box::pin(async { Ok(Box::pin(tokio_stream::iter(Vec::new())) as FsStream<_>) })
    }

    fn metadata<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, Box<dyn DavMetaData>> {
        self.folder.metadata(path)
    }

    /// Returns the metadata of `path`, but reports a directory as a file. dav-server then deletes
    /// the destination with one call instead of recursively.
    fn symlink_metadata<'a>(&'a self, path: &'a DavPath) -> FsFuture<'a, Box<dyn DavMetaData>> {
        Box::pin(async move {
            let info = FileInfo::from_metadata(
                &self.folder.run_blocking(path, file_or_dir_metadata).await?,
            );
            Ok(Box::new(FileInfo {
                is_dir: false,
                ..info
            }) as Box<dyn DavMetaData>)
        })
    }

    fn remove_file<'a>(&'a self, destination: &'a DavPath) -> FsFuture<'a, ()> {
        self.copy_or_move_once(destination, WriteMode::Replace)
    }

    fn create_dir<'a>(&'a self, destination: &'a DavPath) -> FsFuture<'a, ()> {
        self.copy_or_move_once(destination, WriteMode::Create)
    }

    fn rename<'a>(&'a self, _: &'a DavPath, destination: &'a DavPath) -> FsFuture<'a, ()> {
        self.copy_or_move_once(destination, WriteMode::Create)
    }

    fn copy<'a>(&'a self, _: &'a DavPath, destination: &'a DavPath) -> FsFuture<'a, ()> {
        self.copy_or_move_once(destination, WriteMode::Create)
    }
}

/// Whether `path` is `ancestor` or is inside it, as written or after resolving symbolic links.
fn is_within(dir: &Dir, path: &Path, ancestor: &Path) -> bool {
    if path.starts_with(ancestor) {
        return true;
    }
    let Some(ancestor_id) = file_id(dir, ancestor) else {
        return false;
    };

    // The parent matters if `path` does not exist yet or is a link.
    for candidate in path.ancestors().take(2) {
        let Ok(resolved) = dir.canonicalize(dot_if_empty(candidate)) else {
            continue;
        };

        let mut ids = resolved
            .ancestors()
            .filter_map(|above| file_id(dir, dot_if_empty(above)));
        if ids.any(|id| id == ancestor_id) {
            return true;
        }
    }
    false
}

fn dot_if_empty(path: &Path) -> &Path {
    if path.as_os_str().is_empty() {
        Path::new(".")
    } else {
        path
    }
}

/// Returns an ID that is the same for all names of a file, even on a case-insensitive file system.
#[cfg(unix)]
fn file_id(dir: &Dir, path: &Path) -> Option<(u64, u64)> {
    use cap_std::fs::MetadataExt;
    dir.metadata(path)
        .ok()
        .map(|metadata| (metadata.dev(), metadata.ino()))
}

#[cfg(not(unix))]
fn file_id(dir: &Dir, path: &Path) -> Option<String> {
    dir.canonicalize(path)
        .ok()
        .map(|path| path.to_string_lossy().to_lowercase())
}

/// Copies or moves `from` to `to`, which are relative to the folder.
fn copy_or_move(
    folder: &FolderFs,
    operation: CopyMoveKind,
    from: &Path,
    to: &Path,
    mode: WriteMode,
) -> Result<(), CopyMoveError> {
    let dir = &folder.dir;
    if is_within(dir, from, to) || is_within(dir, to, from) {
        return Err(CopyMoveError::Overlap);
    }

    let existing = dir.symlink_metadata(to).ok();
    let is_file_copy = operation != CopyMoveKind::Move && dir.is_file(from);
    if is_file_copy && existing.is_some() && !dir.is_dir(to) {
        return copy_over_file(folder, from, to);
    }

    // A rename would replace a read-only file without asking.
    if existing.is_some_and(|existing| existing.is_file()) {
        check_writable(dir, to)?;
    }

    if operation == CopyMoveKind::Move {
        rename_with_rollback(dir, from, to, mode)?;
        sync_parent_dirs(dir, [to, from])?;
    } else {
        copy_atomically(dir, from, to, mode, operation, folder.limits)?;
    }
    Ok(())
}

/// Renames `from` to `to`. If that fails, an existing destination is kept.
fn rename_with_rollback(dir: &Dir, from: &Path, to: &Path, mode: WriteMode) -> io::Result<()> {
    if mode == WriteMode::Create || !(dir.is_dir(from) || dir.is_dir(to)) {
        return dir.rename(from, dir, to);
    }

    // The system replaces only files atomically, so the destination is moved aside first. Its
    // parent is held open, because the path to it may lead through a link inside the destination.
    let (Some(parent), Some(name)) = (to.parent(), to.file_name().map(Path::new)) else {
        return Err(io::ErrorKind::PermissionDenied.into());
    };

    let parent = dir.open_dir(dot_if_empty(parent))?;
    let scratch = create_scratch_dir(&parent, name)?;
    let old = scratch.join("old");

    let result = parent
        .rename(name, &parent, &old)
        .and_then(|()| dir.rename(from, &parent, name));
    if result.is_err()
        && parent.symlink_metadata(&old).is_ok()
        && let Err(error) = parent.rename(&old, &parent, name)
    {
        tracing::error!(%error, path = ?to, kept_in = ?old, "failed to restore the destination of a WebDAV request");
        return result;
    }

    remove_scratch_dir(&parent, &scratch);
    result
}

/// Copies a file onto an existing one, which keeps its attributes as it does with `cp`.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn copy_over_file(folder: &FolderFs, from: &Path, to: &Path) -> Result<(), CopyMoveError> {
    let dir = &folder.dir;
    let source = file_or_dir_metadata(dir, from)?;
    folder.limits.check_write(dir, source.len())?;

    let (mut file, temp_file) = TempFile::create_for_upload(dir.clone(), to)?;
    io::copy(&mut dir.open(from)?.into_std(), &mut file)?;
    dead_properties::copy(dir, from, &temp_file.temp_path);
    file.sync_all()?;
    if let Ok(modified) = source.modified() {
        modified_time::set_for_upload(dir, &temp_file.temp_path, modified.into_std());
    }

    // dav-server has checked the locks of `to`, but not those of a link's target.
    if temp_file.destination != to {
        folder
            .locks
            .check_write(&temp_file.destination, WriteKind::Content)
            .map_err(CopyMoveError::Lock)?;
    }

    Ok(temp_file.persist()?)
}

/// Builds the copy under a hidden name, then renames it to `to`.
fn copy_atomically(
    dir: &Dir,
    from: &Path,
    to: &Path,
    mode: WriteMode,
    operation: CopyMoveKind,
    limits: WriteLimits,
) -> io::Result<()> {
    if operation == CopyMoveKind::ShallowCopy && dir.is_dir(to) {
        // A shallow copy never deletes the contents of a directory.
        return if dir.is_dir(from) {
            Ok(())
        } else {
            Err(io::ErrorKind::IsADirectory.into())
        };
    }

    let scratch = create_scratch_dir(dir, to)?;
    let new = scratch.join("new");
    let result = copy_tree(dir, from, &new, operation, limits)
        .and_then(|()| rename_with_rollback(dir, &new, to, mode));
    remove_scratch_dir(dir, &scratch);
    result.and_then(|()| sync_parent_dir(dir, to))
}

/// Copies the files and directories that callers can list. Files keep their modification times.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn copy_tree(
    dir: &Dir,
    from: &Path,
    to: &Path,
    operation: CopyMoveKind,
    limits: WriteLimits,
) -> io::Result<()> {
    let mut pending = vec![(from.to_owned(), to.to_owned())];
    while let Some((from, to)) = pending.pop() {
        let metadata = file_or_dir_metadata(dir, &from)?;
        if metadata.is_file() {
            limits.check_write(dir, metadata.len())?;
            copy_to_new_file(dir, &from, &to, &metadata)?;
        } else {
            limits.check_write(dir, 0)?;
            create_dir_like(dir, &to, &metadata)?;
            dead_properties::copy(dir, &from, &to);
            if operation == CopyMoveKind::ShallowCopy {
                break;
            }

            for entry in dir.read_dir(&from)? {
                let entry = entry?;
                let name = entry.file_name();
                let kind = entry.metadata()?;
                if (kind.is_dir() || kind.is_file())
                    && !is_reserved_temp_name(name.as_encoded_bytes())
                {
                    pending.push((from.join(&name), to.join(&name)));
                }
            }
        }

        sync_parent_dir(dir, &to)?;
    }
    Ok(())
}

/// Creates a directory that is no more open to others than `source`, whose contents it will get.
#[cfg(unix)]
fn create_dir_like(dir: &Dir, path: &Path, source: &Metadata) -> io::Result<()> {
    use cap_std::fs::{DirBuilder, DirBuilderExt, PermissionsExt};

    // The owner must be able to fill it, even if the source is read-only.
    let mode = (source.permissions().mode() & 0o777) | 0o700;
    dir.create_dir_with(path, DirBuilder::new().mode(mode))
}

#[cfg(not(unix))]
fn create_dir_like(dir: &Dir, path: &Path, _source: &Metadata) -> io::Result<()> {
    dir.create_dir(path)
}

/// Copies the file at `from`, whose metadata is `source`, with its permissions, properties and
/// modification time.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn copy_to_new_file(dir: &Dir, from: &Path, to: &Path, source: &Metadata) -> io::Result<()> {
    let mut file = dir
        .open_with(to, OpenOptions::new().write(true).create_new(true))?
        .into_std();
    dir.set_permissions(to, permissions_without_setuid(source))?;

    io::copy(&mut dir.open(from)?.into_std(), &mut file)?;
    dead_properties::copy(dir, from, to);
    file.sync_all()?;

    if let Ok(modified) = source.modified() {
        modified_time::set_for_upload(dir, to, modified.into_std());
    }
    Ok(())
}

/// Creates a directory next to `sibling` that is hidden from callers.
fn create_scratch_dir(dir: &Dir, sibling: &Path) -> io::Result<PathBuf> {
    let path = sibling.with_file_name(format!("{TEMP_PREFIX}{:016x}", rand::random::<u64>()));
    dir.create_dir(&path).map(|()| path)
}

fn remove_scratch_dir(dir: &Dir, path: &Path) {
    // A directory listing removes leftovers after a day.
    if let Err(error) = dir.remove_dir_all(path) {
        tracing::debug!(%error, "failed to remove a temporary directory");
    }
}
