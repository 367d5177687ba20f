//! Failover drills, in which an operator takes one agent out of service to see the effect on
//! callers.
//!
//! A drill exists only in this process's memory and expires on its own, so neither a lost command
//! nor a gateway restart can leave an agent out of service. It ends early if no other agent remains
//! available.

use std::time::{Duration, Instant};

use tokio::time::sleep;
use tracing::info;
use warren_core::{
    balance::TunnelAvailability,
    group::state::{HealthState, MemberAdminState},
    id::{AgentId, GroupId, Name},
};
use warren_tunnel::CloseReason;

use super::{Registry, group::GroupEntryState};

/// How a drill takes an agent out of service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DrillMode {
    /// The agent gets no new sessions.
    Drain,
    /// The agent's tunnels are closed, and new ones are rejected.
    Disconnect,
}

#[derive(Debug)]
pub(super) struct Drill {
    agent: AgentId,
    mode: DrillMode,
    until: Instant,
    /// Whether the group's other agents are assumed to be connected to peer gateways. True if this
    /// gateway had none of the group's tunnels when the drill began, and no other agent has served
    /// through it since.
    others_at_peers: bool,
}

/// Returned by [`Registry::drills`].
#[derive(Debug, Clone, Copy)]
pub struct Drills<'a> {
    pub(super) registry: &'a Registry,
}

impl Drills<'_> {
    /// Takes `agent` out of service for `duration`.
    ///
    /// # Errors
    ///
    /// Fails if another agent of the group is already in a drill, and returns that agent's ID.
    pub fn begin_drill(
        self,
        group: GroupId,
        agent: AgentId,
        mode: DrillMode,
        duration: Duration,
    ) -> Result<(), AgentId> {
        let entry = self.registry.get_or_create_group(group);
        let now = Instant::now();
        if let Some(other) = entry.state.lock().begin_drill(agent, mode, now, duration) {
            return Err(other);
        }
        let label = match mode {
            DrillMode::Drain => "drain",
            DrillMode::Disconnect => "disconnect",
        };
        info!(%group, %agent, mode = label, duration = %warren_core::message_formatting::display_duration(duration), "drill started");
        if mode == DrillMode::Disconnect {
            entry.close_tunnels(Some(agent), CloseReason::ConnectionLost);
        }
        self.registry.notify_group_changed(group);
        let registry = self.registry.clone();
        tokio::spawn(async move {
            sleep(duration).await;
            // Wake anyone who is waiting for the drill to end.
            registry.notify_group_changed(group);
        });
        Ok(())
    }

    /// Ends the agent's drill early.
    pub fn end_drill(self, group: GroupId, agent: AgentId) {
        let ended = self
            .registry
            .get_or_create_group(group)
            .state
            .lock()
            .drill
            .take_if(|drill| drill.agent == agent);
        if ended.is_some() {
            info!(%group, %agent, "drill ended");
            self.registry.notify_group_changed(group);
        }
    }

    /// Returns how much longer a drill keeps the agent disconnected, if one does.
    pub(crate) fn drill_disconnect_remaining(
        self,
        group: GroupId,
        agent: AgentId,
    ) -> Option<Duration> {
        let now = Instant::now();
        let group = self.registry.get_group(group)?;
        let state = group.state.lock();
        let drill = state
            .active_drill(now)
            .filter(|drill| drill.agent == agent && drill.mode == DrillMode::Disconnect)?;
        Some(drill.until.duration_since(now))
    }
}

impl GroupEntryState {
    /// Returns the agent that is currently in a drill.
    pub(super) fn agent_in_drill(&self, now: Instant) -> Option<AgentId> {
        self.active_drill(now).map(|drill| drill.agent)
    }

    fn active_drill(&self, now: Instant) -> Option<&Drill> {
        self.drill.as_ref().filter(|drill| drill.until > now)
    }

    fn begin_drill(
        &mut self,
        agent: AgentId,
        mode: DrillMode,
        now: Instant,
        duration: Duration,
    ) -> Option<AgentId> {
        let other = self.agent_in_drill(now).filter(|other| *other != agent);
        if other.is_none() {
            let others_at_peers = !self.has_tunnels();
            self.drill = Some(Drill {
                agent,
                mode,
                until: now + duration,
                others_at_peers,
            });
        }
        other
    }

    /// Ends the drill if no other agent can serve. Returns the agent that is back in service.
    pub(super) fn abort_drill_if_last_agent(&mut self) -> Option<AgentId> {
        let agent = self.agent_in_drill(Instant::now())?;
        let local = self
            .members
            .iter()
            .filter(|(_, member)| member.tunnel_availability() == TunnelAvailability::Serving);
        let remote = self.agents_at_peers(Instant::now());
        let other_can_serve = local
            .map(|(id, _)| id)
            .chain(remote.keys().filter(|id| self.is_member(**id)))
            .any(|id| {
                let entry = self.view().and_then(|view| view.members.get(id));
                *id != agent
                    && entry.is_none_or(|entry| entry.admin_state == MemberAdminState::Enabled)
            });
        let strands_resource = self.strands_restricted_resource(agent);
        let drill = self.drill.as_mut()?;
        if (other_can_serve && !strands_resource) || drill.others_at_peers {
            drill.others_at_peers &= !other_can_serve;
            return None;
        }
        self.drill.take().map(|drill| drill.agent)
    }

    /// Returns whether `agent` can serve a resource that selects no other available agent.
    fn strands_restricted_resource(&self, agent: AgentId) -> bool {
        let Some(view) = self.view() else {
            return false;
        };
        let reaches = |id: AgentId, resource: &Name| {
            view.selects(id, resource) && view.resource_status(id, resource) != HealthState::Down
        };
        let has_other_agent = |resource: &Name| {
            view.members.iter().any(|(id, member)| {
                // An agent without a tunnel to this gateway may be connected to a peer gateway.
                let is_up = member.health.status != HealthState::Down || self.is_connected(*id);
                *id != agent
                    && is_up
                    && member.admin_state == MemberAdminState::Enabled
                    && reaches(*id, resource)
            })
        };
        view.resources.iter().any(|(name, known)| {
            !known.resource.agents.is_all() && reaches(agent, name) && !has_other_agent(name)
        })
    }
}
