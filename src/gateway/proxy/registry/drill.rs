//! Members that are out for a drill: people take one out to see what callers feel.
//!
//! Only this process knows of a drill, and a drill ends by itself. So neither a command that was lost nor a
//! restart of the gateway leaves a member out. It ends at once when no other member is left to stand in.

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

/// What a drill does to its member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Out {
    /// It gets no new sessions.
    Drained,
    /// It has no tunnels, and gets none.
    Cut,
}

#[derive(Debug)]
pub(super) struct Drill {
    agent: AgentId,
    out: Out,
    until: Instant,
    /// No member has had a tunnel to this gateway since the drill began: those that stand in are at others.
    is_elsewhere: bool,
}

impl Registry {
    /// Takes `agent` out for `time`. Fails with the member that is out already: a group has one drill at once.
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
            // Whoever waits for a change learns that the drill is over.
            registry.touch(group);
        });
        Ok(())
    }

    /// Takes `agent` back before the end of its drill.
    pub fn end_drill(&self, group: GroupId, agent: AgentId) {
        let ended = self.entry(group).state.lock().drill.take_if(|drill| drill.agent == agent);
        if ended.is_some() {
            info!(%group, %agent, "drill ended");
            self.touch(group);
        }
    }

    /// How much longer the agent gets no tunnel.
    pub(crate) fn cut_for(&self, group: GroupId, agent: AgentId) -> Option<Duration> {
        let now = Instant::now();
        let group = self.known(group)?;
        let state = group.state.lock();
        let drill = state.drill(now).filter(|drill| drill.agent == agent && drill.out == Out::Cut)?;
        Some(drill.until.duration_since(now))
    }
}

impl State {
    /// The member that is out now.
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

    /// Ends the drill when the last member that could stand in has gone. Returns whom it takes back.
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
