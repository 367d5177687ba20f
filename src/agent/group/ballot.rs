//! Decides when to start an election. This module replaces openraft's election timer and adds the Pre-Vote
//! phase (Raft thesis, section 9.6), which openraft 0.9 lacks.
//!
//! ```text
//! no heartbeat for lease + stagger ─▶ poll all voters ─┬─▶ a majority agrees ─▶ campaign
//!                 ▲                                    │
//!                 └────────────── otherwise ───────────┘
//! ```
//! Pre-Vote keeps a partitioned member from returning with a higher term and deposing a healthy leader. To
//! avoid split votes, the voters' first attempts are staggered: one voter starts as soon as the leader's
//! lease expires, and each of the others a little later. After a failed attempt, the delay is random (section
//! 3.4). A member that is shutting down goes last, so it campaigns only if the others fail, for example
//! because its log is more up to date.
//!
//! The delay grows with each leaderless term, because a vote takes two disk writes and a new election
//! invalidates votes that are still being written.
//!
//! Pre-Vote itself can block an election. If a majority has been reachable for a long time and there is still
//! no leader, members skip it.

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
    member::{Member, Standing},
    metrics::RAFT_ELECTIONS_TOTAL,
    options::Timing,
    peers::ping,
    raft::{LogId, Metrics, Roster, agent},
};

/// Pre-Vote is skipped once a majority has been reachable for this long without a leader.
const UNASKED_AFTER: Duration = Duration::from_secs(10);
/// How often a member that has no reason to campaign checks again.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// How long the remaining voters have to object once a majority has granted the pre-vote.
const LAST_MOMENT: Duration = Duration::from_millis(20);
/// Replaces [`OBJECTION_TIMEOUT`] while the previous leader has not responded. A dead leader adds no delay if
/// its port refuses connections.
const LEADERS_MOMENT: Duration = Duration::from_millis(100);
/// The previous leader can veto an election only for this long after its last heartbeat, because it may be
/// lying.
const LEADERS_WORD: Duration = Duration::from_secs(2);
const PATIENCE_MAX: u32 = 16;
/// Maximum delay between two attempts. Long enough for disks that take a second to sync.
const WAIT_MAX: Duration = Duration::from_secs(6);

/// One voter's response to a pre-vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Word {
    sees_leader: bool,
    /// The voter is the last known leader, and reports that it still has quorum.
    leads: bool,
    last_log: Option<LogId>,
}

/// Returns whether the other voters' responses allow this member to start an election.
///
/// A majority must see no leader, and a missing response counts as a rejection. Any voter with a more
/// up-to-date log blocks the election, since a higher term would only delay that voter's own campaign. So
/// does a leader that turns out to be alive.
fn consents(words: &[Option<Word>], voters: usize, last_log: Option<LogId>) -> bool {
    let ahead = words.iter().flatten().any(|word| word.last_log > last_log);
    let free = words.iter().flatten().filter(|word| !word.sees_leader).count();
    let led = words.iter().flatten().any(|word| word.leads);
    !ahead && !led && free + 1 > voters / 2
}

/// How long after the election timer was last reset to start a pre-vote.
#[derive(Debug, Clone, Copy)]
enum Wait {
    /// First attempt: the leader's lease, plus a delay that depends on this member's rank.
    Turn,
    /// After a failed attempt: a random delay, plus half a lease to let other candidates finish.
    Drawn(Duration),
}

impl Wait {
    /// Picks a random delay from a range that is wide enough to make split votes rare.
    fn draw(timing: Timing, rng: &mut impl Rng) -> Self {
        Self::Drawn(rng.random_range(Duration::from_millis(10)..=timing.election_min))
    }

    fn length(self, timing: Timing, lease: Duration, turn: u32) -> Duration {
        match self {
            Self::Turn => lease + timing.turn() * turn + timing.turn() / 4,
            Self::Drawn(random) => lease / 2 + random,
        }
    }
}

