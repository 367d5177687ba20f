//! Helpers for the fault tests: config writes, Raft metrics, log timestamps and long-lived
//! sessions.

use std::{
    net::{SocketAddr, TcpStream},
    time::{Duration, Instant, UNIX_EPOCH},
};

use warren_testkit::{
    AgentProcess, CliOutput, GROUP, LaunchEnv, Site, caller, eventually, load::Latencies,
    status_oracle::CANARY, target, wait::uptime,
};

use super::WAIT_TIMEOUT;
use crate::{
    cluster::{Cluster, RaftStatus},
    oracle::gateway_log::fetch_records,
};

/// Starts three agents. The first bootstraps the group and runs in `launch_env`.
pub(super) fn add_three_agents(mut site: Site, launch_env: &LaunchEnv) -> Cluster {
    site.add_agent_in(launch_env, "agent-1", &[]);
    site.grow_to(3, &LaunchEnv::default(), &[]);
    Cluster::new(site)
}

/// Waits for a condition, and returns how long that took.
pub(super) fn wait_until(description: &str, mut holds: impl FnMut() -> bool) -> Duration {
    eventually(description, WAIT_TIMEOUT, || holds().then_some(())).1
}

pub(super) fn wait_for_log(agent: &AgentProcess, text: &str) {
    wait_until(&format!("{} logs `{text}`", agent.name), || {
        agent.process.log().contains(text)
    });
}

/// Waits until a member's Raft state meets a condition, and returns that state.
pub(super) fn wait_for_raft(
    cluster: &mut Cluster,
    index: usize,
    description: &str,
    holds: impl Fn(&RaftStatus) -> bool,
) -> RaftStatus {
    eventually(description, WAIT_TIMEOUT, || {
        cluster.raft_status(index).filter(&holds)
    })
    .0
}

/// Returns the Raft state of each member that responds.
pub(super) fn raft_statuses(cluster: &mut Cluster) -> Vec<RaftStatus> {
    (0..cluster.site.agents.len())
        .filter_map(|index| cluster.raft_status(index))
        .collect()
}

/// Waits until the gateway has no tunnel to the victims of a fault. From then on, the fault must
/// fail no new open.
pub(super) fn wait_until_noticed(cluster: &mut Cluster, entry: usize) {
    let entry = &mut cluster.ledger.entries[entry];
    for id in &entry.members {
        wait_until("the gateway notices the fault", || {
            cluster.site.member(id)["tunnels"] == 0
        });
    }
    entry.noticed = Some(uptime());
}

pub(super) fn agent_logs(site: &Site) -> String {
    site.agents
        .iter()
        .map(|agent| agent.process.log())
        .collect()
}

pub(super) fn revision(site: &Site) -> u64 {
    site.admin_client()
        .group_status()
        .expect("the group's status")
        .revision
}

/// Tries to create a resource that no caller uses. It selects no agent, because the response would
/// otherwise also wait for the first health check of a faulty one.
fn create_resource(site: &Site, name: &str) -> CliOutput {
    site.run(&[
        "resources",
        "create",
        name,
        "--group",
        GROUP,
        "--target",
        "127.0.0.1:9",
        "--agents",
        "nobody",
    ])
}

/// Creates a resource, retrying until the write is acknowledged. Returns the elapsed time,
/// including CLI startup.
pub(super) fn write_until_acknowledged(site: &Site, name: &str) -> Duration {
    wait_until(&format!("{name} is written"), || {
        create_resource(site, name).resource_exists()
    })
}

/// Retries a write until it is rejected for lack of a quorum, and returns the elapsed time.
pub(super) fn wait_for_no_quorum_error(site: &Site, name: &str) -> Duration {
    let mut attempts = 0;
    let (refused, elapsed) = eventually("writes are rejected", WAIT_TIMEOUT, || {
        attempts += 1;
        let output = create_resource(site, &format!("{name}-{attempts}"));
        // Early attempts may be committed, and are not confirmed.
        (output.code == 3).then_some(output)
    });
    assert!(refused.stderr.contains("quorum"), "{refused:?}");
    elapsed
}

