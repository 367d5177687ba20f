//! Outlier detection: a circuit breaker for each pair of member and resource.
//!
//! A target can work through one member and not through another. The failing member is then
//! excluded for that resource only. The outcomes of real sessions take precedence over the member's
//! health checks.
//!
//! A breaker opens only on evidence that another member does better: either the same session
//! succeeded when it was retried, or a [comparison](super::comparison) has shown it.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use warren_core::{group::state::Revision, id::AgentId};

use super::{
    Exclusion, PathFault, Response, SlowEvidence,
    circuit_breaker::CircuitBreaker,
    comparison::{Assignment, Comparison, ComparisonResult},
    response_times::{MAX_SAMPLE_AGE, ResponseTimes},
};
use crate::comparison::OutlierEvidence;

/// A refusal is discarded for a retry, so it takes this many greetings to establish the protocol.
const MIN_GREETINGS: u8 = 4;
/// A member's circuit breaker for a resource opens after this many consecutive sessions fail
/// through that member but succeed through another.
pub const MAX_CONSECUTIVE_MISSES: u32 = 3;
/// A run of failures starts a comparison once it is less likely than this at the usual failure
/// rate.
const MAX_RUN_PROBABILITY: f64 = 1e-3;
/// A run of this length always starts one.
const MAX_RUN: u32 = 32;
/// The shortest run that starts one for a member to which sessions are pinned.
const MIN_PINNED_RUN: u32 = 5;
/// The weight of a session in a failure rate, the rate before the first session, and the range in
/// which a comparison trusts it.
const FAILURE_RATE_WEIGHT: f64 = 1.0 / 64.0;
const INITIAL_FAILURE_RATE: f64 = 0.05;
const MIN_FAILURE_RATE: f64 = 0.01;
const MAX_FAILURE_RATE: f64 = 0.5;
/// After this many sessions in a row without an answer, silence is no fault.
const MAX_UNANSWERED: u32 = 64;
/// An answer within this multiple of the deadline shows a hiccup, not a hang.
const LATE_ANSWER_FACTOR: u32 = 3;
/// The first ejection of a member that does not answer lasts this many base periods, because each
/// trial costs a caller its whole timeout.
const UNRESPONSIVE_TRIPS: u32 = 3;

/// What to expect of a resource's target once a session is open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResponseExpectation {
    /// The time after which a session without a first byte is [`Response::Silent`].
    pub deadline: Duration,
    /// Whether the target speaks first.
    pub has_greeting: bool,
}

/// The paths from all members to the target of one resource.
#[derive(Debug, Default)]
pub(super) struct PathBreakers {
    /// The resource revision that all of this applies to.
    pub(super) revision: Revision,
    paths: BTreeMap<AgentId, Path>,
    comparison: Option<Comparison>,
    failure_rate: FailureRate,
    times: ResponseTimes,
    /// How many more sessions may go unanswered before silence is normal.
    answer_credit: u32,
    /// How many answers in a row have looked like a greeting.
    greetings: u8,
    /// When members last had their own callers, whose response times cannot be compared.
    pub(super) sticky_at: Option<Instant>,
}

#[derive(Debug, Default)]
struct Path {
    breaker: CircuitBreaker,
    /// Why the breaker last opened.
    evidence: Option<OutlierEvidence>,
    failure_rate: FailureRate,
    run: Option<FailureRun>,
}

/// Consecutive failures of one member.
#[derive(Debug, Clone, Copy)]
struct FailureRun {
    length: u32,
    last_fault: PathFault,
    /// The failure rates of the resource and of this member when the run began.
    resource_rate: f64,
    own_rate: f64,
}

/// The recent share of failed sessions.
#[derive(Debug, Clone, Copy)]
struct FailureRate(f64);

impl Default for FailureRate {
    fn default() -> Self {
        Self(INITIAL_FAILURE_RATE)
    }
}

impl FailureRate {
    fn record(&mut self, has_failed: bool) {
        self.0 += FAILURE_RATE_WEIGHT * (f64::from(u8::from(has_failed)) - self.0);
    }
}

