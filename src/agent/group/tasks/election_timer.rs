//! Decides when to start an election. openraft runs it, beginning with a Pre-Vote (Raft thesis,
//! section 9.6).
//!
//! This timer replaces openraft's, which has one fixed lease for all peers and waits a whole
//! election timeout after it. Warren's lease is longer on slow disks and through the relay, and the
//! first voter starts as soon as it expires.
//!
//! To avoid split votes, each of the other voters starts a little later. After a failed attempt,
//! the delay is random (section 3.4). A member that is shutting down goes last, so it campaigns
//! only if the others fail, for example because its log is more up to date.
//!
//! The delay grows with each leaderless term, because a vote takes two disk writes and a new
//! election invalidates votes that are still being written.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use openraft::ServerState;
use rand::RngExt;
use tokio::time::{Instant, sleep_until};
use warren_core::id::AgentId;
use warren_net::tick::next_tick;

use crate::{
    local_member_state::{LocalMember, RaftStatus},
    options::RaftTiming,
    raft::types::agent_id,
};

const MAX_BACKOFF_FACTOR: u32 = 16;

/// How long after the election timer was last reset to start a pre-vote.
#[derive(Debug, Clone, Copy)]
enum ElectionDelay {
    /// The delay before the first attempt: the leader's lease, plus an offset that differs for each
    /// voter.
    Staggered,
    /// After a failed attempt: a random delay, plus half a lease to let other candidates finish.
    Randomized(Duration),
}

impl ElectionDelay {
    /// Picks a random delay from a range that is wide enough to make split votes rare.
    fn random(timing: RaftTiming, rng: &mut impl RngExt) -> Self {
        Self::Randomized(rng.random_range(Duration::from_millis(10)..=timing.election_min))
    }

    fn duration(self, timing: RaftTiming, lease: Duration, rank: u32) -> Duration {
        match self {
            Self::Staggered => {
                lease + timing.election_stagger() * rank + timing.election_stagger() / 4
            }
            Self::Randomized(random) => lease / 2 + random,
        }
    }
}

/// Counts the elections that this member has seen since the group last had a leader.
#[derive(Debug, Default)]
struct ElectionBackoff {
    term: u64,
    /// Number of times that the term has changed without a leader being elected. A jump of several
    /// terms counts once, because a rogue voter can claim any term.
    term_changes: u32,
}

impl ElectionBackoff {
    fn observe_term(&mut self, term: u64, has_leader: bool) {
        if has_leader || self.term == 0 {
            *self = Self {
                term,
                ..Self::default()
            };
        } else if term != self.term {
            self.term = term;
            self.term_changes = self.term_changes.saturating_add(1);
        }
    }

    /// Returns the factor by which to stretch the delay before the next attempt.
    fn factor(&self) -> u32 {
        // The first two attempts do not count: split votes also happen on fast disks.
        1 << self
            .term_changes
            .saturating_sub(2)
            .min(MAX_BACKOFF_FACTOR.ilog2())
    }
}

/// Returns this member's position in the order in which voters start a pre-vote. The order begins
/// after the failed leader's ID and wraps around, so that the same voter is not always first.
fn election_rank(voters: &BTreeSet<AgentId>, me: AgentId, leader: Option<AgentId>) -> u32 {
    let own_key = election_sort_key(me, leader);
    let before = voters
        .iter()
        .filter(|voter| Some(**voter) != leader && election_sort_key(**voter, leader) < own_key);
    u32::try_from(before.count()).unwrap_or(u32::MAX)
}

/// Returns a key that sorts the IDs above `leader` ahead of the others.
fn election_sort_key(id: AgentId, leader: Option<AgentId>) -> (bool, AgentId) {
    (leader.is_some_and(|leader| id <= leader), id)
}

/// Runs the election timer until the member stops.
pub(crate) async fn run(member: Arc<LocalMember>) {
    let mut delay = ElectionDelay::Staggered;
    let mut last_leader = None;
    let mut last_attempt = None;
    let mut backoff = ElectionBackoff::default();

    loop {
        let metrics = member.metrics();
        last_leader = metrics.current_leader.and_then(agent_id).or(last_leader);
        backoff.observe_term(metrics.current_term, metrics.current_leader.is_some());

        let is_leader = metrics.state == ServerState::Leader;
        if is_leader {
            // If this leader is replaced, give its successor time to send a heartbeat.
            member.election_timer.reset(Instant::now());
        }
        if is_leader || member.election_timer.last_heartbeat() > last_attempt {
            delay = ElectionDelay::Staggered;
        }

        // A leader whose transfer has failed sends no heartbeats, and only openraft's own timer can
        // make it campaign again. That timer does nothing on any other leader.
        let has_lost_quorum = member.status() == RaftStatus::LeaderWithoutQuorum;
        let config = member.raft.runtime_config();
        // Setting a switch wakes Raft.
        if config.is_elect_enabled() != has_lost_quorum {
            config.elect(has_lost_quorum);
        }

        let time_left = if is_leader {
            member.timeouts.election_poll_interval
        } else {
            time_until_election(&member, delay, backoff.factor(), last_leader)
        };
        if time_left.is_zero() {
            let with_pre_vote = true;
            if member.raft.trigger().elect(with_pre_vote).await.is_err() {
                // Raft has stopped.
                return;
            }
            member.election_timer.reset(Instant::now());
            last_attempt = Some(Instant::now());
            delay = ElectionDelay::random(member.timing, &mut rand::rng());
        }

        let expiry = Instant::now() + time_left.max(member.timeouts.min_election_poll_interval);
        let pause = sleep_until(expiry.min(next_tick(member.timeouts.election_poll_interval)));
        if member.stop.run_until_cancelled(pause).await.is_none() {
            return;
        }
    }
}

