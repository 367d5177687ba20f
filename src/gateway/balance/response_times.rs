//! The time to first byte of one resource, and which members are much slower than their peers.

use std::{
    collections::BTreeMap,
    fmt,
    time::{Duration, Instant},
};

use warren_core::id::AgentId;

/// A response is overdue after this multiple of the resource's median time, but never sooner than
/// [`MIN_RESPONSE_DEADLINE`].
const DEADLINE_FACTOR: f64 = 5.0;
const MIN_RESPONSE_DEADLINE: Duration = Duration::from_millis(500);
/// A response is slow if it takes this multiple of the fastest peer's median time, and
/// [`MIN_SLOW_DELAY`] more.
const SLOW_FACTOR: f64 = 3.0;
const MIN_SLOW_DELAY: f64 = 0.1;
/// A member is slow after at least this many slow responses in a row, over at least
/// [`MIN_SLOW_PERIOD`].
const MIN_SLOW_RESPONSES: u32 = 5;
const MIN_SLOW_PERIOD: Duration = Duration::from_secs(5);
/// A run of slow responses must also be less likely than this at the peer's rate of them.
const MAX_SLOW_RUN_PROBABILITY: f64 = 1e-6;
/// The weight of a response in the rate of slow ones.
const SLOW_RATE_WEIGHT: f64 = 1.0 / 16.0;
/// How long a member's last response says something about it.
pub(super) const MAX_SAMPLE_AGE: Duration = Duration::from_secs(120);
/// The largest factor by which one sample moves a median.
const MEDIAN_STEP: f64 = 1.1;
/// The lowest median, in seconds. From zero, it could not grow.
const MIN_MEDIAN: f64 = 0.001;

/// Why a member counts as slow for a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlowEvidence {
    /// The number of slow responses in a row, and the fastest of them.
    pub responses: u32,
    pub fastest: Duration,
    /// The median time to first byte through a peer.
    pub peer_median: Duration,
}

impl fmt::Display for SlowEvidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "its last {} responses took {} ms or more, and another agent's take {} ms",
            self.responses,
            self.fastest.as_millis(),
            self.peer_median.as_millis()
        )
    }
}

/// The response times of one resource. Numbers are in seconds.
#[derive(Debug, Default)]
pub(super) struct ResponseTimes {
    median: Option<f64>,
    members: BTreeMap<AgentId, MemberTimes>,
}

#[derive(Debug)]
struct MemberTimes {
    median: f64,
    /// The recent share of slow responses.
    slow_rate: f64,
    slow_run: Option<SlowRun>,
    sampled_at: Instant,
}

/// Consecutive slow responses.
#[derive(Debug, Clone, Copy)]
struct SlowRun {
    started: Instant,
    length: u32,
    fastest: Duration,
}

impl ResponseTimes {
    /// How long a first byte may take before it is overdue.
    pub(super) fn deadline(&self) -> Duration {
        Duration::from_secs_f64(self.median.unwrap_or(0.0) * DEADLINE_FACTOR)
            .max(MIN_RESPONSE_DEADLINE)
    }

    pub(super) fn record(&mut self, agent: AgentId, time: Duration, now: Instant) {
        let sample = time.as_secs_f64().max(MIN_MEDIAN);
        self.median = Some(step_toward(self.median.unwrap_or(sample), sample));

        let fastest_peer = self
            .recent_peers(agent, now)
            .map(|peer| peer.median)
            .reduce(f64::min);
        let is_slow = fastest_peer
            .is_some_and(|peer| sample > (peer * SLOW_FACTOR).max(peer + MIN_SLOW_DELAY));

        let first = MemberTimes {
            median: sample,
            slow_rate: 0.0,
            slow_run: None,
            sampled_at: now,
        };
        let member = self.members.entry(agent).or_insert(first);
        member.median = step_toward(member.median, sample);
        member.slow_rate += SLOW_RATE_WEIGHT * (f64::from(u8::from(is_slow)) - member.slow_rate);
        member.sampled_at = now;

        let run = member.slow_run.unwrap_or(SlowRun {
            started: now,
            length: 0,
            fastest: time,
        });
        member.slow_run = is_slow.then_some(SlowRun {
            length: run.length.saturating_add(1),
            fastest: run.fastest.min(time),
            ..run
        });
    }

    /// Returns the members that have been slow while a peer was not.
    pub(super) fn slow_members(
        &self,
        now: Instant,
    ) -> impl Iterator<Item = (AgentId, SlowEvidence)> {
        self.members
            .iter()
            .filter_map(move |(id, member)| Some((*id, self.slow_evidence(*id, member, now)?)))
    }

    pub(super) fn remove_member(&mut self, agent: AgentId) {
        self.members.remove(&agent);
    }

    fn slow_evidence(
        &self,
        agent: AgentId,
        member: &MemberTimes,
        now: Instant,
    ) -> Option<SlowEvidence> {
        let run = member.slow_run?;
        if run.length < MIN_SLOW_RESPONSES || !member.is_recent(now) {
            return None;
        }

        let settled = run.started + MIN_SLOW_PERIOD;
        if member.sampled_at < settled {
            return None;
        }

        let peer = self.recent_peers(agent, now).find(|peer| {
            peer.sampled_at >= settled
                && peer.slow_rate.powf(run.length.into()) < MAX_SLOW_RUN_PROBABILITY
                && peer.median * SLOW_FACTOR < run.fastest.as_secs_f64()
        })?;
        Some(SlowEvidence {
            responses: run.length,
            fastest: run.fastest,
            peer_median: Duration::from_secs_f64(peer.median),
        })
    }

    fn recent_peers(&self, agent: AgentId, now: Instant) -> impl Iterator<Item = &MemberTimes> {
        self.members
            .iter()
            .filter(move |(id, peer)| **id != agent && peer.is_recent(now))
            .map(|(_, peer)| peer)
    }
}

