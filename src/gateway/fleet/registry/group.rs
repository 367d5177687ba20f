//! The registry's entry for one group: its agents, their tunnels and the load balancer.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::{Duration, Instant},
};

use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, Semaphore, watch};
use tonic::transport::Channel;
use tracing::{debug, warn};
use warren_api::{convert::Snapshot, v1::control_client::ControlClient};
use warren_balance::{
    Balancer, OpenOutcome, OutlierEvidence, PathOutcome, Response, RoutedSession,
    routing_inputs::RoutingInputs,
};
use warren_core::{
    id::{AgentId, CustomerId, GroupId, Name},
    status::SessionEvent,
};
use warren_store::clock::now_s;
use warren_tunnel::{CloseReason, Liveness};

use super::{
    AgentObservation, AgentTunnel, GroupObservation, RegistryInner, RemoteAgent, ReportBudget,
    ReservedBytes, RoutingTable, TunnelAdmissionError,
    agent_usage::{CountedSession, GroupUsage},
    changes::GroupMarks,
    health::HealthTracker,
    inbound_pacing::InboundPacing,
    outcomes::{GroupOutcomes, ResourceCounters},
    remote_agents::PeerReportClock,
    routing_table::LocalReports,
    tunnel::{MAX_LINGERING_TUNNELS_PER_AGENT, MAX_TUNNELS_PER_AGENT},
};
use crate::{
    metrics,
    registry::{policy::GroupPolicy, session_meters::SessionCounters},
};

#[derive(Debug)]
pub struct GroupEntry {
    pub(super) id: GroupId,
    /// The group's name, once it is known.
    label: RwLock<Option<Arc<str>>>,
    /// Every open session of the group watches this.
    policy: watch::Sender<Arc<GroupPolicy>>,
    /// Database sessions wait for this, to learn that an operator is draining their agent.
    pub(super) drain_announced: Notify,
    pub(crate) report_budget: ReportBudget,
    pub session_counters: Arc<SessionCounters>,
    /// Number of revocations that this gateway has seen in the group.
    revocations: AtomicU64,
    pub(super) state: Mutex<GroupEntryState>,
    health: Mutex<HealthTracker>,
    /// Whether an input of the health has changed since it was last evaluated.
    pub(super) is_health_stale: AtomicBool,
    marks: Arc<GroupMarks>,
    changed: watch::Sender<u64>,
}

#[derive(Debug)]
pub(super) struct GroupEntryState {
    pub(super) members: BTreeMap<AgentId, AgentEntry>,
    /// The tunnels that only carry their open sessions, because one of their ends has handed over.
    /// By tunnel ID.
    lingering: BTreeMap<u64, Arc<AgentTunnel>>,
    pub(super) inputs: Arc<RoutingInputs>,
    /// Outlives the tunnels, so that listeners stay open during an outage.
    pub(super) table: Arc<RoutingTable>,
    pub(super) pacing: InboundPacing,
    pub(super) balancer: Balancer,
    pub(super) usage: GroupUsage,
    pub(super) outcomes: GroupOutcomes,
    /// The agents that are connected to peer gateways. They count while `peer_reports` is recent.
    pub(super) remote_agents: BTreeMap<AgentId, RemoteAgent>,
    /// See [`super::PeerGroupReports::unreachable_agents`].
    pub(super) unreachable_agents: Vec<AgentId>,
    pub(super) peer_reports: Arc<PeerReportClock>,
}

/// An agent that has, or recently had, a tunnel.
#[derive(Debug)]
pub(super) struct AgentEntry {
    pub(super) tunnels: Vec<Arc<AgentTunnel>>,
    /// The ID of the first tunnel since the agent had none, or restarted. `latest` is never from
    /// before that.
    pub(super) arrival: u64,
    pub(super) latest: Option<Arc<Snapshot>>,
    /// What the last snapshot counts toward the tenant's quota.
    latest_bytes: Option<ReservedBytes>,
    control: Option<ControlSession>,
    /// The tunnel that holds this permit runs the control session.
    control_lock: Arc<Semaphore>,
    /// The agent announced a shutdown before its last tunnel closed.
    stopped: bool,
}