impl PathBreakers {
    pub(super) fn new(revision: Revision) -> Self {
        Self {
            revision,
            ..Self::default()
        }
    }

    pub(super) fn exclusion(&self, agent: AgentId, now: Instant) -> Option<Exclusion> {
        let path = self
            .paths
            .get(&agent)
            .filter(|path| path.breaker.is_blocking(now))?;
        Some(if path.fails_after_connecting() {
            Exclusion::Outlier
        } else {
            Exclusion::Unreachable
        })
    }

    pub(super) fn expectation(&self) -> ResponseExpectation {
        ResponseExpectation {
            deadline: self.times.deadline(),
            has_greeting: self.greetings >= MIN_GREETINGS,
        }
    }

    pub(super) fn on_selected(&mut self, agent: AgentId, now: Instant) {
        if let Some(path) = self.paths.get_mut(&agent) {
            path.breaker.on_selected(now);
        }
    }

    /// Returns the member among `choices` that is being compared with its peers, or should be from
    /// now on.
    pub(super) fn find_suspect(&self, choices: &[AgentId], is_pinned: bool) -> Option<AgentId> {
        choices
            .iter()
            .copied()
            .find(|agent| match &self.comparison {
                Some(comparison) => comparison.suspect == *agent,
                None => self
                    .paths
                    .get(agent)
                    .is_some_and(|path| path.is_suspicious(is_pinned)),
            })
    }

    /// Returns the members that have failed repeatedly since their last success.
    pub(super) fn failing_members(&self) -> impl Iterator<Item = AgentId> {
        self.paths
            .iter()
            .filter(|(_, path)| path.run.is_some_and(|run| run.length > 1))
            .map(|(id, _)| *id)
    }

    pub(super) fn has_failed_recently(&self, agent: AgentId) -> bool {
        self.paths
            .get(&agent)
            .is_some_and(|path| path.failure_rate.0 > INITIAL_FAILURE_RATE)
    }

    /// Makes a session part of the comparison of `suspect`. See [`Comparison::assign`].
    pub(super) fn assign(
        &mut self,
        suspect: AgentId,
        is_pinned: bool,
        draw: f64,
        now: Instant,
    ) -> Option<Assignment> {
        if self.comparison.is_none() {
            let run = self.paths.get(&suspect)?.run?;
            // Use the rate from before the run, because the suspect's failures have raised it
            // since. The lower bound limits how much one failed control counts in its favor.
            let failure_rate = run.resource_rate.clamp(MIN_FAILURE_RATE, MAX_FAILURE_RATE);
            self.comparison = Some(Comparison::new(
                suspect,
                run.last_fault,
                run.length,
                failure_rate,
                now,
            ));
        }
        Some(self.comparison.as_mut()?.assign(is_pinned, draw, now))
    }

    /// Ends a comparison that cannot progress, so that another member can be compared.
    pub(super) fn end_stalled_comparison(
        &mut self,
        is_available: impl Fn(AgentId) -> bool,
        now: Instant,
    ) {
        if self
            .comparison
            .as_ref()
            .is_some_and(|one| one.is_expired(now) || !is_available(one.suspect))
        {
            self.end_comparison();
        }
    }

    /// Records that `agent` has connected to the target.
    pub(super) fn record_reached(&mut self, agent: AgentId, now: Instant) {
        let Some(path) = self.paths.get_mut(&agent) else {
            return;
        };
        // If the member was ejected for failing after it connects, only the target's response can
        // decide its trial.
        if !(path.breaker.is_tripped() && path.fails_after_connecting()) {
            path.breaker.record_success(now);
        }
    }

