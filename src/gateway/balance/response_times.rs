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
