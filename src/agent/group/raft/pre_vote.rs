//! Decides when to start an election. This module replaces openraft's election timer and adds the
//! Pre-Vote phase (Raft thesis, section 9.6), which openraft 0.9 lacks.
//!
//! ```text
//! no heartbeat for lease + stagger ─▶ poll all voters ─┬─▶ a majority agrees ─▶ campaign
//!                 ▲                                    │
//!                 └────────────── otherwise ───────────┘
//! ```
//! Pre-Vote keeps a partitioned member from returning with a higher term and deposing a healthy
//! leader. To avoid split votes, the voters' first attempts are staggered: one voter starts as soon
//! as the leader's lease expires, and each of the others a little later. After a failed attempt,
//! the delay is random (section 3.4). A member that is shutting down goes last, so it campaigns
//! only if the others fail, for example because its log is more up to date.
//!
//! The delay grows with each leaderless term, because a vote takes two disk writes and a new
//! election invalidates votes that are still being written.
//!
//! Pre-Vote itself can block an election. If a majority has been reachable for a long time and
//! there is still no leader, members skip it.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use openraft::ServerState;
use rand::Rng;
use tokio::time::{Instant, sleep};
use warren_core::id::AgentId;

use crate::{
    local_member_state::{LocalMember, RaftStatus},
    metrics::RAFT_ELECTIONS_TOTAL,
    options::RaftTiming,
    peer::ping::ping_peer,
    raft::types::{LogId, RaftMembership, RaftMetrics, agent_id},
};

/// Pre-Vote is skipped once a majority has been reachable for this long without a leader.
const SKIP_PRE_VOTE_AFTER: Duration = Duration::from_secs(10);
/// How often a member that has no reason to campaign checks again.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long the remaining voters have to object once a majority has granted the pre-vote.
const OBJECTION_TIMEOUT: Duration = Duration::from_millis(20);
/// How long the previous leader has to object to a pre-vote, which is longer than
/// [`OBJECTION_TIMEOUT`] for other voters. A dead leader adds no delay if its port refuses
/// connections.
const LEADER_OBJECTION_TIMEOUT: Duration = Duration::from_millis(100);
/// How long after its last heartbeat the previous leader can block an election by claiming to still
/// have quorum. The time is limited because the claim may be false.
const LEADER_VETO_WINDOW: Duration = Duration::from_secs(2);
const MAX_BACKOFF_FACTOR: u32 = 16;
/// Maximum delay between two election attempts. Long enough for disks that take a second to sync.
const MAX_ELECTION_DELAY: Duration = Duration::from_secs(6);

/// One voter's response to a pre-vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PreVoteResponse {
    sees_leader: bool,
    /// The voter is the last known leader, and reports that it still has quorum.
    is_live_leader: bool,
    last_log: Option<LogId>,
}

/// Returns whether the other voters' responses allow this member to start an election.
///
/// A majority must see no leader, and a missing response counts as a rejection. Any voter with a
/// more up-to-date log blocks the election, since a higher term would only delay that voter's own
/// campaign. So does a leader that turns out to be alive.
fn is_pre_vote_granted(
    responses: &[Option<PreVoteResponse>],
    voters: usize,
    last_log: Option<LogId>,
) -> bool {
    let ahead = responses
        .iter()
        .flatten()
        .any(|response| response.last_log > last_log);
    let granted = responses
        .iter()
        .flatten()
        .filter(|response| !response.sees_leader)
        .count();
    let leader_alive = responses
        .iter()
        .flatten()
        .any(|response| response.is_live_leader);
    !ahead && !leader_alive && granted + 1 > voters / 2
}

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
    fn random(timing: RaftTiming, rng: &mut impl Rng) -> Self {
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
    /// Number of elections that this member started. They are counted separately, because Raft's
    /// metrics show a new term only once the vote is on disk.
    campaigns: u32,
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

    fn record_campaign(&mut self) {
        self.campaigns = self.campaigns.saturating_add(1);
    }

    /// Returns the factor by which to stretch the delay before the next attempt.
    fn factor(&self) -> u32 {
        // The first two attempts do not count: split votes also happen on fast disks.
        1 << self
            .term_changes
            .max(self.campaigns)
            .saturating_sub(2)
            .min(MAX_BACKOFF_FACTOR.ilog2())
    }
}

/// Returns this member's position in the order in which voters start a pre-vote. The order begins
/// after the failed leader's ID and wraps around, so that the same voter is not always first.
fn election_rank(voters: &BTreeSet<AgentId>, me: AgentId, leader: Option<AgentId>) -> u32 {
    let sort_key = |id: AgentId| (leader.is_some_and(|leader| id <= leader), id);
    let before = voters
        .iter()
        .filter(|voter| Some(**voter) != leader && sort_key(**voter) < sort_key(me));
    u32::try_from(before.count()).unwrap_or(u32::MAX)
}

