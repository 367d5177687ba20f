//! Exchanges with the other gateways, through the store, which agents each of them can reach.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use warren_api::{
    convert::{raft_report_from_proto, raft_report_to_proto},
    v1,
};
use warren_core::{
    arbiter::{AgentContact, MemberReport},
    id::{AgentId, GatewayId, GroupId},
};
use warren_store::{Result, Store};

use crate::registry::Registry;

/// What each of the other live gateways has recently published, by group.
#[derive(Debug, Default)]
pub(super) struct PeerContacts(Vec<BTreeMap<GroupId, v1::GroupContacts>>);

impl PeerContacts {
    pub(super) async fn read(store: &Store, me: GatewayId) -> Result<Self> {
        if !store.is_shared() {
            return Ok(Self::default());
        }
        Ok(Self::decode(&store.gateways().peer_contacts(me).await?))
    }

    /// An unreadable message counts as no answer.
    fn decode(published: &[Vec<u8>]) -> Self {
        let by_group = |bytes: &Vec<u8>| -> BTreeMap<GroupId, v1::GroupContacts> {
            let groups = v1::GatewayContacts::decode(bytes.as_slice()).unwrap_or_default().groups;
            groups.into_iter().filter_map(|entry| Some((entry.group.parse().ok()?, entry))).collect()
        };
        Self(published.iter().map(by_group).collect())
    }

    /// Inquires about the `troubled` groups, and answers the peers' inquiries. What was published before
    /// expires by itself.
    pub(super) async fn publish(
        &self,
        registry: &Registry,
        store: &Store,
        me: GatewayId,
        troubled: &BTreeSet<GroupId>,
    ) -> Result<()> {
        let inquired = self.0.iter().flatten().filter(|(_, entry)| entry.inquiring).map(|(group, _)| *group);
        let groups: BTreeSet<GroupId> = inquired.chain(troubled.iter().copied()).collect();
        if self.0.is_empty() || groups.is_empty() {
            return Ok(());
        }
        let groups = groups.into_iter().map(|group| v1::GroupContacts {
            group: group.to_string(),
            inquiring: troubled.contains(&group),
            agents: registry.local_contacts(group).into_iter().map(contact_to_proto).collect(),
        });
        let message = v1::GatewayContacts { groups: groups.collect() }.encode_to_vec();
        store.gateways().publish_contacts(me, message).await
    }

    /// Adds the peers' contacts in `group` to this gateway's. Returns whether every peer has answered.
    pub(super) fn merge_into(&self, group: GroupId, contacts: &mut BTreeMap<AgentId, AgentContact>) -> bool {
        let answers: Vec<_> = self.0.iter().filter_map(|peer| peer.get(&group)).collect();
        for (agent, remote) in answers.iter().flat_map(|answer| &answer.agents).filter_map(contact_from_proto)
        {
            let known = contacts.entry(agent).or_insert_with(|| remote.clone());
            known.connected_ms = known.connected_ms.max(remote.connected_ms);
            known.report = known.report.take().or(remote.report);
        }
        answers.len() == self.0.len()
    }
}

fn contact_to_proto((agent, contact): (AgentId, AgentContact)) -> v1::AgentContact {
    let raft = contact.report.as_ref().map(|report| raft_report_to_proto(&report.raft));
    let MemberReport { epoch, quorum, revision, has_agreed_state, .. } = contact.report.unwrap_or_default();
    v1::AgentContact {
        agent: agent.to_string(),
        connected_ms: contact.connected_ms,
        stopping: contact.stopping,
        raft,
        epoch,
        quorum,
        revision,
        has_agreed_state,
    }
}

fn contact_from_proto(wire: &v1::AgentContact) -> Option<(AgentId, AgentContact)> {
    let v1::AgentContact { connected_ms, stopping, epoch, quorum, revision, has_agreed_state, .. } = *wire;
    let raft = wire.raft.as_ref().and_then(|raft| raft_report_from_proto(raft).ok());
    let report = raft.map(|raft| MemberReport { epoch, quorum, revision, has_agreed_state, raft });
    Some((wire.agent.parse().ok()?, AgentContact { connected_ms, stopping, report }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evidence_is_complete_only_if_every_peer_has_answered() {
        let (group, agent) = (GroupId::from_random(1), AgentId::from_random(2));
        let report = Some(MemberReport { epoch: 3, quorum: true, revision: 4, ..Default::default() });
        let contact = AgentContact { connected_ms: 9, stopping: false, report };
        let answer = |agents| {
            let groups = vec![v1::GroupContacts { group: group.to_string(), inquiring: false, agents }];
            v1::GatewayContacts { groups }.encode_to_vec()
        };
        let reaches = answer(vec![contact_to_proto((agent, contact.clone()))]);
        for (other, is_complete) in [(answer(Vec::new()), true), (Vec::new(), false), (vec![0xff], false)] {
            let mut contacts = BTreeMap::new();
            let peers = PeerContacts::decode(&[reaches.clone(), other]);
            assert_eq!(peers.merge_into(group, &mut contacts), is_complete);
            assert_eq!(contacts, BTreeMap::from([(agent, contact.clone())]));
        }
    }
}
