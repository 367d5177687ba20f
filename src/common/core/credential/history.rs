//! Reads the records of all agents as one run of consecutive failures, and tells whom it concerns.
//!
//! A *source* is one route on one agent. A server can reject one source and accept the others,
//! because of a rule for a host, a database with its own authentication, or a stale local secret.

use std::collections::VecDeque;

use super::{
    record::{AgentRecord, Failure, FailureKind, LastFailure, Moment, Route, RouteRecord},
    schedule::{Allowance, Lockout, Pause},
};
use crate::id::AgentId;

/// The records of all agents that have the same version of a secret.
#[derive(Debug)]
pub(super) struct History<'a> {
    own: &'a AgentRecord,
    records: Vec<&'a AgentRecord>,
    sources: Vec<Source<'a>>,
    accepted_at: Option<Moment>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Agent {
    This,
    Peer(AgentId),
}

#[derive(Debug, Clone, Copy)]
struct Source<'a> {
    agent: Agent,
    route: Route,
    record: &'a RouteRecord,
}

static NO_RECORD: RouteRecord = RouteRecord {
    accepted_at: None,
    failures: VecDeque::new(),
    is_singled_out: false,
};

impl<'a> History<'a> {
    pub(super) fn new(
        own: &'a AgentRecord,
        peers: impl Iterator<Item = (AgentId, &'a AgentRecord)>,
    ) -> Self {
        let peers = peers
            .filter(|(_, record)| record.version == own.version)
            .map(|(id, record)| (Agent::Peer(id), record));

        let mut records = Vec::new();
        let mut sources = Vec::new();
        for (agent, record) in peers.chain([(Agent::This, own)]) {
            records.push(record);
            sources.extend(record.routes.iter().map(|(&route, record)| Source {
                agent,
                route,
                record,
            }));
        }

        let accepted_at = sources.iter().filter_map(|it| it.record.accepted_at).max();
        Self {
            own,
            records,
            sources,
            accepted_at,
        }
    }

    /// Returns when the latest success of any source began.
    pub(super) const fn accepted_at(&self) -> Option<Moment> {
        self.accepted_at
    }

    /// Returns when this agent's latest pause for `route` ends or has ended, or `None` if there
    /// has been none since the latest success.
    pub(super) fn paused_until(&self, route: Route, lockout: Lockout) -> Option<Moment> {
        let own = self.own_source(route);

        let shared_end = match self.shared_pause(lockout) {
            Some(pause) if self.has_failed(own) => Some(pause.end()),
            Some(pause) => Some(pause.early_end()),
            None => None,
        };
        if !own.record.is_singled_out {
            return shared_end;
        }

        // The others' successes would otherwise let this source fail at any rate.
        let own_run: Vec<_> = own.record.failures.iter().copied().collect();
        let own_pause = lockout.pause_after(&own_run, self.accepted_at.is_some(), false);
        shared_end.max(own_pause.map(|pause| pause.end()))
    }

    fn shared_pause(&self, lockout: Lockout) -> Option<Pause> {
        let mut run: Vec<_> = self.run().copied().collect();
        if run.is_empty() {
            return None;
        }

        run.sort_by_key(|failure| failure.at);
        let keeps_spare = self.sources.iter().any(|source| self.spares(*source));
        lockout.pause_after(&run, self.accepted_at.is_some(), keeps_spare)
    }

    /// Returns which of the short pauses the group's latest one is, from 1.
    pub(super) fn pause_number(&self, lockout: Lockout) -> Option<usize> {
        self.shared_pause(lockout)?.number
    }

    /// Returns the number of failures since the latest success.
    pub(super) fn failure_count(&self) -> usize {
        self.run().count()
    }

    /// Returns whether a login, unlike a caller's request, has failed since the latest success.
    pub(super) fn has_failed_login(&self) -> bool {
        self.run().any(|failure| failure.kind == FailureKind::Login)
    }

    pub(super) fn is_any_route_paused(&self, lockout: Lockout, now: Moment) -> bool {
        let mut routes = self.sources.iter().map(|source| source.route);
        routes.any(|route| self.paused_until(route, lockout) > Some(now))
    }

    /// Returns whether the failures say nothing about `route` on this agent.
    pub(super) fn is_unaffected(&self, route: Route, lockout: Lockout) -> bool {
        // One attempt is set aside, and the second source to fail may have used it. One source
        // alone can never stop the others, whatever it reports.
        let failed = self.sources.iter().filter(|it| self.has_failed(**it));
        let is_exhausted = self.shared_pause(lockout).is_some_and(|it| it.is_exhausted);
        if is_exhausted && failed.count() > 1 {
            return false;
        }

        self.spares(self.own_source(route))
    }

    /// Returns whether all failures have an agent or a route in common that `candidate` lacks.
    fn spares(&self, candidate: Source<'_>) -> bool {
        if self.has_failed(candidate) {
            return false;
        }

        // Sources with a cause of their own are no evidence against one that has worked. They do
        // count against a new one, or a caller could try a wrong password with every new name.
        let has_worked = candidate.record.accepted_at.is_some();
        let mut witnesses = Vec::new();
        for source in &self.sources {
            let has_own_cause = source.record.is_singled_out || source.record.accepted_at.is_none();
            if self.run_of(*source).next().is_some() && !(has_worked && has_own_cause) {
                witnesses.push(source);
            }
        }

        let Some(first) = witnesses.first() else {
            return true;
        };
        let is_one_agent = witnesses.iter().all(|it| it.agent == first.agent);
        let is_one_route = witnesses.iter().all(|it| it.route == first.route);
        (is_one_agent && first.agent != candidate.agent)
            || (is_one_route && first.route != candidate.route)
    }

    /// Returns whether all failures were callers' requests, and `lockout` leaves an attempt to
    /// check them.
    pub(super) fn has_only_failed_requests(&self, route: Route, lockout: Lockout) -> bool {
        let Lockout::Account { max_failures } = lockout else {
            return false;
        };
        let allowance = Allowance::new(max_failures, self.accepted_at.is_some());
        let mut failures = self.failures_against(route);
        allowance.total > allowance.initial
            && failures.all(|failure| failure.kind == FailureKind::Request)
    }

    /// Returns whether `route` has failed once on this agent, and no source has failed twice.
    pub(super) fn has_tried_only_one_value(&self, route: Route) -> bool {
        let own = self.own_source(route);
        let mut sources = self.sources.iter();
        !own.record.is_singled_out
            && self.has_failed(own)
            && sources.all(|source| self.run_of(*source).count() <= 1)
    }

    pub(super) fn has_failed_since(&self, route: Route, since: Moment) -> bool {
        self.failures_against(route)
            .any(|failure| failure.at > since)
    }

    /// Returns whether the route that last worked on this agent has since run into a pause.
    pub(super) fn is_failing(&self, lockout: Lockout) -> bool {
        let routes = self.own.routes.iter();
        let last_working = routes.max_by_key(|(_, record)| record.accepted_at);
        last_working.is_some_and(|(route, _)| self.paused_until(*route, lockout).is_some())
    }

    /// Returns whether some agent has failed in the attempt that an operator has asked for.
    pub(super) fn has_answered(&self, request_id: u64) -> bool {
        let mut failures = self.records.iter().flat_map(|it| &it.last_failure);
        failures.any(|last| last.request_id == Some(request_id))
    }

    /// Returns the latest failure that explains a pause for `route`.
    pub(super) fn last_failure(&self, route: Route) -> Option<&'a LastFailure> {
        if self.own_source(route).record.is_singled_out {
            return self.own.last_failure.as_ref();
        }

        let failures = self.records.iter().flat_map(|it| &it.last_failure);
        failures.max_by_key(|last| last.at)
    }

