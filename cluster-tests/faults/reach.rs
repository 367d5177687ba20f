//! Helpers for the fault tests: config writes, Raft metrics, log timestamps and long-lived sessions.

use std::{
    collections::BTreeMap,
    net::{SocketAddr, TcpStream},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use warren_testkit::{GROUP, Site, caller, eventually, http};

/// Generous timeout for anything that must happen eventually.
pub(super) const SOON: Duration = Duration::from_secs(30);
/// How quickly config writes must resume after the leader crashes or is partitioned.
pub(super) const WRITABLE: Duration = Duration::from_secs(1);

/// Creates a resource, retrying until the write is acknowledged. Returns the elapsed time, including CLI
/// startup.
pub(super) fn writable(site: &Site, name: &str) -> Duration {
    // No caller uses this target.
    let create = ["resources", "create", name, "--group", GROUP, "--target", "127.0.0.1:9"];
    let (_, took) =
        eventually(&format!("{name} is written"), SOON, || site.run(&create).was_made().then_some(()));
    took
}

/// Retries a write until it is rejected for lack of a quorum, and returns the elapsed time.
pub(super) fn refused_without_quorum(site: &Site, name: &str) -> Duration {
    let create = ["resources", "create", name, "--group", GROUP, "--target", "127.0.0.1:9"];
    let (refused, took) = eventually("writes are rejected", SOON, || {
        let answer = site.run(&create);
        // Early attempts may report an unknown outcome instead.
        (answer.code == 3).then_some(answer)
    });
    assert!(refused.stderr.contains("quorum"), "{refused:?}");
    took
}

/// Returns the names of the group's resources.
pub(super) fn resources(site: &Site) -> Vec<String> {
    let listed = site.json(&["resources", "list", "--group", GROUP]);
    let names = listed.as_array().into_iter().flatten().filter_map(|one| one["name"].as_str());
    names.map(str::to_owned).collect()
}

/// A member's Raft state, as reported by its metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Said {
    pub(super) term: u64,
    /// Whether it has the leader's role. It may have lost its quorum.
    pub(super) leads: bool,
    /// Whether it is in contact with a majority.
    pub(super) quorum: bool,
    pub(super) revision: u64,
    /// How many elections it has started.
    pub(super) stood: u64,
    /// Whether it has stopped participating in Raft.
    pub(super) stopped: bool,
}

/// The metrics addresses of the agents.
pub(super) fn metrics(site: &mut Site) -> Vec<SocketAddr> {
    site.agents.iter_mut().map(|agent| agent.process.address("metrics")).collect()
}

/// Reads a member's Raft state from its metrics endpoint. Returns `None` if it does not respond.
pub(super) fn said(metrics: SocketAddr) -> Option<Said> {
    let (status, text) = http::get(metrics, "/metrics").ok()?;
    let whole = |name| http::sum(&text, name, "") as u64;
    (status == 200).then(|| Said {
        term: whole("warren_raft_term"),
        leads: whole("warren_raft_is_leader") == 1,
        quorum: whole("warren_group_has_quorum") == 1,
        revision: whole("warren_group_config_revision"),
        stood: whole("warren_raft_elections_total"),
        stopped: whole("warren_raft_stopped") == 1,
    })
}

/// A point in time on both the monotonic clock and the wall clock that logs use.
#[derive(Debug, Clone, Copy)]
pub(super) struct Moment {
    pub(super) instant: Instant,
    /// The time since midnight, UTC.
    pub(super) day: Duration,
}

pub(super) const DAY: Duration = Duration::from_secs(86_400);

impl Moment {
    pub(super) fn now() -> Self {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).expect("system time is after the epoch");
        let seconds = since.as_secs() % DAY.as_secs();
        Self { instant: Instant::now(), day: Duration::new(seconds, since.subsec_nanos()) }
    }

    /// Returns the time from this timestamp to the first later log line that contains `pattern`, or zero.
    pub(super) fn first_after(&self, log: &str, words: &str) -> Duration {
        self.after(log, words).min().unwrap_or_default()
    }

    /// Returns the time from this timestamp to the last log line that contains `pattern`, or zero.
    pub(super) fn last_after(&self, log: &str, words: &str) -> Duration {
        self.after(log, words).max().unwrap_or_default()
    }

    fn after<'a>(&self, log: &'a str, words: &'a str) -> impl Iterator<Item = Duration> {
        let day = self.day;
        let told = log.lines().filter(move |line| line.contains(words)).filter_map(time_of_day);
        // Lines from before this moment would appear nearly a day later.
        told.map(move |time| (time + DAY - day).as_secs_f64() % DAY.as_secs_f64())
            .filter(|after| *after < DAY.as_secs_f64() / 2.0)
            .map(Duration::from_secs_f64)
    }
}

