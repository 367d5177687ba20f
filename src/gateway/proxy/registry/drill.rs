//! Failover drills, in which an operator takes one agent out of service to see the effect on callers.
//!
//! A drill exists only in this process's memory and expires on its own, so neither a lost command nor a
//! gateway restart can leave an agent out of service. It ends early if no other agent remains available.

use std::time::{Duration, Instant};

use tokio::time::sleep;
use tracing::info;
use warren_core::{
    balance::Tunnels,
    id::{AgentId, GroupId},
    state::Intent,
};
use warren_tunnel::CloseReason;

use super::{Registry, group::State};

/// How a drill takes an agent out of service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Out {
    /// The agent gets no new sessions.
    Drained,
    /// The agent's tunnels are closed, and new ones are rejected.
    Cut,
}

#[derive(Debug)]
pub(super) struct Drill {
    agent: AgentId,
    out: Out,
    until: Instant,
    /// No agent has had a tunnel to this gateway since the drill began, so the remaining agents are at peer
    /// gateways.
    is_elsewhere: bool,
}

impl Registry {
    /// Takes `agent` out of service for `duration`.
    ///
    /// # Errors
    ///
    /// A group can run only one drill at a time. Returns the other agent that is already in a drill.
    pub fn begin_drill(
        &self,
        group: GroupId,
        agent: AgentId,
        out: Out,
        time: Duration,
    ) -> Result<(), AgentId> {
        let (known, now) = (self.entry(group), Instant::now());
        if let Some(other) = known.state.lock().begin_drill(agent, out, now, time) {
            return Err(other);
        }
        let mode = match out {
            Out::Drained => "drain",
            Out::Cut => "disconnect",
        };
        info!(%group, %agent, mode, duration = %warren_core::text::duration(time), "drill started");
        if out == Out::Cut {
            known.cut(Some(agent), CloseReason::NotAlive);
        }
        self.touch(group);
        let registry = self.clone();
        tokio::spawn(async move {
            sleep(time).await;
            // Wake anyone who is waiting for the drill to end.
            registry.touch(group);
        });
        Ok(())
    }

    /// Ends the agent's drill early.
    pub fn end_drill(&self, group: GroupId, agent: AgentId) {
        let ended = self.entry(group).state.lock().drill.take_if(|drill| drill.agent == agent);
        if ended.is_some() {
            info!(%group, %agent, "drill ended");
            self.touch(group);
        }
    }

    /// Returns how much longer a drill keeps the agent disconnected, if one does.
    pub(crate) fn cut_for(&self, group: GroupId, agent: AgentId) -> Option<Duration> {
        let now = Instant::now();
        let group = self.known(group)?;
        let state = group.state.lock();
        let drill = state.drill(now).filter(|drill| drill.agent == agent && drill.out == Out::Cut)?;
        Some(drill.until.duration_since(now))
    }
}

impl State {
    /// Returns the agent that is currently in a drill.
    pub(super) fn drilled(&self, now: Instant) -> Option<AgentId> {
        self.drill(now).map(|drill| drill.agent)
    }

    fn drill(&self, now: Instant) -> Option<&Drill> {
        self.drill.as_ref().filter(|drill| drill.until > now)
    }

    fn begin_drill(&mut self, agent: AgentId, out: Out, now: Instant, time: Duration) -> Option<AgentId> {
        let other = self.drilled(now).filter(|other| *other != agent);
        if other.is_none() {
            let is_elsewhere = self.members.values().all(|member| member.tunnels.is_empty());
            self.drill = Some(Drill { agent, out, until: now + time, is_elsewhere });
        }
        other
    }

    /// Ends the drill if no other agent can serve. Returns the agent that is back in service.
    pub(super) fn review_drill(&mut self) -> Option<AgentId> {
        let agent = self.drilled(Instant::now())?;
        let stands_in = self.members.iter().any(|(id, member)| {
            let known = self.view.as_ref().and_then(|view| view.members.get(id));
            *id != agent
                && member.tunnels_state() == Tunnels::Serving
                && known.is_none_or(|known| known.intent == Intent::Enabled)
        });
        let drill = self.drill.as_mut()?;
        if stands_in || drill.is_elsewhere {
            drill.is_elsewhere &= !stands_in;
            return None;
        }
        self.drill.take().map(|drill| drill.agent)
    }
}
