//! Helpers for the fault tests: config writes, Raft metrics, log timestamps and long-lived
//! sessions.

use std::{
    collections::BTreeMap,
    net::{SocketAddr, TcpStream},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use warren_testkit::{GROUP, Site, caller, eventually, http};

/// Generous timeout for anything that must happen eventually.
pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// How quickly config writes must resume after the leader crashes or is partitioned.
pub(super) const WRITE_RECOVERY_LIMIT: Duration = Duration::from_secs(1);

/// Creates a resource, retrying until the write is acknowledged. Returns the elapsed time,
/// including CLI startup.
pub(super) fn write_until_acknowledged(site: &Site, name: &str) -> Duration {
    // No caller uses this target.
    let create = [
        "resources",
        "create",
        name,
        "--group",
        GROUP,
        "--target",
        "127.0.0.1:9",
    ];
    let (_, elapsed) = eventually(&format!("{name} is written"), WAIT_TIMEOUT, || {
        site.run(&create).resource_exists().then_some(())
    });
    elapsed
}

/// Retries a write until it is rejected for lack of a quorum, and returns the elapsed time.
pub(super) fn wait_for_no_quorum_error(site: &Site, name: &str) -> Duration {
    let mut attempts = 0;
    let (refused, elapsed) = eventually("writes are rejected", WAIT_TIMEOUT, || {
        attempts += 1;
        let name = format!("{name}-{attempts}");
        let output = site.run(&[
            "resources",
            "create",
            &name,
            "--group",
            GROUP,
            "--target",
            "127.0.0.1:9",
        ]);
        // Early attempts may be committed, and are not confirmed.
        (output.code == 3).then_some(output)
    });
    assert!(refused.stderr.contains("quorum"), "{refused:?}");
    elapsed
}

/// Returns the names of the group's resources.
pub(super) fn resource_names(site: &Site) -> Vec<String> {
    let listed = site.run_json(&["resources", "list", "--group", GROUP]);
    let names = listed
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|item| item["name"].as_str());
    names.map(str::to_owned).collect()
}

/// A member's Raft state, as reported by its metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RaftStatus {
    pub(super) term: u64,
    /// Whether it has the leader's role. It may have lost its quorum.
    pub(super) is_leader: bool,
    /// Whether it is in contact with a majority.
    pub(super) has_quorum: bool,
    pub(super) revision: u64,
    /// How many elections it has started.
    pub(super) elections_started: u64,
    /// Whether it has stopped participating in Raft.
    pub(super) stopped: bool,
}

/// The metrics addresses of the agents.
pub(super) fn metrics_addresses(site: &mut Site) -> Vec<SocketAddr> {
    site.agents
        .iter_mut()
        .map(|agent| agent.process.address("metrics"))
        .collect()
}

/// Reads a member's Raft state from its metrics endpoint. Returns `None` if it does not respond.
pub(super) fn scrape_raft_status(address: SocketAddr) -> Option<RaftStatus> {
    let (status, text) = http::get(address, "/metrics").ok()?;
    let integer = |name| http::sum_samples(&text, name, "") as u64;
    (status == 200).then(|| RaftStatus {
        term: integer("warren_raft_term"),
        is_leader: integer("warren_raft_is_leader") == 1,
        has_quorum: integer("warren_group_has_quorum") == 1,
        revision: integer("warren_group_config_revision"),
        elections_started: integer("warren_raft_elections_total"),
        stopped: integer("warren_raft_stopped") == 1,
    })
}

/// A point in time on both the monotonic clock and the wall clock that logs use.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timestamp {
    pub(super) instant: Instant,
    /// The time since midnight, UTC.
    pub(super) since_midnight: Duration,
}

pub(super) const DAY: Duration = Duration::from_secs(86_400);

impl Timestamp {
    pub(super) fn now() -> Self {
        let since = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .expect("system time is after the epoch");
        let seconds = since.as_secs() % DAY.as_secs();
        Self {
            instant: Instant::now(),
            since_midnight: Duration::new(seconds, since.subsec_nanos()),
        }
    }

    /// Returns the time from this timestamp to the first later log line that contains `pattern`, or
    /// zero.
    pub(super) fn time_to_first_match(&self, log: &str, pattern: &str) -> Duration {
        self.times_to_matches(log, pattern)
            .min()
            .unwrap_or_default()
    }

    /// Returns the time from this timestamp to the last log line that contains `pattern`, or zero.
    pub(super) fn time_to_last_match(&self, log: &str, pattern: &str) -> Duration {
        self.times_to_matches(log, pattern)
            .max()
            .unwrap_or_default()
    }

