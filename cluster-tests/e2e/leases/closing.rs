//! Measures how long after a caller's expiry or deletion its dedicated port refuses connections and
//! its sessions end, at two gateways that share PostgreSQL.
//!
//! Callers are deleted through the first gateway, and times count from when that request is sent.

use std::{
    io::ErrorKind,
    net::{SocketAddr, TcpStream},
    thread,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use warren_testkit::{
    ExtraGateway, Postgres, Site, caller, eventually,
    load::Latencies,
    rpc::RpcClient,
    target,
    wait::{sleep, sleep_until},
};

const TRIALS: u32 = 20;
const TIMEOUT: Duration = Duration::from_secs(30);
const PROBE_INTERVAL: Duration = Duration::from_millis(10);
const TTL_S: u64 = 2;
const BOUND: Duration = Duration::from_secs(1);
const COLUMNS: [&str; 4] = [
    "refused at gateway 1",
    "session ended at gateway 1",
    "refused at gateway 2",
    "session ended at gateway 2",
];

/// One time for each of [`COLUMNS`].
type ClosingTimes = [Duration; 4];

pub(crate) fn run_benchmark() {
    let postgres = Postgres::start(&["listen_addresses=127.0.0.1"]);
    let store = postgres.create_database("warren");
    let key = postgres.data_dir().with_file_name("operator.key");
    let key = key.display().to_string();
    let shared = [
        "--operator-key-file",
        &key,
        "--dedicated-ports",
        "15000-15999",
        "--store",
    ];
    let mut site = Site::builder()
        .gateway_args(&shared)
        .gateway_args(&[&store])
        .start();
    let second = ExtraGateway::start(&site, 2, &[&shared[..], &[&store]].concat());
    site.add_agent("agent", &["--gateway", &second.url]);
    site.wait_for_members(1);
    site.create_token_resource("echo", target::echo());
    let api = site.admin_client();

    println!("{:<58}  median ms  max ms", "");
    let deleted = run_trials("deletion", |trial| measure_deletion(&api, trial));
    let expired = run_trials("expiry", |trial| measure_expiry(&api, trial));
    assert!(
        deleted.max(expired) <= BOUND,
        "a port or session took longer than {BOUND:?} to close"
    );
}

/// Prints the results, and returns the longest time.
fn run_trials(case: &str, measure: impl Fn(u32) -> ClosingTimes) -> Duration {
    let trials = (0..TRIALS).map(measure).collect::<Vec<_>>();
    let mut longest = Duration::ZERO;
    for (column, name) in COLUMNS.into_iter().enumerate() {
        let times: Latencies = trials.iter().map(|times| times[column]).collect();
        println!(
            "{case:<30}{name:<28}  {:>9}  {:>6}",
            times.quantile(0.5).as_millis(),
            times.max().as_millis()
        );
        longest = longest.max(times.max());
    }
    longest
}

fn measure_deletion(api: &RpcClient, trial: u32) -> ClosingTimes {
    let sessions = lease(api, "deleted", 900);
    // A new lease restarts the gateways' polling, so spread the deletions over its interval.
    sleep(Duration::from_millis(500) * trial / TRIALS);
    let sent = Instant::now();
    thread::scope(|scope| {
        scope.spawn(|| api.delete_caller("deleted").expect("the caller is deleted"));
        watch_closing(sessions, sent)
    })
}

fn measure_expiry(api: &RpcClient, trial: u32) -> ClosingTimes {
    // Callers expire on a full second, so create this one early in the next.
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .expect("the clock is set");
    let next_second = Instant::now() + Duration::from_secs(now.as_secs() + 1).saturating_sub(now);
    sleep_until(next_second + PROBE_INTERVAL);
    let sessions = lease(api, &format!("expired-{trial}"), TTL_S);
    watch_closing(sessions, next_second + Duration::from_secs(TTL_S))
}

/// Creates a caller, and opens a session at each gateway.
fn lease(api: &RpcClient, name: &str, ttl_s: u64) -> [TcpStream; 2] {
    let created = api
        .create_caller(name, "site/echo", Some(ttl_s.cast_signed()), true)
        .expect("a caller");
    let port = u16::try_from(created.endpoints[0].port).expect("a port");
    [1, 2].map(|gateway| {
        let address = SocketAddr::from(([127, 0, 0, gateway], port));
        eventually("the port is served", TIMEOUT, || {
            caller::open_echo(address).ok()
        })
        .0
        .0
    })
}

fn watch_closing(sessions: [TcpStream; 2], since: Instant) -> ClosingTimes {
    thread::scope(|scope| {
        let [[a, b], [c, d]] = sessions.map(|mut session| {
            let address = session.peer_addr().expect("the session is open");
            let refused = scope.spawn(move || {
                sleep_until(since);
                while !caller::connect(address)
                    .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
                {
                    assert!(since.elapsed() < TIMEOUT, "{address} stays open");
                    sleep(PROBE_INTERVAL);
                }
                since.elapsed()
            });
            let ended = scope.spawn(move || {
                caller::wait_for_close(&mut session, TIMEOUT).expect("the session ends");
                since.elapsed()
            });
            [refused, ended]
        });
        [a, b, c, d].map(|watcher| watcher.join().expect("the port closes"))
    })
}