/// The session on which an agent takes the gateway's requests.
#[derive(Debug)]
struct ControlSession {
    /// The ID of the tunnel that carries it.
    tunnel: u64,
    client: ControlClient<Channel>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AgentLiveness {
    /// The agent has a tunnel.
    Connected,
    /// Most of the other connected voters have lost the agent's process or host.
    Dead,
    Unknown,
}

impl GroupEntry {
    pub(super) fn new(id: GroupId, registry: &RegistryInner, now: Instant) -> Self {
        let state = GroupEntryState {
            members: BTreeMap::new(),
            lingering: BTreeMap::new(),
            inputs: Arc::default(),
            table: Arc::default(),
            pacing: InboundPacing::default(),
            balancer: Balancer::default(),
            usage: GroupUsage::new(registry.peer_reports.clone(), now),
            outcomes: GroupOutcomes::default(),
            unreachable_agents: Vec::new(),
            remote_agents: BTreeMap::new(),
            peer_reports: registry.peer_reports.clone(),
        };
        Self {
            id,
            label: RwLock::default(),
            policy: watch::Sender::default(),
            drain_announced: Notify::new(),
            report_budget: ReportBudget::default(),
            session_counters: Arc::default(),
            revocations: AtomicU64::new(0),
            state: Mutex::new(state),
            health: Mutex::default(),
            is_health_stale: AtomicBool::new(true),
            marks: registry.marks.clone(),
            changed: watch::Sender::new(0),
        }
    }

    pub(crate) fn set_label_and_customer(&self, label: &str, customer: Option<CustomerId>) {
        let before = self.label.write().replace(label.into());
        if before.as_deref() != Some(label) {
            self.mark_changed();
        }
        if self.customer() != customer {
            self.update_policy(|policy| policy.customer = customer);
        }
    }

    pub fn set_expected_agents(&self, expected: u32) {
        let before = std::mem::replace(&mut self.health.lock().facts.expected_agents, expected);
        if before != expected {
            // The agents get the number with their trust update.
            self.notify_changed();
        }
    }

    pub fn customer(&self) -> Option<CustomerId> {
        self.policy.borrow().customer
    }

    pub fn policy(&self) -> Arc<GroupPolicy> {
        self.policy.borrow().clone()
    }

    pub fn watch_policy(&self) -> watch::Receiver<Arc<GroupPolicy>> {
        self.policy.subscribe()
    }

    /// Changes the policy, which makes each of the group's sessions repeat its access decision.
    pub(super) fn update_policy(&self, change: impl FnOnce(&mut GroupPolicy)) {
        self.policy
            .send_modify(|policy| change(Arc::make_mut(policy)));
        self.mark_changed();
    }

    pub(super) fn exists_in_store(&self) -> bool {
        self.label.read().is_some()
    }

    pub(super) fn label(&self) -> Arc<str> {
        self.label
            .read()
            .clone()
            .unwrap_or_else(|| self.id.to_string().into())
    }

