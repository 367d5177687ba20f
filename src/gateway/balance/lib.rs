//! Load balancing: chooses the agent for each new session.
//!
//! Each group has one [`Balancer`]. [`Balancer::rank_candidates`] sorts the eligible members, best
//! first, and the gateway tries them in that order. It then reports the outcome with
//! [`Balancer::record_open`] and [`Balancer::record_path`]. For each member, the balancer tracks
//! open latency (a peak EWMA), consecutive failures and recent disconnects.
//!
//! ```text
//!            5 failures in a row, unless half of the group is out
//!   serving ───────────────────────────────────────────────▶ ejected (10 s × n, at most 300 s) ◀─ fails ─┐
//!      ▲                                                        │                                         │
//!      └── 30 s ── slow start: a tenth of the weight, ◀─ passes ┴──────── one session as a test ──────────┘
//!                  growing ◀── new member in a group that runs already
//! ```
//!
//! For each resource, it also compares how the target responds through each member
//! ([`Balancer::record_response`]), and ejects outliers for that resource. It does so only after a
//! randomized comparison with the member's peers, or after retries have succeeded elsewhere.
//! Neither bad requests nor a shared fault can imitate that evidence.
//!
//! A member in a standby tier gets sessions only if every member of the higher-priority tiers is
//! excluded.
//!
//! If every member is excluded, the balancer enters panic mode, as in Envoy: it tries all connected
//! members except those that are drained or disabled.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use serde::{Deserialize, Deserializer, Serialize};
use warren_core::{
    config::Policy,
    group::state::Revision,
    id::{AgentId, Name},
    random::SplitMix64,
};

mod candidate;
mod circuit_breaker;
mod comparison;
mod flap_damping;
mod member_stats;
mod path_breakers;
mod ranking;
pub(crate) mod response;
mod response_times;
mod retry_budget;
pub mod routing_inputs;
mod sticky;
#[cfg(test)]
mod tests;
mod turns;

pub use candidate::{Candidate, Exclusion, TunnelAvailability};
use circuit_breaker::CircuitBreaker;
pub use comparison::Assignment;
pub use comparison::OutlierEvidence;
use flap_damping::FlapPenalty;
use member_stats::MemberStats;
use path_breakers::PathBreakers;
pub use path_breakers::{MAX_CONSECUTIVE_MISSES, ResponseExpectation};
pub use response::{PathFault, Response};
pub use response_times::SlowEvidence;
use retry_budget::RetryBudget;
pub use sticky::{MAX_LOAD_FACTOR, MIN_SESSION_ALLOWANCE, caller_key};
use turns::Turns;

/// How long after a rebalance sessions go to the least loaded member. A pool may notice a closed
/// connection only when it next uses it.
const REBALANCING_DURATION: Duration = Duration::from_secs(300);
/// The assumed time to open a session, until one has been measured.
pub const INITIAL_LATENCY: Duration = Duration::from_millis(30);
/// The latency recorded for a failed open, so that failing fast does not attract sessions.
pub const FAILURE_LATENCY: Duration = Duration::from_secs(5);
/// A member is ejected after this many consecutive failures.
pub const MAX_CONSECUTIVE_FAILURES: u32 = 5;
/// Duration of the first ejection. The nth ejection lasts n times as long.
pub const BASE_EJECTION_TIME: Duration = Duration::from_secs(10);
/// Maximum duration of an ejection.
pub const MAX_EJECTION_TIME: Duration = Duration::from_secs(300);
/// The fraction of its weight that a member has at the beginning of slow start.
pub const SLOW_START_MIN_SHARE: f64 = 0.1;

/// The rule by which a member was selected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SelectionRule {
    /// Only one member could be used.
    OnlyCandidate,
    /// The member already serves the client's connection.
    SameConnection,
    /// Every member was excluded, so health-based exclusions were ignored.
    Panic,
    /// Every member is disconnected, drained, disabled or already tried.
    NoCandidate,
    #[serde(untagged)]
    Policy(Policy),
}

