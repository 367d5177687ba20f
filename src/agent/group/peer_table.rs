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

/// How long a member counts as heard after its last sign of life.
const HEARD_FOR: Duration = Duration::from_secs(2);

/// A live member calls at least once in this time.
const ENDED_AFTER: Duration = Duration::from_secs(1);

/// What this member knows of the others.
#[derive(Debug, Default)]
pub(crate) struct Watched(Mutex<BTreeMap<AgentId, Seen>>);

#[derive(Debug)]
struct Seen {
    judge: Judge,
    /// Last sign of life: its answer to our ping, or its ping.
    heard: Option<Instant>,
    said: Said,
    /// Its port has refused connections since the last sign of life: no process listens there.
    refused: bool,
    /// A ping is on its way.
    asking: bool,
}

/// What a member reports about itself in answer to a ping.
#[derive(Debug, Clone, Default)]
pub(crate) struct Said {
    /// Members that it hears.
    pub(crate) hears: BTreeSet<AgentId>,
    /// The leader that it follows.
    pub(crate) leader: Option<AgentId>,
    /// Whether it has a majority, if it leads.
    pub(crate) leads: Option<bool>,
    /// It is about to stop.
    pub(crate) leaving: bool,
    /// The feature level of its program.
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
    /// Watches exactly `others`, and returns those to ping now. The caller must report each as answered or
    /// missed.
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
            // It may return with another version of the program.
            seen.said.level = Level::OLDEST;
            seen.asking = false;
        }
    }

    /// The member called this one.
    pub(crate) fn called(&self, peer: AgentId, now: Instant) {
        if let Some(seen) = self.0.lock().get_mut(&peer) {
            seen.heard = Some(now);
            seen.refused = false;
        }
    }

    /// The peer's machine reported that no process listens at the port.
    pub(crate) fn refused(&self, peer: AgentId) {
        if let Some(seen) = self.0.lock().get_mut(&peer) {
            seen.refused = true;
        }
    }

    /// Members whose process has ended: this member has heard them before, their port now refuses
    /// connections, and they no longer call. Members that are merely unreachable are not included.
    pub(crate) fn ended(&self, now: Instant) -> BTreeSet<AgentId> {
        let table = self.0.lock();
        let silent = |seen: &Seen| seen.heard.is_some_and(|heard| now.duration_since(heard) > ENDED_AFTER);
        let ended = table.iter().filter(|(_, seen)| seen.refused && silent(seen));
        ended.map(|(peer, _)| *peer).collect()
    }

    /// Members that this one has heard recently.
    pub(crate) fn hears(&self, now: Instant) -> Vec<AgentId> {
        let table = self.0.lock();
        let lately = table
            .iter()
            .filter(|(_, seen)| seen.heard.is_some_and(|heard| now.duration_since(heard) <= HEARD_FOR));
        lately.map(|(peer, _)| *peer).collect()
    }

    /// How many of `voters` are in touch, this member among them.
    pub(crate) fn in_touch(&self, voters: &BTreeSet<AgentId>, me: AgentId) -> usize {
        let table = self.0.lock();
        let in_touch =
            |voter: &&AgentId| **voter == me || table.get(*voter).is_some_and(|seen| seen.judge.in_touch());
        voters.iter().filter(in_touch).count()
    }

    /// Whether one of `voters` says that it follows `leader`.
    pub(crate) fn follow(&self, leader: AgentId, voters: &BTreeSet<AgentId>) -> bool {
        let follows = |(peer, seen): (&AgentId, &Seen)| {
            *peer != leader && voters.contains(peer) && seen.said.leader == Some(leader)
        };
        self.0.lock().iter().any(follows)
    }

    /// Whether `leader` has a majority, by its own last report. A follower hears the leader, but not the
    /// other voters.
    pub(crate) fn has_majority(&self, leader: AgentId) -> bool {
        self.0.lock().get(&leader).and_then(|seen| seen.said.leads).unwrap_or(true)
    }

    /// This member's verdict on each other member, with witnesses considered.
    pub(crate) fn judged(&self) -> BTreeMap<AgentId, (Verdict, &'static str)> {
        let table = self.0.lock();
        let judge = |(peer, seen): (&AgentId, &Seen)| {
            let witnesses = table.values().filter(|other| other.said.hears.contains(peer)).count();
            (*peer, weigh(seen.judge.verdict(), witnesses))
        };
        table.iter().map(judge).collect()
    }

    /// Members that answer and are not about to stop.
    pub(crate) fn stay(&self) -> BTreeSet<AgentId> {
        let table = self.0.lock();
        let stay = table.iter().filter(|(_, seen)| seen.judge.verdict() == Verdict::Up && !seen.said.leaving);
        stay.map(|(peer, _)| *peer).collect()
    }

    /// The feature levels of the members that answer.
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
        assert_eq!(watched.ended(at(5_000)), agents(&[]), "never heard: something between us may refuse");
        watched.answered(b, Said::default(), at(0));
        watched.missed(b, at(500));
        assert_eq!(watched.ended(at(5_000)), agents(&[]), "silence is no proof");
        watched.refused(b);
        assert_eq!(watched.ended(at(900)), agents(&[]));
        assert_eq!(watched.ended(at(1_100)), agents(&[2]));
        watched.called(b, at(1_200));
        assert_eq!(watched.ended(at(5_000)), agents(&[]), "it lives");
    }

    fn agents(numbers: &[u64]) -> BTreeSet<AgentId> {
        numbers.iter().map(|number| AgentId::from_random(*number)).collect()
    }

    #[test]
    fn a_member_that_only_others_hear_is_suspect() {
        let (watched, mut now) = (Watched::default(), Instant::now());
        let [b, c] = [2, 3].map(AgentId::from_random);
        assert_eq!(watched.due(&agents(&[2, 3]), now).len(), 2);
        assert_eq!(watched.due(&agents(&[2, 3]), now), [], "each has a ping on its way");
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
        // A member that left the group is forgotten.
        watched.due(&agents(&[2]), now);
        assert!(!watched.judged().contains_key(&c));
        watched.answered(b, Said { leader: Some(c), ..Said::default() }, now);
        assert!(watched.follow(c, &agents(&[2])));
        assert!(!watched.follow(c, &agents(&[1])), "a voter's word only");
        watched.missed(b, now);
        assert!(!watched.follow(c, &agents(&[2])));
        assert!(watched.has_majority(b), "nothing else is known");
        watched.answered(b, Said { leads: Some(false), ..Said::default() }, now);
        assert!(!watched.has_majority(b));
        watched.called(b, now + Duration::from_secs(9));
        assert_eq!(watched.hears(now + Duration::from_secs(10)), [b]);
    }
}
