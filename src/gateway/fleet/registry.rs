//! The in-memory registry of agents' tunnels and of each group's reported state.
//!
//! [`Registry::admit_tunnel`] adds a tunnel after it has passed an echo check, and
//! [`Registry::apply_snapshot`] records what its agent reports. The group's controller decides on
//! its config and members ([`Registry::set_routing_inputs`]). The registry routes sessions by them
//! ([`GroupEntry::route`]), and provides the group's status ([`Registry::group`],
//! [`Registry::health`]).
//!
//! Background tasks visit only the groups that have changed ([`Registry::subscribe`]).
//!
//! Each group has its own lock, which is never held across an await.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use agent_usage::own_usage;
use parking_lot::{Mutex, RwLock};
use session_meters::{SessionCounters, SessionMeters};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use warren_api::{convert::Snapshot, v1::control_client::ControlClient};
use warren_balance::routing_inputs::RoutingInputs;
use warren_core::{
    config::{Protocol, Resource},
    id::{AgentId, GroupId, Name, Tenant},
    net::tcp_stats::TunnelTcpStats,
    status::SessionEvent,
};
use warren_identity::{KeyRing, PeerIdentity};
use warren_net::handover::Generation;
use warren_store::clock::now_s;
use warren_tunnel::{Bundles, CloseReason, Hello, Liveness, ResetReason, TunnelHandle};

use crate::{resource_key::ResourceKey, timeouts::ControlSessionTimeouts};

mod agent_usage;
mod alert_labels;
mod changes;
mod directory;
mod group;
mod health;
mod health_registry;
mod heartbeat;
mod inbound_pacing;
pub(crate) mod locks;
mod outcomes;
pub mod policy;
mod quotas;
mod remote_agents;
pub mod report_budget;
pub mod retirement;
mod routing;
mod routing_table;
pub mod session_meters;
mod state_copies;
#[cfg(test)]
mod tests;
mod tunnel;

pub use agent_usage::{AgentUsage, CountedSession};
pub use alert_labels::{AlertLabels, ChosenLabels};
pub use changes::ChangedGroups;
pub use directory::GroupDirectory;
pub(crate) use group::AgentLiveness;
pub use group::GroupEntry;
pub use health::{
    EnrolledAgent, GroupFacts, GroupHealthReport, GroupStateSample, HealthEvaluation,
    HealthSummary, ResourceStatus, evaluate_group,
};
use health_registry::GatewayHealthFacts;
pub use health_registry::{ConditionSubject, ConditionsBySubject, HealthRegistry, PortErrors};
pub use locks::GroupLocks;
pub use outcomes::{ResourceCounters, ResourceOutcomes};
pub use quotas::QuotaTable;
pub use remote_agents::{PeerGroupReports, RemoteAgent, TargetReport, describe_local_agents};
pub(crate) use report_budget::{ReportBudget, ReservedBytes};
pub use routing::{
    AgentLease, ChosenAgent, InboundShapers, ResourceAvailability, RouteRequest, RouteResult,
};
pub use routing_table::{RoutedMember, RoutedResource, RoutingTable};
pub use state_copies::{AgentObservation, GroupObservation, TunnelObservation};
pub use tunnel::{AgentTunnel, TunnelAdmissionError};

/// A handle to this gateway's registry of groups, agents and tunnels. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Registry {
    inner: Arc<RegistryInner>,
}

/// What a [`Registry`] knows from the start, and keeps for as long as the process runs.
#[derive(Debug, Default)]
pub struct RegistrySettings {
    pub generation: Generation,
    /// Signs this gateway's statements. All gateways that share a store use the same key. Only
    /// tests run without one.
    pub signing_key: Option<Arc<KeyRing>>,
    /// The lifetime of agent certificates, which determines when a renewal is overdue.
    pub certificate_lifetime: Duration,
    pub quotas: QuotaTable,
    /// The labels of customers, groups and resources that metrics carry.
    pub alert_label_keys: Vec<String>,
    /// Makes metrics describe all groups together.
    pub drops_group_labels: bool,
}

