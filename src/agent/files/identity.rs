//! Tells a folder's directory from whatever else can appear at its path, such as an empty mount
//! point.
//!
//! A directory is identified by the random ID in its marker file or, if it has none, by its
//! [`location`]. The agent records that identity in its data directory, and compares it with the
//! open directory handle that then serves the request. An unmount between the check and the use
//! therefore cannot redirect a request.
//!
//! An unmounted share leaves an empty directory, which a sync client would mirror, so every request
//! is checked.

#![allow(clippy::disallowed_methods, reason = "blocking API")]

use std::{
    fs,
    io::{self, Read, Write},
    path::{Path, PathBuf},
    sync::Arc,
};

use aws_lc_rs::digest::{SHA256, digest};
use cap_std::fs::Dir;
use serde::{Deserialize, Serialize};
use warren_core::{group::state::FolderIdentity, id::Name, message_formatting::error_chain};
use warren_identity::owner_only_file::write_private;

use super::{FolderConfig, OpenFolderError, TempFile, ignore_not_found, is_reserved_temp_name};

mod location;
#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests;

/// The marker file in a folder's root. Its prefix hides it from callers.
pub const MARKER_FILE: &str = ".warren-part-id";
/// The name prefix of the records in the agent's data directory. The folder's name follows.
const RECORD_FILE_PREFIX: &str = "agent.folder.";
/// How much of a marker is read, in bytes.
const MAX_MARKER_LEN: u64 = 256;

/// What an agent remembers about the directory that it serves as a folder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FolderRecord {
    /// The configured path. A record for another path does not apply, because the site has chosen a
    /// new directory.
    path: PathBuf,
    marker: Option<String>,
    location: u64,
    /// A digest of the inode number and the creation time, if they tell this directory from others.
    inode: Option<u64>,
}

/// How a directory relates to a [`FolderRecord`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Comparison {
    Same,
    MarkerAdded,
    /// The site has emptied the directory, including its hidden files.
    MarkerRemoved,
    Different,
}

/// The file that holds the [`FolderRecord`] of one folder.
#[derive(Debug, Clone)]
pub(crate) struct RecordFile {
    pub(crate) data_dir: PathBuf,
    pub(crate) folder: Name,
    /// Whether a check may update the record and restore the marker.
    pub(crate) may_repair: bool,
}

/// Removes the record of `folder`, so that the agent accepts the directory that is at the folder's
/// path. Returns whether there was a record.
pub fn forget_folder(data_dir: &Path, folder: &Name) -> io::Result<bool> {
    Ok(ignore_not_found(fs::remove_file(data_dir.join(record_name(folder))))?.is_some())
}

impl FolderRecord {
    /// The identity that the agent publishes to its group.
    pub fn identity(&self) -> FolderIdentity {
        self.marker
            .as_deref()
            .map_or(FolderIdentity::Location(self.location), marker_identity)
    }

    /// Describes `dir`, which was opened at `path`.
    pub(crate) fn observe(dir: &Dir, path: &Path) -> io::Result<Self> {
        Ok(Self {
            path: path.to_owned(),
            marker: read_marker(dir)?,
            location: short_digest(&location::describe(dir, path)?),
            inode: inode_digest(dir)?,
        })
    }

    fn compare(&self, found: &Self) -> Comparison {
        let is_same_location = self.location == found.location;
        let is_same_inode = self.inode.is_some() && self.inode == found.inode;
        match (&self.marker, &found.marker) {
            (Some(recorded), Some(found)) if recorded == found => Comparison::Same,
            (None, None) if is_same_location => Comparison::Same,
            (None, Some(_)) if is_same_location => Comparison::MarkerAdded,
            (Some(_), None) if is_same_location && is_same_inode => Comparison::MarkerRemoved,
            _ => Comparison::Different,
        }
    }
}

impl RecordFile {
    /// Checks that `dir` is the recorded directory, and returns its identity. Returns `None` if
    /// there is no record.
    pub(crate) fn verify(
        &self,
        dir: &Arc<Dir>,
        config: &FolderConfig,
    ) -> Result<Option<FolderIdentity>, OpenFolderError> {
        let Some(record) = self.load(config)? else {
            check_mounted(dir, config)?;
            return Ok(None);
        };

        // The common case does not read the mount table.
        if record.marker.is_some()
            && record.marker == read_marker(dir).map_err(|error| config.open_error(error))?
        {
            return Ok(Some(record.identity()));
        }

        let observed =
            FolderRecord::observe(dir, &config.path).map_err(|error| config.open_error(error))?;
        match (record.compare(&observed), &record.marker) {
            (Comparison::Different, _) => {
                return Err(OpenFolderError::Replaced {
                    path: observed.path,
                    folder: self.folder.clone(),
                });
            }
            (Comparison::MarkerAdded, _) if self.may_repair => {
                self.store(&observed)?;
                return Ok(Some(observed.identity()));
            }
            (Comparison::MarkerRemoved, Some(marker)) if self.may_repair && config.writable => {
                create_marker(dir, config, marker);
            }
            _ => {}
        }

        Ok(Some(record.identity()))
    }