    pub fn watch(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Call this after changing an input of the group's health. See [`super::changes`].
    pub(super) fn mark_changed(&self) {
        self.is_health_stale.store(true, SeqCst);
        self.marks.mark(self.id);
    }

    /// Marks the group, and also wakes the tasks that watch it.
    pub(super) fn notify_changed(&self) {
        self.mark_changed();
        self.changed.send_modify(|changes| *changes += 1);
    }

    pub(super) fn admit_tunnel(
        &self,
        tunnel: &Arc<AgentTunnel>,
        now: Instant,
    ) -> Result<(), TunnelAdmissionError> {
        let mut state = self.state.lock();
        let member = state
            .members
            .entry(tunnel.agent)
            .or_insert_with(AgentEntry::new);
        let is_new_arrival = member.replace_old_tunnels(tunnel)?;

        member.tunnels.push(tunnel.clone());
        member.stopped = false;
        if is_new_arrival {
            member.arrival = tunnel.id;
            member.latest = None;
            state.balancer.on_connect(tunnel.agent, now);
        }

        drop(state);
        self.notify_changed();
        Ok(())
    }

    /// Moves a tunnel to the lingering ones, or adds it to them.
    pub(super) fn add_lingering_tunnel(
        &self,
        tunnel: &Arc<AgentTunnel>,
    ) -> Result<(), TunnelAdmissionError> {
        let mut state = self.state.lock();
        let others = state
            .lingering
            .values()
            .filter(|other| other.agent == tunnel.agent && other.id != tunnel.id);
        if others.count() >= MAX_LINGERING_TUNNELS_PER_AGENT {
            return Err(TunnelAdmissionError::TooMany);
        }
        state.lingering.insert(tunnel.id, tunnel.clone());
        state.remove_active_tunnel(tunnel);
        drop(state);
        self.notify_changed();
        Ok(())
    }

    pub(super) fn remove_tunnel(&self, tunnel: &AgentTunnel) {
        let mut state = self.state.lock();
        if state.lingering.remove(&tunnel.id).is_none() {
            state.remove_active_tunnel(tunnel);
        }
        drop(state);
        self.notify_changed();
    }

    /// Counts a predecessor's session toward the agent's load, until the result is dropped.
    pub fn count_session(&self, agent: AgentId, is_for_peer: bool) -> CountedSession {
        let mut state = self.state.lock();
        self.mark_changed();
        state
            .usage
            .count_session(agent, is_for_peer, Instant::now())
    }

    /// Returns a counter that increases with each revocation, before the group's watchers are
    /// notified.
    pub(crate) fn revocation_count(&self) -> u64 {
        self.revocations.load(Relaxed)
    }

    pub(super) fn count_revocation(&self) {
        self.revocations.fetch_add(1, Relaxed);
    }

    /// Closes the tunnels of one agent, or of all agents for `None`. Returns the number of tunnels.
    pub(super) fn close_tunnels(&self, agent: Option<AgentId>, reason: CloseReason) -> usize {
        let mut state = self.state.lock();
        let mut closed = 0;
        for tunnel in state
            .all_tunnels()
            .filter(|tunnel| agent.is_none_or(|agent| agent == tunnel.agent))
        {
            tunnel.handle.close(reason, "closed by the gateway");
            closed += 1;
        }

        if reason == CloseReason::Revoked {
            let gone = match agent {
                Some(agent) if state.members.contains_key(&agent) => vec![agent],
                Some(_) => Vec::new(),
                None => state.members.keys().copied().collect(),
            };
            for id in gone {
                state.members.remove(&id);
                // `remove_tunnel` will not find the agent when its tunnels close.
                state.balancer.on_disconnect(id, Instant::now());
            }
            state.rebuild_table();
        }

        drop(state);
        self.notify_changed();
        closed
    }

    /// Returns whether the group has changed.
    pub(super) fn apply_snapshot(&self, tunnel: &AgentTunnel, snapshot: Snapshot) -> bool {
        let mut state = self.state.lock();
        let Some(member) = state.members.get_mut(&tunnel.agent) else {
            return false;
        };
        // A tunnel from before the agent last connected or restarted may still deliver an old report.
        if tunnel.id < member.arrival {
            return false;
        }

        let previous = member.latest.as_deref();
        let is_heartbeat =
            previous.is_some_and(|previous| super::heartbeat::is_heartbeat(previous, &snapshot));
        member.latest = Some(Arc::new(snapshot));
        if is_heartbeat {
            return false;
        }

        state.rebuild_table();
        drop(state);
        self.notify_changed();
        true
    }

    /// Holds the reservation for the agent's snapshot, until it has sent another or is forgotten.
    pub(crate) fn keep_reservation(&self, agent: AgentId, bytes: ReservedBytes) {
        if let Some(member) = self.state.lock().members.get_mut(&agent) {
            member.latest_bytes = Some(bytes);
        }
    }

    pub(super) fn set_routing_inputs(&self, inputs: Arc<RoutingInputs>) {
        let mut state = self.state.lock();
        state.inputs = inputs;
        let previous = state.table.clone();
        state.rebuild_table();
        let table = state.table.clone();
        if !Arc::ptr_eq(&self.policy().resources, &table.resources) {
            self.update_policy(|policy| policy.resources = table.resources.clone());
        }
        self.announce_drains(&previous, &table);
        state
            .members
            .retain(|id, member| !member.tunnels.is_empty() || table.members.contains_key(id));
        state.usage.shrink();
        drop(state);
        self.notify_changed();
    }

    pub(crate) fn routing_inputs(&self) -> Arc<RoutingInputs> {
        self.state.lock().inputs.clone()
    }

    pub fn record_open_outcome(&self, agent: AgentId, opened: OpenOutcome, now: Instant) {
        let mut state = self.state.lock();
        let before = state.balancer.ejected_until(agent, now);
        state.balancer.record_open(agent, opened, now);
        self.mark_changed();
        let after = state.balancer.ejected_until(agent, now);
        if before != after
            && let Some(until) = after
        {
            let seconds = until.saturating_duration_since(now).as_secs();
            warn!(group = %self.id, %agent, duration_seconds = seconds, "agent ejected after repeated failures to open a session");
            metrics::count_ejection("open_failed");
        }
    }

    /// Tells the load balancer that a session reached the target in `elapsed`, after the agents in
    /// `failed` had not.
    pub fn record_target_reached(
        &self,
        session: &RoutedSession,
        failed: impl Iterator<Item = (AgentId, PathOutcome)>,
        elapsed: Duration,
        now: Instant,
    ) {
        let mut state = self.state.lock();
        state
            .balancer
            .record_open(session.agent, OpenOutcome::Ok(elapsed), now);
        self.mark_changed();
        for (agent, outcome) in failed.chain([(session.agent, PathOutcome::Reached)]) {
            if let Some(evidence) =
                state
                    .balancer
                    .record_path(agent, &session.resource, session.revision, outcome, now)
            {
                self.report_ejection(agent, &session.resource, evidence);
            }
        }
    }

    /// Tells the load balancer how the target responded to a session.
    pub fn record_response(&self, session: &RoutedSession, response: Response, now: Instant) {
        let ejection = self
            .state
            .lock()
            .balancer
            .record_response(session, response, now);
        self.mark_changed();
        if let Some((agent, evidence)) = ejection {
            self.report_ejection(agent, &session.resource, evidence);
        }
    }

    fn report_ejection(&self, agent: AgentId, resource: &Name, evidence: OutlierEvidence) {
        let reason = evidence.fault.into_str();
        warn!(group = %self.id, %agent, %resource, reason, %evidence, "agent ejected for a resource");
        metrics::count_ejection(reason);
    }

    /// Returns the agents that are ejected from load balancing after failed attempts.
    #[cfg(any(test, feature = "testing"))]
    pub fn ejected_agents(&self, now: Instant) -> Vec<AgentId> {
        let state = self.state.lock();
        state
            .members
            .keys()
            .copied()
            .filter(|id| state.balancer.ejected_until(*id, now).is_some())
            .collect()
    }

    pub fn with_health_tracker<T>(&self, with: impl FnOnce(&mut HealthTracker) -> T) -> T {
        with(&mut self.health.lock())
    }

    pub fn deposit_retry_budget(&self, resource: &Name, now: Instant) {
        let balancer = &mut self.state.lock().balancer;
        balancer.deposit_retry_budget(resource, now);
    }

    pub fn try_withdraw_retry_budget(&self, resource: &Name, now: Instant) -> bool {
        let balancer = &mut self.state.lock().balancer;
        balancer.try_withdraw_retry_budget(resource, now)
    }

    pub(super) fn tunnels(&self) -> Vec<Arc<AgentTunnel>> {
        self.state
            .lock()
            .members
            .values()
            .flat_map(|member| member.tunnels.clone())
            .collect()
    }

    /// Like [`Self::tunnels`], but includes the lingering ones.
    pub(super) fn all_tunnels(&self) -> Vec<Arc<AgentTunnel>> {
        self.state.lock().all_tunnels().cloned().collect()
    }

    /// Returns the agent's tunnels that are responding.
    pub(crate) fn live_tunnels_of(&self, agent: AgentId) -> Vec<Arc<AgentTunnel>> {
        let state = self.state.lock();
        let tunnels = state
            .members
            .get(&agent)
            .into_iter()
            .flat_map(|member| &member.tunnels);
        tunnels
            .filter(|tunnel| tunnel.condition().liveness == Liveness::Alive)
            .cloned()
            .collect()
    }

    /// Returns whether the group's voters list the agent as a member. Its own reports do not count.
    pub(crate) fn is_member(&self, agent: AgentId) -> bool {
        self.state.lock().is_member(agent)
    }

    pub fn view(&self) -> Option<Arc<RoutingTable>> {
        self.state.lock().view().cloned()
    }

    /// Returns whether an agent that serves `resource` has resolved one of its targets to
    /// `address`.
    pub fn resolves_to(&self, resource: &Name, address: SocketAddr) -> bool {
        let state = self.state.lock();
        let Some(view) = state.view() else {
            return false;
        };
        let Some(known) = view.resources.get(resource) else {
            return false;
        };

        let targets: Vec<_> = known
            .resource
            .targets()
            .filter(|target| target.port() == address.port())
            .map(ToString::to_string)
            .collect();
        let ip = address.ip().to_string();

        state
            .members
            .iter()
            .filter(|(id, _)| view.selects(**id, resource))
            .filter_map(|(_, member)| member.snapshot())
            .flat_map(|own| &own.self_report.resolved_targets)
            .any(|resolved| targets.contains(&resolved.target) && resolved.addresses.contains(&ip))
    }

    pub(super) fn observe(&self) -> GroupObservation {
        let label = self.label();
        let state = self.state.lock();
        let members = state
            .members
            .iter()
            .map(|(id, member)| (*id, state.observe_agent(*id, member)));
        GroupObservation {
            group: self.id,
            label,
            view: state.view().cloned(),
            members: members.collect(),
        }
    }

    /// Returns the semaphore that decides which of the agent's tunnels runs the control session.
    pub(crate) fn control_session_lock(&self, agent: AgentId) -> Option<Arc<Semaphore>> {
        self.state
            .lock()
            .members
            .get(&agent)
            .map(|member| member.control_lock.clone())
    }

    pub(crate) fn set_control_client(&self, tunnel: &AgentTunnel, client: ControlClient<Channel>) {
        if let Some(member) = self.state.lock().members.get_mut(&tunnel.agent) {
            member.control = Some(ControlSession {
                tunnel: tunnel.id,
                client,
            });
        }
        self.notify_changed();
    }

    pub(crate) fn clear_control_client(&self, tunnel: &AgentTunnel) {
        if let Some(member) = self.state.lock().members.get_mut(&tunnel.agent) {
            member.clear_control_of(tunnel);
        }
    }

    /// Returns an agent's control client, whether or not the agent is a member.
    pub(super) fn control_client(&self, agent: AgentId) -> Option<ControlClient<Channel>> {
        self.state.lock().members.get(&agent)?.control_client()
    }

    /// Returns the members' control clients, the leader's first. Agents that are not members are
    /// left out, because their responses cannot be trusted.
    pub(super) fn control_clients(&self) -> Vec<(AgentId, ControlClient<Channel>)> {
        let state = self.state.lock();
        let leader = state.table.leader;
        let mut controls: Vec<_> = state
            .members
            .iter()
            .filter(|(id, _)| state.is_member(**id))
            .filter_map(|(id, member)| Some((*id, member.control_client()?)))
            .collect();
        controls.sort_by_key(|(id, _)| Some(*id) != leader);
        controls
    }

    /// Determines whether an agent that has lost its tunnels is still running.
    ///
    /// The gateway cannot tell a dead agent from a broken uplink, but the agent's peers can.
    pub(crate) fn agent_liveness(&self, agent: AgentId) -> AgentLiveness {
        let state = self.state.lock();
        if state.is_connected(agent) {
            return AgentLiveness::Connected;
        }

        let remote = state
            .recent_remote_agents(Instant::now())
            .map(|(id, peer)| (*id, peer.dead_peers.contains(&agent)));
        let local = state
            .connected_agents()
            .filter(|(_, peer)| peer.snapshot().is_some())
            .map(|(id, peer)| {
                (
                    *id,
                    state.observe_agent(*id, peer).dead_peers().contains(&agent),
                )
            });
        let mut votes: BTreeMap<AgentId, bool> = remote.chain(local).collect();
        votes.retain(|id, _| *id != agent && state.inputs.voters.voters.contains(id));

        let dead_votes = votes.values().filter(|is_dead| **is_dead).count();
        if dead_votes * 2 > votes.len() {
            AgentLiveness::Dead
        } else {
            AgentLiveness::Unknown
        }
    }

    /// Returns whether a member has a tunnel to this gateway. Any agent counts while no member is at
    /// a peer gateway.
    pub fn can_serve_locally(&self) -> bool {
        let state = self.state.lock();
        state.has_tunnels()
            && (state.connected_agents().any(|(id, _)| state.is_member(*id))
                || !state.has_member_at_peer())
    }

    /// Counts an event of a session toward the resource's recent outcomes.
    pub fn record_session_event(&self, resource: &Name, event: SessionEvent<'_>) {
        let state = &mut *self.state.lock();
        state
            .outcomes
            .record(&state.table, resource, event, now_s());

        // Anyone can cause a rejection, and the session that has opened marks its group itself.
        if !matches!(event, SessionEvent::Rejected(_) | SessionEvent::Opened) {
            self.mark_changed();
        }
    }

    /// Returns whether this gateway has recently seen the resource's target serve a request.
    pub fn has_succeeded(&self, resource: &Name) -> bool {
        self.state.lock().outcomes.has_succeeded(resource)
    }

    /// Returns the counters of the resources that were active at the group's last evaluation.
    pub fn resource_counters(&self) -> Vec<(Name, ResourceCounters)> {
        self.state.lock().outcomes.counters()
    }
}

impl GroupEntryState {
    fn observe_agent(&self, id: AgentId, member: &AgentEntry) -> AgentObservation {
        AgentObservation {
            tunnels: member
                .tunnels
                .iter()
                .map(|tunnel| tunnel.observe())
                .collect(),
            sessions: self.usage.own_sessions(id),
            snapshot: member.snapshot().cloned(),
            arrival: member.arrival,
            stopped: member.stopped,
        }
    }

