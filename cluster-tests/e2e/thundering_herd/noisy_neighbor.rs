//! Measures how one group at its limits affects the others:
//! `e2e thundering_herd --agents 300 --greedy --rounds 10`.

use std::{
    net::{SocketAddr, TcpStream},
    process::Command,
    time::{Duration, Instant},
};

use warren_testkit::{
    Site, caller, eventually,
    load::{Latencies, SessionLoad, median},
    rpc::admin::{EmptyResponse, UpdateResourceRequest},
    target,
    thread_group::ThreadGroup,
    wait::sleep,
};

use crate::{herd::Herd, process::run_checked};

const GREEDY_GROUP: &str = "greedy";
/// The greedy group has the largest allowed number of resources.
const RESOURCES: usize = 1_000;
const MEASURE_DURATION: Duration = Duration::from_secs(3);
const EDIT_TIMEOUT: Duration = Duration::from_secs(10);
const MEMBERS: usize = 3;
/// Number of callers per resource of the other groups. Each opens sessions back to back.
const CALLERS: usize = 1;
/// Sessions that the greedy group's callers try to hold open.
const MAX_HELD_SESSIONS: usize = 6_000;

/// Session open latencies of the other groups over a measurement period.
#[derive(Debug, Default)]
struct OpenLatencies {
    latencies: Vec<Duration>,
    elapsed: Duration,
}

impl OpenLatencies {
    fn merge(&mut self, more: Self) {
        self.latencies.extend(more.latencies);

        self.elapsed += more.elapsed;
    }

    fn rate(&self) -> f64 {
        self.latencies.len() as f64 / self.elapsed.as_secs_f64()
    }

    fn p99(&self) -> Duration {
        Latencies::from_iter(self.latencies.iter().copied()).quantile(0.99)
    }
}

/// Measures session opens with and without load from a greedy group, whose agents are numbered from
/// `first`. `targets` are the resources of the other groups, and `others` are their agents.
pub(super) fn measure_isolation(
    site: &Site,
    first: usize,
    targets: &[SocketAddr],
    others: &[Herd],
    rounds: usize,
) {
    let herd = start_greedy_group(site, first, MEMBERS);
    // The groups should compete only for the gateway. Pin the agents to a separate CPU, and give
    // the greedy group's agents idle priority there, as if each group had its own machines.
    let last = std::thread::available_parallelism().map_or(0, |cpus| cpus.get() - 1);
    for process in [std::process::id(), site.gateway.pid()] {
        set_scheduling(
            "taskset",
            &[
                "--all-tasks",
                "--cpu-list",
                "--pid",
                &format!("0-{}", last.saturating_sub(1)),
            ],
            process,
        );
    }
    for herd in others.iter().chain([&herd]) {
        set_scheduling(
            "taskset",
            &["--all-tasks", "--cpu-list", "--pid", &last.to_string()],
            herd.pid(),
        );
    }
    set_scheduling("chrt", &["--idle", "--all-tasks", "--pid", "0"], herd.pid());
    let port = create_max_resources(site, GREEDY_GROUP);
    let mut baseline = OpenLatencies::default();
    let mut contended = OpenLatencies::default();
    // Also report the median round, because brief stalls on a shared machine dominate the overall
    // p99.
    let mut rates = Vec::new();
    let mut p99s = Vec::new();
    for round in 1..=rounds {
        let before = measure_opens(targets);
        let held = hold_sessions(port);
        let writes = start_config_churn(site, GREEDY_GROUP);
        let with = measure_opens(targets);
        let count = held.len();
        let edits = writes
            .stop_and_join()
            .into_iter()
            .filter_map(Result::ok)
            .sum::<usize>();
        drop(held);
        println!(
            "round {round}, {count} sessions, {RESOURCES} resources, {edits} edits: {}",
            format_comparison(&before, &with)
        );
        let (rate, p99) = percent_changes(&before, &with);
        rates.push(rate);
        p99s.push(p99);
        baseline.merge(before);
        contended.merge(with);
        sleep(Duration::from_secs(2));
    }
    println!("all rounds: {}", format_comparison(&baseline, &contended));
    let rate = median(&rates).unwrap_or_default();
    let p99 = median(&p99s).unwrap_or_default();
    println!("median of the rounds: {rate:+.1} % opens, {p99:+.1} % p99");
}