    /// Returns the failures of all sources since the latest success of any.
    fn run(&self) -> impl Iterator<Item = &Failure> {
        self.sources.iter().flat_map(|source| self.run_of(*source))
    }

    fn run_of<'s>(&self, source: Source<'s>) -> impl Iterator<Item = &'s Failure> + use<'s> {
        let accepted_at = self.accepted_at;
        let failures = source.record.failures.iter();
        failures.filter(move |failure| Some(failure.at) > accepted_at)
    }

    /// Returns the run, and the failures of `route` on this agent that no other success cancels.
    fn failures_against(&self, route: Route) -> impl Iterator<Item = &Failure> {
        let own = self.own_source(route).record;
        let lasting = if own.is_singled_out { own } else { &NO_RECORD };
        self.run().chain(&lasting.failures)
    }

    fn has_failed(&self, source: Source<'_>) -> bool {
        source.record.is_singled_out || self.run_of(source).next().is_some()
    }

    fn own_source(&self, route: Route) -> Source<'a> {
        Source {
            agent: Agent::This,
            route,
            record: self.own.routes.get(&route).unwrap_or(&NO_RECORD),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const ROUTE: Route = Route::DEFAULT;

    fn at(seconds: u64) -> Moment {
        Moment::EARLIEST + Duration::from_secs(seconds)
    }

    /// Returns an agent that has worked at second 1, and has failed once at each of `failed_s`.
    fn agent(failed_s: &[u64]) -> AgentRecord {
        let mut agent = AgentRecord::default();
        let route = agent.route_mut(ROUTE);
        route.record_success(at(1));
        for &time_s in failed_s {
            route.push_failure(Failure {
                id: time_s,
                at: at(time_s),
                kind: FailureKind::Login,
                is_early: false,
            });
        }
        agent
    }

    /// Returns the history as the first of `agents` sees it.
    fn history(agents: &[AgentRecord]) -> History<'_> {
        let ids = (1..).map(AgentId::from_random);
        History::new(&agents[0], ids.zip(&agents[1..]))
    }

    #[test]
    fn only_later_failures_count_against_a_success() {
        let agents = [agent(&[1, 5])];
        let history = history(&agents);

        assert_eq!(history.failure_count(), 1);
        assert!(history.has_failed_since(ROUTE, at(4)));
        assert!(!history.has_failed_since(ROUTE, at(5)));
    }

    #[test]
    fn agent_that_has_not_failed_ends_its_pause_a_second_earlier() {
        let mut agents = [agent(&[10, 11]), agent(&[12]), agent(&[])];
        assert_eq!(
            history(&agents).paused_until(ROUTE, Lockout::DEFAULT),
            Some(at(27))
        );
        assert!(!history(&agents).is_any_route_paused(Lockout::DEFAULT, at(27)));

        agents.reverse();
        assert_eq!(
            history(&agents).paused_until(ROUTE, Lockout::DEFAULT),
            Some(at(26))
        );
    }

    #[test]
    fn value_is_failing_from_its_first_pause() {
        for (failed_s, number) in [
            (&[10, 11][..], None),
            (&[10, 11, 12], Some(1)),
            (&[10, 11, 12, 30], Some(2)),
        ] {
            let agents = [agent(failed_s)];
            assert_eq!(history(&agents).pause_number(Lockout::DEFAULT), number);
            assert_eq!(
                history(&agents).is_failing(Lockout::DEFAULT),
                number.is_some()
            );
        }
    }

    #[test]
    fn other_value_is_due_after_one_own_failure_unless_any_agent_has_had_two() {
        for (own_s, peer_s, expected) in [
            (&[10][..], &[11][..], true),
            (&[], &[11], false),
            (&[10], &[11, 12], false),
        ] {
            let agents = [agent(own_s), agent(peer_s)];
            assert_eq!(history(&agents).has_tried_only_one_value(ROUTE), expected);
        }
    }

    #[test]
    fn spare_attempt_is_gone_once_two_sources_have_used_up_the_limit() {
        let lockout = Lockout::Account { max_failures: 2 };
        let other_route = Route::named("other");

        for (first_s, second_s, expected) in [(&[10, 11][..], &[][..], true), (&[10], &[11], false)]
        {
            let mut agents = [agent(first_s), agent(second_s)];
            // The spare attempt was made during the pause.
            let last = agents
                .iter_mut()
                .flat_map(|agent| &mut agent.route_mut(ROUTE).failures)
                .last();
            last.unwrap().is_early = true;

            assert_eq!(
                history(&agents).is_unaffected(other_route, lockout),
                expected
            );
        }
    }
}
