//! One gateway's process: tunnels, the members' reports, the balancer and the retry budget.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use warren_core::{
    balance::{Balancer, Candidate, Plan, RetryBudget, Tunnels, Wanted},
    belief::{Belief, Believed, Electorate},
    id::{AgentId, Name},
    state::{GroupState, Intent, Verdict, WEIGHT_DEFAULT},
};

use super::{
    net::Node,
    queue::Ms,
    tunnel::{Said, TunnelId},
};

pub(crate) const SUSPECT: Ms = 4_000;
pub(crate) const DEAD: Ms = 8_000;

#[derive(Debug)]
pub(crate) struct Gateway {
    pub(crate) number: usize,
    pub(crate) is_alive: bool,
    pub(crate) frozen_until: Ms,
    pub(crate) boot: u32,
    /// Connections that are not verified yet.
    pub(crate) fresh: BTreeMap<TunnelId, Ms>,
    pub(crate) tunnels: BTreeMap<TunnelId, Tunnel>,
    pub(crate) members: BTreeMap<AgentId, Member>,
    /// Its settled part survives a restart, as it would in the store.
    pub(crate) belief: Belief<Arc<GroupState>>,
    pub(crate) view: Option<Arc<GroupState>>,
    pub(crate) balancer: Balancer,
    pub(crate) budget: RetryBudget,
    pub(crate) drains: u32,
}

#[derive(Debug)]
pub(crate) struct Tunnel {
    pub(crate) heard: Ms,
    pub(crate) drains: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Member {
    pub(crate) said: Option<Said>,
    pub(crate) in_flight: u32,
}

impl Gateway {
    pub(crate) fn new(number: usize, boot: u32, now: Instant) -> Self {
        Self {
            number,
            is_alive: true,
            frozen_until: 0,
            boot,
            fresh: BTreeMap::new(),
            tunnels: BTreeMap::new(),
            members: BTreeMap::new(),
            belief: Belief::default(),
            view: None,
            balancer: Balancer::default(),
            budget: RetryBudget::new(now),
            drains: 0,
        }
    }

    pub(crate) fn node(&self) -> Node {
        Node::Gateway(self.number)
    }

    pub(crate) fn is_up(&self, now: Ms) -> bool {
        self.is_alive && self.frozen_until <= now
    }

    /// Adds a verified tunnel; returns the tunnels that it replaces.
    pub(crate) fn admit(
        &mut self,
        id: TunnelId,
        agent: AgentId,
        now: Ms,
        at: Instant,
    ) -> Option<Vec<TunnelId>> {
        let own = |other: &TunnelId| other.agent == id.agent;
        let mut known = self.tunnels.keys().filter(|other| own(other));
        let stale = |other: &TunnelId| {
            other.boot > id.boot || other.boot == id.boot && other.slot == id.slot && other.epoch >= id.epoch
        };
        if known.any(stale) {
            return None;
        }
        let fenced: Vec<_> = self
            .tunnels
            .keys()
            .filter(|other| own(other) && (other.boot != id.boot || other.slot == id.slot))
            .copied()
            .collect();
        let restarted = fenced.iter().any(|other| other.boot != id.boot);
        let came = restarted || !self.tunnels.keys().any(own);
        fenced.iter().for_each(|other| _ = self.tunnels.remove(other));
        self.tunnels.insert(id, Tunnel { heard: now, drains: false });
        let member = self.members.entry(agent).or_default();
        if restarted {
            member.said = None;
        }
        if came {
            self.balancer.arrived(agent, at);
        }
        Some(fenced)
    }

    /// Removes a tunnel; returns whether it was verified.
    pub(crate) fn forget(&mut self, id: TunnelId, agent: AgentId, at: Instant) -> bool {
        self.fresh.remove(&id);
        let was = self.tunnels.remove(&id).is_some();
        if was && !self.has_tunnel(id.agent) {
            self.balancer.left(agent, at);
        }
        was
    }

    pub(crate) fn has_tunnel(&self, agent: usize) -> bool {
        self.tunnels.keys().any(|tunnel| tunnel.agent == agent)
    }