impl SelectionRule {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Policy(policy) => policy.as_str(),
            Self::OnlyCandidate => "only_candidate",
            Self::SameConnection => "same_connection",
            Self::Panic => "panic",
            Self::NoCandidate => "no_candidate",
        }
    }
}

/// One candidate's score and exclusion reason, kept to explain a routing decision.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CandidateRecord {
    pub member: AgentId,
    /// The candidate's load balancing score. Lower is better.
    #[serde(deserialize_with = "deserialize_score")]
    pub score: f64,
    pub sessions: u32,
    pub excluded: Option<Exclusion>,
}

/// Reads `null` as infinity, which JSON cannot represent.
fn deserialize_score<'de, D: Deserializer<'de>>(from: D) -> Result<f64, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or(f64::INFINITY))
}

/// The members to try for a session, and the reasons for that order.
#[derive(Debug, Clone, PartialEq)]
pub struct RoutingPlan {
    /// The members to try, best first.
    pub choices: Vec<AgentId>,
    pub rule: SelectionRule,
    /// One record for each candidate, in the order in which the candidates were passed in.
    pub records: Vec<CandidateRecord>,
    /// Set if the first choice is part of a comparison between members.
    pub assignment: Option<Assignment>,
}

impl RoutingPlan {
    /// Whether the first choice appears unhealthy, and is used only because every member does.
    pub fn is_last_resort(&self) -> bool {
        self.rule == SelectionRule::Panic && self.assignment.is_none()
    }

    /// Whether the first choice is fit to be compared with a suspect. A member that was itself
    /// ejected for the resource is, because it may have recovered while the last one fails.
    fn is_usable_as_control(&self) -> bool {
        let first = self
            .records
            .iter()
            .find(|record| self.choices.first() == Some(&record.member));
        first.is_some_and(|record| {
            matches!(
                record.excluded,
                None | Some(Exclusion::Outlier | Exclusion::Unreachable)
            )
        })
    }
}

/// The properties of a session that affect routing.
#[derive(Debug, Clone, Copy)]
pub struct RoutingRequest<'a> {
    pub resource: &'a Name,
    pub policy: Policy,
    /// The revision at which the resource last changed.
    pub revision: Revision,
    /// Members already tried for this session.
    pub tried: &'a [AgentId],
    /// Identifies the caller, see [`caller_key`].
    pub caller: u64,
    /// The member that serves the client's connection. It comes first unless it is excluded.
    pub affinity: Option<AgentId>,
}

/// Whether a member responded to a request to open a session. Errors of the target do not count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenOutcome {
    /// The member responded with this latency.
    Ok(Duration),
    /// The member itself failed.
    Failed,
}

/// Whether a session reached its target through a given member. Nothing is recorded if all members
/// fail, because then the target is at fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathOutcome {
    Reached,
    /// This member failed to reach the target, but another member succeeded.
    Missed,
    /// The server's greeting turned this member away, but not the member `served_by`.
    Refused {
        served_by: AgentId,
    },
}

/// Identifies the session that a [`Response`] belongs to.
#[derive(Debug, Clone, PartialEq)]
pub struct RoutedSession {
    pub agent: AgentId,
    pub resource: Name,
    /// See [`RoutingRequest::revision`].
    pub revision: Revision,
    /// See [`RoutingPlan::assignment`].
    pub assignment: Option<Assignment>,
}

/// What the balancer holds against one member.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberFindings {
    /// The member is ejected for all resources, because it has failed to open sessions.
    pub fails_to_open: bool,
    /// The resources for which it is ejected.
    pub ejected: BTreeMap<Name, OutlierEvidence>,
    pub slow: BTreeMap<Name, SlowEvidence>,
}

