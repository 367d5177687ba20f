//! What this member knows about each peer from pings: its health, and what the peer last reported.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;
use warren_api::v1;
use warren_core::{
    bandwidth::DemandReport, config::feature_level::FeatureLevel, group::state::HealthState,
    id::AgentId,
};

use crate::{
    peer::failure_detector::{FailureDetector, combine_with_peer_reports},
    timeouts::ReachabilityTimeouts,
};

/// A peer counts as lost while it has been silent for this long. A shorter pause can break its
/// tunnels too, and an older silence says nothing about tunnels that break now.
const LOST_SILENCE: Range<Duration> = Duration::from_secs(7)..Duration::from_secs(60);

/// The health and latest report of each peer.
#[derive(Debug, Default)]
pub(crate) struct PeerTable {
    peers: Mutex<BTreeMap<AgentId, PeerRecord>>,
    timeouts: ReachabilityTimeouts,
}

#[derive(Debug)]
struct PeerRecord {
    detector: FailureDetector,
    /// When the peer last responded to a ping or sent one, or a pause in its pings was renewed.
    last_contact: Option<Instant>,
    report: PeerReport,
    /// The peer's port has refused a connection since the last contact.
    refused: bool,
    ping_in_flight: bool,
    /// When the latest ping was answered, if the peer was up and repeated its previous report.
    steady_at: Option<Instant>,
}

/// What a peer reports about itself in response to a ping.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PeerReport {
    /// The members that the peer can reach.
    pub(crate) reachable_peers: BTreeSet<AgentId>,
    /// The leader that the peer follows.
    pub(crate) leader: Option<AgentId>,
    /// If the peer is the leader, whether it has quorum.
    pub(crate) has_quorum: Option<bool>,
    /// The peer is about to shut down.
    pub(crate) shutting_down: bool,
    /// The highest feature level that the peer supports.
    pub(crate) level: FeatureLevel,
    /// Index of the last log entry that the peer has applied.
    pub(crate) applied: u64,
    /// The response came through a gateway.
    pub(crate) is_relayed: bool,
}

impl PeerReport {
    pub(crate) fn from_response(response: &v1::PingResponse, is_relayed: bool) -> Self {
        Self {
            reachable_peers: response
                .reachable_peers
                .iter()
                .filter_map(|id| id.parse().ok())
                .collect(),
            leader: response.leader.parse().ok(),
            has_quorum: response.leadership_confirmed,
            shutting_down: response.shutting_down,
            level: FeatureLevel::capped_to_newest(response.feature_level),
            applied: response.applied,
            is_relayed,
        }
    }
}

impl PeerTable {
    /// Returns the peers in `others` that have no ping in flight, and marks them as being pinged.
    /// The caller must ping each one and record a response or a miss. Peers that are not in
    /// `others` are removed from the table.
    ///
    /// A steady peer for which `may_pause` returns true is skipped for up to `max_ping_pause`,
    /// and counts as reachable meanwhile.
    pub(crate) fn claim_peers_to_ping(
        &self,
        others: &BTreeSet<AgentId>,
        may_pause: impl Fn(AgentId) -> bool,
        now: Instant,
    ) -> Vec<AgentId> {
        let mut table = self.peers.lock();
        table.retain(|peer, _| others.contains(peer));

        let mut due = Vec::new();
        for &peer in others {
            let record = table.entry(peer).or_insert_with(|| PeerRecord::new(now));
            let is_steady = record
                .steady_at
                .is_some_and(|at| now < at + self.timeouts.max_ping_pause);
            if is_steady && may_pause(peer) {
                record.last_contact = Some(now);
                record.detector.record_pause(now);
                continue;
            }

            record.steady_at = None;
            if !record.ping_in_flight {
                record.ping_in_flight = true;
                due.push(peer);
            }
        }
        due
    }