    pub(crate) fn hear(&mut self, agent: AgentId, said: Said, ids: &[AgentId]) {
        let Some(member) = self.members.get_mut(&agent) else { return };
        member.said = Some(said);
        let present = ids.iter().enumerate().filter(|(number, _)| self.has_tunnel(*number));
        let said: Vec<_> =
            present.filter_map(|(_, id)| Some((*id, self.members.get(id)?.said.as_ref()?))).collect();
        self.belief.hear(said.iter().map(|(id, said)| (*id, &said.report, &said.state)), std::iter::empty());
        self.view = match self.belief.believed() {
            Believed::Nothing => None,
            Believed::View(view) | Believed::Disputed { settled: view, .. } => Some(view.clone()),
        };
        if let Some(state) = &self.view {
            self.balancer.retain_resources(|name| state.config.resources.contains_key(name));
        }
    }

    /// Loads the settled view, which the store has kept since the previous process.
    pub(crate) fn remember(&mut self, kept: Electorate, view: Option<(u64, Arc<GroupState>)>) {
        self.view = view.as_ref().map(|(_, view)| view.clone());
        self.belief.remember(kept, view);
    }

    /// The state of all tunnels of an agent together.
    pub(crate) fn offers(&self, agent: usize, now: Ms) -> Tunnels {
        let own = self.tunnels.iter().filter(|(id, _)| id.agent == agent);
        let each = own.map(|(_, tunnel)| match now.saturating_sub(tunnel.heard) {
            DEAD.. => Tunnels::None,
            _ if tunnel.drains => Tunnels::Draining,
            SUSPECT.. => Tunnels::Suspect,
            _ => Tunnels::Serving,
        });
        each.fold(Tunnels::None, |sum, one| match (sum, one) {
            (Tunnels::Draining, _) | (_, Tunnels::Draining) => Tunnels::Draining,
            (Tunnels::Serving, _) | (_, Tunnels::Serving) => Tunnels::Serving,
            (Tunnels::Suspect, _) | (_, Tunnels::Suspect) => Tunnels::Suspect,
            (Tunnels::None, Tunnels::None) => Tunnels::None,
        })
    }

    /// The tunnel that a session on the agent would take.
    pub(crate) fn best_tunnel(&self, agent: usize, now: Ms) -> Option<TunnelId> {
        let open = self.tunnels.iter().filter(|(id, tunnel)| {
            id.agent == agent && !tunnel.drains && now.saturating_sub(tunnel.heard) < DEAD
        });
        open.min_by_key(|(id, tunnel)| (now.saturating_sub(tunnel.heard) >= SUSPECT, **id)).map(|(id, _)| *id)
    }

    /// The members to try; `None` while the group has reported nothing, or has no such resource.
    pub(crate) fn plan(
        &mut self,
        ask: &Ask<'_>,
        ids: &[AgentId],
        random: u64,
        clock: (Ms, Instant),
    ) -> Option<Plan> {
        let (now, at) = clock;
        let state = self.view.clone()?;
        let resource = state.config.resources.get(ask.resource)?;
        let candidates: Vec<_> = ids
            .iter()
            .enumerate()
            .filter(|(_, id)| self.members.contains_key(id))
            .map(|(number, id)| self.candidate(&state, ask.resource, number, *id, now))
            .collect();
        let wanted = Wanted {
            resource: ask.resource,
            policy: resource.policy,
            revision: state.resource_revisions.get(ask.resource).copied().unwrap_or_default(),
            tried: ask.tried,
            caller: ask.caller,
        };
        Some(self.balancer.order(wanted, &candidates, random, at))
    }

    pub(crate) fn candidate(
        &self,
        state: &GroupState,
        resource: &Name,
        number: usize,
        id: AgentId,
        now: Ms,
    ) -> Candidate {
        let known = state.members.get(&id);
        let said = self.members.get(&id).and_then(|member| member.said.as_ref());
        Candidate {
            agent: id,
            tunnels: self.offers(number, now),
            intent: known.map_or(Intent::Enabled, |known| known.intent),
            revision: said.map_or(0, |said| said.state.revision),
            verdict: said.map_or(Verdict::Up, |said| said.state.resource_verdict(id, resource)),
            weight: known.map_or(WEIGHT_DEFAULT, |known| known.weight),
            tier: known.map_or(0, |known| known.tier),
            exhausted: said.is_some_and(|said| said.vitals.is_exhausted()),
            in_flight: self.members.get(&id).map_or(0, |member| member.in_flight),
            member: known.is_some(),
        }
    }
}

/// The properties of a session that affect routing.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ask<'a> {
    pub(crate) resource: &'a Name,
    pub(crate) tried: &'a [AgentId],
    pub(crate) caller: u64,
}
