//! Selects where a session goes: to a local agent or to a peer gateway.

use std::{
    ops::ControlFlow::{self, Break, Continue},
    time::Instant,
};

use tokio::{sync::watch, time::timeout_at};
use warren_core::balance::Rule;

use super::{
    Lost, OpenOptions, Shared,
    early::Early,
    pass_on::{Declined, ForwardOutcome, PassOn, Taken},
};
use crate::{
    registry::{Asked, Chosen, Group, Planned},
    sessions::Failure,
};

/// Where a session goes.
pub(super) enum Choice {
    Member(Chosen),
    /// A peer gateway has accepted the session.
    Elsewhere(Taken),
}

impl Shared {
    /// Selects the route for the first attempt.
    ///
    /// If no local agent is available, waits for one while asking the peer gateways. If only unhealthy agents
    /// are available (panic routing), asks the peers once before using one of them.
    pub(super) async fn choose(
        &self,
        group: &Group,
        asked: Asked<'_>,
        options: OpenOptions<'_>,
        pass_on: &PassOn<'_>,
    ) -> Result<Choice, Lost> {
        let until = tokio::time::Instant::now() + options.patience;
        let (mut changes, mut came) = (group.changes(), self.neighbours.came());
        let may_pass_on = options.may_pass_on && !self.neighbours.is_alone();
        let mut may_ask = may_pass_on;
        let mut declined = None;
        loop {
            changes.mark_unchanged();
            came.mark_unchanged();
            let nobody = match Self::choose_next(group, asked) {
                Ok(chosen) if chosen.plan.rule == Rule::Panic && may_ask => {
                    // Release the agent's slot while waiting for the peers.
                    drop(chosen);
                    may_ask = false;
                    match self.ask_beside(group, &mut changes, asked, pass_on).await? {
                        Break(choice) => return Ok(choice),
                        Continue(_) => continue,
                    }
                }
                Ok(chosen) => return Ok(Choice::Member(chosen)),
                Err(nobody) => nobody,
            };
            // An unknown resource is conclusive only while agents are connected. Otherwise, the view may be
            // stale.
            let knows = nobody.failure == Failure::UnknownResource && group.has_tunnels();
            let drains = self.stages.drain.is_cancelled();
            let mut wake = until;
            if may_pass_on && !knows {
                let is_last_chance = drains || declined.is_none() && tokio::time::Instant::now() >= until;
                match pass_on.turn() {
                    Err(next) if !is_last_chance => wake = next.min(until),
                    // No early data has been read yet.
                    _ => match self.ask_beside(group, &mut changes, asked, pass_on).await? {
                        Break(choice) => return Ok(choice),
                        Continue(answer) => {
                            declined = answer;
                            wake = pass_on.in_vain().min(until);
                        }
                    },
                }
            }
            if drains {
                // Agents no longer connect to this gateway.
                return Err(Lost::stopping().and_elsewhere(declined));
            }
            if tokio::time::Instant::now() >= until {
                return Err(nobody.and_elsewhere(declined));
            }
            // Each of these events triggers another selection.
            tokio::select! {
                () = self.stages.drain.cancelled() => {}
                // This cannot fail, because `self` holds the sender.
                _ = came.changed() => {}
                _ = timeout_at(wake, changes.changed()) => {}
            }
        }
    }

    /// Asks the peer gateways, but gives up as soon as a local agent becomes available, since a peer may be
    /// slow to decline. Returns `Continue` with the last rejection if no peer accepts.
    async fn ask_beside(
        &self,
        group: &Group,
        changes: &mut watch::Receiver<u64>,
        asked: Asked<'_>,
        pass_on: &PassOn<'_>,
    ) -> Result<ControlFlow<Choice, Option<Declined>>, Lost> {
        let comes = async {
            while changes.changed().await.is_ok() {
                match Self::choose_next(group, asked) {
                    Ok(chosen) if chosen.plan.rule != Rule::Panic => return chosen,
                    _ => {}
                }
            }
            // The group was deleted, so no agent will connect.
            std::future::pending().await
        };
        let silent = Early::default();
        tokio::select! {
            biased;
            answer = pass_on.ask(&silent) => Ok(match answer? {
                ForwardOutcome::Taken(taken) => Break(Choice::Elsewhere(taken)),
                ForwardOutcome::Nobody(declined) => Continue(declined),
            }),
            chosen = comes => Ok(Break(Choice::Member(chosen))),
        }
    }

    /// Returns the best local agent that has not been tried yet.
    pub(super) fn choose_next(group: &Group, asked: Asked<'_>) -> Result<Chosen, Lost> {
        let (failure, detail) = match group.plan(asked, rand::random(), Instant::now()) {
            Planned::Chosen(chosen) => return Ok(chosen),
            Planned::UnknownGroup => (Failure::NoMember, "no agents in the group are connected".to_owned()),
            Planned::UnknownResource => {
                (Failure::UnknownResource, format!("resource `{}` not found in the group", asked.resource))
            }
            Planned::Nobody(plan) => {
                let why = |record: &warren_core::balance::CandidateRecord| {
                    let excluded = record.excluded.map_or("", |excluded| excluded.as_str());
                    format!("{}: {excluded}", record.member)
                };
                let all: Vec<_> = plan.records.iter().map(why).collect();
                let reasons = if all.is_empty() { String::new() } else { format!(" ({})", all.join(", ")) };
                (Failure::NoMember, format!("no agent is available{reasons}"))
            }
        };
        Err(Lost { failure, detail })
    }
}
