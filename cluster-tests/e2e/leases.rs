//! Compares leasing a dedicated port with creating a plain caller, and watches the gateway's memory
//! meanwhile.
//!
//! Both kinds run in alternating rounds, so that a change in the machine's load affects both. Set
//! `WARREN_LEASES` for another number of leases than 100,000.

use std::{
    net::SocketAddr,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use warren_testkit::{Site, caller, http, rpc::RpcClient, target};

pub(crate) mod closing;
pub(crate) mod distant_store;
mod rest_client;
pub(crate) mod soak;

const DEFAULT_LEASES: usize = 100_000;
const ROUNDS: usize = 10;
/// Plain callers only provide the baseline, so there is one for this many leases.
const LEASES_PER_PLAIN_CALLER: usize = 5;
const CLIENTS: usize = 16;
const MIN_RATIO: f64 = 0.6;

pub(crate) fn run_benchmark() {
    let leases = std::env::var("WARREN_LEASES")
        .map_or(DEFAULT_LEASES, |text| text.parse().expect("a number"));
    let mut site = Site::builder()
        .gateway_args(&["--dedicated-ports", "10000-14999"])
        .start();
    site.add_agent("agent", &[]);
    site.wait_for_members(1);
    site.create_token_resource("echo", target::echo());
    let clients: Vec<_> = (0..CLIENTS).map(|_| site.admin_client()).collect();
    let counts = [leases / ROUNDS / LEASES_PER_PLAIN_CALLER, leases / ROUNDS];
    let rates = |times: [Duration; 2], rounds: usize| {
        [0, 1].map(|kind| (counts[kind] * rounds) as f64 / times[kind].as_secs_f64())
    };
    let mut totals = [Duration::ZERO; 2];
    println!("leases  plain/s  leases/s  ratio  gateway MiB  metric series");
    for round in 1..=ROUNDS {
        let times = [
            run_round(&clients, counts[0], false),
            run_round(&clients, counts[1], true),
        ];
        totals = [totals[0] + times[0], totals[1] + times[1]];
        let [plain, leased] = rates(times, 1);
        let done = round * counts[1];
        let mebibytes = site.gateway.anonymous_rss_bytes() as f64 / f64::from(1 << 20);
        let series = http::metrics(site.gateway.address("metrics"))
            .lines()
            .filter(|line| line.starts_with("warren"))
            .count();
        println!(
            "{done:>6}  {plain:>7.0}  {leased:>8.0}  {:>5.2}  {mebibytes:>11.1}  {series:>13}",
            leased / plain
        );
    }
    let [plain, leased] = rates(totals, ROUNDS);
    let ratio = leased / plain;
    println!(
        "create, delete: {plain:.0}/s; lease, connect, round trip, release: {leased:.0}/s; ratio {ratio:.2}"
    );
    assert!(ratio >= MIN_RATIO, "the ratio is below {MIN_RATIO}");
}

/// Creates and deletes `count` callers, and returns how long that took.
fn run_round(clients: &[RpcClient], count: usize, dedicated_port: bool) -> Duration {
    static NEXT_NAME: AtomicUsize = AtomicUsize::new(0);
    let started = Instant::now();
    let begun = AtomicUsize::new(0);
    thread::scope(|scope| {
        for api in clients {
            scope.spawn(|| {
                while begun.fetch_add(1, Relaxed) < count {
                    run_execution(
                        api,
                        format!("run-{}", NEXT_NAME.fetch_add(1, Relaxed)),
                        dedicated_port,
                    );
                }
            });
        }
    });
    started.elapsed()
}

fn run_execution(api: &RpcClient, name: String, is_lease: bool) {
    if is_lease {
        let created = api.create_lease(&name, "site/echo").expect("a lease");
        let endpoint = &created.endpoints[0];
        let address: SocketAddr = format!("{}:{}", endpoint.host, endpoint.port)
            .parse()
            .expect("an address");
        caller::open_echo(address).expect("the port serves the first connection");
        api.release_lease(&name).expect("the lease is released");
        return;
    }
    api.create_caller(&name, "site/echo", Some(900), false)
        .expect("a caller");
    api.delete_caller(&name).expect("the caller is deleted");
}
