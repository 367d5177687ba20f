//! Excludes ineligible candidates and ranks the rest by the resource's load balancing policy.

use std::time::Instant;

use warren_core::{
    config::Policy,
    group::state::{HealthState, MemberAdminState},
    id::{AgentId, Name},
    random::SplitMix64,
};

use super::{
    Balancer, Candidate, CandidateRecord, Exclusion, INITIAL_LATENCY, RoutingPlan, RoutingRequest,
    SelectionRule, TunnelAvailability, sticky,
};

/// Added to every latency estimate, in seconds, so that tiny differences do not outweigh session
/// counts.
const LATENCY_FLOOR: f64 = 0.01;
/// In power of two choices, the second random pick is preferred only if its score is better than
/// the first pick's by this fraction.
const SCORE_TOLERANCE: f64 = 0.2;
/// With unequal weights, a member that is passed over because it is busy keeps up to this many of
/// its turns.
const MAX_SAVED_TURNS: f64 = 8.0;
/// With unequal weights, a member counts as slower than the fastest only beyond this factor.
const WEIGHTED_LATENCY_FACTOR: f64 = 3.0;

/// A candidate and the parts of its score.
pub(super) struct ScoredCandidate {
    agent: AgentId,
    weight: u16,
    /// The effective weight, after slow start.
    share: f64,
    /// The expected time to open a session, in seconds.
    latency: f64,
    in_flight: u32,
    /// The sessions that count against the member. See [`discount_fair_shares`].
    load: u32,
}

impl ScoredCandidate {
    /// The expected latency in milliseconds, scaled by the member's load. Lower is better.
    fn score(&self) -> f64 {
        (f64::from(self.load) + 1.0) * (self.latency + LATENCY_FLOOR) * 1_000.0
    }
}

/// Ranks the candidates, except for those in `compared`.
pub(super) fn rank_candidates(
    balancer: &mut Balancer,
    request: RoutingRequest<'_>,
    candidates: &[Candidate],
    compared: &[AgentId],
    random: &mut SplitMix64,
    now: Instant,
) -> RoutingPlan {
    let scores = score_candidates(balancer, candidates, now);
    let mut records = record_exclusions(balancer, request, candidates, &scores, compared, now);

    let is_rebalancing = balancer.is_rebalancing(request, now);
    let mut rule = SelectionRule::Policy(if is_rebalancing {
        Policy::LeastSessions
    } else {
        request.policy
    });
    if records.iter().all(|record| record.excluded.is_some()) {
        rule = SelectionRule::Panic;
    }

    let mut scored: Vec<ScoredCandidate> = scores
        .into_iter()
        .zip(&records)
        .filter(|(_, record)| match record.excluded {
            Some(exclusion) => rule == SelectionRule::Panic && exclusion.is_ignored_in_panic_mode(),
            None => true,
        })
        .map(|(scored, _)| scored)
        .collect();
    rule = match scored.len() {
        0 => SelectionRule::NoCandidate,
        // Panic mode must stay visible to `is_last_resort`. Active/standby leaves one eligible
        // member by design, so there the policy is the reason.
        1 if rule != SelectionRule::Panic && request.policy != Policy::ActiveStandby => {
            SelectionRule::OnlyCandidate
        }
        _ => rule,
    };

    if is_rebalancing {
        sort_by_sessions_per_weight(&mut scored, random);
    } else {
        sort_by_policy(balancer, request, &mut scored, random);
    }

    if matches!(rule, SelectionRule::Policy(policy) if policy != Policy::ActiveStandby)
        && let Some(index) = scored
            .iter()
            .position(|scored| Some(scored.agent) == request.affinity)
    {
        // Rotate instead of swapping, so that the other members keep their order for retries.
        scored[..=index].rotate_right(1);
        rule = SelectionRule::SameConnection;
    }

    for record in &mut records {
        if let Some(scored) = scored.iter().find(|scored| scored.agent == record.member) {
            record.score = scored.score();
        }
    }

    RoutingPlan {
        choices: scored.iter().map(|scored| scored.agent).collect(),
        rule,
        records,
        assignment: None,
    }
}