/// Returns the names of the group's resources.
pub(super) fn resource_names(site: &Site) -> Vec<String> {
    let listed = site.api.list(&format!("resources?group={GROUP}"));
    let names = listed
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|item| item["name"].as_str());
    names
        .filter(|name| *name != CANARY)
        .map(str::to_owned)
        .collect()
}

pub(super) const DAY: Duration = Duration::from_secs(86_400);

/// Returns the time since midnight UTC, on the clock that logs use.
pub(super) fn time_of_day() -> Duration {
    let since = UNIX_EPOCH
        .elapsed()
        .expect("system time is after the epoch");
    Duration::new(since.as_secs() % DAY.as_secs(), since.subsec_nanos())
}

/// Returns the time from the time of day `since` to each later log line that contains `pattern`.
pub(super) fn times_to_matches(since: Duration, log: &str, pattern: &str) -> Latencies {
    let times = log
        .lines()
        .filter(|line| line.contains(pattern))
        .filter_map(parse_log_time);
    // Earlier lines appear nearly a day later.
    times
        .map(|time| time.checked_sub(since).unwrap_or(time + DAY - since))
        .filter(|after| *after < DAY / 2)
        .collect()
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

/// Sessions to the resource `echo` that are kept open during a fault.
#[derive(Debug)]
pub(super) struct HeldSessions {
    /// The address of the resource.
    pub(super) echo: SocketAddr,
    /// Each session, with the ID of the agent that serves it.
    sessions: Vec<(TcpStream, String)>,
}

impl HeldSessions {
    /// Creates the resource and opens `count` sessions.
    pub(super) fn open(site: &Site, count: usize) -> Self {
        let mut held = Self {
            echo: site.create_resource("echo", target::echo()),
            sessions: Vec::new(),
        };
        held.open_more(site, count);
        held
    }

    pub(super) fn open_more(&mut self, site: &Site, count: usize) {
        let sockets: Vec<_> = (0..count)
            .map(|_| caller::open_echo(self.echo).expect("a session opens").0)
            .collect();
        let records = fetch_records(site);
        for socket in sockets {
            let caller = socket.local_addr().expect("a connected socket").to_string();
            let record = records.iter().find(|record| record.caller == caller);
            self.sessions.push((
                socket,
                record.expect("each session is recorded").member.clone(),
            ));
        }
    }

    /// Counts the sessions that `member` serves.
    pub(super) fn count_on(&self, member: &str) -> usize {
        self.sessions.iter().filter(|(_, id)| id == member).count()
    }

    /// Waits until all of `member`'s sessions are closed, and removes them.
    pub(super) fn wait_for_reset(&mut self, member: &str) {
        let start = Instant::now();
        for (mut socket, _) in self.sessions.extract_if(.., |(_, id)| id == member) {
            caller::wait_for_close(&mut socket, WAIT_TIMEOUT.saturating_sub(start.elapsed()))
                .unwrap_or_else(|error| panic!("a session through {member} is not cut: {error}"));
        }
    }

    /// Counts the sessions that fail an echo round trip.
    pub(super) fn count_lost(&self) -> usize {
        self.count_lost_except("")
    }

    /// Counts the sessions that fail an echo round trip, ignoring those on `member`.
    pub(super) fn count_lost_except(&self, member: &str) -> usize {
        let probed = self.sessions.iter().filter(|(_, id)| id != member);
        probed
            .filter(|(socket, _)| caller::round_trip(&mut &*socket, b"still there?").is_err())
            .count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_line_offsets_are_relative_to_time_of_day() {
        let since = Duration::from_secs(13 * 3_600 + 8 * 60 + 57);
        let log = "2026-11-25T13:08:56.900000Z  INFO a: leads\n2026-11-25T13:08:57.250000Z  INFO a: leads\n\
                   2026-11-25T13:08:58.500000Z  INFO b: leads\nno time\n";
        let times = times_to_matches(since, log, "leads");
        assert_eq!(times.quantile(0.0).as_millis(), 250);
        assert_eq!(times.max().as_millis(), 1_500);
        assert_eq!(times_to_matches(since, log, "follows").count(), 0);
        let before_midnight = DAY - Duration::from_millis(100);
        let times = times_to_matches(
            before_midnight,
            "2026-11-26T00:00:00.100000Z leads",
            "leads",
        );
        assert_eq!(times.max().as_millis(), 200);
    }
}