    /// Records that a session failed through `agent`, and then succeeded through another member.
    /// Returns the evidence if that ejects `agent`.
    pub(super) fn record_miss(
        &mut self,
        agent: AgentId,
        fault: PathFault,
        now: Instant,
    ) -> Option<OutlierEvidence> {
        let path = self.paths.entry(agent).or_default();
        let misses = if path.breaker.is_tripped() {
            1
        } else {
            MAX_CONSECUTIVE_MISSES
        };

        // The limit on ejections does not apply, because another member has just served the
        // session.
        if !path
            .breaker
            .record_failure(MAX_CONSECUTIVE_MISSES, true, now)
        {
            return None;
        }

        let evidence = OutlierEvidence {
            fault,
            failed: misses,
            sessions: misses,
            peers_served: misses,
            peers_sessions: misses,
        };
        path.evidence = Some(evidence);
        path.evidence
    }

    /// Records how the target responded through `agent`. Returns the member that this ejects, if
    /// any.
    pub(super) fn record_response(
        &mut self,
        agent: AgentId,
        assignment: Option<Assignment>,
        response: Response,
        now: Instant,
    ) -> Option<(AgentId, OutlierEvidence)> {
        let fault = match response {
            Response::Answered { after, is_greeting } => {
                self.greetings = if is_greeting {
                    self.greetings.saturating_add(1)
                } else {
                    0
                };
                self.record_answer(agent, after, now);
                None
            }
            Response::Late(after) => {
                self.record_late_answer(agent, after, now);
                // The session's outcome was already counted when it was reported as silent.
                return None;
            }
            Response::Failed(fault) => Some(fault),
            Response::Silent => self.expects_answer().then_some(PathFault::Timeout),
            Response::Unanswered => self.expects_answer().then_some(PathFault::EmptyReply),
        };

        let path = self.paths.entry(agent).or_default();
        if fault.is_none() && assignment.is_some_and(|assignment| !assignment.is_probe) {
            // An ejected member is a control only if the suspect is the last one, which must then
            // not be ejected too.
            path.breaker.close();
        }

        // The path comes first, so that a new run remembers the resource's rate from before this
        // failure.
        let failed_trial = path.record(fault, self.failure_rate, now);
        self.failure_rate.record(fault.is_some());

        if let Some(assignment) = assignment
            && let Some(outlier) = self.record_comparison(assignment, fault, now)
        {
            return Some(outlier);
        }
        failed_trial.map(|evidence| (agent, evidence))
    }

    /// Returns the members that are ejected.
    pub(super) fn ejected_members(
        &self,
        now: Instant,
    ) -> impl Iterator<Item = (AgentId, OutlierEvidence)> {
        let ejected = self
            .paths
            .iter()
            .filter(move |(_, path)| path.breaker.is_ejecting(now));
        ejected.filter_map(|(id, path)| Some((*id, path.evidence?)))
    }

    pub(super) fn slow_members(
        &self,
        now: Instant,
    ) -> impl Iterator<Item = (AgentId, SlowEvidence)> {
        let is_sticky = self.sticky_at.is_some_and(|at| now < at + MAX_SAMPLE_AGE);
        self.times.slow_members(now).filter(move |_| !is_sticky)
    }

    pub(super) fn remove_member(&mut self, agent: AgentId) {
        self.paths.remove(&agent);
        self.times.remove_member(agent);
        self.comparison
            .take_if(|comparison| comparison.suspect == agent);
    }

    fn record_answer(&mut self, agent: AgentId, after: Duration, now: Instant) {
        self.answer_credit = MAX_UNANSWERED;
        self.times.record(agent, after, now);
    }

    fn record_late_answer(&mut self, agent: AgentId, after: Duration, now: Instant) {
        if after <= self.times.deadline() * LATE_ANSWER_FACTOR {
            self.comparison
                .take_if(|comparison| comparison.suspect == agent && comparison.is_unresponsive);
            self.paths.entry(agent).or_default().run = None;
        }
        self.record_answer(agent, after, now);
    }

    /// Counts a session without an answer, and returns whether the target usually answers.
    fn expects_answer(&mut self) -> bool {
        self.answer_credit = self.answer_credit.saturating_sub(1);
        self.answer_credit > 0
    }

