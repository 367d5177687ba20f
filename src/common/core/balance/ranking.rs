//! Excludes ineligible candidates and ranks the rest by the resource's load balancing policy.

use std::time::Instant;

use super::{
    Balancer, Candidate, CandidateRecord, Exclusion, INITIAL_LATENCY, RoutingPlan, RoutingRequest,
    SelectionRule, TunnelAvailability, random::SplitMix64, sticky,
};
use crate::{
    config::Policy,
    id::AgentId,
    state::{HealthState, MemberAdminState},
};

/// Added to every latency estimate, in seconds, so that tiny differences do not outweigh session counts.
const LATENCY_FLOOR: f64 = 0.01;
/// In power of two choices, the second random pick is preferred only if its score is better than the first
/// pick's by this fraction.
const SCORE_TOLERANCE: f64 = 0.2;

/// A candidate and the parts of its score.
struct ScoredCandidate {
    agent: AgentId,
    /// The effective weight, after slow start.
    share: f64,
    /// The expected latency, scaled by the member's load. Lower is better.
    score: f64,
    in_flight: u32,
}

impl ScoredCandidate {
    /// The member's session count divided by its effective weight.
    fn load(&self) -> f64 {
        f64::from(self.in_flight) / self.share
    }
}

pub(super) fn rank_candidates(
    balancer: &mut Balancer,
    request: RoutingRequest<'_>,
    candidates: &[Candidate],
    random: u64,
    now: Instant,
) -> RoutingPlan {
    let scores = score_candidates(balancer, candidates, now);
    let mut records: Vec<_> = candidates
        .iter()
        .zip(&scores)
        .map(|(candidate, scored)| CandidateRecord {
            member: candidate.agent,
            score: scored.score,
            sessions: candidate.in_flight,
            excluded: exclusion_reason(balancer, request, candidate, now),
        })
        .collect();
    if request.policy == Policy::ActiveStandby {
        let standbys = records.iter_mut().filter(|record| record.excluded.is_none()).skip(1);
        standbys.for_each(|record| record.excluded = Some(Exclusion::Standby));
    } else {
        exclude_standby_tiers(&mut records, candidates);
    }
    let mut rule = SelectionRule::Policy(request.policy);
    if records.iter().all(|record| record.excluded.is_some()) {
        rule = SelectionRule::Panic;
    }
    let is_eligible = |excluded: Option<Exclusion>| match excluded {
        Some(exclusion) => rule == SelectionRule::Panic && exclusion.is_ignored_in_panic_mode(),
        None => true,
    };
    let eligible = scores.into_iter().zip(&records).filter(|(_, record)| is_eligible(record.excluded));
    let mut scored: Vec<ScoredCandidate> = eligible.map(|(scored, _)| scored).collect();
    rule = match scored.len() {
        0 => SelectionRule::NoCandidate,
        1 if rule != SelectionRule::Panic && request.policy != Policy::ActiveStandby => {
            SelectionRule::OnlyCandidate
        }
        _ => rule,
    };
    let mut random = SplitMix64(random);
    if request.policy != Policy::ActiveStandby {
        // Ties are broken at random.
        random.shuffle(&mut scored);
    }
    match request.policy {
        Policy::P2c => sort_by_p2c(&mut scored, &mut random),
        Policy::LeastSessions => scored.sort_by(|a, b| a.load().total_cmp(&b.load())),
        Policy::RoundRobin => balancer.sort_by_round_robin(request, &mut scored),
        Policy::Sticky => sort_by_affinity(request.caller, &mut scored),
        // The candidates are already in order of preference.
        Policy::ActiveStandby => {}
    }
    RoutingPlan { choices: scored.iter().map(|scored| scored.agent).collect(), rule, records }
}

/// Returns the most important reason to exclude a candidate, if any.
fn exclusion_reason(
    balancer: &Balancer,
    request: RoutingRequest<'_>,
    candidate: &Candidate,
    now: Instant,
) -> Option<Exclusion> {
    let stats = balancer.members.get(&candidate.agent);
    // Brief conditions must not move an active/standby resource to another source address.
    let is_balanced = request.policy != Policy::ActiveStandby;
    let reasons = [
        (candidate.tunnels == TunnelAvailability::None, Exclusion::NoTunnel),
        (!candidate.is_member, Exclusion::NotJoined),
        (candidate.admin_state == MemberAdminState::Disabled, Exclusion::Disabled),
        (candidate.admin_state == MemberAdminState::Draining, Exclusion::Draining),
        (candidate.tunnels == TunnelAvailability::Draining, Exclusion::Draining),
        (request.tried.contains(&candidate.agent), Exclusion::AlreadyTried),
        (candidate.tunnels == TunnelAvailability::Suspect, Exclusion::Suspect),
        (is_balanced && candidate.revision < request.revision, Exclusion::StaleConfig),
        (candidate.health == HealthState::Down, Exclusion::Down),
        (stats.is_some_and(|stats| stats.breaker().is_blocking(now)), Exclusion::Ejected),
        (stats.is_some_and(|stats| stats.is_suppressed(now)), Exclusion::Flapping),
        (
            balancer.paths.is_blocking(request.resource, request.revision, candidate.agent, now),
            Exclusion::Unreachable,
        ),
        (is_balanced && candidate.exhausted, Exclusion::Overloaded),
    ];
    reasons.into_iter().find(|(applies, _)| *applies).map(|(_, exclusion)| exclusion)
}