/// The load balancer of one group.
#[derive(Debug, Default)]
pub struct Balancer {
    /// Members with a tunnel to this gateway or to a peer.
    members: BTreeMap<AgentId, MemberStats>,
    /// Those of them that have a tunnel only to a peer.
    remote: BTreeSet<AgentId>,
    /// The history of recently disconnected members.
    disconnected: BTreeMap<AgentId, DisconnectedMember>,
    paths: BTreeMap<Name, PathBreakers>,
    turns: BTreeMap<Name, Turns>,
    /// One for each resource, so that a failing target cannot spend the retries of the others.
    retry_budgets: BTreeMap<Name, RetryBudget>,
    /// Until when each resource's sessions go to the least loaded member. See
    /// [`Self::start_rebalancing`].
    rebalancing_until: BTreeMap<Name, Instant>,
}

/// The flap penalty and circuit breaker of a member, kept after its last tunnel has closed.
#[derive(Debug)]
struct DisconnectedMember {
    flaps: FlapPenalty,
    breaker: CircuitBreaker,
}

impl Balancer {
    /// Records that a member has connected, which resets its latency and failure count but not its
    /// flap penalty.
    ///
    /// Slow start applies only if other members are already warm, so a group that starts together
    /// shares the load immediately.
    pub fn on_connect(&mut self, agent: AgentId, now: Instant) {
        let is_flapping = self
            .disconnected
            .get(&agent)
            .and_then(|past| past.flaps.suppressed_until(now))
            .is_some();
        if self.remote.remove(&agent) {
            // It has been serving through a peer all along.
            if !is_flapping {
                return;
            }
            self.remove_member(agent);
        } else {
            // Its last disconnect may have gone unnoticed.
            self.on_disconnect(agent, now);
        }

        let others_warm = self
            .members
            .values()
            .any(|stats| stats.is_past_slow_start(now));

        // Suppression counts toward the ejection limit. Otherwise, a network fault that makes every
        // member flap would take the whole group out of service.
        let can_suppress = self.can_eject(agent, 1, now);
        let past = self.disconnected.get(&agent);
        let suppressed_until = match past {
            Some(past) if can_suppress => past.flaps.suppressed_until(now),
            _ => None,
        };

        // The trip count survives, so that reconnecting does not shorten the next ejection.
        let breaker = past
            .map(|past| past.breaker.after_restart())
            .unwrap_or_default();
        self.members.insert(
            agent,
            MemberStats::new(now, !others_warm, breaker, suppressed_until),
        );
    }

    /// Records that a member's last tunnel has closed.
    pub fn on_disconnect(&mut self, agent: AgentId, now: Instant) {
        let Some(stats) = self.remove_member(agent) else {
            return;
        };

        self.disconnected.retain(|_, past| {
            !(past.flaps.has_decayed(now) && past.breaker.is_trip_count_expired(now))
        });

        let past = self
            .disconnected
            .entry(agent)
            .or_insert_with(|| DisconnectedMember {
                flaps: FlapPenalty::new(now),
                breaker: CircuitBreaker::default(),
            });
        past.flaps.record_disconnect(now);
        past.breaker = stats.breaker().clone();
    }

    /// Sets the members that have a tunnel to a peer gateway. That gateway watches whether they
    /// flap.
    pub fn set_remote_members(&mut self, at_peers: BTreeSet<AgentId>, now: Instant) {
        for gone in &self.remote - &at_peers {
            self.remove_member(gone);
        }

        for agent in at_peers {
            // A member with a local tunnel is not marked as remote, or it would be removed when it
            // loses its tunnel to the peer.
            if !self.members.contains_key(&agent) {
                let others_warm = self
                    .members
                    .values()
                    .any(|stats| stats.is_past_slow_start(now));
                self.members.insert(
                    agent,
                    MemberStats::new(now, !others_warm, CircuitBreaker::default(), None),
                );
                self.remote.insert(agent);
            }
        }
    }

