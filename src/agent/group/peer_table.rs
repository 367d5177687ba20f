//! What this member knows about each peer from pings: its health, and what the peer last reported.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;
use warren_api::v1;
use warren_core::{
    id::AgentId,
    state::{Level, Verdict},
};

use crate::judge::{Judge, weigh};

/// A peer counts as reachable for this long after the last contact.
const HEARD_FOR: Duration = Duration::from_secs(2);

/// A live peer pings this member at least this often.
const ENDED_AFTER: Duration = Duration::from_secs(1);

/// The health and latest report of each peer.
#[derive(Debug, Default)]
pub(crate) struct Watched(Mutex<BTreeMap<AgentId, Seen>>);

#[derive(Debug)]
struct Seen {
    judge: Judge,
    /// When the peer last responded to a ping or sent one.
    heard: Option<Instant>,
    said: Said,
    /// The peer's port has refused a connection since the last contact.
    refused: bool,
    /// A ping to the peer is in flight.
    asking: bool,
}

/// What a peer reports about itself in response to a ping.
#[derive(Debug, Clone, Default)]
pub(crate) struct Said {
    /// The members that the peer can reach.
    pub(crate) hears: BTreeSet<AgentId>,
    /// The leader that the peer follows.
    pub(crate) leader: Option<AgentId>,
    /// If the peer is the leader, whether it has quorum.
    pub(crate) leads: Option<bool>,
    /// The peer is about to shut down.
    pub(crate) leaving: bool,
    /// The highest feature level that the peer supports.
    pub(crate) level: Level,
}

impl Said {
    pub(crate) fn read(answer: &v1::PingResponse) -> Self {
        Self {
            hears: answer.reachable_peers.iter().filter_map(|id| id.parse().ok()).collect(),
            leader: answer.leader.parse().ok(),
            leads: answer.leadership_confirmed,
            leaving: answer.shutting_down,
            level: Level::known_to(answer.feature_level),
        }
    }
}

impl Watched {
    /// Makes the table track exactly `others`, and returns those without a ping in flight. The caller must
    /// ping each of them and record a response or a miss.
    pub(crate) fn due(&self, others: &BTreeSet<AgentId>, now: Instant) -> Vec<AgentId> {
        let mut table = self.0.lock();
        table.retain(|peer, _| others.contains(peer));
        let due = others.iter().filter(|peer| {
            let seen = table.entry(**peer).or_insert_with(|| Seen::new(now));
            !std::mem::replace(&mut seen.asking, true)
        });
        due.copied().collect()
    }

    pub(crate) fn answered(&self, peer: AgentId, said: Said, now: Instant) {
        if let Some(seen) = self.0.lock().get_mut(&peer) {
            seen.judge.answered(now);
            seen.heard = Some(now);
            seen.said = said;
            (seen.refused, seen.asking) = (false, false);
        }
    }

    pub(crate) fn missed(&self, peer: AgentId, now: Instant) {
        if let Some(seen) = self.0.lock().get_mut(&peer) {
            seen.judge.missed(now);
            seen.said.hears.clear();
            seen.said.leader = None;
            // The peer may come back with an older version.
            seen.said.level = Level::OLDEST;
            seen.asking = false;
        }
    }

    /// Records a ping from the peer.
    pub(crate) fn called(&self, peer: AgentId, now: Instant) {
        if let Some(seen) = self.0.lock().get_mut(&peer) {
            seen.heard = Some(now);
            seen.refused = false;
        }
    }

    /// Records that the peer's host refused a connection.
    pub(crate) fn refused(&self, peer: AgentId) {
        if let Some(seen) = self.0.lock().get_mut(&peer) {
            seen.refused = true;
        }
    }

    /// Returns the peers whose process has exited: they were reachable before, their port now refuses
    /// connections, and they have stopped pinging. Peers that are merely unreachable are not included.
    pub(crate) fn ended(&self, now: Instant) -> BTreeSet<AgentId> {
        let table = self.0.lock();
        let silent = |seen: &Seen| seen.heard.is_some_and(|heard| now.duration_since(heard) > ENDED_AFTER);
        let ended = table.iter().filter(|(_, seen)| seen.refused && silent(seen));
        ended.map(|(peer, _)| *peer).collect()
    }

    /// Returns the peers that this member has had recent contact with.
    pub(crate) fn hears(&self, now: Instant) -> Vec<AgentId> {
        let table = self.0.lock();
        let lately = table
            .iter()
            .filter(|(_, seen)| seen.heard.is_some_and(|heard| now.duration_since(heard) <= HEARD_FOR));
        lately.map(|(peer, _)| *peer).collect()
    }

    /// Counts the `voters` that are responsive, including this member.
    pub(crate) fn in_touch(&self, voters: &BTreeSet<AgentId>, me: AgentId) -> usize {
        let table = self.0.lock();
        let in_touch =
            |voter: &&AgentId| **voter == me || table.get(*voter).is_some_and(|seen| seen.judge.in_touch());
        voters.iter().filter(in_touch).count()
    }

