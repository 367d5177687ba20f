//! Opens a folder only if its directory is the one that this agent has recorded, and that its group
//! serves.
//!
//! The record in the data directory protects against a missing mount, even without quorum. The
//! agent publishes the recorded identity through Raft, where [`GroupState::expected_folder`]
//! compares it with those of the other agents. It records a directory only after the group has
//! agreed, so an agent that first starts without its share remembers nothing wrong, and serves as
//! soon as the share is mounted.

use std::time::Duration;

use tokio::time::timeout;
use warren_core::{
    config::feature_level::FeatureLevel,
    group::state::{FolderIdentity, GroupCommand, GroupState, RequestId},
    id::Name,
};
use warren_files::{FolderAccess, FolderHandler, FolderRecord, MARKER_FILE, OpenFolderError};
use warren_group::{Group, current_view};

/// How long an agent whose directory is blank lets the other agents claim the folder first.
const BLANK_FOLDER_DELAY: Duration = Duration::from_secs(2);
/// How long publishing an identity may take.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(2);

/// A request to open the folder of one resource.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FolderRequest<'a> {
    pub(crate) group: &'a Group,
    pub(crate) resource: &'a Name,
    pub(crate) folder: FolderAccess<'a>,
}

/// This agent must not or cannot serve a folder.
#[derive(Debug, thiserror::Error)]
pub enum FolderError {
    #[error(transparent)]
    Open(#[from] OpenFolderError),
    #[error(
        "folder `{folder}` is not the same directory as on {agents}; mount the same share, or select only agents \
         that have it; if the share was replaced, run `warren agent accept-folder {folder}` on each agent's host; if \
         it is the same read-only share, create a file {MARKER_FILE} with a unique text in it"
    )]
    Differs { folder: Name, agents: String },
    #[error(
        "folder `{0}` has not been compared with the other agents' yet; check that the group has quorum"
    )]
    NotCompared(Name),
}

impl FolderError {
    /// Whether something other than the folder's directory is at its path.
    pub(crate) const fn is_wrong_directory(&self) -> bool {
        matches!(
            self,
            Self::Differs { .. }
                | Self::Open(OpenFolderError::Replaced { .. } | OpenFolderError::NotMounted { .. })
        )
    }
}

impl FolderRequest<'_> {
    /// Checks that the folder can be opened and listed.
    pub(crate) async fn probe(&self) -> Result<(), FolderError> {
        self.open().await?;
        Ok(self.folder.probe().await?)
    }

    /// Opens the folder for one request.
    pub(crate) async fn open(&self) -> Result<FolderHandler, FolderError> {
        let name = self.folder.name;
        let folder = match self.folder.open().await {
            Ok(folder)
                if folder.identity.is_some() && folder.identity == own_claim(self.group, name) =>
            {
                folder
            }
            Err(error @ OpenFolderError::Timeout(_)) => return Err(error.into()),
            // The group must also know the record of a folder that is not mounted.
            _ => {
                Box::pin(self.synchronize()).await?;
                self.folder.open().await?
            }
        };

        let identity = folder
            .identity
            .ok_or_else(|| FolderError::NotCompared(name.clone()))?;
        self.compare_with_group(identity)?;
        Ok(folder.handler)
    }

    /// Publishes the folder's record, or creates one if there is none.
    async fn synchronize(&self) -> Result<(), FolderError> {
        let _guard = self.folder.lock_record().await?;
        let record = self.folder.load_record().await?;
        let published = publish_claim(
            self.group,
            self.folder.name,
            record.as_ref().map(FolderRecord::identity),
        )
        .await;
        // A recorded folder is served without quorum too.
        if record.is_some() {
            return Ok(());
        }
        published?;
        self.adopt().await
    }

    /// Records the directory that is at the folder's path, unless the group serves another one.
    async fn adopt(&self) -> Result<(), FolderError> {
        let FolderAccess { name, config, .. } = self.folder;
        if self.folder.is_blank().await? {
            self.wait_for_other_claims().await;
        }

        let is_first = current_view(self.group)
            .state
            .expected_folder(self.resource)
            .is_none();
        let record = self.folder.identify(is_first && config.writable).await?;
        let identity = record.identity();

        self.compare_with_group(identity)?;
        publish_claim(self.group, name, Some(identity)).await?;
        // Another agent's claim may have been committed first.
        self.compare_with_group(identity)?;

        self.folder.store_record(record).await?;
        tracing::info!(folder = %name, path = %config.path.display(), "folder identity recorded");
        Ok(())
    }

    /// All agents check a new resource at once, and a bare mount point must not win that race.
    async fn wait_for_other_claims(&self) {
        let mut views = self.group.watch_view();
        let decided = views.wait_for(|view| {
            view.state.expected_folder(self.resource).is_some()
                || !has_several_agents(&view.state, self.resource)
        });
        let _ = timeout(BLANK_FOLDER_DELAY.min(self.folder.limit / 2), decided).await;
    }

    fn compare_with_group(&self, identity: FolderIdentity) -> Result<(), FolderError> {
        let view = current_view(self.group);
        if view
            .state
            .expected_folder(self.resource)
            .is_none_or(|expected| expected == identity)
        {
            return Ok(());
        }

        let agents = view
            .state
            .agents_with_expected_folder(self.resource)
            .join(", ");
        Err(FolderError::Differs {
            folder: self.folder.name.clone(),
            agents,
        })
    }
}

fn own_claim(group: &Group, name: &Name) -> Option<FolderIdentity> {
    let view = current_view(group);
    view.state.claimed_folder(view.me, name)
}

/// Makes `identity` this agent's claim, and waits until its own copy of the state has that.
/// `None` tells the group that this agent no longer has the folder.
pub(crate) async fn publish_claim(
    group: &Group,
    name: &Name,
    identity: Option<FolderIdentity>,
) -> Result<(), FolderError> {
    let view = current_view(group);
    // Until every member can read claims, each agent relies on its own record.
    if own_claim(group, name) == identity || view.state.level < FeatureLevel::FOLDER_CLAIMS {
        return Ok(());
    }

    let command = GroupCommand::ClaimFolder {
        member: view.me,
        folder: name.clone(),
        identity,
    };
    let mut views = group.watch_view();
    let publishing = async {
        group
            .propose(RequestId(rand::random()), command, CLAIM_TIMEOUT)
            .await
            .ok()?
            .ok()?;
        views
            .wait_for(|view| view.state.claimed_folder(view.me, name) == identity)
            .await
            .ok()
            .map(drop)
    };

    if view.quorum && timeout(CLAIM_TIMEOUT, publishing).await == Ok(Some(())) {
        return Ok(());
    }

    Err(FolderError::NotCompared(name.clone()))
}

fn has_several_agents(state: &GroupState, resource: &Name) -> bool {
    state
        .members
        .keys()
        .filter(|id| state.selects(**id, resource))
        .nth(1)
        .is_some()
}
