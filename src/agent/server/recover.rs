//! What is left of a group in the data folder of a stopped agent, for `warren recover`.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use thiserror::Error;
use tokio::sync::watch;
use warren_core::id::AgentId;
use warren_group::{OpenError, Recovery, Survivor};
use warren_identity::TlsError;

use crate::{
    identity::{Folder, Identity, StoredIdentityError},
    peers::Dialer,
    targets::Veto,
    time::now_ms,
};

/// How long the other members may take to answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);

/// Why there is nothing to recover from.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum RecoverError {
    #[error("data directory {} does not contain an enrolled agent", path.display())]
    NotEnrolled { path: PathBuf },
    #[error("failed to load the agent's identity")]
    Identity(#[from] StoredIdentityError),
    #[error("failed to open the Raft log")]
    Log(#[from] OpenError),
    #[error("failed to initialize TLS for peer connections")]
    Tls(#[from] TlsError),
}

impl RecoverError {
    /// Whether the admin has to do something else first, so that this is no failure.
    pub const fn is_refusal(&self) -> bool {
        matches!(self, Self::Log(OpenError::InUse { .. } | OpenError::NoLog { .. }))
    }
}

/// An agent's data folder, locked so that no agent starts on it.
#[derive(Debug)]
pub struct Remains {
    identity: Identity,
    survivor: Survivor,
}

impl Remains {
    /// Opens the folder of an agent that is stopped.
    pub fn open(data_dir: &Path) -> Result<Self, RecoverError> {
        let not_enrolled = || RecoverError::NotEnrolled { path: data_dir.to_owned() };
        if !data_dir.is_dir() {
            return Err(not_enrolled());
        }
        let identity = Folder::open(data_dir)?.identity(None)?.ok_or_else(not_enrolled)?;
        let survivor = Survivor::open(data_dir, identity.facts.group, identity.facts.agent)?;
        Ok(Self { identity, survivor })
    }

    /// The group's name, as far as this agent knows.
    pub fn group_name(&self) -> &str {
        &self.identity.facts.group_name
    }

    pub fn recovery(&self) -> &Recovery {
        self.survivor.recovery()
    }

    /// Calls the other voters, and returns those that answer.
    pub async fn answering(&self) -> Result<Vec<AgentId>, RecoverError> {
        // This command runs without the agent's settings.
        let (_, live) = watch::channel(Arc::default());
        let dialer = Dialer::new(&self.identity, Veto::new(live), "")?;
        Ok(self.survivor.answering(&dialer, ANSWER_WITHIN).await)
    }

    /// Makes this member the whole group, by one transaction on its disk.
    pub fn recover(self) -> Result<Recovery, RecoverError> {
        Ok(self.survivor.recover(now_ms(), rand::random)?)
    }
}