    fn times_to_matches<'a>(
        &self,
        log: &'a str,
        pattern: &'a str,
    ) -> impl Iterator<Item = Duration> {
        let since_midnight = self.since_midnight;
        let times = log
            .lines()
            .filter(move |line| line.contains(pattern))
            .filter_map(parse_log_time);
        // Lines from before this moment would appear nearly a day later.
        times
            .map(move |time| (time + DAY - since_midnight).as_secs_f64() % DAY.as_secs_f64())
            .filter(|after| *after < DAY.as_secs_f64() / 2.0)
            .map(Duration::from_secs_f64)
    }
}

/// Parses the time since midnight from a log line such as `2026-11-25T13:08:57.194805Z INFO …`.
pub(super) fn parse_log_time(line: &str) -> Option<Duration> {
    let time = line.get(11..26)?;
    let mut parts = time.splitn(3, ':').map(|part| part.parse::<f64>().ok());
    let hours = parts.next()??;
    let minutes = parts.next()??;
    let seconds = parts.next()??;
    Some(Duration::from_secs_f64(
        hours * 3_600.0 + minutes * 60.0 + seconds,
    ))
}

/// Tracks the leader of each term, and asserts that no term has two.
#[derive(Debug, Default)]
pub(super) struct LeadersByTerm(BTreeMap<u64, usize>);

impl LeadersByTerm {
    pub(super) fn observe(&mut self, member: usize, raft: RaftStatus) {
        if raft.is_leader {
            let leader = *self.0.entry(raft.term).or_insert(member);
            assert_eq!(leader, member, "two leaders in term {}", raft.term);
        }
    }
}

/// Echo sessions that are kept open during a fault, and the agent that serves each.
#[derive(Debug)]
pub(super) struct HeldSessions {
    pub(super) sessions: Vec<TcpStream>,
    /// The agent ID for each entry in `sessions`.
    pub(super) members: Vec<String>,
}

impl HeldSessions {
    pub(super) fn open(site: &Site, resource: &str, address: SocketAddr, count: usize) -> Self {
        let open = |_| {
            caller::open_echo(address)
                .expect("a session through a healthy group")
                .0
        };
        let sessions: Vec<_> = (0..count).map(open).collect();
        let records = site.sessions(resource);
        let member = |session: &TcpStream| {
            let from = session
                .local_addr()
                .expect("a connected socket")
                .to_string();
            let record = records
                .iter()
                .find(|record| record["caller_address"] == from.as_str());
            record
                .and_then(|record| record["agent_id"].as_str())
                .expect("each session is recorded")
                .to_owned()
        };
        let members = sessions.iter().map(member).collect();
        Self { sessions, members }
    }

    /// Counts the sessions that `member` serves.
    pub(super) fn count_on(&self, member: &str) -> usize {
        self.members.iter().filter(|item| *item == member).count()
    }

    /// Waits until all of `member`'s sessions are closed and removes them. Returns the time that
    /// the last one closed.
    pub(super) fn wait_for_reset(&mut self, member: &str, timeout: Duration) -> Instant {
        let (affected, remaining): (Vec<_>, Vec<_>) = self
            .sessions
            .drain(..)
            .zip(self.members.drain(..))
            .partition(|(_, item)| item == member);
        (self.sessions, self.members) = remaining.into_iter().unzip();
        let until = Instant::now() + timeout;
        for (mut session, _) in affected {
            caller::wait_for_close(
                &mut session,
                until.saturating_duration_since(Instant::now()),
            )
            .unwrap_or_else(|error| panic!("a session through {member} is not cut: {error}"));
        }
        Instant::now()
    }

    /// Counts the sessions that fail an echo round trip.
    pub(super) fn count_lost(&mut self) -> usize {
        self.count_lost_except("")
    }

    /// Counts the sessions that fail an echo round trip, ignoring those on `member`.
    pub(super) fn count_lost_except(&mut self, member: &str) -> usize {
        let probed = self
            .sessions
            .iter_mut()
            .zip(&self.members)
            .filter(|(_, item)| *item != member);
        probed
            .filter_map(|(session, _)| caller::round_trip(session, b"still there?").err())
            .count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_line_offsets_are_relative_to_timestamp() {
        let since_midnight = Duration::from_secs(13 * 3_600 + 8 * 60 + 57);
        let moment = Timestamp {
            instant: Instant::now(),
            since_midnight,
        };
        let log = "2026-11-25T13:08:56.900000Z  INFO a: leads\n2026-11-25T13:08:57.250000Z  INFO a: leads\n\
                   2026-11-25T13:08:58.500000Z  INFO b: leads\nno time\n";
        assert_eq!(moment.time_to_first_match(log, "leads").as_millis(), 250);
        assert_eq!(moment.time_to_last_match(log, "leads").as_millis(), 1_500);
        assert_eq!(moment.time_to_first_match(log, "follows"), Duration::ZERO);
        let midnight = Timestamp {
            since_midnight: DAY - Duration::from_millis(100),
            ..moment
        };
        assert_eq!(
            midnight
                .time_to_first_match("2026-11-26T00:00:00.100000Z leads", "leads")
                .as_millis(),
            200
        );
    }
}
