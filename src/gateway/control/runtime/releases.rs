//! The agent binaries that a gateway offers: the signed ones in its release directory, and its own.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, BufRead, BufReader},
    path::{Path, PathBuf},
    time::SystemTime,
};

use aws_lc_rs::digest::{Context, SHA256};
use tokio::{sync::Mutex, task::spawn_blocking};
use warren_core::release::{BinaryName, SIGNATURE_SUFFIX, Version, own_version};

/// Stays readable after an upgrade has replaced the file.
const OWN_BINARY: &str = "/proc/self/exe";

/// A release directory. It is read on each use, so files can be added to a running gateway.
#[derive(Debug, Clone, Copy)]
pub struct Releases<'a>(pub &'a Path);

impl Releases<'_> {
    /// Returns the binaries that have a signature file. Only agents can verify it.
    #[allow(clippy::disallowed_methods, reason = "runs off the runtime")]
    pub async fn list_signed(self) -> BTreeSet<BinaryName> {
        let dir = self.0.to_owned();
        spawn_blocking(move || {
            fs::read_dir(&dir)
                .into_iter()
                .flatten()
                .flatten()
                .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
                .filter(|name: &BinaryName| Releases(&dir).signature_path(name).exists())
                .collect()
        })
        .await
        .unwrap_or_default()
    }

    pub(super) fn binary_path(self, name: &BinaryName) -> PathBuf {
        self.0.join(name.to_string())
    }

    pub(super) fn signature_path(self, name: &BinaryName) -> PathBuf {
        self.0.join(format!("{name}{SIGNATURE_SUFFIX}"))
    }

    /// Returns the paths of the binaries of `version` that can be installed. A signed release
    /// replaces the gateway's own binary, which may need the libraries of this host.
    pub async fn find_installable(self, version: &Version) -> BTreeMap<BinaryName, PathBuf> {
        let mut found = BTreeMap::new();
        if cfg!(target_os = "linux") && *version == own_version() {
            found.insert(
                BinaryName::for_own_platform(own_version()),
                OWN_BINARY.into(),
            );
        }
        for name in self.list_signed().await {
            if name.version == *version {
                found.insert(name.clone(), self.binary_path(&name));
            }
        }
        found
    }
}

/// Returns the SHA-256 digest of a file, in hexadecimal. It is computed once for each state of the
/// file.
///
/// # Errors
///
/// Fails if the file cannot be read.
#[allow(clippy::disallowed_methods, reason = "runs off the runtime")]
pub async fn checksum(path: PathBuf) -> io::Result<String> {
    type FileState = (u64, SystemTime);
    static KNOWN: Mutex<BTreeMap<PathBuf, (FileState, String)>> = Mutex::const_new(BTreeMap::new());

    // The lock is held while hashing, so that concurrent requests compute a digest only once.
    let mut known = KNOWN.lock().await;
    spawn_blocking(move || {
        let file = fs::File::open(&path)?;
        let metadata = file.metadata()?;
        let state = (metadata.len(), metadata.modified()?);
        if let Some((before, digest)) = known.get(&path)
            && *before == state
        {
            return Ok(digest.clone());
        }

        let digest = hash_file(file)?;
        known.insert(path, (state, digest.clone()));
        Ok(digest)
    })
    .await?
}

fn hash_file(file: fs::File) -> io::Result<String> {
    let mut file = BufReader::with_capacity(1 << 16, file);
    // A request waits for this, and the sha2 crate is slow on CPUs without SHA extensions.
    let mut hash = Context::new(&SHA256);
    while let data @ [_, ..] = file.fill_buf()? {
        hash.update(data);
        let length = data.len();
        file.consume(length);
    }
    Ok(hex::encode(hash.finish()))
}
