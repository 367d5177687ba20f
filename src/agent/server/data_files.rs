//! Reads the data directory on behalf of root, although the service's user controls its contents.

#![allow(clippy::disallowed_methods, reason = "blocking API")]

use std::{
    fs::{self, File, OpenOptions, ReadDir},
    io::{self, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
};

/// Maximum number of bytes that are read from a file.
const MAX_READ_BYTES: u64 = 2 << 20;

/// An agent's data directory. No link in it leads to a file that its owner could not read.
#[derive(Debug)]
pub struct DataFiles {
    dir: PathBuf,
    /// The user who must own each file. `None` unless this process runs as root.
    owner: Option<u32>,
}

impl DataFiles {
    /// # Errors
    ///
    /// Fails if `dir` is inaccessible, or is a link that leads to another user's directory.
    pub fn open(dir: &Path) -> io::Result<Self> {
        // With a trailing slash, even `symlink_metadata` would follow a link.
        let dir: PathBuf = dir.components().collect();
        let link_owner = owner_if_root(&fs::symlink_metadata(&dir)?);
        let owner = owner_if_root(&fs::metadata(&dir)?);
        if link_owner != owner && link_owner != Some(0) {
            return Err(io::Error::other(
                "the data directory is a link to another user's directory",
            ));
        }
        Ok(Self { dir, owner })
    }

    pub fn list(&self) -> io::Result<ReadDir> {
        fs::read_dir(&self.dir)
    }

    /// Returns the text of a file, or its last 2 MiB.
    ///
    /// # Errors
    ///
    /// Fails unless `name` is a regular file of the directory's owner.
    pub fn read(&self, name: &str) -> io::Result<String> {
        let mut file = open_without_following(&self.dir.join(name))?;
        let metadata = file.metadata()?;
        if !metadata.is_file() || owner_if_root(&metadata) != self.owner {
            return Err(io::Error::other(
                "not a regular file of the data directory's owner",
            ));
        }
        file.seek(SeekFrom::Start(
            metadata.len().saturating_sub(MAX_READ_BYTES),
        ))?;
        let mut bytes = Vec::new();
        file.take(MAX_READ_BYTES).read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

#[cfg(unix)]
fn owner_if_root(metadata: &fs::Metadata) -> Option<u32> {
    let is_root = rustix::process::geteuid().is_root();
    is_root.then(|| std::os::unix::fs::MetadataExt::uid(metadata))
}

#[cfg(not(unix))]
fn owner_if_root(_: &fs::Metadata) -> Option<u32> {
    None
}

/// Does not block on a FIFO either.
fn open_without_following(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    {
        use rustix::fs::OFlags;
        let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
        std::os::unix::fs::OpenOptionsExt::custom_flags(&mut options, flags);
    }
    options.read(true).open(path)
}