/// Excludes all members of lower priority than the best tier that has an eligible member.
fn exclude_standby_tiers(records: &mut [CandidateRecord], candidates: &[Candidate]) {
    let eligible = records.iter().zip(candidates).filter(|(record, _)| record.excluded.is_none());
    let Some(first) = eligible.map(|(_, candidate)| candidate.tier).min() else { return };
    for (record, candidate) in records.iter_mut().zip(candidates) {
        if record.excluded.is_none() && candidate.tier > first {
            record.excluded = Some(Exclusion::Standby);
        }
    }
}

/// Computes each candidate's effective weight and score. The score is the latency multiplied by a load
/// factor, so weight does not affect the score of an idle member.
fn score_candidates(balancer: &Balancer, candidates: &[Candidate], now: Instant) -> Vec<ScoredCandidate> {
    let observed = |candidate: &Candidate| {
        let stats = balancer.members.get(&candidate.agent);
        let share =
            f64::from(candidate.weight.max(1)) * stats.map_or(1.0, |stats| stats.slow_start_factor(now));
        (share, stats.and_then(|stats| stats.latency(now)))
    };
    let observed: Vec<_> = candidates.iter().map(observed).collect();
    let mean_share = mean(observed.iter().map(|(share, _)| *share)).unwrap_or(1.0);
    // A member without measurements gets the mean latency, so that it is tried soon.
    let default_latency =
        mean(observed.iter().filter_map(|(_, latency)| *latency)).unwrap_or(INITIAL_LATENCY.as_secs_f64());
    let score = |(candidate, (share, latency)): (&Candidate, (f64, Option<f64>))| {
        let sessions = f64::from(candidate.in_flight);
        let weighted = sessions * mean_share / share + 1.0;
        // Milliseconds are easier to read in a record than seconds.
        let score = weighted * (latency.unwrap_or(default_latency) + LATENCY_FLOOR) * 1_000.0;
        ScoredCandidate { agent: candidate.agent, share, score, in_flight: candidate.in_flight }
    };
    candidates.iter().zip(observed).map(score).collect()
}

fn mean(numbers: impl Iterator<Item = f64>) -> Option<f64> {
    let (sum, count) = numbers.fold((0.0, 0_u32), |(sum, count), number| (sum + number, count + 1));
    (count > 0).then(|| sum / f64::from(count))
}

/// Power of two choices: draws two candidates by weight and puts the better one first. The rest are sorted by
/// score, for retries.
fn sort_by_p2c(scored: &mut [ScoredCandidate], random: &mut SplitMix64) {
    if scored.len() < 2 {
        return;
    }
    let share = |scored: &ScoredCandidate| scored.share;
    let first = random.weighted_index(scored, share);
    scored.swap(0, first);
    let second = 1 + random.weighted_index(&scored[1..], share);
    scored.swap(1, second);
    if scored[1].score < scored[0].score * (1.0 - SCORE_TOLERANCE) {
        scored.swap(0, 1);
    }
    scored[1..].sort_by(|a, b| a.score.total_cmp(&b.score));
}

/// Sorts by rendezvous hash of the caller, with overloaded members last.
fn sort_by_affinity(caller: u64, scored: &mut [ScoredCandidate]) {
    let total = scored.iter().map(|scored| scored.in_flight).fold(0, u32::saturating_add);
    let shares = scored.iter().map(|scored| scored.share).sum();
    let rank = |scored: &ScoredCandidate| sticky::rendezvous_score(caller, scored.agent, scored.share);
    let overloaded =
        |scored: &ScoredCandidate| sticky::is_overloaded(scored.in_flight, total, scored.share, shares);
    scored.sort_by(|a, b| overloaded(a).cmp(&overloaded(b)).then(rank(b).total_cmp(&rank(a))));
}

impl Balancer {
    /// Sorts the candidates by weighted round robin (stride scheduling), and counts the first as chosen.
    fn sort_by_round_robin(&mut self, request: RoutingRequest<'_>, scored: &mut [ScoredCandidate]) {
        let state = self.round_robin.entry(request.resource.clone()).or_default();
        let current_pass = state.current_pass;
        for scored in scored.iter() {
            // A new or returning member starts level with the others instead of catching up on missed turns.
            let pass = state.passes.entry(scored.agent).or_insert(current_pass);
            *pass = pass.max(current_pass);
        }
        scored.sort_by(|a, b| state.passes[&a.agent].total_cmp(&state.passes[&b.agent]));
        if let Some(first) = scored.first()
            && let Some(pass) = state.passes.get_mut(&first.agent)
        {
            state.current_pass = *pass;
            *pass += 1.0 / first.share;
        }
    }
}