    /// Returns the agents that have a tunnel.
    pub(super) fn connected_agents(&self) -> impl Iterator<Item = (&AgentId, &AgentEntry)> {
        self.members
            .iter()
            .filter(|(_, member)| !member.tunnels.is_empty())
    }

    pub(super) fn has_tunnels(&self) -> bool {
        self.connected_agents().next().is_some()
    }

    pub(super) fn is_connected(&self, agent: AgentId) -> bool {
        self.members
            .get(&agent)
            .is_some_and(|member| !member.tunnels.is_empty())
    }

    fn all_tunnels(&self) -> impl Iterator<Item = &Arc<AgentTunnel>> {
        self.members
            .values()
            .flat_map(|member| &member.tunnels)
            .chain(self.lingering.values())
    }

    fn remove_active_tunnel(&mut self, tunnel: &AgentTunnel) {
        let Some(member) = self.members.get_mut(&tunnel.agent) else {
            return;
        };
        member.tunnels.retain(|kept| kept.id != tunnel.id);
        member.clear_control_of(tunnel);
        if !member.tunnels.is_empty() {
            return;
        }

        member.stopped = tunnel.announced_shutdown();
        self.balancer.on_disconnect(tunnel.agent, Instant::now());

        let is_member = self
            .view()
            .is_some_and(|view| view.members.contains_key(&tunnel.agent));
        if !is_member {
            self.members.remove(&tunnel.agent);
        }
        self.rebuild_table();
    }

