//! Simulates callers and the gateway's dispatch loop, using the real balancer and retry budget.

use std::time::Duration;

use warren_balance::{OpenOutcome, PathOutcome, caller_key};
use warren_core::{group::state::Revision, id::Name};

use super::{
    active_faults::FaultScope,
    event::SimEvent,
    gateway::SessionRequest,
    invariants,
    queue::Ms,
    session::{
        Attempt, MAX_RETRIES, MEMBER_WAIT_TIMEOUT, OPEN_TIMEOUT, OpenFailure, RETRY_DEADLINE,
        SessionOutcome, SimSession,
    },
    simulation::Simulation,
    tunnel::{OpenResult, Side, TunnelId, TunnelMessage},
};

impl Simulation {
    /// A caller connects to a running gateway.
    pub(crate) fn start_session(&mut self) {
        let every = self.setup.session_interval;
        let next = self.now + self.rng.between(every / 2, every * 3 / 2).max(1);
        self.queue.schedule(next, SimEvent::NewSession);
        let gateway = self.rng.pick_index(self.gateways.len());
        let resource = self.rng.pick_index(self.resources.len());
        let caller = self.rng.below(20);
        let sends_first = self.rng.with_probability_percent(50);
        let now = self.now;
        let at = self.instant();
        let gateway_state = &mut self.gateways[gateway];
        // A draining gateway takes no callers.
        if !gateway_state.is_up(now) || gateway_state.drains > 0 {
            return;
        }
        gateway_state
            .balancer
            .deposit_retry_budget(&self.resources[resource], at);
        let session = SimSession {
            gateway,
            gateway_boot: gateway_state.boot,
            resource: self.resources[resource].clone(),
            caller: caller_key(&caller.to_be_bytes()),
            sends_first,
            started_at: self.now,
            tried: Vec::new(),
            missed: Vec::new(),
            attempt: None,
            outcome: None,
        };
        self.run_log.record_first_attempt(gateway, at);
        self.last_session += 1;
        self.sessions.insert(self.last_session, session);
        self.try_next_member(self.last_session);
    }

    /// Opens the session on the best remaining member. A first attempt waits for a member to
    /// connect.
    fn try_next_member(&mut self, number: u64) {
        let random = self.rng.next_u64();
        let clock = (self.now, self.instant());
        let Some(session) = self.sessions.get(&number) else {
            return;
        };
        let begun = session.started_at;
        let first = session.tried.is_empty();
        let gateway = session.gateway;
        let request = SessionRequest {
            resource: &session.resource,
            tried: &session.tried,
            caller: session.caller,
        };
        let plan = self.gateways[gateway].rank_members(&request, &self.ids, random, clock);
        let chosen = plan.as_ref().and_then(|plan| plan.choices.first().copied());
        if let Some(plan) = &plan {
            let checked =
                invariants::exclusions::check_exclusions(self, number, plan).and_then(|()| {
                    invariants::admin_state::check_drained_member_not_chosen(self, number, plan)
                });
            self.check(|_| checked);
        }
        let chosen = chosen.and_then(|id| {
            let agent = self.ids.iter().position(|known| *known == id)?;
            Some((
                id,
                agent,
                self.gateways[gateway].best_tunnel(agent, self.now)?,
            ))
        });
        let Some((id, agent, tunnel)) = chosen else {
            if first && self.now < begun + MEMBER_WAIT_TIMEOUT {
                self.queue
                    .schedule(self.now + 100, SimEvent::RetryDispatch { session: number });
            } else {
                self.set_outcome(number, SessionOutcome::NoMember);
            }
            return;
        };
        self.gateways[gateway]
            .members
            .entry(id)
            .or_default()
            .in_flight += 1;
        let session = self.sessions.get_mut(&number).unwrap();
        session.tried.push(id);
        let attempt = session.tried.len();
        session.attempt = Some(Attempt {
            tunnel,
            number: attempt,
            started_at: self.now,
        });
        let resource = session.resource.clone();
        let view = self.gateways[gateway].view.as_ref();
        let revision = view.map(|state| crate::gateway::target_revision(state, &resource));
        self.trace_event(|| format!("g{gateway}: session {number} tries a{agent} for {resource}"));
        let open = TunnelMessage::Open {
            session: number,
            attempt,
            resource,
            revision: revision.unwrap_or_default(),
        };
        self.send(tunnel, Side::Agent, open);
        self.queue.schedule(
            self.now + OPEN_TIMEOUT,
            SimEvent::OpenTimeout {
                session: number,
                attempt,
            },
        );
        *self.run_log.attempts.entry(agent).or_default() += 1;
    }

