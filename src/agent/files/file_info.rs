//! The file metadata that callers can see, and the ETag that is derived from it.

use std::time::{Duration, SystemTime};

use aws_lc_rs::digest::{SHA256, digest};
use cap_std::fs::Metadata;
use dav_server::fs::{DavMetaData, FsError, FsResult};

use crate::MAX_UNIX_TIME_S;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileInfo {
    pub(crate) length: u64,
    pub(crate) modified: Option<SystemTime>,
    pub(crate) is_dir: bool,
    pub(crate) revision: FileRevision,
}

/// The inode number and the status change time. Unlike the modification time, they cannot be set,
/// so they change with the content. All zero on Windows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct FileRevision {
    pub(crate) inode: u64,
    pub(crate) changed_s: i64,
    pub(crate) changed_ns: i64,
}

impl FileInfo {
    pub(crate) fn from_metadata(metadata: &Metadata) -> Self {
        let modified = metadata
            .modified()
            .ok()
            .map(cap_std::time::SystemTime::into_std);
        // Formatting an HTTP date panics outside this range.
        let latest = SystemTime::UNIX_EPOCH + Duration::from_secs(MAX_UNIX_TIME_S);
        let modified = modified.map(|modified| modified.clamp(SystemTime::UNIX_EPOCH, latest));

        #[cfg(unix)]
        let revision = {
            use cap_std::fs::MetadataExt;
            FileRevision {
                inode: metadata.ino(),
                changed_s: metadata.ctime(),
                changed_ns: metadata.ctime_nsec(),
            }
        };
        #[cfg(not(unix))]
        let revision = FileRevision::default();

        Self {
            length: if metadata.is_dir() { 0 } else { metadata.len() },
            modified,
            is_dir: metadata.is_dir(),
            revision,
        }
    }
}

impl DavMetaData for FileInfo {
    fn len(&self) -> u64 {
        self.length
    }

    fn modified(&self) -> FsResult<SystemTime> {
        self.modified.ok_or(FsError::NotImplemented)
    }

    fn is_dir(&self) -> bool {
        self.is_dir
    }

    fn is_symlink(&self) -> bool {
        false
    }

    /// Has the form of a multipart upload's ETag, `HASH-PARTS`. Some S3 clients treat an ETag
    /// without a hyphen as an MD5 digest, and others take the text before it as a checksum.
    fn etag(&self) -> Option<String> {
        let since = self.modified?.duration_since(SystemTime::UNIX_EPOCH).ok()?;
        let FileRevision {
            inode,
            changed_s,
            changed_ns,
        } = self.revision;
        let text = format!(
            "{} {} {inode} {changed_s} {changed_ns}",
            self.length,
            since.as_nanos()
        );
        let hash = digest(&SHA256, text.as_bytes());
        Some(format!("{}-1", hex::encode(&hash.as_ref()[..8])))
    }
}
