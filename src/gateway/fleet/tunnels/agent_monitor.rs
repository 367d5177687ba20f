//! Compares the agents that are connected with the store's records, once a second.
//!
//! This task records which agents are online, finds clones whose other copy uses another gateway,
//! repairs what a restored store has forgotten about running agents, and removes ephemeral agents
//! that are gone.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use tokio::time::{MissedTickBehavior, interval};
use tracing::{debug, info};
use warren_core::{
    condition::ConditionKind,
    id::{AgentId, GatewayId, GroupId},
    net::destination::Target,
};
use warren_store::{
    AgentRecord, AutomaticRevocation, Keys, Result, Store, Subscription, Table,
    clock::{format_timestamp, now_s},
    repository::agents::connected::AgentProcesses,
    retention::clock::{read_retention_time, set_agents_time},
};
use warren_tunnel::CloseReason;

use crate::{
    registry::{AgentTunnel, ConditionSubject, Registry},
    timeouts::AgentMonitorTimeouts,
    tunnels::{identity_event::IdentityEvent, identity_tracker::IdentityTracker},
};

mod sweep;
mod sweep_policy;

/// How long status shows that an agent was restored, in seconds.
const RESTORED_CONDITION_S: u64 = 86_400;
/// Maximum number of tunnels that are checked for a clone per tick.
const MAX_CLONE_CHECKS: usize = 64;

/// One tunnel of each agent that is connected to this gateway.
type LocalAgents = BTreeMap<AgentId, Arc<AgentTunnel>>;
/// The records of one group. They are pointers, because even a map of one has room for eleven.
type GroupAgents = BTreeMap<AgentId, Arc<AgentRecord>>;

/// The background task. Every gateway runs one.
#[derive(Debug)]
pub struct AgentMonitor {
    registry: Registry,
    store: Store,
    tracker: IdentityTracker,
    gateway: GatewayId,
    ephemeral_timeout: Duration,
    /// The agents that are not revoked, of the groups that are watched or have a tunnel to this
    /// gateway. Other groups are dropped at the next review.
    groups: BTreeMap<GroupId, GroupAgents>,
    /// The groups with an agent that is ephemeral, was restored or lacks its peer address.
    watched: BTreeSet<GroupId>,
    changes: Subscription,
    /// The agents that were connected to this gateway when that was last saved.
    published: AgentProcesses,
    /// Whether the store may have something other than `published`.
    is_published_uncertain: bool,
    /// The agents whose last-seen time has yet to be saved.
    seen: BTreeSet<AgentId>,
    /// The agents of the groups that have ephemeral agents.
    presence: BTreeMap<AgentId, AgentPresence>,
    reviewed_at: Option<Instant>,
    addresses_checked_at: Option<Instant>,
    last_seen_saved_at: Option<Instant>,
    rolled_back_at: Option<Instant>,
    timeouts: AgentMonitorTimeouts,
}

/// Whether an agent is connected to any gateway, and since when this gateway has known that.
#[derive(Debug, Clone, Copy)]
struct AgentPresence {
    is_online: bool,
    since: Instant,
    /// This gateway saw the change, so `since` is when it happened.
    is_exact: bool,
}

/// Returns whether `period` has passed since `last`, and if so, starts the next one.
fn take_if_due(last: &mut Option<Instant>, period: Duration) -> bool {
    let is_due = last.is_none_or(|last| last.elapsed() >= period);
    if is_due {
        *last = Some(Instant::now());
    }
    is_due
}

/// Returns whether an address that an agent reports may be stored. PostgreSQL rejects some text,
/// and one failed write ends the round for every group.
fn is_peer_address(address: &str) -> bool {
    !address.contains(char::is_control) && address.parse::<Target>().is_ok()
}

fn needs_watching(agent: &AgentRecord) -> bool {
    agent.ephemeral || was_recently_restored(agent) || has_lost_peer_address(agent)
}