/// Counts the elections that this member has seen since the group last had a leader.
#[derive(Debug, Default)]
struct Attempts {
    term: u64,
    /// Number of term changes. The size of each change is ignored, because a rogue voter can claim any term.
    terms: u32,
    /// Elections that this member started. Raft's metrics do not show a term until its vote is on disk.
    stood: u32,
}

impl Attempts {
    fn seen(&mut self, term: u64, led: bool) {
        if led || self.term == 0 {
            *self = Self { term, ..Self::default() };
        } else if term != self.term {
            (self.term, self.terms) = (term, self.terms.saturating_add(1));
        }
    }

    fn stood(&mut self) {
        self.stood = self.stood.saturating_add(1);
    }

    /// Returns the factor by which to stretch the delay before the next attempt.
    fn patience(&self) -> u32 {
        // The first two attempts do not count: split votes also happen on fast disks.
        1 << self.terms.max(self.stood).saturating_sub(2).min(PATIENCE_MAX.ilog2())
    }
}

/// Returns this member's position in the order in which voters start a pre-vote. The order begins after the
/// failed leader's ID and wraps around, so that the same voter is not always first.
fn turn(voters: &BTreeSet<AgentId>, me: AgentId, leader: Option<AgentId>) -> u32 {
    let place = |id: AgentId| (leader.is_some_and(|leader| id <= leader), id);
    let before = voters.iter().filter(|voter| Some(**voter) != leader && place(**voter) < place(me));
    u32::try_from(before.count()).unwrap_or(u32::MAX)
}

/// Runs the election timer until the member stops.
pub(crate) async fn run(member: Arc<Member>) {
    let mut wait = Wait::Turn;
    let (mut last_leader, mut tried) = (None, None);
    let mut attempts = Attempts::default();
    // Since when a majority has been reachable without a leader.
    let mut idle_since = Instant::now();
    loop {
        let metrics = member.metrics();
        if metrics.running_state.is_err() {
            return;
        }
        last_leader = metrics.current_leader.and_then(agent).or(last_leader);
        attempts.seen(metrics.current_term, metrics.current_leader.is_some());
        let leads = metrics.state == ServerState::Leader;
        if leads {
            // If this leader is replaced, give its successor time to send a heartbeat.
            member.heard.calm(Instant::now());
        }
        if leads || member.heard.last_leader() > tried {
            wait = Wait::Turn;
        }
        let roster = Roster::of(&metrics.membership_config);
        let majority = member.watched.in_touch(&roster.voters, member.me()) >= roster.majority();
        if leads || !majority || visible_leader(&member).is_some() {
            idle_since = Instant::now();
        }
        let pause = match next(&member, &metrics, roster, wait, attempts.patience(), last_leader) {
            Next::Look(pause) => pause,
            Next::Stand => {
                stand(&member).await;
                attempts.stood();
                // This member's own vote is still being written. Campaigning again now would restart the
                // election.
                member.timing.in_touch() * attempts.patience()
            }
            Next::Ask(roster) => {
                let asked = Instant::now();
                let mut agreed = ask(&member, &roster, last_leader).await;
                if !agreed && idle_since.elapsed() > UNASKED_AFTER {
                    tracing::warn!("a majority is reachable but there is no leader, skipping pre-vote");
                    agreed = true;
                }
                // The responses are stale if this member heard from a leader or granted a vote in the
                // meantime.
                if agreed && member.heard.last_calm() <= asked {
                    stand(&member).await;
                    attempts.stood();
                } else {
                    member.heard.calm(Instant::now());
                }
                (wait, tried) = (Wait::draw(member.timing, &mut rand::rng()), Some(Instant::now()));
                Duration::from_millis(10)
            }
        };
        if member.stop.run_until_cancelled(sleep(pause)).await.is_none() {
            return;
        }
    }
}

enum Next {
    /// Check again after this delay.
    Look(Duration),
    /// Campaign without a pre-vote, because there is no other voter.
    Stand,
    Ask(Roster),
}