/// Returns each candidate's record, with the reason why it is excluded.
pub(super) fn record_exclusions(
    balancer: &Balancer,
    request: RoutingRequest<'_>,
    candidates: &[Candidate],
    scores: &[ScoredCandidate],
    compared: &[AgentId],
    now: Instant,
) -> Vec<CandidateRecord> {
    let mut records: Vec<_> = candidates
        .iter()
        .zip(scores)
        .map(|(candidate, scored)| CandidateRecord {
            member: candidate.agent,
            score: scored.score(),
            sessions: candidate.in_flight,
            excluded: match exclusion_reason(balancer, request, candidate, now) {
                None if compared.contains(&candidate.agent) => Some(Exclusion::Compared),
                reason => reason,
            },
        })
        .collect();

    // Standbys are chosen after the other exclusions, so that one takes over as soon as the members
    // ahead of it are excluded.
    if request.policy == Policy::ActiveStandby {
        let standbys = records
            .iter_mut()
            .filter(|record| record.excluded.is_none())
            .skip(1);
        for record in standbys {
            record.excluded = Some(Exclusion::Standby);
        }
    } else {
        exclude_standby_tiers(&mut records, candidates);
    }

    records
}

/// Sorts the eligible members, best first.
///
/// A few sessions cannot be split in proportion to unequal weights, so comparing loads would favor
/// the lighter member whenever it is idle. Such members take turns by weight instead, and lose a
/// turn only for exceeding their share of the sessions, or for being slow.
fn sort_by_policy(
    balancer: &mut Balancer,
    request: RoutingRequest<'_>,
    scored: &mut [ScoredCandidate],
    random: &mut SplitMix64,
) {
    if request.policy != Policy::ActiveStandby {
        // Ties are broken at random.
        random.shuffle(scored);
    }

    if scored
        .windows(2)
        .any(|pair| pair[0].weight != pair[1].weight)
    {
        equalize_similar_latencies(scored);
    }
    let is_weighted = scored
        .windows(2)
        .any(|pair| pair[0].share.total_cmp(&pair[1].share).is_ne());
    if is_weighted && matches!(request.policy, Policy::P2c | Policy::LeastSessions) {
        discount_fair_shares(scored);
        // This order carries over into the sorts below: power of two choices starts from the first
        // member, and the sort by load is stable.
        balancer.sort_by_turn(request.resource, scored, MAX_SAVED_TURNS);
    }

    match request.policy {
        Policy::P2c => sort_by_p2c(scored, random),
        Policy::LeastSessions => scored.sort_by_key(|scored| scored.load),
        Policy::RoundRobin => balancer.sort_by_turn(request.resource, scored, 1.0),
        Policy::Sticky => sort_by_affinity(request.caller, scored),
        // The candidates are already in order of preference.
        Policy::ActiveStandby => {}
    }
}

/// Sorts by the load that one more session would cause. Latency and slow start do not count.
fn sort_by_sessions_per_weight(scored: &mut [ScoredCandidate], random: &mut SplitMix64) {
    random.shuffle(scored);
    scored.sort_by(|a, b| next_load(a).total_cmp(&next_load(b)));
}

/// Returns a member's sessions per unit of weight if it got one more.
fn next_load(scored: &ScoredCandidate) -> f64 {
    (f64::from(scored.in_flight) + 1.0) / f64::from(scored.weight.max(1))
}

/// Keeps a small delay, such as the hop to a peer gateway, from overriding the weights.
fn equalize_similar_latencies(scored: &mut [ScoredCandidate]) {
    let fastest = scored
        .iter()
        .map(|scored| scored.latency)
        .fold(f64::INFINITY, f64::min);
    for scored in scored {
        if scored.latency + LATENCY_FLOOR < (fastest + LATENCY_FLOOR) * WEIGHTED_LATENCY_FACTOR {
            scored.latency = fastest;
        }
    }
}