/// Parses the time since midnight from a log line such as `2026-11-25T13:08:57.194805Z INFO …`.
pub(super) fn time_of_day(line: &str) -> Option<Duration> {
    let time = line.get(11..26)?;
    let mut parts = time.splitn(3, ':').map(|part| part.parse::<f64>().ok());
    let (hours, minutes, seconds) = (parts.next()??, parts.next()??, parts.next()??);
    Some(Duration::from_secs_f64(hours * 3_600.0 + minutes * 60.0 + seconds))
}

/// Tracks the leader of each term, and asserts that no term has two.
#[derive(Debug, Default)]
pub(super) struct Terms(BTreeMap<u64, usize>);

impl Terms {
    pub(super) fn note(&mut self, member: usize, said: Said) {
        if said.leads {
            let known = *self.0.entry(said.term).or_insert(member);
            assert_eq!(known, member, "two leaders in term {}", said.term);
        }
    }
}

/// Echo sessions that are kept open during a fault, and the agent that serves each.
#[derive(Debug)]
pub(super) struct Held {
    pub(super) sessions: Vec<TcpStream>,
    /// The agent ID for each entry in `sessions`.
    pub(super) members: Vec<String>,
}

impl Held {
    pub(super) fn open(site: &Site, resource: &str, address: SocketAddr, count: usize) -> Self {
        let open = |_| caller::open_echo(address).expect("a session through a healthy group").0;
        let sessions: Vec<_> = (0..count).map(open).collect();
        let records = site.sessions(resource);
        let member = |session: &TcpStream| {
            let from = session.local_addr().expect("a connected socket").to_string();
            let record = records.iter().find(|record| record["caller_address"] == from.as_str());
            record
                .and_then(|record| record["agent_id"].as_str())
                .expect("each session is recorded")
                .to_owned()
        };
        let members = sessions.iter().map(member).collect();
        Self { sessions, members }
    }

    /// Counts the sessions that `member` serves.
    pub(super) fn on(&self, member: &str) -> usize {
        self.members.iter().filter(|one| *one == member).count()
    }

    /// Waits until all of `member`'s sessions are closed and removes them. Returns the time that the last one
    /// closed.
    pub(super) fn cut(&mut self, member: &str, deadline: Duration) -> Instant {
        let (gone, kept): (Vec<_>, Vec<_>) =
            self.sessions.drain(..).zip(self.members.drain(..)).partition(|(_, one)| one == member);
        (self.sessions, self.members) = kept.into_iter().unzip();
        let until = Instant::now() + deadline;
        for (mut session, _) in gone {
            caller::wait_for_end(&mut session, until.saturating_duration_since(Instant::now()))
                .unwrap_or_else(|why| panic!("a session through {member} is not cut: {why}"));
        }
        Instant::now()
    }

    /// Counts the sessions that fail an echo round trip.
    pub(super) fn lost(&mut self) -> usize {
        self.lost_but("")
    }

    /// Counts the sessions that fail an echo round trip, ignoring those on `member`.
    pub(super) fn lost_but(&mut self, member: &str) -> usize {
        let asked = self.sessions.iter_mut().zip(&self.members).filter(|(_, one)| *one != member);
        asked.filter_map(|(session, _)| caller::round_trip(session, b"still there?").err()).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_tells_how_long_after_a_moment_something_was() {
        let day = Duration::from_secs(13 * 3_600 + 8 * 60 + 57);
        let moment = Moment { instant: Instant::now(), day };
        let log = "2026-11-25T13:08:56.900000Z  INFO a: leads\n2026-11-25T13:08:57.250000Z  INFO a: leads\n\
                   2026-11-25T13:08:58.500000Z  INFO b: leads\nno time\n";
        assert_eq!(moment.first_after(log, "leads").as_millis(), 250);
        assert_eq!(moment.last_after(log, "leads").as_millis(), 1_500);
        assert_eq!(moment.first_after(log, "follows"), Duration::ZERO);
        let midnight = Moment { day: DAY - Duration::from_millis(100), ..moment };
        assert_eq!(midnight.first_after("2026-11-26T00:00:00.100000Z leads", "leads").as_millis(), 200);
    }
}