    pub(crate) fn record_ping_response(&self, peer: AgentId, report: PeerReport, now: Instant) {
        if let Some(record) = self.peers.lock().get_mut(&peer) {
            record.detector.record_response(now);
            record.last_contact = Some(now);
            let is_steady = record.detector.health() == HealthState::Up && record.report == report;
            record.steady_at = is_steady.then_some(now);
            record.report = report;
            record.refused = false;
            record.ping_in_flight = false;
        }
    }

    /// Returns the applied index in the peer's latest response, or 0 if there was none.
    pub(crate) fn applied_by(&self, peer: AgentId) -> u64 {
        self.peers
            .lock()
            .get(&peer)
            .map_or(0, |record| record.report.applied)
    }

    pub(crate) fn record_missed_ping(&self, peer: AgentId, now: Instant) {
        if let Some(record) = self.peers.lock().get_mut(&peer) {
            record.detector.record_miss(now);
            record.report.reachable_peers.clear();
            record.report.leader = None;
            // The peer may come back with an older version.
            record.report.level = FeatureLevel::OLDEST;
            record.ping_in_flight = false;
        }
    }

    /// Records a ping from the peer.
    pub(crate) fn record_incoming_ping(&self, peer: AgentId, now: Instant) {
        if let Some(record) = self.peers.lock().get_mut(&peer) {
            record.last_contact = Some(now);
            record.refused = false;
        }
    }

    /// Records that the peer's host refused a connection.
    pub(crate) fn record_connection_refused(&self, peer: AgentId) {
        if let Some(record) = self.peers.lock().get_mut(&peer) {
            record.refused = true;
        }
    }

    /// Returns the peers whose process has exited: they were reachable before, their port now
    /// refuses connections, and they have stopped pinging. Peers that are merely unreachable are
    /// not included.
    pub(crate) fn exited_peers(&self, now: Instant) -> BTreeSet<AgentId> {
        let table = self.peers.lock();
        let exited = table.iter().filter(|(_, record)| {
            let is_silent = record
                .silence(now)
                .is_some_and(|silence| silence > self.timeouts.exit_silence);
            record.refused && is_silent
        });
        exited.map(|(peer, _)| *peer).collect()
    }

    /// Returns the peers that have just gone silent on a direct path. A relayed peer may only have lost
    /// its uplink.
    pub(crate) fn lost_peers(&self, now: Instant) -> BTreeSet<AgentId> {
        let table = self.peers.lock();
        let lost = table.iter().filter(|(_, record)| {
            let is_silent = record
                .silence(now)
                .is_some_and(|silence| LOST_SILENCE.contains(&silence));
            !record.report.is_relayed && is_silent
        });
        lost.map(|(peer, _)| *peer).collect()
    }

    /// Returns the peers that this member has had recent contact with.
    pub(crate) fn reachable_peers(&self, now: Instant) -> Vec<AgentId> {
        let table = self.peers.lock();
        let recent = table.iter().filter(|(_, record)| {
            if record
                .silence(now)
                .is_some_and(|silence| silence <= self.timeouts.reachable_window)
            {
                return true;
            }

            // A relayed ping may take longer than the window.
            record.report.is_relayed && record.ping_in_flight && record.detector.is_responsive()
        });
        recent.map(|(peer, _)| *peer).collect()
    }

    /// Counts the `voters` that are responsive, including this member.
    pub(crate) fn count_responsive(&self, voters: &BTreeSet<AgentId>, me: AgentId) -> usize {
        let table = self.peers.lock();
        voters
            .iter()
            .filter(|voter| {
                **voter == me
                    || table
                        .get(*voter)
                        .is_some_and(|record| record.detector.is_responsive())
            })
            .count()
    }

    /// Returns whether another voter reports `leader` as its leader.
    pub(crate) fn is_followed_by_voter(&self, leader: AgentId, voters: &BTreeSet<AgentId>) -> bool {
        self.peers.lock().iter().any(|(peer, record)| {
            *peer != leader && voters.contains(peer) && record.report.leader == Some(leader)
        })
    }