fn was_recently_restored(agent: &AgentRecord) -> bool {
    agent
        .history
        .restored_s
        .is_some_and(|at_s| now_s() < at_s + RESTORED_CONDITION_S)
}

/// Whether the agent's record was recreated after a restore, and still lacks its peer address.
fn has_lost_peer_address(agent: &AgentRecord) -> bool {
    agent.history.is_adopted && agent.peer_address.is_none()
}

impl AgentMonitor {
    pub fn new(
        registry: Registry,
        store: Store,
        gateway: GatewayId,
        ephemeral_timeout: Duration,
    ) -> Self {
        Self {
            tracker: IdentityTracker::new(registry.clone(), store.clone()),
            changes: store
                .changes()
                .subscribe(&[Table::Groups, Table::Agents, Table::Gateways]),
            registry,
            store,
            gateway,
            ephemeral_timeout,
            groups: BTreeMap::new(),
            watched: BTreeSet::new(),
            published: BTreeMap::new(),
            is_published_uncertain: true,
            seen: BTreeSet::new(),
            presence: BTreeMap::new(),
            reviewed_at: None,
            addresses_checked_at: None,
            last_seen_saved_at: None,
            rolled_back_at: None,
            timeouts: AgentMonitorTimeouts::DEFAULT,
        }
    }