    /// Returns whether another voter reports `leader` as its leader.
    pub(crate) fn follow(&self, leader: AgentId, voters: &BTreeSet<AgentId>) -> bool {
        let follows = |(peer, seen): (&AgentId, &Seen)| {
            *peer != leader && voters.contains(peer) && seen.said.leader == Some(leader)
        };
        self.0.lock().iter().any(follows)
    }

    /// Returns whether `leader` last reported that it has quorum, or true if it has not reported. A follower
    /// cannot observe this directly.
    pub(crate) fn has_majority(&self, leader: AgentId) -> bool {
        self.0.lock().get(&leader).and_then(|seen| seen.said.leads).unwrap_or(true)
    }

    /// Returns each peer's health and the reason for it, taking the other peers' reports into account.
    pub(crate) fn judged(&self) -> BTreeMap<AgentId, (Verdict, &'static str)> {
        let table = self.0.lock();
        let judge = |(peer, seen): (&AgentId, &Seen)| {
            let witnesses = table.values().filter(|other| other.said.hears.contains(peer)).count();
            (*peer, weigh(seen.judge.verdict(), witnesses))
        };
        table.iter().map(judge).collect()
    }

    /// Returns the peers that are up and not shutting down.
    pub(crate) fn stay(&self) -> BTreeSet<AgentId> {
        let table = self.0.lock();
        let stay = table.iter().filter(|(_, seen)| seen.judge.verdict() == Verdict::Up && !seen.said.leaving);
        stay.map(|(peer, _)| *peer).collect()
    }

    /// Returns the feature levels of the peers that are up.
    pub(crate) fn levels(&self) -> BTreeMap<AgentId, Level> {
        let table = self.0.lock();
        let up = table.iter().filter(|(_, seen)| seen.judge.verdict() == Verdict::Up);
        up.map(|(peer, seen)| (*peer, seen.said.level)).collect()
    }
}

impl Seen {
    fn new(now: Instant) -> Self {
        Self { judge: Judge::new(now), heard: None, said: Said::default(), refused: false, asking: false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_has_ended_when_its_port_refuses_and_it_calls_nobody() {
        let (watched, begun) = (Watched::default(), Instant::now());
        let at = |ms| begun + Duration::from_millis(ms);
        let [b, c] = [2, 3].map(AgentId::from_random);
        watched.due(&agents(&[2, 3]), begun);
        watched.refused(c);
        assert_eq!(
            watched.ended(at(5_000)),
            agents(&[]),
            "a firewall may refuse for a peer that was never reached"
        );
        watched.answered(b, Said::default(), at(0));
        watched.missed(b, at(500));
        assert_eq!(watched.ended(at(5_000)), agents(&[]), "a timeout does not prove an exit");
        watched.refused(b);
        assert_eq!(watched.ended(at(900)), agents(&[]));
        assert_eq!(watched.ended(at(1_100)), agents(&[2]));
        watched.called(b, at(1_200));
        assert_eq!(watched.ended(at(5_000)), agents(&[]), "the peer is alive");
    }

    fn agents(numbers: &[u64]) -> BTreeSet<AgentId> {
        numbers.iter().map(|number| AgentId::from_random(*number)).collect()
    }

    #[test]
    fn a_member_that_only_others_hear_is_suspect() {
        let (watched, mut now) = (Watched::default(), Instant::now());
        let [b, c] = [2, 3].map(AgentId::from_random);
        assert_eq!(watched.due(&agents(&[2, 3]), now).len(), 2);
        assert_eq!(watched.due(&agents(&[2, 3]), now), [], "each peer has a ping in flight");
        for _ in 0..10 {
            now += Duration::from_millis(500);
            watched.answered(b, Said { hears: agents(&[3]), ..Said::default() }, now);
            watched.missed(c, now);
        }
        assert_eq!(watched.judged()[&c].0, Verdict::Suspect);
        assert_eq!(watched.in_touch(&agents(&[1, 2, 3]), AgentId::from_random(1)), 2);
        assert_eq!(watched.hears(now), [b]);
        assert_eq!(watched.stay(), agents(&[2]), "{c} does not answer");
        watched.answered(b, Said { leaving: true, ..Said::default() }, now);
        assert_eq!(watched.stay(), agents(&[]));
        assert_eq!(watched.judged()[&c], (Verdict::Down, "unreachable from all peers"));
        // A peer that left the group is dropped from the table.
        watched.due(&agents(&[2]), now);
        assert!(!watched.judged().contains_key(&c));
        watched.answered(b, Said { leader: Some(c), ..Said::default() }, now);
        assert!(watched.follow(c, &agents(&[2])));
        assert!(!watched.follow(c, &agents(&[1])), "only voters' reports count");
        watched.missed(b, now);
        assert!(!watched.follow(c, &agents(&[2])));
        assert!(watched.has_majority(b), "quorum is assumed without a report");
        watched.answered(b, Said { leads: Some(false), ..Said::default() }, now);
        assert!(!watched.has_majority(b));
        watched.called(b, now + Duration::from_secs(9));
        assert_eq!(watched.hears(now + Duration::from_secs(10)), [b]);
    }
}