fn next(
    member: &Member,
    metrics: &Metrics,
    roster: Roster,
    wait: Wait,
    patience: u32,
    last_leader: Option<AgentId>,
) -> Next {
    let stopped = matches!(member.standing(), Standing::Stopped(_));
    let idle = metrics.state == ServerState::Leader || stopped || member.resigns();
    if idle || !roster.voters.contains(&member.me()) {
        return Next::Look(LOOK_EVERY);
    }
    // A vote may be on its way to the disk.
    if !member.log.busy_for().is_zero() {
        member.heard.calm(Instant::now());
        return Next::Look(Duration::from_millis(5));
    }
    if roster.voters.len() == 1 {
        return Next::Stand;
    }
    let turn = turn(&roster.voters, member.me(), last_leader);
    let mut wait = (wait.length(member.timing, member.lease(), turn) * patience).min(WAIT_MAX);
    if member.leaving.load(Relaxed) {
        wait += member.timing.last_turn();
    }
    match wait.checked_sub(member.heard.last_calm().elapsed()) {
        Some(left) if !left.is_zero() => Next::Look(left.clamp(Duration::from_millis(5), LOOK_EVERY)),
        _ => Next::Ask(roster),
    }
}

/// Starts an election immediately, without a pre-vote.
pub(crate) async fn stand(member: &Member) {
    member.heard.calm(Instant::now());
    metrics::counter!(RAFT_ELECTIONS_TOTAL).increment(1);
    member.stood.fetch_add(1, Relaxed);
    tracing::info!(agent = %member.me(), "starting leader election");
    if let Err(error) = member.raft.trigger().elect().await {
        tracing::debug!(%error, "failed to start election because Raft has stopped");
    }
}

/// Polls all other voters concurrently and returns whether the pre-vote succeeded. Once a majority agrees,
/// the rest get only a short time to object, so dead voters do not delay the election.
async fn ask(member: &Member, roster: &Roster, last_leader: Option<AgentId>) -> bool {
    let deadline = member.timing.election_min;
    let heard = member.heard.last_leader().is_some_and(|heard| heard.elapsed() < LEADERS_WORD);
    let leader = last_leader.filter(|leader| heard && *leader != member.me());
    let others = roster.voters.iter().filter(|voter| **voter != member.me());
    let mut asked: FuturesUnordered<_> = others
        .map(|voter| async move {
            let word = async {
                let answer = ping(member, *voter, roster.seats.get(voter)?, deadline).await?;
                let last_log = serde_json::from_slice(&answer.last_log).ok();
                let leads = leader == Some(*voter) && answer.leadership_confirmed == Some(true);
                Some(Word { sees_leader: !answer.leader.is_empty(), leads, last_log })
            };
            (*voter, word.await)
        })
        .collect();
    let (mut words, mut awaited) = (Vec::new(), leader);
    let agreed = |words: &[Option<Word>]| consents(words, roster.voters.len(), member.log.last());
    let late = sleep(deadline);
    tokio::pin!(late);
    loop {
        tokio::select! {
            word = asked.next() => match word {
                Some((voter, word)) => {
                    words.push(word);
                    awaited = awaited.filter(|leader| *leader != voter);
                }
                None => break,
            },
            () = &mut late => break,
        }
        let last_moment = Instant::now() + if awaited.is_some() { LEADERS_MOMENT } else { LAST_MOMENT };
        if agreed(&words) && last_moment < late.deadline() {
            late.as_mut().reset(last_moment);
        }
    }
    agreed(&words)
}

/// Returns the current leader, if this member has heard from it within the lease. This is the leader that the
/// member reports in responses to pings and join requests.
pub(crate) fn visible_leader(member: &Member) -> Option<AgentId> {
    let lease = member.lease();
    let metrics = member.raft.metrics();
    let metrics = metrics.borrow();
    let leader = metrics.current_leader.and_then(agent).filter(|leader| !member.trust.is_revoked(*leader))?;
    let fresh = if leader == member.me() {
        metrics.millis_since_quorum_ack.is_some_and(|millis| u128::from(millis) <= lease.as_millis())
    } else {
        member.heard.last_leader().is_some_and(|heard| heard.elapsed() <= lease)
    };
    fresh.then_some(leader)
}

#[cfg(test)]
mod tests {
    use openraft::CommittedLeaderId;
    use rand::{SeedableRng, rngs::StdRng};