impl MemberTimes {
    fn is_recent(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.sampled_at) < MAX_SAMPLE_AGE
    }
}

/// Updates a running estimate of a median. A long poll moves it no more than any other slower
/// response.
fn step_toward(median: f64, sample: f64) -> f64 {
    sample.clamp(median / MEDIAN_STEP, median * MEDIAN_STEP)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SUSPECT: AgentId = AgentId::from_random(1);
    const PEER: AgentId = AgentId::from_random(2);

    struct Fixture {
        times: ResponseTimes,
        now: Instant,
    }

    impl Fixture {
        fn new() -> Self {
            Self {
                times: ResponseTimes::default(),
                now: Instant::now(),
            }
        }

        /// Lets `gap_s` pass before each of the suspect's responses, which the peer precedes with one.
        fn with_responses(peer_ms: u64, suspect_ms: &[u64], gap_s: f64) -> Self {
            let mut fixture = Self::new();
            for &ms in suspect_ms {
                fixture.now += Duration::from_secs_f64(gap_s);
                fixture.record(PEER, peer_ms);
                fixture.record(SUSPECT, ms);
            }
            fixture
        }

        fn record(&mut self, agent: AgentId, ms: u64) {
            self.times
                .record(agent, Duration::from_millis(ms), self.now);
        }

        fn evidence(&self) -> Option<String> {
            let (_, evidence) = self
                .times
                .slow_members(self.now)
                .find(|(id, _)| *id == SUSPECT)?;
            Some(evidence.to_string())
        }
    }

    #[test]
    fn deadline_is_five_times_a_median_that_moves_in_small_steps() {
        for (second_ms, deadline_ms) in [(2_200, 11_000), (60_000, 12_100), (1, 10_000)] {
            let mut fixture = Fixture::new();
            fixture.record(PEER, 2_200);
            fixture.record(PEER, second_ms);
            assert_eq!(fixture.times.deadline().as_millis(), deadline_ms);
        }
    }

    #[test]
    fn slow_member_takes_three_times_as_long_and_a_tenth_of_a_second_more() {
        for (peer_ms, suspect_ms, is_slow) in [
            (500, 1_500, false),
            (500, 1_501, true),
            (10, 109, false),
            (10, 111, true),
        ] {
            let fixture = Fixture::with_responses(peer_ms, &[suspect_ms; 5], 2.0);
            assert_eq!(
                fixture.evidence().is_some(),
                is_slow,
                "{peer_ms} {suspect_ms}"
            );
        }
    }

    #[test]
    fn slow_member_has_five_slow_responses_in_a_row_over_five_seconds() {
        assert_eq!(
            Fixture::with_responses(100, &[900, 800, 700, 800, 900], 1.25)
                .evidence()
                .unwrap(),
            "its last 5 responses took 700 ms or more, and another agent's take 100 ms"
        );

        assert_eq!(
            Fixture::with_responses(100, &[900; 4], 10.0).evidence(),
            None
        );
        assert_eq!(
            Fixture::with_responses(100, &[900; 3], 10.0).evidence(),
            None
        );
        assert_eq!(
            Fixture::with_responses(100, &[900; 5], 1.2).evidence(),
            None
        );
        assert_eq!(
            Fixture::with_responses(100, &[900, 900, 250, 900, 900, 900], 2.0).evidence(),
            None
        );
    }

    #[test]
    fn short_burst_of_slow_responses_does_not_count_by_growing_older() {
        let mut fixture = Fixture::with_responses(100, &[900; 5], 0.1);
        fixture.now += MIN_SLOW_PERIOD;
        fixture.record(PEER, 100);
        assert_eq!(fixture.evidence(), None);
    }

    #[test]
    fn evidence_needs_recent_responses_from_both_members() {
        for active in [SUSPECT, PEER] {
            let mut fixture = Fixture::with_responses(100, &[900; 5], 2.0);
            fixture.now += MAX_SAMPLE_AGE;
            fixture.record(active, if active == PEER { 100 } else { 900 });
            assert_eq!(fixture.evidence(), None);
        }
    }

    #[test]
    fn peer_that_has_slowed_down_too_or_has_left_is_no_evidence() {
        let mut slowed = Fixture::with_responses(100, &[900; 5], 2.0);
        for _ in 0..20 {
            slowed.record(PEER, 900);
        }
        assert_eq!(slowed.evidence(), None);

        let mut left = Fixture::with_responses(100, &[900; 5], 2.0);
        left.times.remove_member(PEER);
        assert_eq!(left.evidence(), None);
    }

    #[test]
    fn run_must_be_longer_if_the_peer_has_slow_responses_too() {
        let mut fixture = Fixture::with_responses(100, &[900; 5], 2.0);
        fixture.record(PEER, 60_000);
        assert!(fixture.evidence().is_some());

        // Two give the peer a slow rate of 0.12, at which six in a row are still too likely.
        fixture.record(PEER, 60_000);
        fixture.record(SUSPECT, 900);
        assert_eq!(fixture.evidence(), None);

        fixture.record(SUSPECT, 900);
        assert!(fixture.evidence().is_some());
    }

    #[test]
    fn only_responses_beyond_three_times_a_peers_raise_the_slow_rate() {
        let mut fixture = Fixture::new();
        fixture.record(PEER, 500);
        for (ms, rate) in [(1_500, 0.0), (1_501, 1.0 / 16.0), (1_501, 31.0 / 256.0)] {
            fixture.record(SUSPECT, ms);
            assert_eq!(
                fixture.times.members[&SUSPECT].slow_rate.total_cmp(&rate),
                std::cmp::Ordering::Equal
            );
        }
    }
}