/// Runs the election timer until the member stops.
pub(crate) async fn run(member: Arc<LocalMember>) {
    let mut wait = ElectionDelay::Staggered;
    let mut last_leader = None;
    let mut last_attempt = None;
    let mut backoff = ElectionBackoff::default();
    // Since when a majority has been reachable without a leader.
    let mut idle_since = Instant::now();
    loop {
        let metrics = member.metrics();
        if metrics.running_state.is_err() {
            return;
        }
        last_leader = metrics.current_leader.and_then(agent_id).or(last_leader);
        backoff.observe_term(metrics.current_term, metrics.current_leader.is_some());
        let is_leader = metrics.state == ServerState::Leader;
        if is_leader {
            // If this leader is replaced, give its successor time to send a heartbeat.
            member.election_timer.reset(Instant::now());
        }
        if is_leader || member.election_timer.last_heartbeat() > last_attempt {
            wait = ElectionDelay::Staggered;
        }
        let membership = RaftMembership::from_stored(&metrics.membership_config);
        let majority = member
            .peers
            .count_responsive(&membership.voters, member.me())
            >= membership.majority();
        if is_leader || !majority || live_leader(&member).is_some() {
            idle_since = Instant::now();
        }
        let pause = match next_action(
            &member,
            &metrics,
            membership,
            wait,
            backoff.factor(),
            last_leader,
        ) {
            ElectionAction::Wait(pause) => pause,
            ElectionAction::Campaign => {
                campaign(&member).await;
                backoff.record_campaign();
                // This member's own vote is still being written. Campaigning again now would
                // restart the election.
                member.timing.contact_timeout() * backoff.factor()
            }
            ElectionAction::PreVote(membership) => {
                let started = Instant::now();
                let mut agreed = run_pre_vote(&member, &membership, last_leader).await;
                // A clone hears no leader either, but must not depose one.
                if !agreed
                    && idle_since.elapsed() > SKIP_PRE_VOTE_AFTER
                    && member.peers.is_pinged(started)
                {
                    tracing::warn!(
                        "a majority is reachable but there is no leader, skipping pre-vote"
                    );
                    agreed = true;
                }
                // The responses are stale if this member heard from a leader or granted a vote in
                // the meantime.
                if agreed && member.election_timer.last_reset() <= started {
                    campaign(&member).await;
                    backoff.record_campaign();
                } else {
                    member.election_timer.reset(Instant::now());
                }
                wait = ElectionDelay::random(member.timing, &mut rand::rng());
                last_attempt = Some(Instant::now());
                Duration::from_millis(10)
            }
        };
        if member
            .stop
            .run_until_cancelled(sleep(pause))
            .await
            .is_none()
        {
            return;
        }
    }
}

enum ElectionAction {
    /// Check again after this delay.
    Wait(Duration),
    /// Campaign without a pre-vote, because there is no other voter.
    Campaign,
    PreVote(RaftMembership),
}

fn next_action(
    member: &LocalMember,
    metrics: &RaftMetrics,
    membership: RaftMembership,
    wait: ElectionDelay,
    backoff_factor: u32,
    last_leader: Option<AgentId>,
) -> ElectionAction {
    let stopped = matches!(member.status(), RaftStatus::Stopped(_));
    let idle =
        metrics.state == ServerState::Leader || stopped || member.is_transferring_leadership();
    if idle || !membership.voters.contains(&member.me()) || !member.may_campaign() {
        return ElectionAction::Wait(POLL_INTERVAL);
    }
    // A vote may be on its way to the disk.
    if !member.log.current_write_duration().is_zero() {
        member.election_timer.reset(Instant::now());
        return ElectionAction::Wait(Duration::from_millis(5));
    }
    if membership.voters.len() == 1 {
        return ElectionAction::Campaign;
    }
    let rank = election_rank(&membership.voters, member.me(), last_leader);
    let mut wait = (wait.duration(member.timing, member.leader_lease(), rank) * backoff_factor)
        .min(MAX_ELECTION_DELAY);
    if member.context.shutting_down.load(Relaxed) {
        wait += member.timing.shutdown_election_delay();
    }
    match wait.checked_sub(member.election_timer.last_reset().elapsed()) {
        Some(left) if !left.is_zero() => {
            ElectionAction::Wait(left.clamp(Duration::from_millis(5), POLL_INTERVAL))
        }
        _ => ElectionAction::PreVote(membership),
    }
}

/// Starts an election immediately, without a pre-vote.
pub(crate) async fn campaign(member: &LocalMember) {
    member.election_timer.reset(Instant::now());
    metrics::counter!(RAFT_ELECTIONS_TOTAL).increment(1);
    member.elections_started.fetch_add(1, Relaxed);
    tracing::info!(agent = %member.me(), "starting leader election");
    if let Err(error) = member.raft.trigger().elect().await {
        tracing::debug!(%error, "failed to start election because Raft has stopped");
    }
}

