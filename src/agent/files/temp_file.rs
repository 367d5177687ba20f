//! Atomic file replacement: write a temporary file, then rename it.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use cap_std::fs::{Dir, Metadata, OpenOptions};
use tokio::runtime::Handle;

use super::{TEMP_PREFIX, dead_properties, ignore_not_found, overwrite};
use crate::overwrite::parent_or_dot;

/// A temporary file that is removed on drop, unless it has been renamed into place.
#[derive(Debug)]
pub(crate) struct TempFile {
    pub(crate) dir: Arc<Dir>,
    pub(crate) temp_path: PathBuf,
    pub(crate) destination: PathBuf,
    /// The metadata of the file that this one replaces, and a handle to this one.
    replaced: Option<(Metadata, std::fs::File)>,
    is_renamed: bool,
}

impl TempFile {
    /// Creates a temporary file next to `path`, for the agent's own data.
    pub(crate) fn create(dir: Arc<Dir>, path: &Path) -> io::Result<(std::fs::File, Self)> {
        let temp_path = path.with_file_name(format!("{TEMP_PREFIX}{:016x}", rand::random::<u64>()));
        let file = dir.open_with(&temp_path, OpenOptions::new().write(true).create_new(true))?;
        Ok((
            file.into_std(),
            Self {
                dir,
                temp_path,
                destination: path.to_owned(),
                replaced: None,
                is_renamed: false,
            },
        ))
    }

    /// Creates a temporary file for a caller's write to `path`, following the rules in
    /// [`overwrite`]. If `path` is a symbolic link, the destination is its target.
    pub(crate) fn create_for_upload(
        dir: Arc<Dir>,
        path: &Path,
    ) -> io::Result<(std::fs::File, Self)> {
        let Some((path, existing)) = overwrite::find_writable_file(&dir, path)? else {
            return Self::create(dir, path);
        };
        let (file, mut temp_file) = Self::create(dir, &path)?;
        // On Linux, the properties are copied with the other extended attributes.
        if !cfg!(target_os = "linux") {
            dead_properties::copy(&temp_file.dir, &path, &temp_file.temp_path);
        }
        overwrite::keep_attributes(&temp_file.dir, &path, &existing, &file)?;
        if cfg!(unix) {
            temp_file.replaced = Some((existing, file.try_clone()?));
        }
        Ok((file, temp_file))
    }

    /// Renames the file into place, and syncs the directory.
    pub(crate) fn persist(self) -> io::Result<()> {
        let dir = self.dir.clone();
        let destination = self.destination.clone();
        self.rename()?;
        sync_parent_dir(&dir, &destination)
    }

    pub(crate) fn rename(mut self) -> io::Result<()> {
        if let Some((replaced, file)) = self.replaced.take() {
            overwrite::keep_owner(&replaced, &file);
        }
        self.dir
            .rename(&self.temp_path, &self.dir, &self.destination)?;
        self.is_renamed = true;
        Ok(())
    }

    /// Moves the file into place, failing with `AlreadyExists` if the destination exists.
    pub(crate) fn rename_if_absent(mut self) -> io::Result<()> {
        // Linking is atomic, even between agents: of two concurrent attempts, one fails.
        match self
            .dir
            .hard_link(&self.temp_path, &self.dir, &self.destination)
        {
            Ok(()) => {
                // Removing a link changes the file's ETag, so it cannot be left to the background.
                self.is_renamed = self.dir.remove_file(&self.temp_path).is_ok();
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Err(error),
            // Fall back to renaming on file systems without hard links.
            Err(_) if self.dir.symlink_metadata(&self.destination).is_err() => self.rename(),
            Err(_) => Err(io::ErrorKind::AlreadyExists.into()),
        }
    }
}

/// Syncs the parent directory of `path`, so that a rename survives a power failure.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
pub(crate) fn sync_parent_dir(dir: &Dir, path: &Path) -> io::Result<()> {
    // Windows cannot open a directory as a file.
    if cfg!(windows) {
        return Ok(());
    }
    dir.open(parent_or_dot(path))
        .and_then(|parent| parent.sync_all())
        .or_else(|error| match error.kind() {
            // Some file systems cannot sync directories, and some directories are writable but not
            // readable.
            io::ErrorKind::InvalidInput
            | io::ErrorKind::Unsupported
            | io::ErrorKind::PermissionDenied => Ok(()),
            _ => Err(error),
        })
}

/// Like [`sync_parent_dir`], for entries that may have been removed. Syncs each directory once.
pub(crate) fn sync_parent_dirs(
    dir: &Dir,
    paths: impl IntoIterator<Item: AsRef<Path>>,
) -> io::Result<()> {
    let mut synced = BTreeSet::new();
    for path in paths {
        for entry in path.as_ref().ancestors() {
            let parent = parent_or_dot(entry);
            if !synced.insert(parent.to_owned()) {
                break;
            }

            // This request or a concurrent one may have removed the parent with its last entry.
            if !dir.is_dir(parent) {
                continue;
            }
            if ignore_not_found(sync_parent_dir(dir, entry))?.is_some() {
                break;
            }
        }
    }
    Ok(())
}

impl Drop for TempFile {
    fn drop(&mut self) {
        if self.is_renamed {
            return;
        }

        let dir = self.dir.clone();
        let name = std::mem::take(&mut self.temp_path);
        // Closing a file can block too.
        let replaced = self.replaced.take();
        let remove = move || {
            drop(replaced);
            drop(dir.remove_file(&name));
        };

        // Do not block the runtime: uploads are most often abandoned when the disk hangs.
        match Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn_blocking(remove)),
            Err(_) => remove(),
        }
    }
}
