//! What a gateway's control plane tells its data path.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use warren_core::{
    group::{
        epoch_grant::SignedGrant,
        membership::{Members, VoterSet, VoterStatement},
        signed::Signed,
        signed_config::SignedConfig,
        state::Revision,
    },
    id::{AgentId, Name},
};

/// The controller's decisions about one group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RoutingInputs {
    pub config: Arc<SignedConfig>,
    /// The latest revision that a majority of the voters has had.
    pub installed_revision: Revision,
    /// The resources that admit no caller, because they are in conflict, or a merge that is not
    /// committed yet may change them.
    pub suspended: BTreeSet<Name>,
    /// The members to route to, and their epoch. A minority may have reported them.
    pub members: Arc<Members>,
    pub epoch: u64,
    /// The agreed voters, without revoked ones.
    pub voters: VoterSet,
    /// The connected agents that may get sessions if they are members. The value changes each time
    /// the agent reconnects.
    pub routable: BTreeMap<AgentId, u64>,
    /// The signed statement of the agreed voters, which the gateway sends to every agent.
    pub signed_voters: Option<Signed<VoterStatement>>,
    /// The grant of a new epoch, which the gateway sends only to the agent that starts that epoch.
    pub grant: Option<SignedGrant>,
}
