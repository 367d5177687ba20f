//! Measures how one group at its limits affects the others:
//! `e2e storm --agents 300 --greedy --rounds 10`.

use std::{
    fs,
    net::{SocketAddr, TcpStream},
    process::Command,
    time::{Duration, Instant},
};

use warren_testkit::{
    Site, caller,
    crew::Crew,
    eventually, hold,
    opens::Opens,
    rpc::admin::{Nothing, UpdateResource},
    target,
};

use crate::herd::Herd;

const GREEDY: &str = "greedy";
/// The greedy group has the largest allowed number of resources.
const RESOURCES: usize = 1_000;
const MEASURED: Duration = Duration::from_secs(3);
const EDITED_WITHIN: Duration = Duration::from_secs(10);
const MEMBERS: usize = 3;
/// Number of callers per resource of the other groups. Each opens sessions back to back.
const CALLERS: usize = 1;
/// Sessions that the greedy group's callers try to hold open.
const HELD: usize = 6_000;

/// Session open latencies of the other groups over a measurement period.
#[derive(Debug, Default)]
struct Served {
    took: Vec<Duration>,
    during: Duration,
}

impl Served {
    fn add(&mut self, more: Self) {
        self.took.extend(more.took);
        self.took.sort_unstable();
        self.during += more.during;
    }

    fn rate(&self) -> f64 {
        self.took.len() as f64 / self.during.as_secs_f64()
    }

    fn p99(&self) -> Duration {
        self.took.get(self.took.len() * 99 / 100).copied().unwrap_or_default()
    }
}

/// Measures session opens with and without load from a greedy group, whose agents are numbered from `first`.
/// `targets` are the resources of the other groups, and `others` are their agents.
pub(super) fn compare(site: &Site, first: usize, called: &[SocketAddr], others: &[Herd], rounds: usize) {
    let herd = found(site, first, MEMBERS);
    // The groups should compete only for the gateway. Pin the agents to a separate CPU, and give the greedy
    // group's agents idle priority there, as if each group had its own machines.
    let last = std::thread::available_parallelism().map_or(0, |cpus| cpus.get() - 1);
    for process in [std::process::id(), site.gateway.id()] {
        told(
            "taskset",
            &["--all-tasks", "--cpu-list", "--pid", &format!("0-{}", last.saturating_sub(1))],
            process,
        );
    }
    for herd in others.iter().chain([&herd]) {
        told("taskset", &["--all-tasks", "--cpu-list", "--pid", &last.to_string()], herd.id());
    }
    told("chrt", &["--idle", "--all-tasks", "--pid", "0"], herd.id());
    let port = fill(site, GREEDY);
    let (mut alone, mut beside) = (Served::default(), Served::default());
    // Also report the median round, because brief stalls on a shared machine dominate the overall p99.
    let (mut rates, mut p99s) = (Vec::new(), Vec::new());
    for round in 1..=rounds {
        let before = measure(called);
        let (held, writes) = (hold_sessions(port), write_config(site, GREEDY));
        let with = measure(called);
        let (count, edits) = (held.len(), writes.finish().into_iter().filter_map(Result::ok).sum::<usize>());
        drop(held);
        println!(
            "round {round}, {count} sessions, {RESOURCES} resources, {edits} edits: {}",
            compared(&before, &with)
        );
        let (rate, p99) = changes(&before, &with);
        rates.push(rate);
        p99s.push(p99);
        alone.add(before);
        beside.add(with);
        hold("sessions end", Duration::from_secs(2), || true);
    }
    println!("all rounds: {}", compared(&alone, &beside));
    let [rate, p99] = [rates, p99s].map(|mut all| {
        all.sort_by(f64::total_cmp);
        all.get(all.len() / 2).copied().unwrap_or_default()
    });
    println!("median of the rounds: {rate:+.1} % opens, {p99:+.1} % p99");
}

/// Returns the change in opens per second and in p99 latency, both in percent.
fn changes(alone: &Served, beside: &Served) -> (f64, f64) {
    ((beside.rate() / alone.rate() - 1.0) * 100.0, (beside.p99().div_duration_f64(alone.p99()) - 1.0) * 100.0)
}

