//! Atomic file replacement: write a temporary file, then rename it.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use cap_std::fs::{Dir, Metadata, OpenOptions, Permissions};
use tokio::runtime::Handle;

use super::{PART, properties};

/// A temporary file that is removed on drop, unless it has been renamed into place.
#[derive(Debug)]
pub(crate) struct Part {
    pub(crate) dir: Arc<Dir>,
    pub(crate) name: PathBuf,
    pub(crate) whole: PathBuf,
    is_whole: bool,
}

impl Part {
    /// Creates a temporary file next to `path`. It inherits the permissions and properties of an existing
    /// file.
    pub(crate) fn begin(dir: Arc<Dir>, path: &Path) -> io::Result<(std::fs::File, Self)> {
        let found = dir.metadata(path);
        if found.as_ref().is_ok_and(Metadata::is_dir) {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        let name = path.with_file_name(format!("{PART}{:016x}", rand::random::<u64>()));
        let file = dir.open_with(&name, OpenOptions::new().write(true).create_new(true))?;
        let part = Self { dir, name, whole: path.to_owned(), is_whole: false };
        if let Ok(found) = found {
            file.set_permissions(rights(&found))?;
            properties::copy(&part.dir, path, &part.name);
        }
        Ok((file.into_std(), part))
    }

    /// Renames the file into place, and syncs the directory.
    pub(crate) fn finish(self) -> io::Result<()> {
        let (dir, whole) = (self.dir.clone(), self.whole.clone());
        self.rename()?;
        settle(&dir, &whole)
    }

    pub(crate) fn rename(mut self) -> io::Result<()> {
        self.dir.rename(&self.name, &self.dir, &self.whole)?;
        self.is_whole = true;
        Ok(())
    }

    /// Moves the file into place, failing with `AlreadyExists` if the destination exists.
    pub(crate) fn rename_new(self) -> io::Result<()> {
        // Linking is atomic, even between agents: of two concurrent attempts, one fails.
        match self.dir.hard_link(&self.name, &self.dir, &self.whole) {
            Ok(()) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Err(error),
            // Fall back to renaming on file systems without hard links.
            Err(_) if self.dir.symlink_metadata(&self.whole).is_err() => self.rename(),
            Err(_) => Err(io::ErrorKind::AlreadyExists.into()),
        }
    }
}

/// Returns the permissions to copy to a caller's file. The setuid and setgid bits are dropped, so that the
/// file cannot run as the agent's user, which may be root.
pub(crate) fn rights(found: &Metadata) -> Permissions {
    #[cfg(unix)]
    {
        use cap_std::fs::PermissionsExt;
        Permissions::from_mode(found.permissions().mode() & 0o777)
    }
    #[cfg(not(unix))]
    found.permissions()
}

/// Syncs the parent directory of `path`, so that a rename survives a power failure.
pub(crate) fn settle(dir: &Dir, path: &Path) -> io::Result<()> {
    // Windows cannot open a directory as a file.
    if cfg!(windows) {
        return Ok(());
    }
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    match dir.open(parent).and_then(|parent| parent.sync_all()) {
        // Some file systems cannot sync directories, and some directories are writable but not readable.
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported | io::ErrorKind::PermissionDenied
            ) =>
        {
            Ok(())
        }
        settled => settled,
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        if self.is_whole {
            return;
        }
        let (dir, name) = (self.dir.clone(), std::mem::take(&mut self.name));
        let remove = move || drop(dir.remove_file(&name));
        // Do not block the runtime: uploads are most often abandoned when the disk hangs.
        match Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn_blocking(remove)),
            Err(_) => remove(),
        }
    }
}
