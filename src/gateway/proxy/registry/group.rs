//! The registry's entry for one group: its agents, their tunnels and the load balancer.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use parking_lot::{Mutex, RwLock};
use tokio::sync::{Semaphore, watch};
use tonic::transport::Channel;
use tracing::{debug, info};
use warren_api::{convert::Snapshot, v1::control_client::ControlClient};
use warren_core::{
    balance::{Balancer, Opened, Reach, RetryBudget},
    belief::Belief,
    id::{AgentId, CustomerId, GroupId, Name},
    state::Revision,
};
use warren_tunnel::{CloseReason, Liveness};

use super::{
    GroupObserved, Hearing, MemberObserved, NotAdmitted, Tunnel, belief::Said, drill::Drill, judge::Stand,
    tunnel::SLOTS_MAX,
};

#[derive(Debug)]
pub(crate) struct Group {
    pub(super) id: GroupId,
    /// The group's name, once it is known.
    label: RwLock<Option<Arc<str>>>,
    customer: RwLock<Option<CustomerId>>,
    pub(crate) hearing: Hearing,
    /// Number of revocations that this gateway has seen in the group.
    revocations: AtomicU64,
    pub(super) state: Mutex<State>,
    stand: Mutex<Stand>,
    changed: watch::Sender<u64>,
}

#[derive(Debug)]
pub(super) struct State {
    pub(super) members: BTreeMap<AgentId, Member>,
    pub(super) belief: Belief<Arc<Snapshot>>,
    /// The gateway's view of the group. It outlives the tunnels, so that listeners stay open during an
    /// outage.
    pub(super) view: Option<Arc<Snapshot>>,
    pub(super) balancer: Balancer,
    budget: RetryBudget,
    pub(super) drill: Option<Drill>,
}

/// An agent that has, or recently had, a tunnel.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) tunnels: Vec<Arc<Tunnel>>,
    pub(super) said: Option<Said>,
    /// Number of sessions on the agent, including those being opened.
    pub(super) sessions: Arc<AtomicU32>,
    /// The ID of the tunnel that carries the control session, and the client for it.
    control: Option<(u64, ControlClient<Channel>)>,
    /// The tunnel that holds this permit runs the control session.
    turn: Arc<Semaphore>,
    /// The agent announced a shutdown before its last tunnel closed.
    stopped: bool,
}

impl Group {
    pub(super) fn new(id: GroupId, now: Instant) -> Self {
        let state = State {
            members: BTreeMap::new(),
            belief: Belief::default(),
            view: None,
            balancer: Balancer::default(),
            budget: RetryBudget::new(now),
            drill: None,
        };
        Self {
            id,
            label: RwLock::default(),
            customer: RwLock::default(),
            hearing: Hearing::default(),
            revocations: AtomicU64::new(0),
            state: Mutex::new(state),
            stand: Mutex::default(),
            changed: watch::Sender::new(0),
        }
    }

    pub(super) fn name(&self, label: &str, customer: Option<CustomerId>) {
        *self.label.write() = Some(label.into());
        *self.customer.write() = customer;
    }

    pub(super) fn customer(&self) -> Option<CustomerId> {
        *self.customer.read()
    }

    pub(super) fn is_named(&self) -> bool {
        self.label.read().is_some()
    }

    pub(super) fn label(&self) -> Arc<str> {
        self.label.read().clone().unwrap_or_else(|| self.id.to_string().into())
    }

    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    pub(super) fn touch(&self) {
        let back = self.state.lock().review_drill();
        if let Some(member) = back {
            info!(group = %self.id, agent = %member, "drill aborted because no other agent is available");
        }
        self.changed.send_modify(|changes| *changes += 1);
    }

    pub(super) fn admit(&self, tunnel: &Arc<Tunnel>, now: Instant) -> Result<(), NotAdmitted> {
        let mut state = self.state.lock();
        let member = state.members.entry(tunnel.agent).or_insert_with(Member::new);
        let came = member.fence(tunnel)?;
        member.tunnels.push(tunnel.clone());
        member.stopped = false;
        if came {
            state.balancer.arrived(tunnel.agent, now);
        }
        drop(state);
        self.touch();
        Ok(())
    }

    pub(super) fn remove(&self, tunnel: &Tunnel) {
        let mut state = self.state.lock();
        let Some(member) = state.members.get_mut(&tunnel.agent) else { return };
        member.tunnels.retain(|kept| kept.number != tunnel.number);
        member.control.take_if(|(number, _)| *number == tunnel.number);
        if member.tunnels.is_empty() {
            member.stopped = tunnel.said_goodbye();
            state.balancer.left(tunnel.agent, Instant::now());
            let known = state.view.as_ref().is_some_and(|view| view.members.contains_key(&tunnel.agent));
            if !known {
                state.members.remove(&tunnel.agent);
            }
            state.believe();
        }
        drop(state);
        self.touch();
    }