/// Polls all other voters concurrently and returns whether the pre-vote succeeded. Once a majority
/// agrees, the rest get only a short time to object, so dead voters do not delay the election.
async fn run_pre_vote(
    member: &LocalMember,
    membership: &RaftMembership,
    last_leader: Option<AgentId>,
) -> bool {
    let deadline =
        member.timing.election_min + member.pool.relay_delay(membership.voters.iter().copied());
    let heartbeat = member.election_timer.last_heartbeat();
    let may_veto = heartbeat.is_some_and(|at| at.elapsed() < LEADER_VETO_WINDOW);
    let leader = last_leader.filter(|leader| may_veto && *leader != member.me());
    let others = membership
        .voters
        .iter()
        .filter(|voter| **voter != member.me());
    let mut pending: FuturesUnordered<_> = others
        .map(|voter| async move {
            let response = async {
                let pong =
                    ping_peer(member, *voter, membership.nodes.get(voter)?, deadline).await?;
                let last_log = serde_json::from_slice(&pong.last_log).ok();
                let is_live_leader =
                    leader == Some(*voter) && pong.leadership_confirmed == Some(true);
                Some(PreVoteResponse {
                    sees_leader: !pong.leader.is_empty(),
                    is_live_leader,
                    last_log,
                })
            };
            (*voter, response.await)
        })
        .collect();
    let mut responses = Vec::new();
    let mut awaited = leader;
    let agreed = |responses: &[Option<PreVoteResponse>]| {
        is_pre_vote_granted(responses, membership.voters.len(), member.log.last_log_id())
    };
    let timer = sleep(deadline);
    tokio::pin!(timer);
    loop {
        tokio::select! {
            response = pending.next() => match response {
                Some((voter, response)) => {
                    responses.push(response);
                    awaited = awaited.filter(|leader| *leader != voter);
                }
                None => break,
            },
            () = &mut timer => break,
        }
        let objection_deadline = Instant::now()
            + if awaited.is_some() {
                LEADER_OBJECTION_TIMEOUT
            } else {
                OBJECTION_TIMEOUT
            };
        if agreed(&responses) && objection_deadline < timer.deadline() {
            timer.as_mut().reset(objection_deadline);
        }
    }
    agreed(&responses)
}

/// Returns the current leader, if this member has heard from it within the lease. This is the
/// leader that the member reports in responses to pings and join requests.
pub(crate) fn live_leader(member: &LocalMember) -> Option<AgentId> {
    let lease = member.leader_lease();
    let metrics = member.raft.metrics();
    let metrics = metrics.borrow();
    let leader = metrics
        .current_leader
        .and_then(agent_id)
        .filter(|leader| !member.trust.is_revoked(*leader))?;
    let fresh = if leader == member.me() {
        metrics
            .millis_since_quorum_ack
            .is_some_and(|millis| u128::from(millis) <= lease.as_millis())
    } else {
        member
            .election_timer
            .last_heartbeat()
            .is_some_and(|at| at.elapsed() <= lease)
    };
    fresh.then_some(leader)
}

#[cfg(test)]
mod tests {
    use openraft::CommittedLeaderId;
    use rand::{SeedableRng, rngs::StdRng};

    use super::*;
    use crate::options::RaftProfile;

    fn log_id(term: u64, index: u64) -> Option<LogId> {
        Some(LogId::new(CommittedLeaderId::new(term, 1), index))
    }

    fn pre_vote_response(sees_leader: bool, last_log: Option<LogId>) -> Option<PreVoteResponse> {
        Some(PreVoteResponse {
            sees_leader,
            is_live_leader: false,
            last_log,
        })
    }

    #[test]
    fn pre_vote_needs_majority_without_leader() {
        let free = pre_vote_response(false, log_id(1, 5));
        let led = pre_vote_response(true, log_id(1, 5));
        let is_pre_vote_granted = |responses: &[Option<PreVoteResponse>]| {
            is_pre_vote_granted(responses, responses.len() + 1, log_id(1, 5))
        };
        assert!(is_pre_vote_granted(&[free, None]));
        assert!(
            is_pre_vote_granted(&[free, led]),
            "one voter that sees a leader cannot block a majority"
        );
        assert!(!is_pre_vote_granted(&[led, None]));
        assert!(!is_pre_vote_granted(&[None, None]));
        assert!(!is_pre_vote_granted(&[None]));
        assert!(is_pre_vote_granted(&[free, free, None, None]));
        assert!(!is_pre_vote_granted(&[free, None, None, None]));
    }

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
        (0..4).for_each(|_| attempts.record_campaign());
        assert_eq!(attempts.factor(), 4);
    }

    #[test]
    fn live_leader_blocks_pre_vote() {
        let leader = Some(PreVoteResponse {
            sees_leader: true,
            is_live_leader: true,
            last_log: log_id(1, 5),
        });
        assert!(!is_pre_vote_granted(
            &[pre_vote_response(false, log_id(1, 5)), leader],
            3,
            log_id(1, 5)
        ));
    }

    #[test]
    fn stale_log_fails_pre_vote() {
        let responses = [
            pre_vote_response(false, log_id(2, 5)),
            pre_vote_response(false, None),
        ];
        assert!(!is_pre_vote_granted(&responses, 3, log_id(2, 4)));
        assert!(is_pre_vote_granted(&responses, 3, log_id(2, 5)));
        // Terms are compared before lengths (Raft thesis, section 3.6.1).
        assert!(is_pre_vote_granted(&responses, 3, log_id(3, 1)));
        assert!(!is_pre_vote_granted(&responses, 3, log_id(1, 9)));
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