#[derive(Debug, Default)]
struct RegistryInner {
    generation: Generation,
    groups: RwLock<BTreeMap<GroupId, Arc<GroupEntry>>>,
    /// The ID of every tunnel by its group, so that groups without one need not be visited.
    tunnel_ids: RwLock<BTreeSet<(GroupId, u64)>>,
    marks: Arc<changes::GroupMarks>,
    peer_reports: Arc<remote_agents::PeerReportClock>,
    revoked: RwLock<BTreeSet<AgentId>>,
    /// The agents that have opened a tunnel since [`Registry::take_arrivals`] was last called.
    arrivals: Mutex<BTreeSet<AgentId>>,
    last_tunnel_id: AtomicU64,
    health: GatewayHealthFacts,
    locks: locks::LockTable,
    quotas: QuotaTable,
    alert_labels: AlertLabels,
    report_budgets: Mutex<BTreeMap<Tenant, Arc<report_budget::TenantReportBudget>>>,
    /// Incremented whenever any group changes.
    changed: watch::Sender<u64>,
    signer: Option<Arc<KeyRing>>,
    certificate_lifetime: Duration,
    /// Set if metrics have no group labels. The counts of deleted groups then remain in the sum.
    shared_session_counters: Option<Arc<SessionCounters>>,
    /// The gateway URLs that are advertised to agents.
    advertised_urls: RwLock<Vec<String>>,
    /// Canceled once this process routes no more sessions, because its successor does.
    lingering: CancellationToken,
    /// What the successor has last reported.
    drains_at_successor: RwLock<retirement::StrandedResources>,
    control_timeouts: ControlSessionTimeouts,
}

/// An open session, as far as the registry needs to know it to end it.
#[derive(Debug, Clone)]
pub struct CarriedSession {
    pub group: GroupId,
    pub resource: Name,
    /// `None` until an agent has been tried, and if a peer gateway chooses the agent.
    pub member: Option<AgentId>,
    /// The agent that was asked last, and the session's ID in that agent's tunnels.
    pub last_attempt: Option<(AgentId, u64)>,
}

impl Registry {
    /// Creates a registry without any group.
    pub fn new(settings: RegistrySettings) -> Self {
        let shared_session_counters = if settings.drops_group_labels {
            Some(Arc::default())
        } else {
            None
        };

        Self {
            inner: Arc::new(RegistryInner {
                generation: settings.generation,
                signer: settings.signing_key,
                certificate_lifetime: settings.certificate_lifetime,
                quotas: settings.quotas,
                alert_labels: AlertLabels::new(settings.alert_label_keys),
                shared_session_counters,
                ..RegistryInner::default()
            }),
        }
    }

    pub fn generation(&self) -> Generation {
        self.inner.generation
    }