/// Returns zero if this member, which is not the leader, should start an election now. Otherwise,
/// returns when to check again.
fn time_until_election(
    member: &LocalMember,
    delay: ElectionDelay,
    backoff_factor: u32,
    last_leader: Option<AgentId>,
) -> Duration {
    // Learners are not excluded here. openraft ignores their attempts, except those of a voter
    // whose demotion is not committed yet: it may have the only log that can win (section 4.2.2).
    let is_stopped = matches!(member.status(), RaftStatus::Stopped(_));
    if is_stopped || !member.may_campaign() {
        return member.timeouts.election_poll_interval;
    }

    // A vote may be on its way to the disk.
    if !member.log.current_write_duration().is_zero() {
        member.election_timer.reset(Instant::now());
        return member.timeouts.min_election_poll_interval;
    }

    let voters = member.membership().voters;
    // The only voter has no leader to wait for after it starts.
    if voters.len() == 1 && last_leader.is_none() && matches!(delay, ElectionDelay::Staggered) {
        return Duration::ZERO;
    }

    let rank = election_rank(&voters, member.me(), last_leader);
    let delay = delay.duration(member.timing, member.leader_lease(), rank);
    let mut delay = (delay * backoff_factor).min(member.timeouts.max_election_delay);
    if member.context.shutting_down.load(Relaxed) {
        delay += member.timing.shutdown_election_delay();
    }

    delay.saturating_sub(member.election_timer.last_reset().elapsed())
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng, rngs::StdRng};

    use super::*;
    use crate::options::RaftProfile;

    #[test]
    fn backoff_grows_with_failed_elections() {
        let mut attempts = ElectionBackoff::default();
        attempts.observe_term(7, true);
        let backoff_factor = |attempts: &mut ElectionBackoff, term| {
            attempts.observe_term(term, false);
            attempts.factor()
        };
        assert_eq!(
            [7, 8, 9, 10, 10, 11, 12, 13, 14].map(|term| backoff_factor(&mut attempts, term)),
            [1, 1, 1, 2, 2, 4, 8, 16, 16]
        );
        attempts.observe_term(14, true);
        assert_eq!(
            backoff_factor(&mut attempts, 900_000),
            1,
            "a jump in the term counts as one attempt"
        );
    }

    #[test]
    fn election_rank_starts_after_failed_leader() {
        let id = AgentId::from_random;
        let mut voters: Vec<_> = [1, 2, 3, 4, 5].map(id).into();
        voters.sort();
        let all: BTreeSet<_> = voters.iter().copied().collect();
        let turns = |leader: Option<AgentId>| {
            voters
                .iter()
                .map(|me| election_rank(&all, *me, leader))
                .collect::<Vec<_>>()
        };
        assert_eq!(turns(None), [0, 1, 2, 3, 4]);
        assert_eq!(turns(Some(voters[4]))[..4], [0, 1, 2, 3]);
        let from_the_second = turns(Some(voters[1]));
        assert_eq!(
            (from_the_second[0], &from_the_second[2..]),
            (3, &[0, 1, 2][..])
        );
    }

    #[test]
    fn first_delay_is_staggered_and_retries_are_random() {
        let mut rng = StdRng::seed_from_u64(7);
        let timing = RaftProfile::Lan.timing();
        let turns: Vec<_> = (0..4)
            .map(|election_rank| {
                ElectionDelay::Staggered.duration(timing, timing.lease(), election_rank)
            })
            .collect();
        assert!(
            turns[0] > timing.lease() && turns[0] < timing.lease() + timing.heartbeat / 2,
            "{turns:?}"
        );
        assert!(
            turns
                .windows(2)
                .all(|pair| pair[1] - pair[0] == timing.election_stagger())
        );
        let waits: Vec<_> = (0..20)
            .map(|_| ElectionDelay::random(timing, &mut rng).duration(timing, timing.lease(), 0))
            .collect();
        assert!(waits.iter().max() > waits.iter().min());
        assert!(waits.iter().all(|wait| *wait > timing.lease() / 2));
    }
}
