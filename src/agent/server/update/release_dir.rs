//! The releases in the agent's data directory.
//!
//! | File in `agent.releases` | Contents |
//! |---|---|
//! | `state.json` | The current release, and the latest attempt |
//! | `starts` | One byte for each start of the current release that has not come up |
//! | `VERSION/warren`, `VERSION/warren.minisig` | A binary, or as much as has arrived, and its signature |
//!
//! The installed binary never changes. It reads these files at each start, however old it is, so
//! their format must stay.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, BufReader},
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use tokio::{io::AsyncWriteExt, task::spawn_blocking};
use warren_agent_config::release_key::ReleaseKey;
use warren_core::{
    id::Name,
    release::{
        Version, own_version,
        rollout::{AttemptReport, UpdateState},
    },
};
use warren_identity::owner_only_file::write_private;

use super::signature::{self, SignatureError};

const STATE_FILE: &str = "state.json";
const STARTS_FILE: &str = "starts";
const BINARY_FILE: &str = "warren";
const SIGNATURE_FILE: &str = "warren.minisig";
/// After this many, the installed binary gets a turn.
const MAX_FAILED_STARTS: usize = 3;

#[derive(Debug, Clone)]
pub(super) struct ReleaseDir(PathBuf);

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct UpdateRecord {
    /// The latest release that has passed its trial.
    pub(super) current: Option<Version>,
    pub(super) trial: Option<Trial>,
    pub(super) attempt: Option<AttemptReport>,
}

/// A release that has been verified, but has not proven healthy yet.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Trial {
    pub(super) version: Version,
    /// The resources that passed their health checks with the previous version.
    pub(super) passing: BTreeSet<Name>,
    /// Why the release is rolling back.
    pub(super) problem: Option<String>,
}

impl UpdateRecord {
    /// Returns the record after its attempt has ended.
    pub(super) fn ended(&self, state: UpdateState, reason: &str) -> Self {
        let attempt = self.attempt.as_ref().map(|attempt| AttemptReport {
            id: attempt.id,
            state,
            reason: reason.to_owned(),
        });
        Self {
            current: self.current.clone(),
            trial: None,
            attempt,
        }
    }
}

/// Returns the path of the release that an update has installed in `data_dir`, if it is newer than
/// this binary, and the open file that was verified.
///
/// # Errors
///
/// Fails if the release cannot be read, or if none of `keys` has signed it.
pub fn find_current_release(
    data_dir: &Path,
    keys: &[ReleaseKey],
) -> Result<Option<(PathBuf, File)>, SignatureError> {
    let dir = ReleaseDir::new(data_dir);
    let newer = dir.load()?.current.filter(|it| *it > own_version());
    newer.map(|version| dir.verify(&version, keys)).transpose()
}

/// Counts a start of the current release, other than a hot restart. Returns `false` if its latest
/// starts have all failed. The installed binary should then run, so that an update can reach the agent.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
pub fn admit_release_start(data_dir: &Path) -> bool {
    let path = ReleaseDir::new(data_dir).0.join(STARTS_FILE);
    let failed = fs::read(&path).unwrap_or_default().len();
    // A full disk must not keep the release from starting.
    drop(fs::write(
        &path,
        "x".repeat((failed + 1) % (MAX_FAILED_STARTS + 1)),
    ));
    failed < MAX_FAILED_STARTS
}

impl ReleaseDir {
    pub(super) fn new(data_dir: &Path) -> Self {
        Self(data_dir.join("agent.releases"))
    }

    pub(super) fn data_dir(&self) -> &Path {
        self.0.parent().unwrap_or(&self.0)
    }

    pub(super) async fn forget_failed_starts(&self) {
        drop(tokio::fs::remove_file(self.0.join(STARTS_FILE)).await);
    }

    /// Returns an empty record if no update has been saved yet.
    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    pub(super) fn load(&self) -> io::Result<UpdateRecord> {
        let path = self.0.join(STATE_FILE);
        let record = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(UpdateRecord::default()),
            json => json.and_then(|json| Ok(serde_json::from_slice(&json)?)),
        };
        record.map_err(|error| io::Error::other(format!("`{}`: {error}", path.display())))
    }

    #[allow(clippy::disallowed_methods, reason = "runs off the runtime")]
    pub(super) async fn save(&self, record: UpdateRecord) -> io::Result<()> {
        let path = self.0.join(STATE_FILE);
        let json = serde_json::to_vec(&record)?;
        spawn_blocking(move || write_private(&path, &json).map_err(io::Error::other)).await?
    }

    /// Saves a release's signature. Returns how many bytes of its binary have arrived before.
    pub(super) async fn resume(&self, version: &Version, signature: &str) -> io::Result<u64> {
        let dir = self.0.join(version.to_string());
        tokio::fs::create_dir_all(&dir).await?;
        tokio::fs::write(dir.join(SIGNATURE_FILE), signature).await?;
        let binary = tokio::fs::metadata(self.binary_path(version)).await;
        Ok(binary.map_or(0, |binary| binary.len()))
    }

    /// Adds to a binary, which cannot be executed yet.
    pub(super) async fn append(&self, version: &Version, data: &[u8]) -> io::Result<()> {
        let mut options = tokio::fs::File::options();
        options.create(true).append(true);
        let mut file = options.open(self.binary_path(version)).await?;
        file.write_all(data).await?;
        file.flush().await
    }

    fn binary_path(&self, version: &Version) -> PathBuf {
        self.0.join(version.to_string()).join(BINARY_FILE)
    }

    /// Verifies a binary that has arrived, and makes it executable and durable. Returns its path.
    /// Deletes it if it is invalid, so that the next attempt starts over.
    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    pub(super) fn accept(
        &self,
        version: &Version,
        keys: &[ReleaseKey],
    ) -> Result<PathBuf, SignatureError> {
        let (binary, _) = self
            .verify(version, keys)
            .inspect_err(|_| drop(fs::remove_file(self.binary_path(version))))?;
        #[cfg(unix)]
        fs::set_permissions(&binary, std::os::unix::fs::PermissionsExt::from_mode(0o700))?;

        // A new file survives a crash only if the directories that lead to it are synced too.
        let signature = binary.with_file_name(SIGNATURE_FILE);
        for path in binary.ancestors().take(4).chain([&*signature]) {
            File::open(path)?.sync_all()?;
        }
        Ok(binary)
    }

    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    fn verify(
        &self,
        version: &Version,
        keys: &[ReleaseKey],
    ) -> Result<(PathBuf, File), SignatureError> {
        let binary = std::path::absolute(self.binary_path(version))?;
        let signature = fs::read_to_string(binary.with_file_name(SIGNATURE_FILE))?;
        let file = File::open(&binary)?;
        let reader = BufReader::with_capacity(1 << 16, &file);
        signature::verify(keys, version, &signature, reader)?;
        Ok((binary, file))
    }

    /// Removes the other releases, including incomplete ones. A process that still runs one is not
    /// affected.
    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    pub(super) fn remove_all_but(&self, kept: &[String]) {
        for entry in fs::read_dir(&self.0).into_iter().flatten().flatten() {
            if entry.path().is_dir() && kept.iter().all(|name| entry.file_name() != **name) {
                drop(fs::remove_dir_all(entry.path()));
            }
        }
    }
}