    /// Returns a counter that increases with each revocation, before the group's watchers are notified.
    pub(crate) fn revocations(&self) -> u64 {
        self.revocations.load(Relaxed)
    }

    pub(super) fn count_revocation(&self) {
        self.revocations.fetch_add(1, Relaxed);
    }

    /// Closes the tunnels of one agent, or of all agents for `None`. Returns the number of tunnels.
    pub(super) fn cut(&self, agent: Option<AgentId>, reason: CloseReason) -> usize {
        let mut state = self.state.lock();
        let mut cut = 0;
        for (id, member) in &state.members {
            if agent.is_none_or(|agent| agent == *id) {
                member.tunnels.iter().for_each(|tunnel| tunnel.handle.close(reason, "closed by the gateway"));
                cut += member.tunnels.len();
            }
        }
        if reason == CloseReason::Revoked {
            let revoked = |id: &&AgentId| agent.is_none_or(|agent| agent == **id);
            let gone: Vec<_> = state.members.keys().filter(revoked).copied().collect();
            for id in gone {
                state.members.remove(&id);
                // `remove` will not find the agent when its tunnels close.
                state.balancer.left(id, Instant::now());
            }
            if let Some(agent) = agent {
                state.belief.revoke(agent);
                state.believe();
            }
        }
        drop(state);
        self.touch();
        cut
    }

    pub(super) fn observe(&self, agent: AgentId, snapshot: Snapshot) {
        let mut state = self.state.lock();
        let Some(member) = state.members.get_mut(&agent) else { return };
        member.said = Some(Said::new(snapshot, member.said.as_ref()));
        state.believe();
        if let Some(view) = state.view.clone() {
            state.balancer.retain_resources(|resource| view.resources.contains_key(resource));
            state.members.retain(|id, member| !member.tunnels.is_empty() || view.members.contains_key(id));
        }
        drop(state);
        self.touch();
    }

    pub(crate) fn opened(&self, agent: AgentId, opened: Opened, now: Instant) {
        let mut state = self.state.lock();
        let before = state.balancer.ejected_until(agent, now);
        state.balancer.observe(agent, opened, now);
        let after = state.balancer.ejected_until(agent, now);
        if before != after
            && let Some(until) = after
        {
            let seconds = until.saturating_duration_since(now).as_secs();
            info!(group = %self.id, %agent, duration_seconds = seconds, "agent ejected from load balancing after repeated session failures");
        }
    }

    /// Tells the balancer that `agent` reached the target after `elapsed`, and that the `others` had failed
    /// to.
    pub(crate) fn reached(
        &self,
        agent: AgentId,
        others: &[AgentId],
        resource: &Name,
        revision: Revision,
        took: Duration,
        now: Instant,
    ) {
        let mut state = self.state.lock();
        state.balancer.observe(agent, Opened::Ok(took), now);
        state.balancer.observe_path(agent, resource, revision, Reach::Reached, now);
        for other in others {
            state.balancer.observe_path(*other, resource, revision, Reach::Missed, now);
        }
    }

    /// Returns the agents that are ejected from load balancing after failed attempts.
    #[cfg(test)]
    pub(crate) fn ejected(&self, now: Instant) -> Vec<AgentId> {
        let state = self.state.lock();
        let ejected = |id: &&AgentId| state.balancer.ejected_until(**id, now).is_some();
        state.members.keys().filter(ejected).copied().collect()
    }

    pub(super) fn stand<T>(&self, with: impl FnOnce(&mut Stand) -> T) -> T {
        with(&mut self.stand.lock())
    }

    pub(crate) fn first_try(&self) {
        self.state.lock().budget.first_try();
    }

    pub(crate) fn may_retry(&self, now: Instant) -> bool {
        self.state.lock().budget.take(now)
    }

    pub(super) fn tunnels(&self) -> Vec<Arc<Tunnel>> {
        self.state.lock().members.values().flat_map(|member| member.tunnels.clone()).collect()
    }

    /// Returns whether any agent of the group has a tunnel.
    pub(crate) fn has_tunnels(&self) -> bool {
        self.state.lock().members.values().any(|member| !member.tunnels.is_empty())
    }

    pub(crate) fn has_tunnel_of(&self, agent: AgentId) -> bool {
        self.state.lock().members.get(&agent).is_some_and(|member| !member.tunnels.is_empty())
    }

