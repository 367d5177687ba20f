//! Leaves signed proofs of revocations with a group's agents, and relearns those that the store has
//! forgotten.

use std::{cmp::Reverse, collections::BTreeMap, error::Error};

use bytes::Bytes;
use tracing::warn;
use warren_core::id::{AgentId, GroupId, Name};
use warren_identity::revocation_proof::claimed_agent;
use warren_store::{AgentRecord, AutomaticRevocation, ForgottenAgent, Result, Store, clock::now_s};
use warren_tunnel::CloseReason;

use super::member_trust_update::{MAX_REVOKED, is_permanently_listed};
use crate::{
    registry::Registry,
    tunnels::{identity_event::IdentityEvent, identity_tracker::IdentityTracker},
};

/// Signs the latest revocations among `revoked`. Reuses the `earlier` result, because anyone with a
/// registration token can cause revocations, and each one updates every tunnel of the group.
pub(super) fn sign(registry: &Registry, revoked: &[AgentRecord], earlier: &[Bytes]) -> Vec<Bytes> {
    let Some(key) = registry.revocation_signer() else {
        return Vec::new();
    };

    let mut listed: Vec<_> = revoked
        .iter()
        .filter(|agent| is_permanently_listed(agent))
        .collect();
    listed.sort_by_key(|agent| Reverse(agent.revoked_s()));

    let earlier: BTreeMap<AgentId, &Bytes> = earlier
        .iter()
        .filter_map(|proof| Some((claimed_agent(proof)?, proof)))
        .collect();
    listed
        .iter()
        .take(MAX_REVOKED)
        .map(|agent| match earlier.get(&agent.id) {
            Some(proof) => Bytes::clone(proof),
            None => key.sign_revocation(agent.group, agent.id).into(),
        })
        .collect()
}

/// Revokes the agents that the proofs from an agent of `group` name. Stops at the first invalid
/// proof.
pub(super) async fn relearn(registry: &Registry, store: &Store, group: GroupId, proofs: &[Bytes]) {
    for proof in proofs.iter().take(MAX_REVOKED) {
        if claimed_agent(proof).is_some_and(|agent| registry.is_revoked(agent)) {
            continue;
        }
        let Some(agent) = registry
            .revocation_signer()
            .and_then(|key| key.verify_revocation(group, proof))
        else {
            return warn!(%group, "agent sent an invalid proof of revocation");
        };

        // The proof is valid, so the agent is disconnected even if the store fails.
        let saved = save_revocation(registry, store, group, agent).await;
        registry.disconnect_agent(group, agent, CloseReason::Revoked);
        if let Err(error) = saved {
            warn!(%agent, error = &error as &dyn Error, "failed to store a relearned revocation");
        }
    }
}

async fn save_revocation(
    registry: &Registry,
    store: &Store,
    group: GroupId,
    id: AgentId,
) -> Result<bool> {
    let name: Name = match store.agents().get(id).await? {
        Some(record) => record.name,
        None => "unknown".parse().expect("the placeholder is a valid name"),
    };
    let agent = ForgottenAgent::with_unknown_key(id, group, name);

    let agent = &agent;
    let revoke = |store: Store| async move {
        // The store may have forgotten the agent too. Without a record, it would be adopted when it
        // connects.
        let agents = store.agents();
        agents.adopt(agent, now_s()).await?;
        agents
            .revoke_automatically(id, AutomaticRevocation::Permanent, now_s())
            .await
    };

    let tracker = IdentityTracker::new(registry.clone(), store.clone());
    let event = IdentityEvent::RevocationRelearned;
    let subject = (group, id, &agent.name);
    let detail = "revoked the agent again, because the store had forgotten its revocation";
    tracker.record(event, subject, detail, revoke).await
}
