//! Removes the ephemeral agents that are gone, and later their records.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    sync::Arc,
    time::Instant,
};

use tracing::{debug, info};
use warren_core::id::GroupId;
use warren_store::{AgentRecord, AutomaticRevocation, Result, Store, clock::now_s};
use warren_tunnel::CloseReason;

use super::{
    AgentMonitor, AgentPresence, GroupAgents, LocalAgents,
    sweep_policy::{OfflineAgent, OnlineAgent, SweepReason, sweep_reason},
};
use crate::tunnels::identity_event::IdentityEvent;

/// Maximum number of agents of one tenant that are removed in one tick. Each is a transaction.
const SWEEPS_PER_TENANT: usize = 8;
/// How long a swept agent's record outlives its certificate, in seconds. Members' clocks may run
/// behind.
const SWEPT_RETENTION_S: u64 = 86_400;
/// Maximum number of records that are deleted per review.
const MAX_PURGES: u32 = 100;

impl AgentMonitor {
    /// Revokes the ephemeral agents that are gone. Another task then removes them from their
    /// groups.
    pub(super) async fn sweep(&mut self, local: &LocalAgents) -> Result<()> {
        self.update_presence(local).await?;

        let mut gone = Vec::new();
        for (group, agents) in self.watched_groups() {
            let candidates: Vec<_> = agents
                .values()
                .map(Arc::as_ref)
                .filter(|agent| {
                    agent.ephemeral
                        && self
                            .presence
                            .get(&agent.id)
                            .is_some_and(|presence| !presence.is_online)
                })
                .collect();
            if !candidates.is_empty() {
                gone.extend(self.find_gone(*group, agents, &candidates, local));
            }
        }

        let mut attempts = BTreeMap::<_, usize>::new();
        let mut failed_tenants = BTreeSet::new();
        for (agent, reason) in gone {
            let tenant = self.registry.directory().tenant(agent.group);
            let attempts = attempts.entry(tenant).or_default();
            if *attempts >= SWEEPS_PER_TENANT || failed_tenants.contains(&tenant) {
                continue;
            }
            *attempts += 1;

            let id = agent.id;
            let detail = format!("removed an ephemeral agent that {reason}");
            let revoked = self
                .tracker
                .record(
                    IdentityEvent::Swept,
                    agent.subject(),
                    &detail,
                    |store: Store| async move {
                        store
                            .agents()
                            .revoke_automatically(id, AutomaticRevocation::Sweep, now_s())
                            .await
                    },
                )
                .await;
            match revoked {
                Ok(_) => {
                    self.registry
                        .disconnect_agent(agent.group, id, CloseReason::Revoked);
                }
                // The tenant's lock may be taken, which says nothing about any other. An outage of
                // the store ends the next tick early.
                Err(error) => {
                    debug!(agent = %id, error = &error as &dyn Error, "failed to remove an ephemeral agent, retrying");
                    failed_tenants.insert(tenant);
                }
            }
        }
        Ok(())
    }

    pub(super) async fn update_presence(&mut self, local: &LocalAgents) -> Result<()> {
        let groups = self
            .watched_groups()
            .map(|(_, agents)| agents)
            .filter(|agents| agents.values().any(|agent| agent.ephemeral));
        let mut agents: Vec<&AgentRecord> = Vec::new();
        for group in groups {
            agents.extend(
                group
                    .values()
                    .map(Arc::as_ref)
                    .filter(|agent| agent.is_admitted()),
            );
        }

        let mut online: BTreeSet<_> = agents
            .iter()
            .filter(|agent| {
                local.contains_key(&agent.id)
                    || self.registry.is_agent_at_peer(agent.group, agent.id)
            })
            .map(|agent| agent.id)
            .collect();

        if self.store.is_shared() {
            // Peers report only the agents that serve sessions.
            let others = agents
                .iter()
                .map(|agent| agent.id)
                .filter(|id| !online.contains(id))
                .collect();
            online.extend(
                self.store
                    .connected_agents()
                    .filter_connected(others)
                    .await?,
            );
        }

        let since = Instant::now();
        let presence = agents.iter().map(|agent| {
            let is_online = online.contains(&agent.id);
            let presence = match self.presence.get(&agent.id) {
                Some(known) if known.is_online == is_online => *known,
                known => AgentPresence {
                    is_online,
                    since,
                    is_exact: known.is_some(),
                },
            };
            (agent.id, presence)
        });
        self.presence = presence.collect();
        Ok(())
    }

    fn find_gone<'a>(
        &self,
        group: GroupId,
        agents: &GroupAgents,
        candidates: &[&'a AgentRecord],
        local: &LocalAgents,
    ) -> Vec<(&'a AgentRecord, SweepReason)> {
        let Some(observed) = self.registry.group(group) else {
            return Vec::new();
        };

        let online: Vec<_> = agents
            .values()
            .filter(|agent| local.contains_key(&agent.id))
            .filter_map(|agent| {
                let is_member = observed
                    .view
                    .as_ref()
                    .is_some_and(|view| view.members.contains_key(&agent.id));
                Some(OnlineAgent {
                    agent,
                    is_member,
                    online_for: self.presence.get(&agent.id)?.since.elapsed(),
                })
            })
            .collect();

        let mut gone = Vec::new();
        for &agent in candidates {
            let id = agent.id;
            let Some(presence) = self.presence.get(&id) else {
                continue;
            };

            // An outsider must neither hasten nor prevent a removal.
            let reports: Vec<_> = online
                .iter()
                .filter(|witness| witness.is_trusted_about(agent))
                .filter_map(|witness| observed.members.get(&witness.agent.id)?.snapshot.as_deref())
                .collect();
            let has_stopped = observed
                .members
                .get(&id)
                .is_some_and(|member| member.stopped);

            let offline = OfflineAgent {
                agent,
                offline_for: presence.since.elapsed(),
                was_seen_leaving: presence.is_exact,
                has_exited: has_stopped
                    || reports
                        .iter()
                        .any(|report| report.exited_peers.contains(&id)),
                is_reachable: reports
                    .iter()
                    .flat_map(|report| &report.reachable_peers)
                    .any(|peers| peers.contains(&id)),
            };
            if let Some(reason) = sweep_reason(&offline, &online, self.ephemeral_timeout) {
                gone.push((agent, reason));
            }
        }
        gone
    }

    /// Deletes the records of swept agents whose revocation no longer matters.
    pub(super) async fn purge_swept(&self, trusted_s: u64) -> Result<()> {
        let before_s = trusted_s.saturating_sub(SWEPT_RETENTION_S);
        for agent in self.store.agents().list_swept(before_s, MAX_PURGES).await? {
            if !self
                .registry
                .routing_table(agent.group)
                .members
                .contains_key(&agent.id)
            {
                self.store.agents().purge_swept(agent.id).await?;
                info!(agent = %agent.id, "purged the record of a removed ephemeral agent");
            }
        }
        Ok(())
    }
}
