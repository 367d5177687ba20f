//! What a gateway knows about each connected agent. Gateways exchange this, as JSON, for a group
//! that one of them cannot settle alone.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use warren_core::{
    config::feature_level::FeatureLevel,
    group::{
        epoch_grant::RaftReport,
        membership::{Members, VoterStatement},
        signed::Signed,
        signed_config::ConfigVersion,
    },
    id::AgentId,
};

/// The agents of a group that have a tunnel to some gateway.
pub type Contacts = BTreeMap<AgentId, AgentContact>;

/// An agent that has a tunnel.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentContact {
    /// How long the agent has had a responding tunnel, in milliseconds. `None` if it has none now.
    pub responding_ms: Option<u64>,
    /// Increases each time that the agent reconnects to this gateway. `report` is never from an
    /// earlier connection.
    #[serde(skip)]
    pub arrival: u64,
    /// The agent has announced a shutdown.
    pub is_stopping: bool,
    /// `None` until the agent has reported.
    pub report: Option<AgentReport>,
}

/// What an agent says about itself and its group. None of it is trusted by itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentReport {
    /// 0 if the agent has no usable log.
    pub epoch: u64,
    /// Index of the last log entry that the agent has applied.
    pub applied: u64,
    pub has_quorum: bool,
    pub leader: Option<AgentId>,
    pub raft: RaftReport,
    pub members: ReportedMembers,
    /// The config that the agent serves from.
    pub config: ConfigVersion,
    /// The config in the agent's Raft state machine. A majority of the voters has it in its logs.
    pub replicated_config: ConfigVersion,
    /// The remaining fields are not sent to other gateways.
    #[serde(skip)]
    pub feature_level: FeatureLevel,
    #[serde(skip)]
    pub reachable_peers: BTreeSet<AgentId>,
    #[serde(skip)]
    pub known_voters: Option<Signed<VoterStatement>>,
}

/// The members that an agent reports. Other gateways get only the digest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedMembers {
    pub(crate) digest: [u8; 16],
    #[serde(skip)]
    pub(crate) members: Arc<Members>,
}

impl ReportedMembers {
    pub fn new(members: Arc<Members>) -> Self {
        // Serialization fails only for map keys that are not strings.
        let digest = Sha256::digest(serde_json::to_vec(&members).unwrap_or_default());
        Self {
            digest: std::array::from_fn(|index| digest[index]),
            members,
        }
    }
}

impl AgentReport {
    /// Returns the epoch and the applied index, which order reports by age.
    pub const fn position(&self) -> (u64, u64) {
        (self.epoch, self.applied)
    }
}

/// Returns the reports of the agents that have sent one.
pub(crate) fn reports(
    contacts: &Contacts,
) -> impl Iterator<Item = (AgentId, &AgentReport)> + Clone {
    contacts
        .iter()
        .filter_map(|(id, contact)| Some((*id, contact.report.as_ref()?)))
}