    pub const fn directory(&self) -> GroupDirectory<'_> {
        GroupDirectory { registry: self }
    }

    pub const fn health(&self) -> HealthRegistry<'_> {
        HealthRegistry { registry: self }
    }

    pub fn quotas(&self) -> &QuotaTable {
        &self.inner.quotas
    }

    pub fn alert_labels(&self) -> &AlertLabels {
        &self.inner.alert_labels
    }

    pub fn shared_session_counters(&self) -> Option<&Arc<SessionCounters>> {
        self.inner.shared_session_counters.as_ref()
    }

    /// Returns the meters for a new session of the group.
    pub fn session_meters(&self, group: GroupId) -> Arc<SessionMeters> {
        let entry = self.get_or_create_group(group);
        let counters = self.shared_session_counters();
        Arc::new(SessionMeters {
            label: entry.label(),
            counters: counters.unwrap_or(&entry.session_counters).clone(),
        })
    }

    /// Sets the gateway URLs to advertise, and notifies agents if they have changed.
    pub fn advertise_urls(&self, urls: Vec<String>) {
        if *self.inner.advertised_urls.read() == urls {
            return;
        }
        *self.inner.advertised_urls.write() = urls;
        self.all_groups()
            .iter()
            .for_each(|group| group.notify_changed());
    }

    pub(crate) fn advertised_urls(&self) -> Vec<String> {
        self.inner.advertised_urls.read().clone()
    }

    /// Returns the Ed25519 public key that verifies what gateways sign.
    pub(crate) fn signer_public_keys(&self) -> &[[u8; 32]] {
        self.inner
            .signer
            .as_ref()
            .map_or(&[], |key| key.public_keys())
    }

    /// Returns the group as this gateway sees it, or `None` if none of its agents has connected
    /// since startup.
    pub fn group(&self, group: GroupId) -> Option<Arc<GroupObservation>> {
        let observed = self.get_group(group)?.observe();
        (!observed.members.is_empty()).then(|| Arc::new(observed))
    }

    /// Like [`Self::group`], but includes the stored view of a group whose agents have not
    /// connected.
    pub fn observe_group(&self, group: GroupId) -> Option<Arc<GroupObservation>> {
        Some(Arc::new(self.get_group(group)?.observe()))
    }

    /// Closes an agent's tunnels, which resets its sessions, and returns the number of tunnels. If
    /// the reason is [`CloseReason::Revoked`], the agent is rejected from then on.
    pub fn disconnect_agent(&self, group: GroupId, agent: AgentId, reason: CloseReason) -> usize {
        let newly_revoked =
            reason == CloseReason::Revoked && self.inner.revoked.write().insert(agent);
        // An unknown group has no tunnels.
        let Some(group) = self.get_group(group) else {
            return 0;
        };
        if newly_revoked {
            group.count_revocation();
        }
        group.close_tunnels(Some(agent), reason)
    }

    /// Resets a session. Returns false if no locally connected agent carries it.
    pub fn reset_session(&self, session: &CarriedSession, detail: &str) -> bool {
        let Some((chosen, number)) = session.last_attempt else {
            return false;
        };
        let mut tunnels = self
            .get_group(session.group)
            .map(|group| group.all_tunnels())
            .unwrap_or_default();
        tunnels.retain(|tunnel| tunnel.agent == chosen);
        // Only one of the agent's processes has the session, and the tunnels of the others ignore
        // this.
        tunnels
            .iter()
            .for_each(|tunnel| tunnel.handle.reset(number, ResetReason::Terminated, detail));
        !tunnels.is_empty()
    }

    /// Returns whether a session that was opened with these `targets` may be connected to one that
    /// its resource no longer has.
    pub fn is_outdated(&self, group: GroupId, resource: &Name, targets: &[String]) -> bool {
        let Some(policy) = self.get_group(group).map(|group| group.policy()) else {
            return false;
        };
        policy
            .resources
            .get(resource)
            .is_some_and(|current| !current.has_targets(targets))
    }

    /// Returns the protocol that the gateway terminates for the resource, or `None` for plain TCP
    /// or an unknown resource.
    pub fn protocol(&self, key: &ResourceKey) -> Option<Protocol> {
        self.with_resource(key, Resource::protocol).flatten()
    }

    /// Calls `read` with the resource's current config. Returns `None` if the resource does not
    /// exist.
    pub fn with_resource<T>(
        &self,
        key: &ResourceKey,
        read: impl FnOnce(&Resource) -> T,
    ) -> Option<T> {
        let policy = self.get_group(key.group)?.policy();
        policy
            .resources
            .get(&key.resource)
            .map(|known| read(&known.resource))
    }

    /// Closes all of a group's tunnels and removes the group. Returns the number of tunnels.
    pub fn remove_group(&self, group: GroupId, reason: CloseReason) -> usize {
        let removed = self.inner.groups.write().remove(&group);
        let closed = removed.map_or(0, |group| {
            group.update_policy(|policy| policy.resources = Arc::default());
            group.close_tunnels(None, reason)
        });
        self.inner.marks.mark_removed(group);
        self.notify_changed();
        closed
    }

    pub fn is_revoked(&self, agent: AgentId) -> bool {
        self.inner.revoked.read().contains(&agent)
    }

    /// Returns a receiver that is notified whenever any group changes.
    pub fn watch_all(&self) -> watch::Receiver<u64> {
        self.inner.changed.subscribe()
    }

    /// Returns a receiver that is notified whenever this group changes.
    pub fn watch_group(&self, group: GroupId) -> watch::Receiver<u64> {
        self.get_or_create_group(group).watch()
    }

    /// Adds a verified tunnel. It replaces the agent's tunnels from an earlier boot, and its
    /// previous tunnel in the same slot. If either end has handed over, it only carries the
    /// sessions that resume on it.
    pub(crate) fn admit_tunnel(
        &self,
        identity: &PeerIdentity,
        hello: Hello,
        handle: TunnelHandle,
    ) -> Result<Arc<AgentTunnel>, TunnelAdmissionError> {
        let number = self.inner.last_tunnel_id.fetch_add(1, Relaxed) + 1;
        let tunnel = Arc::new(AgentTunnel::new(number, identity, hello, handle));

        let group = self.get_or_create_group(identity.group);
        if self.is_lingering() || tunnel.handle.status().borrow().has_peer_handed_over {
            group.add_lingering_tunnel(&tunnel)?;
        } else {
            group.admit_tunnel(&tunnel, Instant::now())?;
        }
        self.inner.tunnel_ids.write().insert((tunnel.group, number));

        // A concurrent revocation either finds the tunnel in its group, or is detected here.
        if self.is_revoked(identity.agent) {
            self.remove_tunnel(&tunnel);
            return Err(TunnelAdmissionError::Revoked);
        }

        self.inner.arrivals.lock().insert(identity.agent);
        self.notify_changed();
        Ok(tunnel)
    }

    /// Returns the agents that have opened a tunnel since the last call, even if it has closed
    /// again.
    pub(crate) fn take_arrivals(&self) -> BTreeSet<AgentId> {
        std::mem::take(&mut self.inner.arrivals.lock())
    }

    /// Makes all tunnels linger, now and later. See [`Self::linger_after_handover`].
    pub fn start_lingering(&self) {
        self.inner.lingering.cancel();
    }

    fn is_lingering(&self) -> bool {
        self.inner.lingering.is_cancelled()
    }

    /// Waits until either end of the tunnel has handed over, and then keeps the tunnel only for its
    /// open sessions. It no longer counts as a connection of its agent.
    pub(crate) async fn linger_after_handover(&self, tunnel: &Arc<AgentTunnel>, bundles: &Bundles) {
        self.inner
            .lingering
            .run_until_cancelled(tunnel.handle.peer_handed_over())
            .await;
        if bundles.has_handed_over() {
            // The agent's successor has connected to this gateway's successor, so the last requests
            // need this tunnel.
            self.inner.lingering.cancelled().await;
        }
        self.keep_for_open_sessions(tunnel);
    }

    /// Routes nothing more to the tunnel.
    pub(crate) fn keep_for_open_sessions(&self, tunnel: &Arc<AgentTunnel>) {
        if let Some(Err(error)) = self
            .get_group(tunnel.group)
            .map(|group| group.add_lingering_tunnel(tunnel))
        {
            tunnel
                .handle
                .close(error.close_reason(), &error.to_string());
        }
        self.notify_changed();
    }

    /// Removes a closed tunnel.
    pub fn remove_tunnel(&self, tunnel: &AgentTunnel) {
        if let Some(group) = self.get_group(tunnel.group) {
            group.remove_tunnel(tunnel);
        }
        self.inner
            .tunnel_ids
            .write()
            .remove(&(tunnel.group, tunnel.id));
        self.notify_changed();
    }

    /// Records the snapshot that the tunnel's agent has reported, and updates the group's view.
    pub fn apply_snapshot(&self, tunnel: &AgentTunnel, snapshot: Snapshot) {
        let group = self.get_group(tunnel.group);
        if group.is_some_and(|group| group.apply_snapshot(tunnel, snapshot)) {
            self.notify_changed();
        }
    }

    /// Notifies watchers of a change in the group, such as a tunnel becoming unresponsive or
    /// starting to drain.
    pub fn notify_group_changed(&self, group: GroupId) {
        if let Some(group) = self.get_group(group) {
            group.notify_changed();
        }
        self.notify_changed();
    }

    /// Returns the routing table of each group that has had members.
    pub fn views(&self) -> Vec<(GroupId, Arc<RoutingTable>)> {
        self.all_groups()
            .iter()
            .filter_map(|group| Some((group.id, group.view()?)))
            .collect()
    }

    /// Returns the group's routing table. Before its first agent joins, that has only the config.
    pub fn routing_table(&self, group: GroupId) -> Arc<RoutingTable> {
        self.get_group(group)
            .map(|group| group.state.lock().table.clone())
            .unwrap_or_default()
    }

    /// Applies a decision of the group's controller.
    pub fn set_routing_inputs(&self, group: GroupId, inputs: impl Into<Arc<RoutingInputs>>) {
        self.get_or_create_group(group)
            .set_routing_inputs(inputs.into());
        self.notify_changed();
    }

    /// Returns whether any agent of the group has a tunnel to this gateway.
    pub fn has_tunnels(&self, group: GroupId) -> bool {
        self.get_group(group)
            .is_some_and(|group| group.state.lock().has_tunnels())
    }

    /// Returns whether any agent of any group has a tunnel to this gateway that is responding.
    pub fn has_live_tunnel(&self) -> bool {
        let tunnel_ids = self.inner.tunnel_ids.read();
        tunnel_ids
            .iter()
            .filter_map(|(id, _)| self.get_group(*id))
            .any(|group| {
                group
                    .tunnels()
                    .iter()
                    .any(|tunnel| tunnel.condition().liveness == Liveness::Alive)
            })
    }

    /// Returns whether the agent is a member. After a restore, it may be known as a voter before it
    /// is in the table.
    pub fn is_member(&self, group: GroupId, agent: AgentId) -> bool {
        self.get_group(group)
            .is_some_and(|group| group.is_member(agent))
    }

    /// Returns whether this agent has a tunnel to this gateway.
    pub fn is_agent_connected(&self, group: GroupId, agent: AgentId) -> bool {
        self.get_group(group)
            .is_some_and(|group| group.state.lock().is_connected(agent))
    }

    /// Returns this gateway's TCP statistics for the tunnels of each connected agent in the group.
    pub fn tcp_stats(&self, group: GroupId) -> BTreeMap<AgentId, Vec<TunnelTcpStats>> {
        let mut by_agent = BTreeMap::new();
        for tunnel in self
            .get_group(group)
            .map(|group| group.tunnels())
            .unwrap_or_default()
        {
            by_agent
                .entry(tunnel.agent)
                .or_insert_with(|| tunnel.handle.sample_tcp_stats());
        }
        by_agent
    }

    /// Returns the address that an agent connects from, or `None` if it has no tunnel to this
    /// gateway.
    pub fn agent_address(&self, group: GroupId, agent: AgentId) -> Option<IpAddr> {
        self.agent_tunnels(group, agent)
            .iter()
            .find_map(|tunnel| tunnel.remote_ip.get().copied())
    }

    /// Returns the number of agents that have a tunnel to this gateway.
    pub fn connected_agent_count(&self) -> usize {
        self.tunnels()
            .iter()
            .map(|tunnel| tunnel.agent)
            .collect::<BTreeSet<_>>()
            .len()
    }

    /// Returns one agent's tunnels.
    pub(crate) fn agent_tunnels(&self, group: GroupId, agent: AgentId) -> Vec<Arc<AgentTunnel>> {
        let mut tunnels = self
            .get_group(group)
            .map(|group| group.tunnels())
            .unwrap_or_default();
        tunnels.retain(|tunnel| tunnel.agent == agent);
        tunnels
    }

    /// Returns the client for an agent's control service, whether or not the agent is a member.
    pub fn control_client(&self, group: GroupId, agent: AgentId) -> Option<ControlClient<Channel>> {
        self.get_group(group)?.control_client(agent)
    }

    /// Returns the control clients of the group's members, the leader's first.
    pub fn control_clients(&self, group: GroupId) -> Vec<(AgentId, ControlClient<Channel>)> {
        self.get_group(group)
            .map(|group| group.control_clients())
            .unwrap_or_default()
    }

    /// Returns the key that signs proofs of revocation.
    pub(crate) fn revocation_signer(&self) -> Option<&KeyRing> {
        self.inner.signer.as_deref()
    }

    /// Returns the tunnels of all groups.
    pub fn tunnels(&self) -> Vec<Arc<AgentTunnel>> {
        self.connected_groups()
            .iter()
            .flat_map(|group| group.tunnels())
            .collect()
    }

    pub fn get_or_create_group(&self, group: GroupId) -> Arc<GroupEntry> {
        if let Some(known) = self.get_group(group) {
            return known;
        }
        let mut groups = self.inner.groups.write();
        groups
            .entry(group)
            .or_insert_with(|| Arc::new(GroupEntry::new(group, &self.inner, Instant::now())))
            .clone()
    }

    /// Returns a copy of the list of groups, so that the list's lock is not held while a group is
    /// locked.
    fn all_groups(&self) -> Vec<Arc<GroupEntry>> {
        self.inner.groups.read().values().cloned().collect()
    }

    fn connected_groups(&self) -> Vec<Arc<GroupEntry>> {
        let mut ids: Vec<_> = self
            .inner
            .tunnel_ids
            .read()
            .iter()
            .map(|(id, _)| *id)
            .collect();
        ids.dedup();
        ids.into_iter()
            .filter_map(|id| self.get_group(id))
            .collect()
    }

    pub fn get_group(&self, group: GroupId) -> Option<Arc<GroupEntry>> {
        self.inner.groups.read().get(&group).cloned()
    }

    fn notify_changed(&self) {
        self.inner.changed.send_modify(|changes| *changes += 1);
    }

    pub(crate) fn control_timeouts(&self) -> &ControlSessionTimeouts {
        &self.inner.control_timeouts
    }
}

impl Registry {
    /// Returns this gateway's part of the usage of a group's agents, for its peers.
    pub fn own_usage(&self, group: GroupId) -> BTreeMap<AgentId, AgentUsage> {
        self.get_group(group)
            .map(|entry| own_usage(&entry.state.lock(), Instant::now()))
            .unwrap_or_default()
    }
}

impl Registry {
    /// Returns the outcomes that this gateway's peers need, as of the group's last evaluation.
    pub fn own_outcomes(&self, group: GroupId) -> ResourceOutcomes {
        let Some(entry) = self.get_group(group) else {
            return ResourceOutcomes::new();
        };
        let mut own = entry.state.lock().outcomes.summarize(false, now_s());
        let table = entry.view();
        entry.with_health_tracker(|tracker| {
            own.retain(|name, _| tracker.facts.is_in_question(name, table.as_deref()))
        });
        own
    }

    /// Records what has happened to a session of a caller of this gateway. Does nothing for an
    /// unknown resource.
    pub fn record_session_event(&self, group: GroupId, resource: &Name, event: SessionEvent<'_>) {
        if let Some(entry) = self.get_group(group) {
            entry.record_session_event(resource, event);
        }
    }
}
