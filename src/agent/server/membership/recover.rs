//! Quorum recovery from the data directory of a stopped agent, for `warren recover`.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use thiserror::Error;
use tokio::sync::watch;
use warren_core::id::AgentId;
use warren_group::{OpenLogError, RecoveryPlan, Survivor};
use warren_identity::TlsError;

use crate::{
    identity::{AgentIdentity, DataDir, StoredIdentityError},
    peers::TlsPeerDialer,
    targets::EgressPolicy,
};

/// Timeout for reaching the other voters.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

/// Recovery failed.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum RecoverError {
    #[error("data directory {} does not contain an enrolled agent", path.display())]
    NotEnrolled { path: PathBuf },
    #[error("failed to load the agent's identity")]
    Identity(#[from] StoredIdentityError),
    #[error("failed to open the Raft log")]
    Log(#[from] OpenLogError),
    #[error("failed to initialize TLS for peer connections")]
    Tls(#[from] TlsError),
}

impl RecoverError {
    /// Returns whether a precondition is unmet (the agent is running, or has no Raft log), as
    /// opposed to an operation having failed.
    pub const fn is_precondition_failure(&self) -> bool {
        matches!(
            self,
            Self::Log(OpenLogError::InUse { .. } | OpenLogError::NoLog { .. })
        )
    }
}

/// A stopped agent's data directory, locked so that no agent can start on it.
#[derive(Debug)]
pub struct StoppedAgent {
    identity: AgentIdentity,
    survivor: Survivor,
}

impl StoppedAgent {
    /// Opens and locks the data directory.
    ///
    /// # Errors
    ///
    /// Fails if the agent is not enrolled or is running, or if its identity or Raft log cannot be
    /// read.
    pub fn open(data_dir: &Path) -> Result<Self, RecoverError> {
        let not_enrolled = || RecoverError::NotEnrolled {
            path: data_dir.to_owned(),
        };
        if !data_dir.is_dir() {
            return Err(not_enrolled());
        }
        let identity = DataDir::open(data_dir)?
            .load_identity(None)?
            .ok_or_else(not_enrolled)?;
        let survivor = Survivor::open(data_dir, identity.ids.group, identity.ids.agent)?;
        Ok(Self { identity, survivor })
    }

    /// Returns the group's name as of this agent's enrollment.
    pub fn group_name(&self) -> &str {
        &self.identity.ids.group_name
    }

    /// Describes the recovery that [`Self::recover`] would perform.
    pub fn recovery_plan(&self) -> &RecoveryPlan {
        self.survivor.plan()
    }

    /// Contacts the other voters, and returns those that respond.
    pub async fn reachable_voters(&self) -> Result<Vec<AgentId>, RecoverError> {
        // `warren recover` does not load the agent's config, so the default egress policy applies.
        let (_, live) = watch::channel(Arc::default());
        let dialer = TlsPeerDialer::new(&self.identity, EgressPolicy::new(live), "")?;
        Ok(self.survivor.responding_voters(&dialer, PEER_TIMEOUT).await)
    }

    /// Makes this agent the group's only voter, in a single transaction.
    pub fn recover(self) -> Result<RecoveryPlan, RecoverError> {
        Ok(self.survivor.recover()?)
    }
}
