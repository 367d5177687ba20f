//! Exports the group's config to gateways, and keeps their latest checkpoint of it in the data directory.
//!
//! The checkpoint is outside the Raft log, so that it survives when the agent discards its log. The agent does
//! not verify the signature, because the checkpoint comes straight from an authenticated gateway.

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
    config_checkpoint::{ConfigCheckpoint, ContentDigest},
    group_view::GroupView,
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
    #[error("the config does not match its checkpoint")]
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
    /// The config of the latest checkpoint, even if that could not be written to disk.
    acknowledged: watch::Sender<Bytes>,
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
    /// Reads the saved checkpoint. An unreadable one is ignored until a gateway replaces it.
    pub(crate) fn open(data_dir: &Path, me: AgentId) -> Arc<Self> {
        let checkpoints = Self {
            path: data_dir.join(CHECKPOINT_FILE),
            me,
            recent: Mutex::default(),
            saved: watch::Sender::new(None),
            acknowledged: watch::Sender::new(Bytes::new()),
            write_lock: Mutex::default(),
        };
        match checkpoints.read() {
            Ok(Some(saved)) => {
                checkpoints.saved.send_replace(saved.checkpoint);
                checkpoints.acknowledged.send_replace(saved.config);
            }
            Ok(None) => {}
            Err(error) => {
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "ignoring the saved config checkpoint"
                );
            }
        }
        Arc::new(checkpoints)
    }

    /// Returns the view from which sessions are served. It is the group's view, but has the checkpoint's
    /// config while the agent lacks acknowledged changes and has no other voters to get them from.
    pub(crate) fn serving_view(
        &self,
        mut views: watch::Receiver<Arc<GroupView>>,
    ) -> watch::Receiver<Arc<GroupView>> {
        let mut acknowledged = self.acknowledged.subscribe();
        let mut fallback = ConfigFallback::default();
        let first = fallback.apply(views.borrow_and_update().clone(), &acknowledged.borrow_and_update());
        let (serving, receiver) = watch::channel(first);
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    changed = views.changed() => if changed.is_err() {
                        return;
                    },
                    Ok(()) = acknowledged.changed() => {}
                    () = serving.closed() => return,
                }
                let (view, config) =
                    (views.borrow_and_update().clone(), acknowledged.borrow_and_update().clone());
                serving.send_replace(fallback.apply(view, &config));
            }
        });
        receiver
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

    /// Durably replaces the saved checkpoint, unless another gateway has already sent a later one.
    pub(crate) async fn save(
        self: Arc<Self>,
        request: v1::SaveCheckpointRequest,
    ) -> Result<(), CheckpointFileError> {
        let DecodedCheckpoint { checkpoint, signed } =
            DecodedCheckpoint::decode(&request.checkpoint.unwrap_or_default())?;
        let config = match request.config {
            config if config.is_empty() => self.recent_config(&checkpoint.config_digest)?,
            config if content_digest(&config) == checkpoint.config_digest => config,
            _ => return Err(CheckpointFileError::Corrupt),
        };
        if !self.has_later_checkpoint(&checkpoint) {
            self.acknowledged.send_replace(config.clone());
        }
        let saved =
            v1::ExportConfigResponse { config, checkpoint: Some(signed), listeners: request.listeners };
        spawn_blocking(move || self.write(&checkpoint, saved)).await.map_err(io::Error::from)?
    }

    fn has_later_checkpoint(&self, checkpoint: &ConfigCheckpoint) -> bool {
        let held = self.saved.borrow().as_ref().and_then(|held| DecodedCheckpoint::decode(held).ok());
        held.is_some_and(|held| held.checkpoint.supersedes(checkpoint))
    }

    fn recent_config(&self, digest: &[u8]) -> Result<Bytes, CheckpointFileError> {
        let recent = self.recent.lock();
        let found = recent.iter().find(|config| config.digest == digest);
        found.map(|config| config.bytes.clone()).ok_or(CheckpointFileError::UnknownConfig)
    }

    fn write(
        &self,
        checkpoint: &ConfigCheckpoint,
        saved: v1::ExportConfigResponse,
    ) -> Result<(), CheckpointFileError> {
        let _lock = self.write_lock.lock();
        if !self.has_later_checkpoint(checkpoint) && *self.saved.borrow() != saved.checkpoint {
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

/// Substitutes the checkpoint's config in a view that lacks it.
#[derive(Debug, Default)]
struct ConfigFallback {
    /// The config that `state` was decoded from. It is decoded only when the agent is on its own.
    config: Bytes,
    state: GroupState,
    is_active: bool,
}

impl ConfigFallback {
    fn apply(&mut self, view: Arc<GroupView>, acknowledged: &Bytes) -> Arc<GroupView> {
        // A sole voter has quorum, but no other member that could replicate the changes to it.
        let is_alone = !view.quorum || view.raft.voters.iter().eq([&view.me]);
        if is_alone && self.config != *acknowledged {
            let config = PortableConfig::from_bytes(acknowledged).unwrap_or_default();
            (self.config, self.state) = (acknowledged.clone(), GroupState::from_portable_config(config));
        }
        let was_active = self.is_active;
        self.is_active = is_alone && !view.state.lineage.includes(self.state.lineage.latest());
        if !self.is_active {
            return view;
        }
        if !was_active {
            let (revision, own_revision) = (self.state.revision, view.state.revision);
            tracing::info!(
                revision,
                own_revision,
                "serving from the config checkpoint until there is quorum"
            );
        }
        let mut state = self.state.clone();
        state.members.clone_from(&view.state.members);
        Arc::new(GroupView { state: Arc::new(state), ..GroupView::clone(&view) })
    }
}

#[cfg(test)]
mod tests {
    use warren_core::id::GroupId;

    use super::*;

    fn request(config_digest: ContentDigest, issued_at_ms: u64) -> v1::SaveCheckpointRequest {
        let checkpoint = ConfigCheckpoint {
            group: GroupId::from_random(1),
            issued_at_ms,
            revision: 0,
            lineage: Default::default(),
            voter_set: Default::default(),
            config_digest,
            listeners_digest: [0; 32],
        };
        let signed = DecodedCheckpoint::sign(checkpoint, |_| vec![7; 64]).signed;
        v1::SaveCheckpointRequest {
            checkpoint: Some(signed),
            listeners: "db :5000\n".into(),
            config: Bytes::new(),
        }
    }

    #[tokio::test]
    async fn checkpoint_survives_a_restart_but_not_a_new_identity() {
        let (dir, me, state) = (tempfile::tempdir().unwrap(), AgentId::from_random(1), GroupState::default());
        let checkpoints = ConfigCheckpoints::open(dir.path(), me);
        checkpoints.add_to_snapshot(&state, &mut v1::GroupSnapshot::default());
        let unknown = checkpoints.clone().save(request([1; 32], 1)).await;
        assert!(matches!(unknown, Err(CheckpointFileError::UnknownConfig)));
        let request = request(content_digest(&state.export_config().to_bytes()), 1);
        checkpoints.save(request.clone()).await.unwrap();

        let saved = ConfigCheckpoints::open(dir.path(), me).export(&[]).await.unwrap();
        assert_eq!((saved.checkpoint, saved.listeners), (request.checkpoint, request.listeners));
        assert!(ConfigCheckpoints::open(dir.path(), AgentId::from_random(2)).export(&[]).await.is_err());
    }

    #[tokio::test]
    async fn delayed_checkpoint_does_not_replace_a_later_one() {
        let (dir, state) = (tempfile::tempdir().unwrap(), GroupState::default());
        let checkpoints = ConfigCheckpoints::open(dir.path(), AgentId::from_random(1));
        checkpoints.add_to_snapshot(&state, &mut v1::GroupSnapshot::default());
        let digest = content_digest(&state.export_config().to_bytes());
        for issued_at_ms in [1, 3, 2] {
            checkpoints.clone().save(request(digest, issued_at_ms)).await.unwrap();
        }
        assert_eq!(checkpoints.export(&[]).await.unwrap().checkpoint, request(digest, 3).checkpoint);
    }

    #[test]
    fn checkpoint_is_served_only_while_the_agent_is_behind_and_has_no_quorum() {
        let mut newer = GroupState::default();
        newer.lineage.record(warren_core::state::RequestId(1), 1);
        newer.revision = 7;
        let acknowledged = Bytes::from(newer.export_config().to_bytes());
        newer.revision = 8;
        let table = [(GroupState::default(), false, 7), (GroupState::default(), true, 0), (newer, false, 8)];
        for (own, quorum, expected) in table {
            let view = GroupView { quorum, ..GroupView::new(AgentId::from_random(1), Arc::new(own)) };
            assert_eq!(
                ConfigFallback::default().apply(Arc::new(view), &acknowledged).state.revision,
                expected
            );
        }
    }
}
