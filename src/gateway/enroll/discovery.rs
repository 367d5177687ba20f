//! Tells an agent who its peers are, and whether it is its group's first member.

use tracing::info;
use warren_api::{
    convert::to_strings,
    v1::{DiscoverRequest, DiscoverResponse, discover_response::Peer},
};
use warren_control::runtime::FirstJoin;
use warren_core::{group::instance::AgentInstance, net::destination::Target};
use warren_fleet::client::info::ClientInfo;
use warren_identity::verify_site_key_proof;
use warren_problem::Problem;
use warren_store::AgentRecord;

use crate::{
    EnrollmentService, agent_entry, errors::AWAITING_APPROVAL, parse_agent_name, truncate_utf8,
};

const MAX_ADDRESS_BYTES: usize = 270;
/// How much of an invalid address an error quotes.
const MAX_QUOTED_BYTES: usize = 80;

impl EnrollmentService {
    pub(crate) async fn discover_peers(
        &self,
        request: DiscoverRequest,
        client: &ClientInfo,
        instance: Option<AgentInstance>,
    ) -> Result<DiscoverResponse, Problem> {
        check_peer_address(&request.peer_address)?;
        let mut agent = self.authenticate_agent(client, instance).await?.agent;

        if let Some(key) = verify_site_key_proof(&request.site_key_proof, agent.id)
            && agent.history.proven_site_key.as_ref() != Some(&key)
        {
            self.store
                .agents()
                .set_proven_site_key(agent.id, &key)
                .await?;
            agent.history.proven_site_key = Some(key);
        }
        self.store
            .agents()
            .set_peer_address(agent.id, &request.peer_address)
            .await?;
        self.update_agent_name(&agent, &request.name).await?;

        let first_join = if request.has_log {
            FirstJoin::Join(Vec::new())
        } else {
            let mut entry = agent_entry(&agent, "groups.bootstrap", "ok");
            entry.subject = format!("{} {}", agent.group, agent.id);
            let group = self.control.group(agent.group);
            group
                .plan_first_join(&self.store.audited(entry), &agent)
                .await?
        };

        let (bootstrap_epoch, log_holders) = match first_join {
            FirstJoin::Bootstrap(epoch) => {
                info!(agent = %agent.id, group = %agent.group, "selected this agent as the first member of its group");
                (Some(epoch), Vec::new())
            }
            FirstJoin::Join(log_holders) => (None, log_holders),
            FirstJoin::AwaitApproval => {
                let message = format!(
                    "an admin must approve agent {} before it can replace the group's revoked agents",
                    agent.id
                );
                return Err(Problem::unavailable(AWAITING_APPROVAL, message));
            }
        };

        let peers = self.list_peers(&agent).await?;

        Ok(DiscoverResponse {
            bootstrap: bootstrap_epoch.is_some(),
            peers,
            epoch: bootstrap_epoch.unwrap_or(0),
            signers: self
                .key_ring
                .public_keys()
                .iter()
                .map(|key| key.to_vec().into())
                .collect(),
            log_holders: to_strings(&log_holders),
        })
    }

    /// Saves the name that `agent` reports, if it reports one.
    async fn update_agent_name(&self, agent: &AgentRecord, name: &str) -> Result<(), Problem> {
        if name.is_empty() {
            return Ok(());
        }

        let name = parse_agent_name(name)?;
        if name != agent.name {
            info!(agent = %agent.id, old_name = %agent.name, %name, "agent renamed");
            self.store.agents().rename(agent.id, &name).await?;
        }
        Ok(())
    }

    /// Returns the other unrevoked agents of the group whose address is known.
    async fn list_peers(&self, agent: &AgentRecord) -> Result<Vec<Peer>, Problem> {
        let agents = self.store.agents().list_in_group(agent.group).await?;
        let peers = agents
            .into_iter()
            .filter(|other| other.id != agent.id && !other.is_revoked())
            .filter_map(|other| {
                Some(Peer {
                    id: other.id.to_string(),
                    address: other.peer_address?,
                })
            });
        Ok(peers.collect())
    }
}

/// Checks that a peer address has the form `HOST:PORT`, since other agents will dial it.
fn check_peer_address(address: &str) -> Result<(), Problem> {
    if address.len() <= MAX_ADDRESS_BYTES && address.parse::<Target>().is_ok() {
        return Ok(());
    }

    let address = truncate_utf8(address, MAX_QUOTED_BYTES);
    Err(Problem::invalid(format!(
        "invalid peer address `{address}`: expected HOST:PORT"
    )))
}