fn compared(alone: &Served, beside: &Served) -> String {
    let (rate, p99) = changes(alone, beside);
    format!(
        "others alone {:.0} opens/s, p99 {:.1?}; beside it {:.0} opens/s, p99 {:.1?}: {rate:+.1} %, {p99:+.1} %",
        alone.rate(),
        alone.p99(),
        beside.rate(),
        beside.p99(),
    )
}

/// Runs `taskset` or `chrt` on a process.
fn told(program: &str, args: &[&str], process: u32) {
    let told = Command::new(program).args(args).arg(process.to_string()).output();
    assert!(told.is_ok_and(|told| told.status.success()), "{program} schedules a process");
}

/// Starts the greedy group in a separate process.
fn found(site: &Site, first: usize, members: usize) -> Herd {
    site.run(&["groups", "create", GREEDY]).ok();
    let (tokens, dir) = (site.path("greedy-token"), site.path("herds"));
    let token = site.token_of(GREEDY, &["--max-uses", &members.to_string()]);
    fs::write(&tokens, token).expect("the site's directory can be written");
    let mut herd = Herd::start(&site.url(), &site.ca(), &tokens, &dir, first, members);
    let members = u64::try_from(members).expect("a count");
    eventually("the greedy group is connected", Duration::from_secs(120), || {
        (herd.counts().tunnels == 2 * members).then_some(())
    });
    herd
}

/// Gives the group the maximum number of resources, and returns the address of one of them.
fn fill(site: &Site, group: &str) -> SocketAddr {
    let echo = target::echo();
    let resources = (0..RESOURCES)
        .map(|number| format!("  r{number}: {{target: '{echo}', health_check: {{disabled: true}}}}\n"));
    let file = site.path("greedy.yaml");
    fs::write(&file, format!("resources:\n{}", resources.collect::<String>()))
        .expect("the site's directory can be written");
    eventually("the group accepts the config", Duration::from_secs(60), || {
        let set = ["config", "set", "--group", group, "-f", &file.display().to_string()];
        (site.run(&set).code == 0).then_some(())
    });
    let (port, _) = eventually("all have ports", Duration::from_secs(120), || {
        let listed = site.run(&["resources", "list", "--group", group]).try_json()?;
        let listed = listed.as_array()?.iter().map(|one| one["listen"].as_str()?.parse().ok());
        let ports: Vec<SocketAddr> = listed.collect::<Option<_>>()?;
        ports.first().copied().filter(|_| ports.len() == RESOURCES)
    });
    port
}

/// Opens sessions until the gateway's per-group limit or `MAX_HELD_SESSIONS` is reached.
fn hold_sessions(port: SocketAddr) -> Vec<TcpStream> {
    (0..HELD).map_while(|_| caller::open_echo(port).ok()).map(|(session, _)| session).collect()
}

/// Edits the config as fast as the group accepts edits.
fn write_config(site: &Site, group: &str) -> Crew<usize> {
    let admin = site.admin();
    let group = group.to_owned();
    let mut crew = Crew::default();
    crew.spawn(move |stop| {
        let mut edits = 0;
        while !stop.is_set() {
            let ask = UpdateResource {
                group: group.clone(),
                name: "r0".to_owned(),
                description: Some(format!("edit {edits}")),
            };
            let done = admin.call::<_, Nothing>("Resources/Update", ask, EDITED_WITHIN);
            edits += usize::from(done.is_ok());
        }
        edits
    });
    crew
}

fn measure(called: &[SocketAddr]) -> Served {
    let begun = Instant::now();
    let calls: Vec<Opens> = called.iter().map(|at| Opens::start(*at, CALLERS, Duration::ZERO)).collect();
    hold("callers open sessions", MEASURED, || true);
    let opens = calls.into_iter().flat_map(Opens::finish);
    let mut took: Vec<_> =
        opens.map(|open| open.outcome.map(|()| open.took).expect("no open fails")).collect();
    took.sort_unstable();
    Served { took, during: begun.elapsed() }
}