    pub(crate) fn load(
        &self,
        config: &FolderConfig,
    ) -> Result<Option<FolderRecord>, OpenFolderError> {
        let text = ignore_not_found(fs::read(self.path())).map_err(|error| self.error(error))?;
        let Some(text) = text else { return Ok(None) };
        let record: FolderRecord =
            serde_json::from_slice(&text).map_err(|error| self.error(error.into()))?;
        Ok(Some(record).filter(|record| record.path == config.path))
    }

    pub(crate) fn store(&self, record: &FolderRecord) -> Result<(), OpenFolderError> {
        let text = serde_json::to_vec(record).map_err(|error| self.error(error.into()))?;
        write_private(&self.path(), &text)
            .map_err(|error| self.error(io::Error::other(error_chain(&error))))
    }

    fn path(&self) -> PathBuf {
        self.data_dir.join(record_name(&self.folder))
    }

    fn error(&self, error: io::Error) -> OpenFolderError {
        OpenFolderError::Record {
            path: self.path(),
            error,
        }
    }
}

/// Gives `dir` a marker with a new ID, unless it has one.
pub(crate) fn create_new_marker(dir: &Arc<Dir>, config: &FolderConfig) {
    if !dir.exists(MARKER_FILE) {
        create_marker(dir, config, &format!("{:032x}", rand::random::<u128>()));
    }
}

/// Returns whether `dir` could be a bare mount point, because it has neither a marker nor any file.
pub(crate) fn is_blank(dir: &Dir) -> io::Result<bool> {
    for entry in dir.entries()? {
        let name = entry?.file_name();
        if name == MARKER_FILE || !is_reserved_temp_name(name.as_encoded_bytes()) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Fails if `dir` has no marker, and the host is configured to mount something over it.
fn check_mounted(dir: &Dir, config: &FolderConfig) -> Result<(), OpenFolderError> {
    if dir.exists(MARKER_FILE) {
        return Ok(());
    }

    match location::find_missing_mount(dir).map_err(|error| config.open_error(error))? {
        Some(mount_point) => Err(OpenFolderError::NotMounted {
            path: config.path.clone(),
            mount_point,
        }),
        None => Ok(()),
    }
}

/// Creates the marker if the file system allows it. If several agents try at once, the first one
/// succeeds.
fn create_marker(dir: &Arc<Dir>, config: &FolderConfig, marker: &str) {
    let path = config.path.display();
    match write_marker(dir, marker) {
        Ok(()) => tracing::info!(%path, "folder marker created"),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        Err(error) => {
            warren_net::sampled!(warn, %path, %error, "failed to create the folder marker")
        }
    }
}

fn write_marker(dir: &Arc<Dir>, marker: &str) -> io::Result<()> {
    let (mut file, temp_file) = TempFile::create(dir.clone(), Path::new(MARKER_FILE))?;
    // Other agents may run as other users. Some file systems have no modes.
    #[cfg(unix)]
    let _ = file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o644));
    writeln!(file, "{marker}")?;
    file.sync_all()?;
    drop(file);
    temp_file.rename_if_absent()?;
    super::sync_parent_dir(dir, Path::new(MARKER_FILE))
}

fn read_marker(dir: &Dir) -> io::Result<Option<String>> {
    let Some(file) = ignore_not_found(dir.open(MARKER_FILE))? else {
        return Ok(None);
    };
    let mut bytes = Vec::new();
    file.take(MAX_MARKER_LEN).read_to_end(&mut bytes)?;
    Ok(Some(String::from_utf8_lossy(&bytes).trim().to_owned()))
}

fn inode_digest(dir: &Dir) -> io::Result<Option<u64>> {
    let created = warren_fs::creation_time::of_file(&dir.try_clone()?.into_std_file())
        .and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok());
    #[cfg(unix)]
    let inode = cap_std::fs::MetadataExt::ino(&dir.dir_metadata()?);
    #[cfg(not(unix))]
    let inode = 0;
    // The root of every FUSE mount is inode 1, and that of every ext4 volume is inode 2.
    let is_distinctive = inode > 2 || created.is_some();
    Ok(is_distinctive.then(|| {
        short_digest(&format!(
            "{inode} {}",
            created.unwrap_or_default().as_nanos()
        ))
    }))
}

fn marker_identity(marker: &str) -> FolderIdentity {
    FolderIdentity::Marker(short_digest(marker))
}

/// Only digests leave the host, because the source of a mount can contain credentials.
fn short_digest(text: &str) -> u64 {
    let hash = digest(&SHA256, text.as_bytes());
    hash.as_ref()[..8]
        .iter()
        .fold(0, |sum, byte| (sum << 8) | u64::from(*byte))
}

fn record_name(folder: &Name) -> String {
    format!("{RECORD_FILE_PREFIX}{folder}")
}
