//! One gateway's process: tunnels, the members' reports and the balancer.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use warren_balance::{Balancer, Candidate, RoutingPlan, RoutingRequest, TunnelAvailability};
use warren_core::{
    group::{
        signed_config::SettingKey,
        state::{GroupState, HealthState, Revision},
    },
    id::{AgentId, Name},
};

use super::{
    net::Node,
    queue::Ms,
    tunnel::{SimSnapshot, TunnelId},
};

pub(crate) const SUSPECT_TIMEOUT: Ms = 4_000;
pub(crate) const DEAD_TIMEOUT: Ms = 8_000;

#[derive(Debug)]
pub(crate) struct SimGateway {
    pub(crate) number: usize,
    pub(crate) is_alive: bool,
    pub(crate) frozen_until: Ms,
    pub(crate) boot: u32,
    /// Connections that are not verified yet.
    pub(crate) unverified: BTreeMap<TunnelId, Ms>,
    pub(crate) tunnels: BTreeMap<TunnelId, SimTunnel>,
    pub(crate) members: BTreeMap<AgentId, MemberEntry>,
    /// The latest state that any member has reported. It survives a restart, as it would in the
    /// store.
    pub(crate) view: Option<Arc<GroupState>>,
    pub(crate) balancer: Balancer,
    pub(crate) drains: u32,
}

#[derive(Debug)]
pub(crate) struct SimTunnel {
    pub(crate) last_received: Ms,
    pub(crate) drains: bool,
}

#[derive(Debug, Default)]
pub(crate) struct MemberEntry {
    pub(crate) snapshot: Option<SimSnapshot>,
    pub(crate) in_flight: u32,
}