    /// Returns whether `leader` last reported that it has quorum, or true if it has not reported. A
    /// follower cannot observe this directly.
    pub(crate) fn leader_has_quorum(&self, leader: AgentId) -> bool {
        self.peers
            .lock()
            .get(&leader)
            .and_then(|record| record.report.has_quorum)
            .unwrap_or(true)
    }

    /// Returns each peer's health and the reason for it, taking the other peers' reports into
    /// account.
    pub(crate) fn health(&self) -> BTreeMap<AgentId, (HealthState, &'static str)> {
        let table = self.peers.lock();
        let mut health = BTreeMap::new();
        for (peer, record) in table.iter() {
            let reachable_from = table
                .values()
                .filter(|reporter| reporter.report.reachable_peers.contains(peer))
                .count();
            health.insert(
                *peer,
                combine_with_peer_reports(record.detector.health(), reachable_from),
            );
        }
        health
    }

    /// Returns the peers that are up and not shutting down.
    pub(crate) fn transfer_candidates(&self) -> BTreeSet<AgentId> {
        let table = self.peers.lock();
        let candidates = table.iter().filter(|(_, record)| {
            record.detector.health() == HealthState::Up && !record.report.shutting_down
        });
        candidates.map(|(peer, _)| *peer).collect()
    }

    /// Returns the feature levels of the peers that are up.
    pub(crate) fn feature_levels(&self) -> BTreeMap<AgentId, FeatureLevel> {
        let table = self.peers.lock();
        let up = table
            .iter()
            .filter(|(_, record)| record.detector.health() == HealthState::Up);
        up.map(|(peer, record)| (*peer, record.report.level))
            .collect()
    }
}

impl PeerRecord {
    fn new(now: Instant) -> Self {
        Self {
            detector: FailureDetector::new(now),
            last_contact: None,
            report: PeerReport::default(),
            refused: false,
            ping_in_flight: false,
            steady_at: None,
        }
    }

    /// Returns the time since the last contact, or `None` if there has been none.
    fn silence(&self, now: Instant) -> Option<Duration> {
        self.last_contact.map(|at| now.duration_since(at))
    }
}