    fn remove_member(&mut self, agent: AgentId) -> Option<MemberStats> {
        self.remote.remove(&agent);
        for paths in self.paths.values_mut() {
            paths.remove_member(agent);
        }
        for turns in self.turns.values_mut() {
            turns.remove_member(agent);
        }
        self.members.remove(&agent)
    }

    /// Drops the state of resources that no longer exist.
    pub fn retain_resources(&mut self, exists: impl Fn(&Name) -> bool) {
        self.turns.retain(|resource, _| exists(resource));
        self.paths.retain(|resource, _| exists(resource));
        self.retry_budgets.retain(|resource, _| exists(resource));
        self.rebalancing_until
            .retain(|resource, _| exists(resource));
    }

    /// Ranks the candidates for one session and counts the first as selected. Each call needs a
    /// fresh `random`. For [`Policy::ActiveStandby`], the candidates must be in order of
    /// preference.
    pub fn rank_candidates(
        &mut self,
        request: RoutingRequest<'_>,
        candidates: &[Candidate],
        random: u64,
        now: Instant,
    ) -> RoutingPlan {
        let mut random = SplitMix64(random);
        if self.paths_at(request.resource, request.revision).is_none() {
            self.paths.insert(
                request.resource.clone(),
                PathBreakers::new(request.revision),
            );
        }

        let usual = ranking::rank_candidates(self, request, candidates, &[], &mut random, now);
        let plan = self.compare_suspect(usual, request, candidates, &mut random, now);

        // Only the final plan counts as a selection, because the comparison may rank again and
        // change the first choice.
        if let Some(first) = plan.choices.first() {
            let has_affinity = plan.rule == SelectionRule::SameConnection;
            if let Some(stats) = self.members.get_mut(first) {
                stats.on_selected(now);
            }

            // A session that a peer gateway has sent to one member has already taken its turn
            // there.
            if candidates.len() > 1
                && !has_affinity
                && let Some(turns) = self.turns.get_mut(request.resource)
            {
                turns.take_turn(*first);
            }

            if let Some(paths) = self.paths.get_mut(request.resource) {
                paths.on_selected(*first, now);
                if request.policy == Policy::Sticky || has_affinity {
                    paths.sticky_at = Some(now);
                }
            }
        }

        plan
    }

    /// Returns the candidates that a new session could go to without panic mode. Selects none of
    /// them.
    pub fn eligible_candidates(
        &self,
        request: RoutingRequest<'_>,
        candidates: &[Candidate],
        now: Instant,
    ) -> Vec<Candidate> {
        let scores = ranking::score_candidates(self, candidates, now);
        let records = ranking::record_exclusions(self, request, candidates, &scores, &[], now);
        let eligible = candidates
            .iter()
            .zip(records)
            .filter(|(_, record)| record.excluded.is_none());
        eligible.map(|(candidate, _)| candidate.clone()).collect()
    }

    /// If the `usual` plan could choose a member whose sessions keep failing, draws whether the
    /// session goes to that member or to another one.
    fn compare_suspect(
        &mut self,
        mut usual: RoutingPlan,
        request: RoutingRequest<'_>,
        candidates: &[Candidate],
        random: &mut SplitMix64,
        now: Instant,
    ) -> RoutingPlan {
        let Some(paths) = self.paths.get_mut(request.resource) else {
            return usual;
        };
        if !request.tried.is_empty() || candidates.len() < 2 || usual.rule == SelectionRule::Panic {
            return usual;
        }

        paths.end_stalled_comparison(|suspect| usual.choices.contains(&suspect), now);
        let is_pinned = request.policy == Policy::Sticky
            || usual.rule == SelectionRule::SameConnection
            || usual.choices.len() == 1;
        // A pinned session would only have gone to its first choice. A probe must not move it to a
        // suspect further down the list.
        let possible = if is_pinned {
            usual.choices.get(..1).unwrap_or_default()
        } else {
            &usual.choices
        };
        let Some(suspect) = paths.find_suspect(possible, is_pinned) else {
            return usual;
        };

        // Another member that keeps failing would hide the difference.
        let failing: Vec<AgentId> = paths.failing_members().chain([suspect]).collect();
        let mut control =
            ranking::rank_candidates(self, request, candidates, &failing, random, now);
        if !control.is_usable_as_control() {
            control = ranking::rank_candidates(self, request, candidates, &[suspect], random, now);
        }
        if !control.is_usable_as_control() {
            return usual;
        }

        let paths = self.paths.get_mut(request.resource);
        match paths.and_then(|paths| paths.assign(suspect, is_pinned, random.next_unit_f64(), now))
        {
            None => usual,
            Some(assignment) if assignment.is_probe => {
                // The sort is stable, so the other members keep their order for retries.
                usual.choices.sort_by_key(|choice| *choice != suspect);
                RoutingPlan {
                    assignment: Some(assignment),
                    ..usual
                }
            }
            assignment => RoutingPlan {
                assignment,
                ..control
            },
        }
    }