    pub(crate) fn retry_dispatch(&mut self, number: u64) {
        if self.is_current(number) {
            self.try_next_member(number);
        }
    }

    /// Whether the session's gateway is still the same process.
    fn is_current(&self, number: u64) -> bool {
        self.sessions.get(&number).is_some_and(|session| {
            let gateway = &self.gateways[session.gateway];
            session.outcome.is_none() && gateway.is_alive && gateway.boot == session.gateway_boot
        })
    }

    fn is_attempt_pending(&self, number: u64, attempt: usize) -> bool {
        let on = self
            .sessions
            .get(&number)
            .and_then(|session| session.attempt);
        self.is_current(number) && on.is_some_and(|on| on.number == attempt)
    }

    pub(crate) fn on_agent_open(
        &mut self,
        tunnel: TunnelId,
        session: u64,
        attempt: usize,
        resource: Name,
        revision: Revision,
    ) {
        let agent = &self.agents[tunnel.agent];
        let refused = match () {
            () if agent.drains > 0 => Some(OpenResult::Draining),
            () if agent.fails > 0 || agent.exhausted > 0 => Some(OpenResult::Internal),
            () if agent.state.revision < revision => Some(OpenResult::Internal),
            () => None,
        };
        let is_slow = agent.slow > 0;
        if let Some(result) = refused {
            return self.send(
                tunnel,
                Side::Gateway,
                TunnelMessage::OpenResponse {
                    session,
                    attempt,
                    result,
                },
            );
        }
        // A slow open takes fifty times as long as a normal one, network delays included.
        let takes = if is_slow {
            self.rng.between(600, 1_200)
        } else {
            self.rng.between(2, 6)
        };
        self.queue.schedule(
            self.now + takes,
            SimEvent::TargetResponds {
                tunnel,
                session,
                attempt,
                resource,
            },
        );
    }

    pub(crate) fn on_target_response(
        &mut self,
        tunnel: TunnelId,
        session: u64,
        attempt: usize,
        resource: &Name,
    ) {
        let agent = &self.agents[tunnel.agent];
        if !agent.is_alive
            || agent.boot != tunnel.boot
            || !agent.tunnels.contains_key(&tunnel.epoch)
        {
            return;
        }
        let number = self
            .resources
            .iter()
            .position(|name| name == resource)
            .unwrap();
        let gone = self.active_faults.is_active(FaultScope::Target(number))
            || self
                .active_faults
                .is_active(FaultScope::Path(tunnel.agent, number));
        let result = if gone {
            OpenResult::Refused
        } else {
            OpenResult::Ok
        };
        self.send(
            tunnel,
            Side::Gateway,
            TunnelMessage::OpenResponse {
                session,
                attempt,
                result,
            },
        );
    }

    pub(crate) fn on_open_response(&mut self, number: u64, attempt: usize, result: OpenResult) {
        if !self.is_attempt_pending(number, attempt) {
            return;
        }
        if result != OpenResult::Ok {
            return self.on_open_failed(number, OpenFailure::Rejected(result));
        }
        let at = self.instant();
        let session = &self.sessions[&number];
        let gateway = session.gateway;
        let member = session.tried[attempt - 1];
        let took = Duration::from_millis(self.now - session.attempt.unwrap().started_at);
        let gateway = &mut self.gateways[gateway];
        let state = gateway.view.clone().unwrap_or_default();
        let revision = crate::gateway::target_revision(&state, &session.resource);
        let balancer = &mut gateway.balancer;
        balancer.record_open(member, OpenOutcome::Ok(took), at);
        balancer.record_path(
            member,
            &session.resource,
            revision,
            PathOutcome::Reached,
            at,
        );
        for other in &session.missed {
            balancer.record_path(*other, &session.resource, revision, PathOutcome::Missed, at);
        }
        let lasts = self.rng.between(1, self.setup.max_session_duration);
        self.queue.schedule(
            self.now + lasts,
            SimEvent::SessionClosed { session: number },
        );
        let agent = self.ids.iter().position(|id| *id == member).unwrap();
        *self.run_log.sessions_opened.entry(agent).or_default() += 1;
        self.set_outcome(number, SessionOutcome::Open);
    }