    pub(super) fn is_member(&self, agent: AgentId) -> bool {
        self.inputs.voters.voters.contains(&agent) || self.table.members.contains_key(&agent)
    }

    /// Returns the routing table, unless the group has never had members.
    pub(super) fn view(&self) -> Option<&Arc<RoutingTable>> {
        Some(&self.table).filter(|table| !table.members.is_empty())
    }

    /// Call this whenever an agent reports, connects or disconnects.
    pub(super) fn rebuild_table(&mut self) {
        let local: LocalReports<'_> = self
            .connected_agents()
            .filter_map(|(id, member)| Some((*id, member.latest.as_deref()?)))
            .collect();
        let table = self.table.rebuilt(
            &self.inputs,
            &local,
            self.recent_remote_agents(Instant::now()),
        );

        if table.config.version() != self.table.config.version() {
            self.pacing.apply_config(&table);
            self.outcomes.apply_config(&table);
            self.balancer
                .retain_resources(|resource| table.resources.contains_key(resource));
        }

        if table != *self.table {
            self.table = Arc::new(table);
        }
    }
}

impl AgentEntry {
    pub(super) fn snapshot(&self) -> Option<&Arc<Snapshot>> {
        self.latest.as_ref()
    }

    fn new() -> Self {
        Self {
            tunnels: Vec::new(),
            arrival: 0,
            latest: None,
            latest_bytes: None,
            control: None,
            control_lock: Arc::new(Semaphore::new(1)),
            stopped: false,
        }
    }