/// Reduces each member's load to the sessions by which one more would exceed its share, rounded up.
fn discount_fair_shares(scored: &mut [ScoredCandidate]) {
    let sessions: f64 = scored
        .iter()
        .map(|scored| f64::from(scored.in_flight))
        .sum();
    let shares: f64 = scored.iter().map(|scored| scored.share).sum();
    for scored in scored {
        let quota = ((sessions + 1.0) * scored.share / shares).ceil() as u32;
        scored.load = scored.in_flight.saturating_add(1).saturating_sub(quota);
    }
}

/// Returns the most important reason to exclude a candidate, if any.
fn exclusion_reason(
    balancer: &Balancer,
    request: RoutingRequest<'_>,
    candidate: &Candidate,
    now: Instant,
) -> Option<Exclusion> {
    // Panic mode sees only the first reason, so those that it honors must precede those that it
    // ignores. Otherwise, a drained member that is also down would get sessions.
    if candidate.tunnels == TunnelAvailability::None {
        return Some(Exclusion::NoTunnel);
    }
    if !candidate.is_member {
        return Some(Exclusion::NotJoined);
    }
    if candidate.admin_state == MemberAdminState::Disabled {
        return Some(Exclusion::Disabled);
    }
    if candidate.admin_state == MemberAdminState::Draining
        || candidate.tunnels == TunnelAvailability::Draining
    {
        return Some(Exclusion::Draining);
    }
    if request.tried.contains(&candidate.agent) {
        return Some(Exclusion::AlreadyTried);
    }

    // Brief conditions must not move an active/standby resource to another source address.
    let is_balanced = request.policy != Policy::ActiveStandby;
    if candidate.tunnels == TunnelAvailability::Suspect {
        return Some(Exclusion::Suspect);
    }
    if is_balanced && candidate.revision < request.revision {
        return Some(Exclusion::StaleConfig);
    }
    if candidate.health == HealthState::Down {
        return Some(Exclusion::Down);
    }

    if let Some(stats) = balancer.members.get(&candidate.agent) {
        if stats.breaker().is_blocking(now) {
            return Some(Exclusion::Ejected);
        }
        if stats.is_suppressed(now) {
            return Some(Exclusion::Flapping);
        }
    }

    if let Some(paths) = balancer.paths.get(request.resource)
        && let Some(exclusion) = paths.exclusion(candidate.agent, now)
    {
        return Some(exclusion);
    }
    if is_balanced && candidate.exhausted {
        return Some(Exclusion::Overloaded);
    }

    None
}

/// Excludes all members of lower priority than the best tier that has an eligible member.
fn exclude_standby_tiers(records: &mut [CandidateRecord], candidates: &[Candidate]) {
    let eligible = records
        .iter()
        .zip(candidates)
        .filter(|(record, _)| record.excluded.is_none());
    let Some(first) = eligible.map(|(_, candidate)| candidate.tier).min() else {
        return;
    };
    for (record, candidate) in records.iter_mut().zip(candidates) {
        if record.excluded.is_none() && candidate.tier > first {
            record.excluded = Some(Exclusion::Standby);
        }
    }
}

/// Looks up each candidate's effective weight and latency.
pub(super) fn score_candidates(
    balancer: &Balancer,
    candidates: &[Candidate],
    now: Instant,
) -> Vec<ScoredCandidate> {
    // A member without measurements gets the mean latency, so that it is tried soon.
    let latencies = candidates
        .iter()
        .filter_map(|candidate| balancer.members.get(&candidate.agent)?.latency(now));
    let default_latency = mean(latencies).unwrap_or(INITIAL_LATENCY.as_secs_f64());

    candidates
        .iter()
        .map(|candidate| {
            let stats = balancer.members.get(&candidate.agent);
            ScoredCandidate {
                agent: candidate.agent,
                weight: candidate.weight,
                share: f64::from(candidate.weight.max(1))
                    * stats.map_or(1.0, |stats| stats.slow_start_factor(now)),
                latency: stats
                    .and_then(|stats| stats.latency(now))
                    .unwrap_or(default_latency),
                in_flight: candidate.in_flight,
                load: candidate.in_flight,
            }
        })
        .collect()
}