    /// Returns what to expect of the resource's target, after [`Self::rank_candidates`].
    pub fn expectation(&self, resource: &Name) -> ResponseExpectation {
        self.paths.get(resource).map_or_else(
            || PathBreakers::default().expectation(),
            PathBreakers::expectation,
        )
    }

    /// Credits the resource's retry budget for a new session.
    pub fn deposit_retry_budget(&mut self, resource: &Name, now: Instant) {
        // A name that has never been routed may not exist, and must not take up memory.
        if self.paths.contains_key(resource) {
            self.retry_budget(resource, now).deposit();
        }
    }

    /// Spends one of the resource's retries. Returns `false` if its budget is exhausted.
    pub fn try_withdraw_retry_budget(&mut self, resource: &Name, now: Instant) -> bool {
        self.retry_budget(resource, now).try_withdraw(now)
    }

    fn retry_budget(&mut self, resource: &Name, now: Instant) -> &mut RetryBudget {
        self.retry_budgets
            .entry(resource.clone())
            .or_insert_with(|| RetryBudget::new(now))
    }

    /// Records the outcome of opening a session on `agent`.
    pub fn record_open(&mut self, agent: AgentId, outcome: OpenOutcome, now: Instant) {
        let may_eject = self.can_eject(agent, 0, now);
        let Some(stats) = self.members.get_mut(&agent) else {
            return;
        };
        match outcome {
            OpenOutcome::Ok(latency) => stats.record_success(latency, now),
            OpenOutcome::Failed => stats.record_failure(may_eject, now),
        }
    }

    /// Records whether `agent` reached `resource`, which last changed at `revision`. Returns the
    /// evidence if that ejects the member for the resource.
    pub fn record_path(
        &mut self,
        agent: AgentId,
        resource: &Name,
        revision: Revision,
        outcome: PathOutcome,
        now: Instant,
    ) -> Option<OutlierEvidence> {
        // An outcome can arrive after its member has disconnected, and must not recreate the state
        // that `remove_member` has dropped.
        self.members.get(&agent)?;
        let paths = self.paths_at(resource, revision)?;
        match outcome {
            PathOutcome::Reached => {
                paths.record_reached(agent, now);
                None
            }
            PathOutcome::Missed => paths.record_miss(agent, PathFault::Unreachable, now),
            // An overloaded server turns away all members at random.
            PathOutcome::Refused { served_by } if paths.has_failed_recently(served_by) => None,
            PathOutcome::Refused { .. } => paths.record_miss(agent, PathFault::Refused, now),
        }
    }

    /// Records how the target responded to a session. Returns the member that this ejects for the
    /// resource, which may be another one than the session's.
    pub fn record_response(
        &mut self,
        session: &RoutedSession,
        response: Response,
        now: Instant,
    ) -> Option<(AgentId, OutlierEvidence)> {
        self.members.get(&session.agent)?;
        let paths = self.paths_at(&session.resource, session.revision)?;
        paths.record_response(session.agent, session.assignment, response, now)
    }