impl SimGateway {
    pub(crate) fn new(number: usize, boot: u32) -> Self {
        Self {
            number,
            is_alive: true,
            frozen_until: 0,
            boot,
            unverified: BTreeMap::new(),
            tunnels: BTreeMap::new(),
            members: BTreeMap::new(),
            view: None,
            balancer: Balancer::default(),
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
    pub(crate) fn add_tunnel(
        &mut self,
        id: TunnelId,
        agent: AgentId,
        now: Ms,
        at: Instant,
    ) -> Option<Vec<TunnelId>> {
        let own = |other: &TunnelId| other.agent == id.agent;
        let mut known = self.tunnels.keys().filter(|other| own(other));
        let stale = |other: &TunnelId| {
            other.boot > id.boot
                || other.boot == id.boot && other.slot == id.slot && other.epoch >= id.epoch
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
        let is_new = restarted || !self.tunnels.keys().any(own);
        fenced
            .iter()
            .for_each(|other| _ = self.tunnels.remove(other));
        self.tunnels.insert(
            id,
            SimTunnel {
                last_received: now,
                drains: false,
            },
        );
        let member = self.members.entry(agent).or_default();
        if restarted {
            member.snapshot = None;
        }
        if is_new {
            self.balancer.on_connect(agent, at);
        }
        Some(fenced)
    }

    /// Removes a tunnel; returns whether it was verified.
    pub(crate) fn remove_tunnel(&mut self, id: TunnelId, agent: AgentId, at: Instant) -> bool {
        self.unverified.remove(&id);
        let was = self.tunnels.remove(&id).is_some();
        if was && !self.has_tunnel(id.agent) {
            self.balancer.on_disconnect(agent, at);
        }
        was
    }

    pub(crate) fn has_tunnel(&self, agent: usize) -> bool {
        self.tunnels.keys().any(|tunnel| tunnel.agent == agent)
    }

    pub(crate) fn receive_snapshot(&mut self, agent: AgentId, snapshot: SimSnapshot) {
        let Some(member) = self.members.get_mut(&agent) else {
            return;
        };
        let state = member.snapshot.insert(snapshot).state.clone();
        if self
            .view
            .as_ref()
            .is_none_or(|view| state.revision >= view.revision)
        {
            self.balancer
                .retain_resources(|name| state.config.resources.contains_key(name));
            self.view = Some(state);
        }
    }

    /// The state of all tunnels of an agent together.
    pub(crate) fn tunnel_availability(&self, agent: usize, now: Ms) -> TunnelAvailability {
        let own = self.tunnels.iter().filter(|(id, _)| id.agent == agent);
        let each = own.map(
            |(_, tunnel)| match now.saturating_sub(tunnel.last_received) {
                DEAD_TIMEOUT.. => TunnelAvailability::None,
                _ if tunnel.drains => TunnelAvailability::Draining,
                SUSPECT_TIMEOUT.. => TunnelAvailability::Suspect,
                _ => TunnelAvailability::Serving,
            },
        );
        each.fold(TunnelAvailability::None, |sum, one| match (sum, one) {
            (TunnelAvailability::Draining, _) | (_, TunnelAvailability::Draining) => {
                TunnelAvailability::Draining
            }
            (TunnelAvailability::Serving, _) | (_, TunnelAvailability::Serving) => {
                TunnelAvailability::Serving
            }
            (TunnelAvailability::Suspect, _) | (_, TunnelAvailability::Suspect) => {
                TunnelAvailability::Suspect
            }
            (TunnelAvailability::None, TunnelAvailability::None) => TunnelAvailability::None,
        })
    }

    /// The tunnel that a session on the agent would take.
    pub(crate) fn best_tunnel(&self, agent: usize, now: Ms) -> Option<TunnelId> {
        let open = self.tunnels.iter().filter(|(id, tunnel)| {
            id.agent == agent
                && !tunnel.drains
                && now.saturating_sub(tunnel.last_received) < DEAD_TIMEOUT
        });
        open.min_by_key(|(id, tunnel)| {
            (
                now.saturating_sub(tunnel.last_received) >= SUSPECT_TIMEOUT,
                **id,
            )
        })
        .map(|(id, _)| *id)
    }

    /// The members to try; `None` while the group has reported nothing, or has no such resource.
    pub(crate) fn rank_members(
        &mut self,
        request: &SessionRequest<'_>,
        ids: &[AgentId],
        random: u64,
        clock: (Ms, Instant),
    ) -> Option<RoutingPlan> {
        let (now, at) = clock;
        let state = self.view.clone()?;
        let resource = state.config.resources.get(request.resource)?;
        let candidates: Vec<_> = ids
            .iter()
            .enumerate()
            .filter(|(_, id)| self.members.contains_key(id))
            .map(|(number, id)| self.candidate(&state, request.resource, number, *id, now))
            .collect();
        let routing = RoutingRequest {
            resource: request.resource,
            policy: resource.policy,
            revision: target_revision(&state, request.resource),
            tried: request.tried,
            caller: request.caller,
            affinity: None,
        };
        Some(
            self.balancer
                .rank_candidates(routing, &candidates, random, at),
        )
    }

    pub(crate) fn candidate(
        &self,
        state: &GroupState,
        resource: &Name,
        number: usize,
        id: AgentId,
        now: Ms,
    ) -> Candidate {
        let settings = state.signed_config.member_settings(id);
        let snapshot = self
            .members
            .get(&id)
            .and_then(|member| member.snapshot.as_ref());
        Candidate {
            agent: id,
            tunnels: self.tunnel_availability(number, now),
            admin_state: settings.admin_state,
            revision: snapshot.map_or(0, |snapshot| snapshot.state.revision),
            health: snapshot.map_or(HealthState::Up, |snapshot| {
                snapshot.state.resource_status(id, resource)
            }),
            weight: settings.weight,
            tier: settings.tier,
            exhausted: snapshot.is_some_and(|snapshot| snapshot.usage.is_exhausted()),
            in_flight: self.members.get(&id).map_or(0, |member| member.in_flight),
            is_member: state.members.contains_key(&id),
        }
    }
}

/// Returns the revision that a member needs to serve `resource`.
pub(crate) fn target_revision(state: &GroupState, resource: &Name) -> Revision {
    state
        .signed_config
        .entry(&SettingKey::Resource(resource.clone()))
        .map_or(0, |entry| entry.target_revision)
}

/// The properties of a session that affect routing.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SessionRequest<'a> {
    pub(crate) resource: &'a Name,
    pub(crate) tried: &'a [AgentId],
    pub(crate) caller: u64,
}