    fn record_comparison(
        &mut self,
        assignment: Assignment,
        fault: Option<PathFault>,
        now: Instant,
    ) -> Option<(AgentId, OutlierEvidence)> {
        match self.comparison.as_mut()?.record(assignment, fault, now) {
            ComparisonResult::Undecided => None,
            ComparisonResult::Cleared => {
                self.end_comparison();
                None
            }
            ComparisonResult::Outlier(evidence) => {
                let suspect = self.end_comparison()?;
                let path = self.paths.get_mut(&suspect)?;

                let trips = if evidence.fault == PathFault::Timeout {
                    UNRESPONSIVE_TRIPS
                } else {
                    1
                };
                path.breaker.open(trips, now);
                path.evidence = Some(evidence);
                Some((suspect, evidence))
            }
        }
    }

    /// Returns the suspect, which needs a new run of failures to be suspected again.
    fn end_comparison(&mut self) -> Option<AgentId> {
        let suspect = self.comparison.take()?.suspect;
        self.paths.get_mut(&suspect)?.run = None;
        Some(suspect)
    }
}

impl Path {
    /// Whether the member was last ejected for a fault that a successful connection does not
    /// disprove.
    fn fails_after_connecting(&self) -> bool {
        self.evidence
            .is_some_and(|evidence| evidence.fault != PathFault::Unreachable)
    }

    fn is_suspicious(&self, is_pinned: bool) -> bool {
        // A member whose breaker has tripped is judged by its trial session instead.
        if self.breaker.is_tripped() {
            return false;
        }
        let Some(run) = self.run else {
            return false;
        };

        // The callers that are pinned to a member may fail more often than the others.
        let (min_length, rate) = if is_pinned {
            (MIN_PINNED_RUN, run.own_rate.max(run.resource_rate))
        } else {
            (1, run.resource_rate)
        };
        let is_unlikely = rate.max(MIN_FAILURE_RATE).powf(run.length.into()) < MAX_RUN_PROBABILITY;
        run.length >= MAX_RUN || run.length >= min_length && is_unlikely
    }