    /// Returns the members that are ejected or slow, with the evidence.
    pub fn findings(&self, now: Instant) -> BTreeMap<AgentId, MemberFindings> {
        let mut findings = BTreeMap::<AgentId, MemberFindings>::new();
        for (id, stats) in &self.members {
            if stats.breaker().is_ejecting(now) {
                findings.entry(*id).or_default().fails_to_open = true;
            }
        }

        for (resource, paths) in &self.paths {
            for (id, evidence) in paths.ejected_members(now) {
                findings
                    .entry(id)
                    .or_default()
                    .ejected
                    .insert(resource.clone(), evidence);
            }
            for (id, evidence) in paths.slow_members(now) {
                findings
                    .entry(id)
                    .or_default()
                    .slow
                    .insert(resource.clone(), evidence);
            }
        }

        findings
    }

    /// Returns the resource's paths, unless they are for another revision. What was seen of an old
    /// target does not hold for a new one.
    fn paths_at(&mut self, resource: &Name, revision: Revision) -> Option<&mut PathBreakers> {
        self.paths
            .get_mut(resource)
            .filter(|paths| paths.revision == revision)
    }

    /// When the ejection of `agent` ends; `None` if it is not ejected.
    pub fn ejected_until(&self, agent: AgentId, now: Instant) -> Option<Instant> {
        self.members
            .get(&agent)
            .and_then(|stats| stats.breaker().open_until(now))
    }

    /// Whether at least half of the members stay in service if `agent` is ejected. `joining` is the
    /// number of connecting members to add to the total.
    fn can_eject(&self, agent: AgentId, joining: usize, now: Instant) -> bool {
        let others = self.members.iter().filter(|(id, _)| **id != agent);
        let ejected = others
            .filter(|(_, stats)| stats.is_ejected_or_suppressed(now))
            .count();
        (ejected + 1) * 2 <= self.members.len() + joining
    }

    /// Sends the resource's sessions to the least loaded member for a while. The usual policies
    /// would return many of the retired sessions to the members that they came from.
    pub fn start_rebalancing(&mut self, resource: Name, now: Instant) {
        self.rebalancing_until
            .insert(resource, now + REBALANCING_DURATION);
    }

    fn is_rebalancing(&self, request: RoutingRequest<'_>, now: Instant) -> bool {
        matches!(
            request.policy,
            Policy::P2c | Policy::RoundRobin | Policy::LeastSessions
        ) && self
            .rebalancing_until
            .get(request.resource)
            .is_some_and(|until| now < *until)
    }
}

/// Returns how many of its `sessions` the member `agent` has beyond its share of `total`, which the
/// `eligible` members divide by weight. Shares are rounded down, so this returns 0 while each of
/// them has its share and at most two sessions more.
pub fn count_excess_sessions(
    agent: AgentId,
    sessions: u32,
    total: u32,
    eligible: &[Candidate],
) -> u32 {
    let Some(own) = eligible.iter().find(|candidate| candidate.agent == agent) else {
        // A member that is not eligible has no share. If no member is eligible, though, its
        // sessions have nowhere better to go.
        return if eligible.is_empty() { 0 } else { sessions };
    };

    let total_weight: u64 = eligible
        .iter()
        .map(|candidate| u64::from(candidate.weight.max(1)))
        .sum();
    let is_uneven = eligible.iter().any(|candidate| {
        let share = session_share(candidate, total, total_weight);
        candidate.in_flight < share || candidate.in_flight > share + 2
    });
    if !is_uneven {
        return 0;
    }

    sessions.saturating_sub(session_share(own, total, total_weight))
}

/// Returns a candidate's part of `total` sessions by weight, rounded down.
fn session_share(candidate: &Candidate, total: u32, total_weight: u64) -> u32 {
    (u64::from(total) * u64::from(candidate.weight.max(1)) / total_weight) as u32
}
