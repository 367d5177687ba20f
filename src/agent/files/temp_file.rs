//! Files that are being written. Each has another name until it is whole.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use cap_std::fs::{Dir, Metadata, OpenOptions, Permissions};
use tokio::runtime::Handle;

use super::{PART, properties};

/// A file that is not whole yet. Removed when its writer leaves.
#[derive(Debug)]
pub(crate) struct Part {
    pub(crate) dir: Arc<Dir>,
    pub(crate) name: PathBuf,
    pub(crate) whole: PathBuf,
    is_whole: bool,
}

impl Part {
    /// Begins to write what will be the file at `path`.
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

    /// Gives the file its name, for good.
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

    /// Gives the file its name if no file has it.
    pub(crate) fn rename_new(self) -> io::Result<()> {
        // Of two that do so at once, even at different agents, one fails.
        match self.dir.hard_link(&self.name, &self.dir, &self.whole) {
            Ok(()) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Err(error),
            // Some disks have no such links.
            Err(_) if self.dir.symlink_metadata(&self.whole).is_err() => self.rename(),
            Err(_) => Err(io::ErrorKind::AlreadyExists.into()),
        }
    }
}

/// The rights that a file passes on to one that a caller makes. That one must never run as the agent's user, who may be root.
pub(crate) fn rights(found: &Metadata) -> Permissions {
    #[cfg(unix)]
    {
        use cap_std::fs::PermissionsExt;
        Permissions::from_mode(found.permissions().mode() & 0o777)
    }
    #[cfg(not(unix))]
    found.permissions()
}

/// Writes a file's new name down to the disk. A power cut could else take it back.
pub(crate) fn settle(dir: &Dir, path: &Path) -> io::Result<()> {
    // Windows opens no folders as files.
    if cfg!(windows) {
        return Ok(());
    }
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    match dir.open(parent).and_then(|parent| parent.sync_all()) {
        // Some disks cannot do this, and some folders may be written and not read.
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
        // Writers give up just when a disk hangs.
        match Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn_blocking(remove)),
            Err(_) => remove(),
        }
    }
}