    use super::*;
    use crate::options::Profile;

    fn log(term: u64, index: u64) -> Option<LogId> {
        Some(LogId::new(CommittedLeaderId::new(term, 1), index))
    }

    fn word(sees_leader: bool, last_log: Option<LogId>) -> Option<Word> {
        Some(Word { sees_leader, leads: false, last_log })
    }

    #[test]
    fn a_majority_must_see_no_leader() {
        let (free, led) = (word(false, log(1, 5)), word(true, log(1, 5)));
        let consents = |words: &[Option<Word>]| consents(words, words.len() + 1, log(1, 5));
        assert!(consents(&[free, None]));
        assert!(consents(&[free, led]), "one voter that sees a leader cannot block a majority");
        assert!(!consents(&[led, None]));
        assert!(!consents(&[None, None]));
        assert!(!consents(&[None]));
        assert!(consents(&[free, free, None, None]));
        assert!(!consents(&[free, None, None, None]));
    }

    #[test]
    fn patience_grows_with_failed_attempts() {
        let mut attempts = Attempts::default();
        attempts.seen(7, true);
        let patience = |attempts: &mut Attempts, term| {
            attempts.seen(term, false);
            attempts.patience()
        };
        assert_eq!(
            [7, 8, 9, 10, 10, 11, 12, 13, 14].map(|term| patience(&mut attempts, term)),
            [1, 1, 1, 2, 2, 4, 8, 16, 16]
        );
        attempts.seen(14, true);
        assert_eq!(patience(&mut attempts, 900_000), 1, "a jump in the term counts as one attempt");
        (0..4).for_each(|_| attempts.stood());
        assert_eq!(attempts.patience(), 4);
    }

    #[test]
    fn a_leader_that_lives_is_not_deposed() {
        let leader = Some(Word { sees_leader: true, leads: true, last_log: log(1, 5) });
        assert!(!consents(&[word(false, log(1, 5)), leader], 3, log(1, 5)));
    }

    #[test]
    fn who_is_behind_does_not_stand() {
        let words = [word(false, log(2, 5)), word(false, None)];
        assert!(!consents(&words, 3, log(2, 4)));
        assert!(consents(&words, 3, log(2, 5)));
        // Terms are compared before lengths (Raft thesis, section 3.6.1).
        assert!(consents(&words, 3, log(3, 1)));
        assert!(!consents(&words, 3, log(1, 9)));
    }

    #[test]
    fn voters_ask_in_turn_from_the_silent_leader_on() {
        let id = AgentId::from_random;
        let mut voters: Vec<_> = [1, 2, 3, 4, 5].map(id).into();
        voters.sort();
        let all: BTreeSet<_> = voters.iter().copied().collect();
        let turns =
            |leader: Option<AgentId>| voters.iter().map(|me| turn(&all, *me, leader)).collect::<Vec<_>>();
        assert_eq!(turns(None), [0, 1, 2, 3, 4]);
        assert_eq!(turns(Some(voters[4]))[..4], [0, 1, 2, 3]);
        let from_the_second = turns(Some(voters[1]));
        assert_eq!((from_the_second[0], &from_the_second[2..]), (3, &[0, 1, 2][..]));
    }

    #[test]
    fn the_first_turn_comes_when_the_lease_is_over_and_later_waits_differ() {
        let mut rng = StdRng::seed_from_u64(7);
        let timing = Profile::Lan.timing();
        let turns: Vec<_> = (0..4).map(|turn| Wait::Turn.length(timing, timing.lease(), turn)).collect();
        assert!(turns[0] > timing.lease() && turns[0] < timing.lease() + timing.heartbeat / 2, "{turns:?}");
        assert!(turns.windows(2).all(|pair| pair[1] - pair[0] == timing.turn()));
        let waits: Vec<_> =
            (0..20).map(|_| Wait::draw(timing, &mut rng).length(timing, timing.lease(), 0)).collect();
        assert!(waits.iter().max() > waits.iter().min());
        assert!(waits.iter().all(|wait| *wait > timing.lease() / 2));
    }
}
