//! Exports the group's config to gateways, and keeps their latest checkpoint of it in the data directory.
//!
//! The checkpoint is outside the Raft log, so that it survives when the agent discards its log. The agent does
//! not verify the signature: it only shows the checkpoint to gateways again.

use std::{
    collections::VecDeque,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use thiserror::Error;
use tokio::{sync::watch, task::spawn_blocking};
use warren_api::{
    convert::{ConvertError, DecodedCheckpoint},
    v1,
};
use warren_core::{
    config_checkpoint::ContentDigest,
    id::AgentId,
    state::{ConfigVersion, GroupState, PortableConfig},
};
use warren_identity::{
    checkpoint_signing::content_digest,
    owner_only_file::{KeyFileError, write_private},
};

/// The file in the data directory. It holds the agent's ID, a newline and an encoded `ExportConfigResponse`.
const CHECKPOINT_FILE: &str = "agent.checkpoint";
/// How many reported configs are kept. The group may move on before a gateway asks for one.
const MAX_RECENT_CONFIGS: usize = 4;

/// Why a checkpoint could not be saved or read.
#[derive(Debug, Error)]
pub(crate) enum CheckpointFileError {
    #[error("the agent does not have that config")]
    UnknownConfig,
    #[error("invalid config checkpoint")]
    Invalid(#[from] ConvertError),
    #[error("the saved config checkpoint is corrupt")]
    Corrupt,
    #[error("failed to access the saved config checkpoint")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Write(#[from] KeyFileError),
}

/// The agent's recent configs and its saved checkpoint.
#[derive(Debug)]
pub(crate) struct ConfigCheckpoints {
    path: PathBuf,
    me: AgentId,
    /// Oldest first.
    recent: Mutex<VecDeque<ExportedConfig>>,
    saved: watch::Sender<Option<v1::SignedCheckpoint>>,
    /// Held during a write, because several gateways send the same checkpoint.
    write_lock: Mutex<()>,
}

#[derive(Debug)]
struct ExportedConfig {
    version: ConfigVersion,
    digest: ContentDigest,
    bytes: Bytes,
}

impl ConfigCheckpoints {
    /// Reads the saved checkpoint, and also returns its config. An unreadable one is ignored until a gateway
    /// replaces it.
    pub(crate) fn open(data_dir: &Path, me: AgentId) -> (Arc<Self>, Option<PortableConfig>) {
        let checkpoints = Self {
            path: data_dir.join(CHECKPOINT_FILE),
            me,
            recent: Mutex::default(),
            saved: watch::Sender::new(None),
            write_lock: Mutex::default(),
        };
        let saved = checkpoints.read().unwrap_or_else(|error| {
            tracing::warn!(error = &error as &dyn std::error::Error, "ignoring the saved config checkpoint");
            None
        });
        let config = saved.as_ref().and_then(|saved| PortableConfig::from_bytes(&saved.config).ok());
        checkpoints.saved.send_replace(saved.and_then(|saved| saved.checkpoint));
        (Arc::new(checkpoints), config)
    }

    /// Returns a receiver that is notified when a checkpoint is saved.
    pub(crate) fn watch_saved(&self) -> watch::Receiver<Option<v1::SignedCheckpoint>> {
        self.saved.subscribe()
    }

    /// Adds the digest of `state`'s config and the saved checkpoint to a snapshot of `state`.
    pub(crate) fn add_to_snapshot(&self, state: &GroupState, snapshot: &mut v1::GroupSnapshot) {
        let (version, mut recent) = (state.lineage.latest(), self.recent.lock());
        let known = recent.iter().position(|config| config.version == version);
        let config = known.and_then(|position| recent.remove(position)).unwrap_or_else(|| {
            let bytes = Bytes::from(state.export_config().to_bytes());
            ExportedConfig { version, digest: content_digest(&bytes), bytes }
        });
        snapshot.config_digest = Bytes::copy_from_slice(&config.digest);
        snapshot.checkpoint.clone_from(&self.saved.borrow());
        if recent.len() == MAX_RECENT_CONFIGS {
            recent.pop_front();
        }
        recent.push_back(config);
    }

    /// Returns the recent config with this digest, or the saved checkpoint if the digest is empty.
    pub(crate) async fn export(
        self: Arc<Self>,
        digest: &[u8],
    ) -> Result<v1::ExportConfigResponse, CheckpointFileError> {
        if !digest.is_empty() {
            return Ok(v1::ExportConfigResponse {
                config: self.recent_config(digest)?,
                ..Default::default()
            });
        }
        let saved = spawn_blocking(move || self.read()).await.map_err(io::Error::from)?;
        saved?.ok_or(CheckpointFileError::UnknownConfig)
    }

    /// Durably replaces the saved checkpoint.
    pub(crate) async fn save(
        self: Arc<Self>,
        request: v1::SaveCheckpointRequest,
    ) -> Result<(), CheckpointFileError> {
        let DecodedCheckpoint { checkpoint, signed } =
            DecodedCheckpoint::decode(&request.checkpoint.unwrap_or_default())?;
        let config = self.recent_config(&checkpoint.config_digest)?;
        let saved =
            v1::ExportConfigResponse { config, checkpoint: Some(signed), listeners: request.listeners };
        spawn_blocking(move || self.write(saved)).await.map_err(io::Error::from)?
    }

    fn recent_config(&self, digest: &[u8]) -> Result<Bytes, CheckpointFileError> {
        let recent = self.recent.lock();
        let found = recent.iter().find(|config| config.digest == digest);
        found.map(|config| config.bytes.clone()).ok_or(CheckpointFileError::UnknownConfig)
    }

    fn write(&self, saved: v1::ExportConfigResponse) -> Result<(), CheckpointFileError> {
        let _lock = self.write_lock.lock();
        if *self.saved.borrow() != saved.checkpoint {
            write_private(&self.path, &[self.first_line().into_bytes(), saved.encode_to_vec()].concat())?;
            self.saved.send_replace(saved.checkpoint);
        }
        Ok(())
    }

    /// Returns `None` if there is no file, or if it was saved under an earlier identity.
    fn read(&self) -> Result<Option<v1::ExportConfigResponse>, CheckpointFileError> {
        let bytes = match fs::read(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            result => result?,
        };
        let Some(encoded) = bytes.strip_prefix(self.first_line().as_bytes()) else { return Ok(None) };
        let saved = v1::ExportConfigResponse::decode(encoded).map_err(ConvertError::from)?;
        let checkpoint = DecodedCheckpoint::decode(&saved.checkpoint.clone().unwrap_or_default())?.checkpoint;
        if content_digest(&saved.config) != checkpoint.config_digest {
            return Err(CheckpointFileError::Corrupt);
        }
        Ok(Some(saved))
    }

    fn first_line(&self) -> String {
        format!("{}\n", self.me)
    }
}

#[cfg(test)]
mod tests {
    use warren_core::{config_checkpoint::ConfigCheckpoint, id::GroupId};

    use super::*;

    fn request(config_digest: ContentDigest) -> v1::SaveCheckpointRequest {
        let checkpoint = ConfigCheckpoint {
            group: GroupId::from_random(1),
            issued_at_ms: 1,
            revision: 0,
            lineage: Default::default(),
            voter_set: Default::default(),
            config_digest,
            listeners_digest: [0; 32],
        };
        let signed = DecodedCheckpoint::sign(checkpoint, |_| vec![7; 64]).signed;
        v1::SaveCheckpointRequest { checkpoint: Some(signed), listeners: "db :5000\n".into() }
    }

    #[tokio::test]
    async fn checkpoint_survives_a_restart_but_not_a_new_identity() {
        let (dir, me, state) = (tempfile::tempdir().unwrap(), AgentId::from_random(1), GroupState::default());
        let (checkpoints, _) = ConfigCheckpoints::open(dir.path(), me);
        checkpoints.add_to_snapshot(&state, &mut v1::GroupSnapshot::default());
        let unknown = checkpoints.clone().save(request([1; 32])).await;
        assert!(matches!(unknown, Err(CheckpointFileError::UnknownConfig)));
        let request = request(content_digest(&state.export_config().to_bytes()));
        checkpoints.save(request.clone()).await.unwrap();

        let (reopened, config) = ConfigCheckpoints::open(dir.path(), me);
        assert_eq!(config, Some(state.export_config()));
        let saved = reopened.export(&[]).await.unwrap();
        assert_eq!((saved.checkpoint, saved.listeners), (request.checkpoint, request.listeners));
        assert_eq!(ConfigCheckpoints::open(dir.path(), AgentId::from_random(2)).1, None);
    }
}