fn mean(numbers: impl Iterator<Item = f64>) -> Option<f64> {
    let (sum, count) = numbers.fold((0.0, 0_u32), |(sum, count), number| {
        (sum + number, count + 1)
    });
    (count > 0).then(|| sum / f64::from(count))
}

/// Power of two choices: compares the first candidate with another, drawn by weight, and puts the
/// better one first. The rest are sorted by score, for retries.
fn sort_by_p2c(scored: &mut [ScoredCandidate], random: &mut SplitMix64) {
    if scored.len() < 2 {
        return;
    }
    // The first candidate is already random, or next by turn, so only the second is drawn.
    let second = 1 + random.weighted_index(&scored[1..], |scored| scored.share);
    scored.swap(1, second);
    if scored[1].score() < scored[0].score() * (1.0 - SCORE_TOLERANCE) {
        scored.swap(0, 1);
    }
    scored[1..].sort_by(|a, b| a.score().total_cmp(&b.score()));
}

/// Sorts by rendezvous hash of the caller, with overloaded members last.
fn sort_by_affinity(caller: u64, scored: &mut [ScoredCandidate]) {
    let total = scored
        .iter()
        .map(|scored| scored.in_flight)
        .fold(0, u32::saturating_add);
    let shares = scored.iter().map(|scored| scored.share).sum();

    scored.sort_by(|a, b| {
        let [a_overloaded, b_overloaded] = [a, b]
            .map(|member| sticky::is_overloaded(member.in_flight, total, member.share, shares));
        let [a_score, b_score] =
            [a, b].map(|member| sticky::rendezvous_score(caller, member.agent, member.share));
        a_overloaded
            .cmp(&b_overloaded)
            .then(b_score.total_cmp(&a_score))
    });
}

impl Balancer {
    /// Sorts the candidates by whose turn it is. A member that has missed turns catches up on at
    /// most `saved_turns` of them.
    fn sort_by_turn(&mut self, resource: &Name, scored: &mut [ScoredCandidate], saved_turns: f64) {
        let turns = self.turns.entry(resource.clone()).or_default();
        turns.set_shares(
            scored.iter().map(|scored| (scored.agent, scored.share)),
            saved_turns,
        );
        scored.sort_by(|a, b| turns.pass(a.agent).total_cmp(&turns.pass(b.agent)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scored(share: f64, in_flight: u32, latency: f64) -> ScoredCandidate {
        ScoredCandidate {
            agent: AgentId::from_random(1),
            weight: 100,
            share,
            latency,
            in_flight,
            load: in_flight,
        }
    }

    #[test]
    fn score_is_the_latency_in_milliseconds_times_the_next_load() {
        assert_eq!(format!("{:.1}", scored(1.0, 2, 0.04).score()), "150.0");
    }

    #[test]
    fn only_sessions_beyond_a_fair_share_count_as_load() {
        // The shares of 41 sessions are 11 and 31, rounded up.
        let mut members = [scored(100.0, 15, 0.0), scored(300.0, 25, 0.0)];
        discount_fair_shares(&mut members);
        assert_eq!(members.map(|member| member.load), [5, 0]);
    }

    #[test]
    fn latencies_within_three_times_the_lowest_count_as_equal() {
        let mut members = [0.01, 0.049, 0.051].map(|latency| scored(1.0, 0, latency));
        equalize_similar_latencies(&mut members);
        assert_eq!(members.map(|member| member.latency), [0.01, 0.01, 0.051]);
    }

    #[test]
    fn mean_needs_a_number() {
        assert_eq!(mean([1.0, 2.0, 6.0].into_iter()), Some(3.0));
        assert_eq!(mean(std::iter::empty()), None);
    }

    #[test]
    fn second_choice_is_drawn_by_weight_from_all_other_members() {
        let mut members = [
            scored(1.0, 9, 0.0),
            scored(0.0, 9, 0.0),
            scored(1.0, 0, 0.0),
        ];
        sort_by_p2c(&mut members, &mut SplitMix64(1));
        assert_eq!(members[0].in_flight, 0);
    }
}