    /// An open failed: tries the next member, or ends the session.
    pub(crate) fn on_open_failed(&mut self, number: u64, failed: OpenFailure) {
        let at = self.instant();
        let session = self.sessions.get_mut(&number).unwrap();
        let Some(attempt) = session.attempt.take() else {
            return;
        };
        let gateway = session.gateway;
        let member = session.tried[attempt.number - 1];
        let may_retry = failed.may_retry(session.sends_first)
            && session.tried.len() <= MAX_RETRIES
            && self.now < session.started_at + RETRY_DEADLINE;
        if failed.is_targets_fault() {
            session.missed.push(member);
        }
        let exhausted = failed.may_retry(session.sends_first);
        self.decrement_in_flight(gateway, member);
        if failed.is_members_fault() {
            let gateway_state = &mut self.gateways[gateway];
            let before = gateway_state.balancer.ejected_until(member, at);
            gateway_state
                .balancer
                .record_open(member, OpenOutcome::Failed, at);
            let after = gateway_state.balancer.ejected_until(member, at);
            if before != after {
                self.trace_event(|| format!("g{gateway}: {member} is ejected"));
                self.check(|world| {
                    invariants::ejection::check_at_most_half_ejected(world, gateway)
                });
            }
        }
        self.trace_event(|| format!("g{gateway}: session {number} failed: {failed:?}"));
        self.check(|world| {
            invariants::outcomes::check_failure_has_cause(world, number, attempt, failed)
        });
        let resource = &self.sessions[&number].resource;
        let balancer = &mut self.gateways[gateway].balancer;
        if may_retry && balancer.try_withdraw_retry_budget(resource, at) {
            self.run_log.record_retry(gateway, at);
            self.check(|world| invariants::bounds::check_retry_budget(world, gateway));
            self.try_next_member(number);
        } else {
            self.set_outcome(number, SessionOutcome::Failed { failed, exhausted });
        }
    }

    pub(crate) fn on_open_timeout(&mut self, number: u64, attempt: usize) {
        if self.is_attempt_pending(number, attempt) {
            self.on_open_failed(number, OpenFailure::TimedOut);
        }
    }

    fn set_outcome(&mut self, number: u64, outcome: SessionOutcome) {
        let session = self.sessions.get_mut(&number).unwrap();
        session.outcome = Some(outcome);
        if outcome != SessionOutcome::Open {
            self.trace_event(|| format!("session {number}: {outcome:?}"));
        }
        self.check(|world| invariants::outcomes::check_outcome_allowed(world, number));
        self.check(|world| invariants::quorum_loss::check_no_member_was_available(world, number));
        self.check(|world| invariants::recovery::check_session_after_recovery(world, number));
    }

    /// Handles the normal end of an open session.
    pub(crate) fn on_session_closed(&mut self, number: u64) {
        let Some(session) = self.sessions.get_mut(&number) else {
            return;
        };
        let gateway = session.gateway;
        let boot = session.gateway_boot;
        let Some(attempt) = session.attempt.take() else {
            return;
        };
        let member = session.tried[attempt.number - 1];
        if self.gateways[gateway].is_alive && self.gateways[gateway].boot == boot {
            self.decrement_in_flight(gateway, member);
        }
    }

    fn decrement_in_flight(&mut self, gateway: usize, member: warren_core::id::AgentId) {
        let counted = self.gateways[gateway].members.get_mut(&member);
        match counted.map(|member| {
            member
                .in_flight
                .checked_sub(1)
                .map(|left| member.in_flight = left)
        }) {
            Some(Some(())) => {}
            _ => self.report_violation(format!(
                "g{gateway} counts fewer sessions on {member} than there are"
            )),
        }
    }

    /// Ends all sessions of a gateway that has crashed.
    pub(crate) fn drop_gateway_sessions(&mut self, gateway: usize) {
        for session in self
            .sessions
            .values_mut()
            .filter(|session| session.gateway == gateway)
        {
            session.attempt = None;
            session.outcome.get_or_insert(SessionOutcome::GatewayDied);
        }
    }

    /// Returns the sessions that started in this time range.
    pub(crate) fn sessions_started_between(
        &self,
        from: Ms,
        until: Ms,
    ) -> impl Iterator<Item = &SimSession> {
        self.sessions
            .values()
            .filter(move |session| (from..until).contains(&session.started_at))
    }
}