/// Returns the change in opens per second and in p99 latency, both in percent.
fn percent_changes(baseline: &OpenLatencies, contended: &OpenLatencies) -> (f64, f64) {
    (
        (contended.rate() / baseline.rate() - 1.0) * 100.0,
        (contended.p99().div_duration_f64(baseline.p99()) - 1.0) * 100.0,
    )
}

fn format_comparison(baseline: &OpenLatencies, contended: &OpenLatencies) -> String {
    let (rate, p99) = percent_changes(baseline, contended);
    format!(
        "others alone {:.0} opens/s, p99 {:.1?}; beside it {:.0} opens/s, p99 {:.1?}: {rate:+.1} %, {p99:+.1} %",
        baseline.rate(),
        baseline.p99(),
        contended.rate(),
        contended.p99(),
    )
}

/// Runs `taskset` or `chrt` on a process.
fn set_scheduling(program: &str, args: &[&str], process: u32) {
    run_checked(Command::new(program).args(args).arg(process.to_string()));
}

/// Starts the greedy group in a separate process.
fn start_greedy_group(site: &Site, first: usize, members: usize) -> Herd {
    site.run(&["groups", "create", GREEDY_GROUP])
        .assert_success();
    let token = site.create_token_for(GREEDY_GROUP, &["--max-uses", &members.to_string()]);
    let mut herd = Herd::start(
        site,
        &site.write_file("greedy-token", &token),
        first,
        members,
    );
    let members = u64::try_from(members).expect("a count");
    eventually(
        "the greedy group is connected",
        Duration::from_secs(120),
        || (herd.counts().tunnels == 2 * members).then_some(()),
    );
    herd
}

/// Gives the group the maximum number of resources, and returns the address of one of them.
fn create_max_resources(site: &Site, group: &str) -> SocketAddr {
    let echo = target::echo();
    let resources = (0..RESOURCES).map(|number| {
        format!("  r{number}: {{target: '{echo}', health_check: {{disabled: true}}}}\n")
    });
    let file = site.write_file(
        "greedy.yaml",
        &format!("resources:\n{}", resources.collect::<String>()),
    );
    eventually(
        "the group accepts the config",
        Duration::from_secs(60),
        || {
            let set = ["config", "set", "--group", group, "-f", &file];
            (site.run(&set).code == 0).then_some(())
        },
    );
    let (port, _) = eventually("all have ports", Duration::from_secs(120), || {
        let listed = site
            .run(&["resources", "list", "--group", group])
            .try_list()?;
        let listed = listed
            .as_array()?
            .iter()
            .map(|one| one["listen"].as_str()?.parse().ok());
        let ports: Vec<SocketAddr> = listed.collect::<Option<_>>()?;
        ports.first().copied().filter(|_| ports.len() == RESOURCES)
    });
    port
}

/// Opens sessions until the gateway's per-group limit or `MAX_HELD_SESSIONS` is reached.
fn hold_sessions(port: SocketAddr) -> Vec<TcpStream> {
    (0..MAX_HELD_SESSIONS)
        .map_while(|_| caller::open_echo(port).ok())
        .map(|(session, _)| session)
        .collect()
}

/// Edits the config as fast as the group accepts edits.
fn start_config_churn(site: &Site, group: &str) -> ThreadGroup<usize> {
    let admin = site.admin_client();
    let group = group.to_owned();
    let mut crew = ThreadGroup::default();
    crew.spawn(move |stop| {
        let mut edits = 0;
        while !stop.is_set() {
            let request = UpdateResourceRequest {
                group: group.clone(),
                name: "r0".to_owned(),
                description: Some(format!("edit {edits}")),
            };
            let done = admin.call::<_, EmptyResponse>("Resources/Update", request, EDIT_TIMEOUT);
            edits += usize::from(done.is_ok());
        }
        edits
    });
    crew
}

fn measure_opens(targets: &[SocketAddr]) -> OpenLatencies {
    let started = Instant::now();
    let calls: Vec<SessionLoad> = targets
        .iter()
        .map(|at| SessionLoad::opens(*at, CALLERS, Duration::ZERO))
        .collect();
    sleep(MEASURE_DURATION);
    let opens = calls
        .into_iter()
        .flat_map(|load| load.finish().assert_no_failures().0);
    let latencies = opens.flat_map(|open| open.latencies).collect();
    OpenLatencies {
        latencies,
        elapsed: started.elapsed(),
    }
}