    /// Runs until the future is dropped.
    pub async fn run(mut self) {
        IdentityEvent::register_metrics();
        let mut ticks = interval(self.timeouts.tick_interval);
        let mut last_tick = Instant::now();
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            ticks.tick().await;

            // After a stall of this process, nobody knows how long the agents have been online or offline.
            let gap = last_tick.elapsed();
            last_tick = Instant::now();
            if gap > self.timeouts.max_tick_gap {
                self.presence.clear();
            }

            self.expire_rollback_condition();
            if let Err(error) = Box::pin(self.tick()).await {
                debug!(
                    error = &error as &dyn Error,
                    "failed to compare the connected agents with the store"
                );
                // Agents may be unable to connect while the store fails, so that time does not
                // count.
                self.presence.clear();
            }
        }
    }

    async fn tick(&mut self) -> Result<()> {
        // List the tunnels first, so that the store has a record of each agent unless it has lost
        // one.
        let local: LocalAgents = self
            .registry
            .tunnels()
            .into_iter()
            .map(|tunnel| (tunnel.agent, tunnel))
            .collect();

        let changes = self.changes.take();
        // Agents may be unable to connect while the store fails, so this must fail too.
        self.store.view().refresh().await?;

        let unknown = local
            .values()
            .filter(|tunnel| self.admitted(tunnel).is_none())
            .map(|tunnel| tunnel.group);
        let unknown = Keys::Only(unknown.collect());
        let groups = unknown
            .union(changes.keys(Table::Groups))
            .union(changes.keys(Table::Agents));
        self.reload(&groups).await?;

        // A gateway that registers deletes the rows of those that the store does not have.
        self.is_published_uncertain |= changes.affects(Table::Gateways);
        changes.finish();

        let is_review_due = take_if_due(&mut self.reviewed_at, self.timeouts.review_interval);
        let affected = local
            .values()
            .filter(|tunnel| is_review_due || groups.contains(&tunnel.group));
        self.check_tunnels(affected.collect()).await?;

        // A review also repairs what the store has lost or kept by mistake.
        self.is_published_uncertain |= is_review_due;
        self.publish_presence(&local).await?;

        if take_if_due(
            &mut self.addresses_checked_at,
            self.timeouts.address_check_interval,
        ) {
            self.relearn_peer_addresses().await?;
        }
        self.sweep(&local).await?;

        if is_review_due {
            self.review_all(&local).await?;
        }
        Ok(())
    }

    /// Does the checks that are due periodically, whether or not anything has changed.
    async fn review_all(&mut self, local: &LocalAgents) -> Result<()> {
        for group in self.watched.clone() {
            self.review(group);
        }
        self.forget_unneeded_groups(local);

        let time = read_retention_time(&self.store).await?;
        if time.is_in_doubt() {
            set_agents_time(&self.store, self.median_agent_time_s(local));
        }
        self.purge_swept(time.trusted_s).await?;
        Ok(())
    }

    /// Drops the groups that are neither watched nor connected here. A group is read again when
    /// one of its agents connects or changes.
    fn forget_unneeded_groups(&mut self, local: &LocalAgents) {
        let connected: BTreeSet<_> = local.values().map(|tunnel| tunnel.group).collect();
        self.groups
            .retain(|group, _| connected.contains(group) || self.watched.contains(group));
    }

    /// Returns the median of the Unix times that the connected agents last reported, in seconds.
    fn median_agent_time_s(&self, local: &LocalAgents) -> Option<u64> {
        let groups: BTreeSet<_> = local.values().map(|tunnel| tunnel.group).collect();
        let mut times_ms: Vec<u64> = Vec::new();
        for observed in groups.into_iter().filter_map(|id| self.registry.group(id)) {
            let connected = observed
                .members
                .iter()
                .filter(|(id, _)| local.contains_key(*id));
            let snapshots = connected.filter_map(|(_, member)| member.snapshot.as_deref());
            times_ms.extend(snapshots.map(|snapshot| snapshot.self_report.time_ms));
        }
        times_ms.sort_unstable();
        // The lower median, so that one of two agents cannot confirm a jump.
        times_ms
            .get(times_ms.len().saturating_sub(1) / 2)
            .map(|time_ms| time_ms / 1_000)
    }

    fn admitted(&self, tunnel: &AgentTunnel) -> Option<&AgentRecord> {
        self.groups
            .get(&tunnel.group)?
            .get(&tunnel.agent)
            .map(Arc::as_ref)
            .filter(|agent| agent.is_admitted())
    }

    async fn reload(&mut self, groups: &Keys<GroupId>) -> Result<()> {
        let agents = self.store.view().read(|records| records.agents_in(groups));
        groups.remove_from(&mut self.groups);
        for agent in agents.iter().filter(|agent| !agent.is_revoked()) {
            self.groups
                .entry(agent.group)
                .or_default()
                .insert(agent.id, agent.clone());
        }

        let reloaded: BTreeSet<_> = agents.iter().map(|agent| agent.group).collect();
        for group in reloaded {
            self.review(group);
        }

        self.relearn_revocations(&agents).await
    }

    /// Revokes those of `agents` that only the registry knows as revoked, because the store was
    /// restored while this gateway was running.
    async fn relearn_revocations(&self, agents: &[Arc<AgentRecord>]) -> Result<()> {
        for agent in agents {
            if agent.is_revoked() || !self.registry.is_revoked(agent.id) {
                continue;
            }

            let id = agent.id;
            let event = IdentityEvent::RevocationRelearned;
            let detail = "revoked the agent again, because the store had forgotten its revocation";
            self.tracker
                .record(event, agent.subject(), detail, |store: Store| async move {
                    store
                        .agents()
                        .revoke_automatically(id, AutomaticRevocation::Permanent, now_s())
                        .await
                })
                .await?;
        }
        Ok(())
    }

    /// Reports the group's restored agents, and decides whether the group needs periodic checks.
    fn review(&mut self, group: GroupId) {
        self.watched.remove(&group);
        let Some(agents) = self.groups.get(&group) else {
            return;
        };

        for agent in agents.values() {
            if needs_watching(agent) {
                self.watched.insert(group);
            }

            if let Some(restored_s) = agent.history.restored_s {
                let detail = format!("detected at {}", format_timestamp(restored_s));
                let is_recent = was_recently_restored(agent);
                let subject = ConditionSubject::Agent(agent.id);
                self.registry.health().set_condition(
                    group,
                    &subject,
                    ConditionKind::Restored,
                    is_recent.then_some(detail.as_str()),
                );
            }
        }
    }

    fn watched_groups(&self) -> impl Iterator<Item = (&GroupId, &GroupAgents)> {
        self.watched
            .iter()
            .filter_map(|group| self.groups.get_key_value(group))
    }

    /// Checks the tunnels whose agent or process the store does not know.
    async fn check_tunnels(&self, tunnels: Vec<&Arc<AgentTunnel>>) -> Result<()> {
        let mut checks = Vec::new();
        for tunnel in tunnels {
            let Some(agent) = self.admitted(tunnel) else {
                if self.store.agents().get(tunnel.agent).await?.is_none() {
                    // The agent receives the reason when it reconnects, and then authenticates
                    // again.
                    info!(agent = %tunnel.agent, "closing the tunnels of an agent that is not in the store");
                    self.registry.disconnect_agent(
                        tunnel.group,
                        tunnel.agent,
                        CloseReason::Recycled,
                    );
                }
                continue;
            };

            let is_recorded = agent.history.boot_id == Some(tunnel.boot_id());
            if !is_recorded && checks.len() < MAX_CLONE_CHECKS {
                checks.push(self.tracker.check_established(tunnel));
            }
        }
        join_all(checks).await.into_iter().collect()
    }

    /// Saves when agents were last seen, and tells the other gateways which ones are connected
    /// here.
    async fn publish_presence(&mut self, local: &LocalAgents) -> Result<()> {
        let connected: AgentProcesses = local
            .iter()
            .map(|(id, tunnel)| (*id, tunnel.boot_id()))
            .collect();

        if self.store.is_shared() {
            let agents = self.store.connected_agents();
            // A write that fails may have been committed all the same.
            let is_uncertain = std::mem::replace(&mut self.is_published_uncertain, true);
            let published = if is_uncertain {
                &agents.list_connected(self.gateway).await?
            } else {
                &self.published
            };
            agents
                .publish_connected(self.gateway, published, &connected)
                .await?;
        }

        let current: BTreeSet<_> = connected.keys().copied().collect();
        let previous: BTreeSet<_> = self.published.keys().copied().collect();
        if take_if_due(
            &mut self.last_seen_saved_at,
            self.timeouts.last_seen_interval,
        ) {
            self.seen.extend(current.union(&previous));
        } else {
            self.seen.extend(current.symmetric_difference(&previous));
        }

        self.record_brief_connections(&current, &previous);

        let seen: Vec<AgentId> = self.seen.iter().copied().collect();
        self.store.agents().mark_seen(&seen, now_s()).await?;
        self.seen.clear();
        self.published = connected;
        self.is_published_uncertain = false;
        Ok(())
    }

    /// Records the agents that have both connected and disconnected since the last tick, so that
    /// they are in neither `current` nor `previous`.
    fn record_brief_connections(
        &mut self,
        current: &BTreeSet<AgentId>,
        previous: &BTreeSet<AgentId>,
    ) {
        for id in self.registry.take_arrivals() {
            if current.contains(&id) || previous.contains(&id) {
                continue;
            }

            self.seen.insert(id);
            if self.presence.get(&id).is_none_or(|known| !known.is_online) {
                let offline = AgentPresence {
                    is_online: false,
                    since: Instant::now(),
                    is_exact: true,
                };
                self.presence.insert(id, offline);
            }
        }
    }

    /// Relearns the peer addresses of the agents that a restored store had forgotten. They send
    /// them only rarely.
    async fn relearn_peer_addresses(&self) -> Result<()> {
        let agents: Vec<_> = self
            .watched_groups()
            .flat_map(|(_, agents)| agents.values())
            .collect();
        for agent in agents {
            if !has_lost_peer_address(agent) {
                continue;
            }
            let Some(observed) = self.registry.group(agent.group) else {
                continue;
            };

            let report = observed
                .members
                .get(&agent.id)
                .and_then(|member| member.snapshot.as_deref());
            if let Some(report) = report
                && let Some(own) = report.members.get(&agent.id)
                && is_peer_address(&own.peer_address)
            {
                self.store
                    .agents()
                    .set_peer_address(agent.id, &own.peer_address)
                    .await?;
            }
        }
        Ok(())
    }

    fn expire_rollback_condition(&mut self) {
        let conditions = self.registry.health().gateway_conditions();
        if !conditions
            .current()
            .contains(ConditionKind::StoreRolledBack)
        {
            return;
        }

        let raised_at = *self.rolled_back_at.get_or_insert_with(Instant::now);
        if raised_at.elapsed() >= self.timeouts.rollback_condition_ttl {
            conditions.clear(ConditionKind::StoreRolledBack);
            self.rolled_back_at = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use warren_store::testing::{enroll_agents, test_agent_id, test_agent_record};

    use super::*;
    use crate::testing::{connect_agent, echo_handler, open_test_store};

    #[tokio::test]
    async fn short_connection_is_remembered_until_it_is_saved() {
        let dir = tempfile::tempdir().unwrap();
        let registry = Registry::default();
        let store = open_test_store(&dir).await;
        let gateway = GatewayId::from_random(1);
        let mut monitor = AgentMonitor::new(
            registry.clone(),
            store.clone(),
            gateway,
            Duration::from_secs(1),
        );
        let _agent = connect_agent(&registry, 1, echo_handler).await;
        store.close().await;
        assert!(monitor.publish_presence(&LocalAgents::new()).await.is_err());
        assert_eq!(monitor.seen, BTreeSet::from([test_agent_id(1)]));

        let recovered = tempfile::tempdir().unwrap();
        monitor.store = open_test_store(&recovered).await;
        monitor.publish_presence(&LocalAgents::new()).await.unwrap();
        assert!(monitor.seen.is_empty());
    }

    #[tokio::test]
    async fn short_connection_restarts_the_offline_time() {
        let dir = tempfile::tempdir().unwrap();
        let registry = Registry::default();
        let store = open_test_store(&dir).await;
        let gateway = GatewayId::from_random(1);
        let mut monitor =
            AgentMonitor::new(registry.clone(), store, gateway, Duration::from_secs(1));
        let agent = AgentRecord {
            ephemeral: true,
            ..test_agent_record(test_agent_id(1))
        };
        monitor
            .groups
            .entry(agent.group)
            .or_default()
            .insert(agent.id, Arc::new(agent));
        monitor
            .watched
            .insert(warren_store::testing::test_group_id());
        monitor.update_presence(&LocalAgents::new()).await.unwrap();
        let before = monitor.presence[&test_agent_id(1)];

        let _agent = connect_agent(&registry, 1, echo_handler).await;
        monitor.publish_presence(&LocalAgents::new()).await.unwrap();
        monitor.update_presence(&LocalAgents::new()).await.unwrap();
        let after = monitor.presence[&test_agent_id(1)];
        assert_eq!(
            (before.is_exact, after.is_exact, after.is_online),
            (false, true, false)
        );
        assert!(after.since > before.since);
    }

    #[tokio::test]
    async fn records_are_kept_only_while_the_group_has_a_tunnel() {
        let dir = tempfile::tempdir().unwrap();
        let registry = Registry::default();
        let store = open_test_store(&dir).await;
        enroll_agents(&store, &[test_agent_id(1)]).await;
        let gateway = GatewayId::from_random(1);
        let mut monitor =
            AgentMonitor::new(registry.clone(), store, gateway, Duration::from_secs(1));
        monitor.tick().await.unwrap();
        assert!(monitor.groups.is_empty());

        let agent = connect_agent(&registry, 1, echo_handler).await;
        monitor.reviewed_at = None;
        monitor.tick().await.unwrap();
        assert!(monitor.admitted(&agent.tunnel).is_some());
    }

    #[test]
    fn only_a_valid_peer_address_is_relearned() {
        assert_eq!(
            ["a:7400", "[::1]:7400", "", "a\0:7400"].map(is_peer_address),
            [true, true, false, false]
        );
    }
}