    /// Records a session's fault, or `None` if it was served. Returns the evidence if it was a
    /// trial and failed.
    fn record(
        &mut self,
        fault: Option<PathFault>,
        resource_rate: FailureRate,
        now: Instant,
    ) -> Option<OutlierEvidence> {
        let own_rate = self.failure_rate.0;
        self.failure_rate.record(fault.is_some());
        let Some(last_fault) = fault else {
            self.run = None;
            self.breaker.record_success(now);
            return None;
        };

        let run = self.run.unwrap_or(FailureRun {
            length: 0,
            last_fault,
            resource_rate: resource_rate.0,
            own_rate,
        });
        self.run = Some(FailureRun {
            length: run.length.saturating_add(1),
            last_fault,
            ..run
        });

        // A failure never opens a closed breaker here, because the caller or the target may be the
        // cause. That takes a comparison.
        if !(self.breaker.is_tripped() && self.breaker.record_failure(1, true, now)) {
            return None;
        }

        let evidence = self.evidence.as_mut()?;
        evidence.failed += 1;
        evidence.sessions += 1;
        Some(*evidence)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BASE_EJECTION_TIME;

    const SUSPECT: AgentId = AgentId::from_random(1);
    const PEER: AgentId = AgentId::from_random(2);
    const ANSWERED: Response = Response::Answered {
        after: Duration::from_millis(1),
        is_greeting: false,
    };
    const RESET: Response = Response::Failed(PathFault::Reset);

    struct Fixture {
        paths: PathBreakers,
        now: Instant,
    }

    impl Fixture {
        fn new() -> Self {
            Self {
                paths: PathBreakers::default(),
                now: Instant::now(),
            }
        }

        /// Starts a comparison of a member whose last three sessions ended with `response`.
        fn comparing(response: Response) -> Self {
            let mut fixture = Self::new();
            fixture.respond(PEER, ANSWERED, 1);
            fixture.respond(SUSPECT, response, 3);
            fixture.compare(PEER, ANSWERED);
            fixture
        }

        /// Finishes such a comparison, with the member ejected.
        fn ejected(response: Response) -> (Self, OutlierEvidence) {
            let mut fixture = Self::comparing(response);
            for _ in 0..20 {
                let outlier = fixture
                    .compare(PEER, ANSWERED)
                    .or_else(|| fixture.compare(SUSPECT, response));
                if let Some((agent, evidence)) = outlier {
                    assert_eq!(agent, SUSPECT);
                    return (fixture, evidence);
                }
            }
            panic!("{:?}", fixture.paths);
        }

        fn respond(&mut self, agent: AgentId, response: Response, times: u32) {
            for _ in 0..times {
                self.paths.record_response(agent, None, response, self.now);
            }
        }

        /// Runs a probe on the suspect, or a control on another member.
        fn compare(
            &mut self,
            agent: AgentId,
            response: Response,
        ) -> Option<(AgentId, OutlierEvidence)> {
            let draw = if agent == SUSPECT { 0.0 } else { 0.9 };
            let assignment = self.paths.assign(SUSPECT, true, draw, self.now);
            assert!(assignment.is_some());
            self.paths
                .record_response(agent, assignment, response, self.now)
        }

        fn suspect(&self, is_pinned: bool) -> Option<AgentId> {
            self.paths.find_suspect(&[PEER, SUSPECT], is_pinned)
        }

        /// Returns the number of failures after which the member is suspected.
        fn fail_until_suspected(&mut self, is_pinned: bool) -> u32 {
            for count in 1..100 {
                self.respond(SUSPECT, RESET, 1);
                if self.suspect(is_pinned) == Some(SUSPECT) {
                    return count;
                }
            }
            panic!("{:?}", self.paths);
        }
    }

    #[test]
    fn suspicion_takes_more_failures_where_failures_are_usual() {
        // The failure rates are 0.01, 0.05, 0.26 and 0.96.
        for (usual, times, needed) in [
            (ANSWERED, 200, 2),
            (ANSWERED, 0, 3),
            (RESET, 16, 6),
            (RESET, 200, MAX_RUN),
        ] {
            let mut fixture = Fixture::new();
            fixture.respond(AgentId::from_random(3), usual, times);
            assert_eq!(fixture.fail_until_suspected(false), needed, "{usual:?}");
        }

        assert_eq!(Fixture::new().fail_until_suspected(true), MIN_PINNED_RUN);
    }

    #[test]
    fn member_is_failing_from_its_second_failure_and_has_failed_recently_from_its_first() {
        let mut fixture = Fixture::new();
        fixture
            .paths
            .record_miss(SUSPECT, PathFault::Refused, fixture.now);
        assert!(!fixture.paths.has_failed_recently(SUSPECT));

        for failing in [&[][..], &[SUSPECT], &[SUSPECT]] {
            fixture.respond(SUSPECT, RESET, 1);
            assert_eq!(Vec::from_iter(fixture.paths.failing_members()), failing);
            assert!(fixture.paths.has_failed_recently(SUSPECT));
        }
    }

    #[test]
    fn comparison_is_about_the_latest_fault() {
        let mut fixture = Fixture::new();
        fixture.respond(SUSPECT, RESET, 2);
        fixture.respond(SUSPECT, Response::Failed(PathFault::Timeout), 1);
        fixture.compare(PEER, ANSWERED);
        assert!(fixture.paths.comparison.unwrap().is_unresponsive);
    }

    #[test]
    fn outlier_is_ejected_for_longer_if_it_does_not_answer() {
        for (response, periods) in [(RESET, 1), (Response::Silent, UNRESPONSIVE_TRIPS)] {
            let (Fixture { paths, now }, evidence) = Fixture::ejected(response);
            assert_eq!(
                Vec::from_iter(paths.ejected_members(now)),
                [(SUSPECT, evidence)]
            );

            let end = now + BASE_EJECTION_TIME * periods;
            assert_eq!(
                paths.exclusion(SUSPECT, end - Duration::from_millis(1)),
                Some(Exclusion::Outlier)
            );
            assert_eq!(paths.exclusion(SUSPECT, end), None);
        }
    }

    #[test]
    fn failed_trial_adds_to_the_evidence() {
        let (Fixture { mut paths, now }, first) = Fixture::ejected(RESET);
        let trial_at = now + BASE_EJECTION_TIME;
        paths.record_reached(SUSPECT, trial_at);

        let second = OutlierEvidence {
            failed: first.failed + 1,
            sessions: first.sessions + 1,
            ..first
        };
        assert_eq!(
            paths.record_response(SUSPECT, None, RESET, trial_at),
            Some((SUSPECT, second))
        );
    }

    #[test]
    fn ejected_member_returns_early_only_by_serving_a_control() {
        for (response, exclusion) in [(ANSWERED, None), (RESET, Some(Exclusion::Unreachable))] {
            let mut fixture = Fixture::comparing(RESET);
            let misses = [(); 3].map(|()| {
                fixture
                    .paths
                    .record_miss(PEER, PathFault::Unreachable, fixture.now)
                    .is_some()
            });
            assert_eq!(misses, [false, false, true]);

            fixture.compare(PEER, response);
            assert_eq!(fixture.paths.exclusion(PEER, fixture.now), exclusion);
        }
    }

    #[test]
    fn comparison_ends_if_the_suspect_is_unavailable_or_nothing_happens() {
        for (is_available, idle_s, suspect) in [
            (true, 600, Some(SUSPECT)),
            (true, 601, None),
            (false, 0, None),
        ] {
            let mut fixture = Fixture::comparing(RESET);
            let now = fixture.now + Duration::from_secs(idle_s);
            fixture.paths.end_stalled_comparison(|_| is_available, now);
            assert_eq!(fixture.suspect(false), suspect, "{is_available} {idle_s}");
        }
    }

    #[test]
    fn comparison_ends_if_the_suspect_leaves_but_not_if_a_peer_does() {
        for (leaving, suspect) in [(SUSPECT, None), (PEER, Some(SUSPECT))] {
            let mut fixture = Fixture::comparing(RESET);
            fixture.paths.remove_member(leaving);
            assert_eq!(fixture.suspect(false), suspect);
        }
    }

    #[test]
    fn slightly_late_answer_clears_a_member_that_was_suspected_of_hanging() {
        // The deadline is 500 ms.
        for (fault, agent, after_ms, suspect) in [
            (Response::Silent, SUSPECT, 1_500, None),
            (Response::Silent, SUSPECT, 1_501, Some(SUSPECT)),
            (Response::Silent, PEER, 1_500, Some(SUSPECT)),
            (RESET, SUSPECT, 1_500, Some(SUSPECT)),
        ] {
            let mut fixture = Fixture::comparing(fault);
            fixture.respond(agent, Response::Late(Duration::from_millis(after_ms)), 1);
            assert_eq!(fixture.suspect(false), suspect, "{fault:?} {after_ms}");
        }
    }

    #[test]
    fn greeting_is_expected_after_several_in_a_row() {
        let mut fixture = Fixture::new();
        let greeting = Response::from_first_bytes(b"SSH-2.0-x", Duration::ZERO);
        fixture.respond(PEER, greeting, 3);
        assert!(!fixture.paths.expectation().has_greeting);

        fixture.respond(PEER, greeting, 1);
        assert!(fixture.paths.expectation().has_greeting);
    }

    #[test]
    fn no_member_counts_as_slow_while_callers_are_pinned() {
        let mut fixture = Fixture::new();
        let slow = Response::Answered {
            after: Duration::from_secs(1),
            is_greeting: false,
        };
        fixture.paths.sticky_at = Some(fixture.now);

        for elapsed_s in 1..=MAX_SAMPLE_AGE.as_secs() {
            assert_eq!(
                fixture.paths.slow_members(fixture.now).count(),
                0,
                "{elapsed_s}"
            );
            fixture.now += Duration::from_secs(1);
            fixture.respond(PEER, ANSWERED, 1);
            fixture.respond(SUSPECT, slow, 1);
        }
        assert_eq!(fixture.paths.slow_members(fixture.now).count(), 1);
    }
}
