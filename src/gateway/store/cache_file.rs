//! The file in which a gateway keeps a copy of a shared store, so that it can start during an
//! outage.
//!
//! The file is an [export](crate::StoreExport) without the audit log. Keys in it are encrypted with
//! the operator key, and tokens are only hashes.

use std::{
    fs,
    hash::{DefaultHasher, Hash, Hasher},
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use thiserror::Error;
use warren_identity::owner_only_file::{self, KeyFileError};

use crate::import_export::{ExportFormatError, StoreExport};

const MAX_FILE_BYTES: u64 = 256 << 20;
/// An unchanged copy is rewritten after this fraction of its maximum age, to renew its timestamp.
const REWRITES_PER_MAX_AGE: u64 = 100;

/// Where a gateway caches a shared store, and for how long it trusts the copy.
#[derive(Debug, Clone)]
pub struct StoreCacheConfig {
    pub path: PathBuf,
    /// How long after it was read from the database a copy may be used. Zero disables the cache.
    pub max_age: Duration,
}

#[derive(Debug, Error)]
pub(crate) enum CacheFileError {
    #[error("failed to read `{}`", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Write(#[from] KeyFileError),
    #[error("the copy of the store is larger than {} MiB", MAX_FILE_BYTES >> 20)]
    TooLarge,
    #[error("the copy of the store {0}")]
    Format(ExportFormatError),
    #[error("the copy of the store is older than store_cache_max_age")]
    Expired,
}

/// Identifies what was last written to the file.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SavedCopy {
    rows_hash: u64,
    created_s: u64,
}

impl StoreCacheConfig {
    /// Reads the copy, and returns it with the time at which it expires, in Unix seconds.
    pub(crate) fn load(&self, now_s: u64) -> Result<(StoreExport, u64), CacheFileError> {
        let failed = |source| CacheFileError::Read {
            path: self.path.clone(),
            source,
        };
        if fs::metadata(&self.path).map_err(failed)?.len() > MAX_FILE_BYTES {
            return Err(CacheFileError::TooLarge);
        }
        let text = fs::read_to_string(&self.path).map_err(failed)?;
        let (export, created_s) =
            StoreExport::from_cache_text(&text).map_err(CacheFileError::Format)?;
        let expires_s = created_s.saturating_add(self.max_age.as_secs());
        if now_s < expires_s {
            Ok((export, expires_s))
        } else {
            Err(CacheFileError::Expired)
        }
    }

    /// Atomically replaces the file, unless `saved` shows that it is up to date.
    ///
    /// If the rows have changed and cannot be written, the file is removed, because it may lack a
    /// revocation.
    pub(crate) fn save(
        &self,
        export: &StoreExport,
        saved: SavedCopy,
        now_s: u64,
    ) -> Result<SavedCopy, CacheFileError> {
        let text = export.to_text(now_s);
        let mut hasher = DefaultHasher::new();
        text.split_once('\n')
            .map(|(_, rows)| rows)
            .hash(&mut hasher);
        let copy = SavedCopy {
            rows_hash: hasher.finish(),
            created_s: now_s,
        };
        let is_unchanged = copy.rows_hash == saved.rows_hash;
        let is_recent =
            now_s.abs_diff(saved.created_s) < self.max_age.as_secs() / REWRITES_PER_MAX_AGE;
        if is_unchanged && is_recent && self.path.exists() {
            return Ok(saved);
        }
        let written = write_file(&self.path, &text);
        if written.is_err() && !is_unchanged && fs::remove_file(&self.path).is_ok() {
            // On a full disk, that may have freed enough space.
            return write_file(&self.path, &text).map(|()| copy);
        }
        written.map(|()| copy)
    }
}

fn write_file(path: &Path, text: &str) -> Result<(), CacheFileError> {
    if text.len() as u64 > MAX_FILE_BYTES {
        return Err(CacheFileError::TooLarge);
    }
    Ok(owner_only_file::write_private(path, text.as_bytes())?)
}
