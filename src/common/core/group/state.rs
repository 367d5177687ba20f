//! A group's replicated state machine.
//!
//! [`GroupState::apply`] is deterministic, so members that apply the same log have identical state.
//! It reads no clock: each proposal carries the leader's time.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{
    config::{AgentAttributes, GroupConfig, feature_level::FeatureLevel},
    group::{
        pause::PauseNotice,
        signed_config::{MemberSettings, SignedConfig, StoredSecret},
    },
    id::{AgentId, Name},
};

mod apply;
mod declaration;
mod folder_claims;
mod proposal;
pub(crate) mod required_level;

pub use declaration::{Declarations, QuickStartStatus};
pub use folder_claims::{FolderClaim, FolderIdentity};
pub use proposal::{
    AppliedProposal, GroupCommand, HealthChange, Proposal, ProposalRejection, ProposalResult,
    RequestId, RequestIdError,
};

/// Numbers the changes to a group's config. 0 before the first.
pub type Revision = u64;

/// How many proposal results are cached, so that a repeated request is applied only once.
pub const MAX_CACHED_RESULTS: usize = 1_024;
/// Maximum number of members in a group. It limits what a leaked registration token can enroll.
pub const MAX_GROUP_MEMBERS: usize = 500;
/// How many permanently removed agents are remembered. Agents removed before those have expired
/// certificates.
pub const MAX_DEPARTED_AGENTS: usize = 4_096;
/// The weight of a new member.
pub const DEFAULT_WEIGHT: u16 = 100;
/// The highest weight.
pub const MAX_WEIGHT: u16 = 1_000;
/// The tier with the lowest priority.
pub const MAX_TIER: u8 = 9;

/// The state that the members of a group replicate with Raft.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, remote = "Self")]
pub struct GroupState {
    /// The feature level that every member supports.
    #[serde(default, skip_serializing_if = "FeatureLevel::is_oldest")]
    pub level: FeatureLevel,
    pub signed_config: Arc<SignedConfig>,
    /// This and the next two fields are read from `signed_config`, so that no leader can forge
    /// them.
    #[serde(skip)]
    pub revision: Revision,
    #[serde(skip)]
    pub config: Arc<GroupConfig>,
    #[serde(skip)]
    pub secrets: BTreeMap<Name, Arc<StoredSecret>>,
    pub members: BTreeMap<AgentId, MemberRecord>,
    /// Permanently removed agents, oldest first, at most [`MAX_DEPARTED_AGENTS`]. This keeps a
    /// revoked agent from joining through a member that has not received the revocation yet.
    #[serde(default, skip_serializing_if = "VecDeque::is_empty")]
    pub departed: VecDeque<AgentId>,
    /// The health of each resource as seen from each member. A missing entry means up.
    pub resource_health: BTreeMap<AgentId, BTreeMap<Name, HealthRecord>>,
    /// What each member has published about the site's pauses.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pause_notices: BTreeMap<AgentId, PauseNotice>,
    /// The directories that the members serve as folders, oldest claim first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub folder_claims: Vec<FolderClaim>,
    /// The latest installed revisions, oldest first, for the site's status page.
    pub recent_changes: VecDeque<Arc<ConfigChange>>,
    /// The results of the latest [`MAX_CACHED_RESULTS`] requests, oldest first.
    requests: VecDeque<(RequestId, ProposalResult)>,
}

/// What an installed revision changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConfigChange {
    pub revision: Revision,
    pub author: String,
    /// In Unix milliseconds, by the gateway's clock.
    pub at_ms: u64,
    /// The first lines of the diff.
    pub diff: Vec<String>,
}

/// An agent's entry in the group's state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberRecord {
    pub name: String,
    /// The `host:port` at which the other members reach this member.
    pub peer_address: String,
    /// Read from the signed config.
    #[serde(skip)]
    pub settings: MemberSettings,
    /// The member's health as observed by its peers.
    pub health: HealthRecord,
    /// The Warren version that the agent runs.
    #[serde(default)]
    pub version: String,
    /// The labels and quick-start resource that the agent has declared.
    #[serde(default, skip_serializing_if = "AgentAttributes::is_empty")]
    pub attributes: AgentAttributes,
    /// The config revision that the group had when the agent declared them.
    pub declared_at: Revision,
}

/// The administrative state of a member, which operators set.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum MemberAdminState {
    #[default]
    Enabled,
    /// Finishes its sessions and gets no new ones.
    Draining,
    /// Gets no new sessions until it is enabled again.
    Disabled,
}

/// The health of a member, or of a resource as one member sees it.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    strum::IntoStaticStr,
)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum HealthState {
    #[default]
    Up,
    Suspect,
    Down,
}

/// A health status, with the time of its last change and the reason.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HealthRecord {
    pub status: HealthState,
    /// When the status last changed, in Unix milliseconds by the leader's clock.
    pub since_ms: u64,
    /// A short human-readable explanation.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

impl Serialize for GroupState {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for GroupState {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut state = Self::deserialize(deserializer)?;
        state.set_config(state.signed_config.clone());
        Ok(state)
    }
}

impl GroupState {
    /// Replaces the config, and the fields that are read from it.
    pub fn set_config(&mut self, config: Arc<SignedConfig>) {
        self.revision = config.revision();
        self.config = Arc::new(config.to_document().config);
        self.secrets = config
            .secrets()
            .map(|(name, secret)| (name.clone(), secret.clone()))
            .collect();
        for (id, member) in &mut self.members {
            member.settings = config.member_settings(*id);
        }
        self.signed_config = config;
    }

    /// Whether `resource` exists and its agent selector matches `agent`.
    pub fn selects(&self, agent: AgentId, resource: &Name) -> bool {
        let Some(settings) = self.config.resources.get(resource) else {
            return false;
        };
        let selector = &settings.agents;
        if selector.is_all() {
            return true;
        }

        let Some(member) = self.members.get(&agent) else {
            return false;
        };
        selector
            .rank(resource, agent, &member.name, &member.attributes)
            .is_some()
    }

    /// Returns a digest of the IDs of the latest requests. Members that have applied the same log
    /// have the same digest, whichever version they run.
    pub fn request_digest(&self) -> u64 {
        self.requests.iter().fold(0, |digest, (id, _)| {
            digest.rotate_left(1) ^ (id.0 ^ (id.0 >> 64)) as u64
        })
    }

    /// The health of `resource` as seen from `member`.
    pub fn resource_status(&self, member: AgentId, resource: &Name) -> HealthState {
        let health = self
            .resource_health
            .get(&member)
            .and_then(|resources| resources.get(resource));
        health.map_or(HealthState::Up, |health| health.status)
    }
}

impl GroupState {
    pub fn declarations(&self) -> Declarations<'_> {
        let members = self
            .members
            .values()
            .map(|member| &member.attributes)
            .collect();
        Declarations {
            config: &self.signed_config,
            members,
        }
    }
}