/// The latest report of each other member, and when it arrived.
pub type PeerDemands = BTreeMap<AgentId, (Instant, DemandReport)>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_peer_with_refused_port_counts_as_exited() {
        let table = PeerTable::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let [b, c] = [2, 3].map(AgentId::from_random);
        table.claim_peers_to_ping(&agents(&[2, 3]), |_| false, start);
        table.record_connection_refused(c);
        assert_eq!(
            table.exited_peers(at(5_000)),
            agents(&[]),
            "a firewall may refuse for a peer that was never reached"
        );
        table.record_ping_response(b, PeerReport::default(), at(0));
        table.record_missed_ping(b, at(500));
        assert_eq!(
            table.exited_peers(at(5_000)),
            agents(&[]),
            "a timeout does not prove an exit"
        );
        table.record_connection_refused(b);
        assert_eq!(table.exited_peers(at(900)), agents(&[]));
        assert_eq!(table.exited_peers(at(1_100)), agents(&[2]));
        table.record_incoming_ping(b, at(1_200));
        assert_eq!(
            table.exited_peers(at(5_000)),
            agents(&[]),
            "the peer is alive"
        );
    }

    #[test]
    fn only_a_peer_with_a_direct_path_can_be_lost() {
        let table = PeerTable::default();
        let start = Instant::now();
        table.claim_peers_to_ping(&agents(&[2, 3, 4]), |_| false, start);
        for (peer, is_relayed) in [(2, false), (3, true)] {
            let report = PeerReport {
                is_relayed,
                ..PeerReport::default()
            };
            table.record_ping_response(AgentId::from_random(peer), report, start);
        }
        let lost = [6, 8, 61].map(|s| table.lost_peers(start + Duration::from_secs(s)));
        assert_eq!(lost, [agents(&[]), agents(&[2]), agents(&[])]);
    }

    #[test]
    fn pings_pause_only_while_the_peer_is_steady() {
        let table = PeerTable::default();
        let mut now = Instant::now();
        let peer = AgentId::from_random(2);
        // Runs `ticks` rounds, and returns `p` for each ping and `.` for each skipped one.
        let mut run = |ticks: usize, may_pause: bool, applied: u64| -> String {
            let round = |_| {
                now += Duration::from_millis(500);
                let due = table.claim_peers_to_ping(&agents(&[2]), |_| may_pause, now);
                if due.is_empty() {
                    assert_eq!(table.reachable_peers(now), [peer]);
                    return '.';
                }
                let report = PeerReport {
                    applied,
                    ..PeerReport::default()
                };
                table.record_ping_response(peer, report, now);
                'p'
            };
            (0..ticks).map(round).collect()
        };
        assert_eq!(run(15, true, 1), "pp...........p.");
        assert_eq!(run(2, false, 1), "pp");
        assert_eq!(run(14, true, 2), "...........pp.", "the report has changed");
    }

    fn agents(numbers: &[u64]) -> BTreeSet<AgentId> {
        numbers
            .iter()
            .map(|number| AgentId::from_random(*number))
            .collect()
    }

    #[test]
    fn peer_reachable_only_by_others_is_suspect() {
        let table = PeerTable::default();
        let mut now = Instant::now();
        let [b, c] = [2, 3].map(AgentId::from_random);
        assert_eq!(
            table
                .claim_peers_to_ping(&agents(&[2, 3]), |_| false, now)
                .len(),
            2
        );
        assert_eq!(
            table.claim_peers_to_ping(&agents(&[2, 3]), |_| false, now),
            [],
            "each peer has a ping in flight"
        );
        for _ in 0..10 {
            now += Duration::from_millis(500);
            table.record_ping_response(
                b,
                PeerReport {
                    reachable_peers: agents(&[3]),
                    ..PeerReport::default()
                },
                now,
            );
            table.record_missed_ping(c, now);
        }
        assert_eq!(table.health()[&c].0, HealthState::Suspect);
        assert_eq!(
            table.count_responsive(&agents(&[1, 2, 3]), AgentId::from_random(1)),
            2
        );
        assert_eq!(table.reachable_peers(now), [b]);
        assert_eq!(
            table.transfer_candidates(),
            agents(&[2]),
            "{c} does not answer"
        );
        table.record_ping_response(
            b,
            PeerReport {
                shutting_down: true,
                ..PeerReport::default()
            },
            now,
        );
        assert_eq!(table.transfer_candidates(), agents(&[]));
        assert_eq!(
            table.health()[&c],
            (HealthState::Down, "unreachable from all peers")
        );
        // A peer that left the group is dropped from the table.
        table.claim_peers_to_ping(&agents(&[2]), |_| false, now);
        assert!(!table.health().contains_key(&c));
        table.record_ping_response(
            b,
            PeerReport {
                leader: Some(c),
                ..PeerReport::default()
            },
            now,
        );
        assert!(table.is_followed_by_voter(c, &agents(&[2])));
        assert!(
            !table.is_followed_by_voter(c, &agents(&[1])),
            "only voters' reports count"
        );
        table.record_missed_ping(b, now);
        assert!(!table.is_followed_by_voter(c, &agents(&[2])));
        assert!(
            table.leader_has_quorum(b),
            "quorum is assumed without a report"
        );
        table.record_ping_response(
            b,
            PeerReport {
                has_quorum: Some(false),
                ..PeerReport::default()
            },
            now,
        );
        assert!(!table.leader_has_quorum(b));
        table.record_incoming_ping(b, now + Duration::from_secs(9));
        assert_eq!(table.reachable_peers(now + Duration::from_secs(10)), [b]);
    }
}