    fn control_client(&self) -> Option<ControlClient<Channel>> {
        self.control.as_ref().map(|control| control.client.clone())
    }

    /// Forgets the control session, if `tunnel` carries it.
    fn clear_control_of(&mut self, tunnel: &AgentTunnel) {
        self.control.take_if(|control| control.tunnel == tunnel.id);
    }

    /// Closes the tunnels that `new` replaces. Fails if `new` is stale or would exceed the agent's
    /// tunnel limit. Returns whether the agent has just connected or restarted.
    fn replace_old_tunnels(&mut self, new: &AgentTunnel) -> Result<bool, TunnelAdmissionError> {
        let is_stale = self.tunnels.iter().any(|old| {
            is_same_slot(old, new) && old.hello.connection_seq >= new.hello.connection_seq
        });
        // If two processes share an identity, the one that started later wins. Otherwise, they
        // would keep closing each other's tunnels.
        let is_superseded = self.tunnels.iter().any(|old| {
            old.hello.boot_id > new.hello.boot_id && old.condition().liveness != Liveness::Dead
        });
        if is_stale || is_superseded {
            return Err(TunnelAdmissionError::Stale);
        }

        let kept: Vec<_> = self
            .tunnels
            .iter()
            .filter(|old| !is_replaced_by(old, new))
            .collect();
        let of_process = kept
            .iter()
            .filter(|old| old.hello.generation == new.hello.generation)
            .count();
        if of_process >= MAX_TUNNELS_PER_AGENT || kept.len() >= 2 * MAX_TUNNELS_PER_AGENT {
            return Err(TunnelAdmissionError::TooMany);
        }

        let restarted = self
            .tunnels
            .iter()
            .any(|old| old.hello.boot_id != new.hello.boot_id);
        if restarted {
            // The new process may know less than the old one reported, and must not wait for the
            // old one's control permit.
            self.latest = None;
            self.control = None;
            self.control_lock = Arc::new(Semaphore::new(1));
        }

        let is_new_arrival = self.tunnels.is_empty() || restarted;
        for old in self.tunnels.extract_if(.., |old| is_replaced_by(old, new)) {
            debug!(agent = %old.agent, tunnel = old.id, slot = old.hello.slot, "tunnel replaced by a newer connection");
            old.handle.close(
                CloseReason::Fenced,
                "replaced by a newer connection from the same agent",
            );
        }
        Ok(is_new_arrival)
    }
}

/// Whether `new` takes the place of `old`. Tunnels from an earlier boot are dead or soon will be.
fn is_replaced_by(old: &AgentTunnel, new: &AgentTunnel) -> bool {
    old.hello.boot_id != new.hello.boot_id || is_same_slot(old, new)
}

/// Also compares the process, because during a hot restart two generations have tunnels in the same
/// slots.
fn is_same_slot(old: &AgentTunnel, new: &AgentTunnel) -> bool {
    old.hello.process() == new.hello.process() && old.hello.slot == new.hello.slot
}