    pub(crate) fn view(&self) -> Option<Arc<Snapshot>> {
        self.state.lock().view.clone()
    }

    pub(super) fn observe_all(&self) -> GroupObserved {
        let label = self.label();
        let state = self.state.lock();
        let drilled = state.drilled(Instant::now());
        let members = state.members.iter().map(|(id, member)| {
            let observed = MemberObserved {
                tunnels: member.tunnels.iter().map(|tunnel| tunnel.observe()).collect(),
                sessions: member.sessions.load(Relaxed),
                snapshot: member.snapshot().cloned(),
                stopped: member.stopped,
                drilled: drilled == Some(*id),
            };
            (*id, observed)
        });
        GroupObserved { group: self.id, label, view: state.view.clone(), members: members.collect() }
    }

    /// Returns the semaphore that decides which of the agent's tunnels runs the control session.
    pub(crate) fn control_turn(&self, agent: AgentId) -> Option<Arc<Semaphore>> {
        self.state.lock().members.get(&agent).map(|member| member.turn.clone())
    }

    pub(crate) fn set_control(&self, tunnel: &Tunnel, client: ControlClient<Channel>) {
        if let Some(member) = self.state.lock().members.get_mut(&tunnel.agent) {
            member.control = Some((tunnel.number, client));
        }
        self.touch();
    }

    pub(crate) fn clear_control(&self, tunnel: &Tunnel) {
        if let Some(member) = self.state.lock().members.get_mut(&tunnel.agent) {
            member.control.take_if(|(number, _)| *number == tunnel.number);
        }
    }

    /// Returns the members' control clients, the leader's first. Agents that are not members are left out,
    /// because their responses cannot be trusted.
    pub(super) fn controls(&self) -> Vec<(AgentId, ControlClient<Channel>)> {
        let state = self.state.lock();
        let (view, voters) = (state.view.as_ref(), &state.belief.electorate().voters);
        let leader = view.and_then(|view| view.leader);
        let belongs =
            |id: &AgentId| voters.contains(id) || view.is_some_and(|view| view.members.contains_key(id));
        let mut controls: Vec<_> = state
            .members
            .iter()
            .filter(|(id, _)| belongs(id))
            .filter_map(|(id, member)| Some((*id, member.control.as_ref()?.1.clone())))
            .collect();
        controls.sort_by_key(|(id, _)| Some(*id) != leader);
        controls
    }
}

impl Member {
    pub(super) fn snapshot(&self) -> Option<&Arc<Snapshot>> {
        self.said.as_ref().map(|said| &said.snapshot)
    }

    fn new() -> Self {
        Self {
            tunnels: Vec::new(),
            said: None,
            sessions: Arc::default(),
            control: None,
            turn: Arc::new(Semaphore::new(1)),
            stopped: false,
        }
    }

    /// Closes the tunnels that `new` replaces, or rejects `new` if it is stale or one too many. Returns
    /// whether the agent has just connected or restarted.
    fn fence(&mut self, new: &Tunnel) -> Result<bool, NotAdmitted> {
        let same = |old: &Tunnel| old.hello.boot == new.hello.boot;
        let stale = self
            .tunnels
            .iter()
            .any(|old| same(old) && old.hello.slot == new.hello.slot && old.hello.epoch >= new.hello.epoch);
        // If two processes share an identity, the one that started later wins. Otherwise, they would keep
        // closing each other's tunnels.
        let alive = |old: &Tunnel| old.state().0 != Liveness::Dead;
        let overtaken = self.tunnels.iter().any(|old| old.hello.boot > new.hello.boot && alive(old));
        if stale || overtaken {
            return Err(NotAdmitted::Stale);
        }
        // An agent is a single process, so tunnels from an earlier boot are dead or soon will be.
        let fenced = |old: &Arc<Tunnel>| !same(old) || old.hello.slot == new.hello.slot;
        let kept = self.tunnels.iter().filter(|old| !fenced(old)).count();
        if kept >= SLOTS_MAX {
            return Err(NotAdmitted::TooMany);
        }
        let restarted = self.tunnels.iter().any(|old| !same(old));
        if restarted {
            // The new process may know less than the old one reported, and must not wait for the old one's
            // control permit.
            self.said = None;
            self.control = None;
            self.turn = Arc::new(Semaphore::new(1));
        }
        let came = self.tunnels.is_empty() || restarted;
        for old in self.tunnels.extract_if(.., |old| fenced(old)) {
            debug!(agent = %old.agent, tunnel = old.number, slot = old.hello.slot, "tunnel replaced by a newer connection");
            old.handle.close(CloseReason::Fenced, "replaced by a newer connection from the same agent");
        }
        Ok(came)
    }
}
