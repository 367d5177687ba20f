//! Compares the ways in: a resource's own port, and `warren connect`. Callers are away from the
//! gateway, as they are in practice: on one machine both would only compete for its processors.
//! Needs root and iproute2.

use std::{
    io::{Read, Write},
    net::{Shutdown, SocketAddr},
    thread,
    time::{Duration, Instant},
};

use warren_testkit::{
    LaunchEnv, Process, Relay, Site, caller,
    faults::netns::{self, Lan},
    target,
};

const ROUNDS: usize = 3;
/// The gateway's link.
const MEGABITS: u32 = 1_000;
const UPLOAD_BYTES: usize = 400 << 20;
/// From callers to the gateway, each way.
const DELAY: Duration = Duration::from_millis(5);
const OPEN_RATE_DURATION: Duration = Duration::from_secs(3);

pub(crate) fn run_benchmark() {
    netns::run_isolated(|| {
        let mut lan = Lan::new();
        let cloud = lan.add_host();
        cloud.limit_bandwidth(MEGABITS);
        let mut site = Site::builder().gateway_in(cloud.launch_env()).start();
        site.add_agent_in(&cloud.launch_env(), "agent-1", &[]);
        site.wait_for_members(1);
        let ports = [
            site.create_resource("echo", target::echo()),
            site.create_resource("counter", target::byte_counter()),
        ];
        let token =
            site.run_json(&["callers", "create", "etl", "--allow", "site/*"])["token"].clone();
        let token = token.as_str().expect("a token");

        let mut near = ConnectProcess::start(&site, "near", &site.url(), token);
        print_comparison(
            &format!("MB/s up, {MEGABITS} Mbit/s"),
            || measure_upload(ports[1]),
            || measure_upload(near.endpoints[1]),
        );
        near.process.kill();

        let to_port = Relay::start(ports[0]);
        let to_gateway = Relay::start(site.listen_addr());
        [&to_port, &to_gateway]
            .into_iter()
            .for_each(|relay| relay.set_delay(DELAY));
        let far = ConnectProcess::start(&site, "far", &to_gateway.url(), token);
        for callers in [1, 8] {
            let label = format!("opens/s with {callers} callers, {:?} away", DELAY * 2);
            print_comparison(
                &label,
                || measure_open_rate(to_port.address(), callers),
                || measure_open_rate(far.endpoints[0], callers),
            );
        }
    });
}

/// `warren connect` to the resources `echo` and `counter`.
struct ConnectProcess {
    process: Process,
    endpoints: [SocketAddr; 2],
}

impl ConnectProcess {
    fn start(site: &Site, name: &str, url: &str, token: &str) -> Self {
        let ca = site.ca_path();
        let args = [
            "connect",
            "--api",
            url,
            "--ca",
            &ca,
            "--token",
            token,
            "site/echo",
            "site/counter",
        ];
        let mut process = Process::start(
            "connect",
            &site.path(name),
            &args.map(str::to_owned),
            &LaunchEnv::default(),
        );
        let ready = process.wait_ready();
        let endpoint = |number: usize| {
            let listen = ready["endpoints"][number]["listen"].as_str();
            listen
                .and_then(|listen| listen.parse().ok())
                .expect("an address")
        };
        Self {
            endpoints: [endpoint(0), endpoint(1)],
            process,
        }
    }
}

/// Prints the medians of rounds that take turns.
fn print_comparison(label: &str, mut port: impl FnMut() -> f64, mut connect: impl FnMut() -> f64) {
    let mut rounds: Vec<_> = (0..ROUNDS).map(|_| (port(), connect())).collect();
    rounds.sort_by(|a, b| a.0.total_cmp(&b.0));
    let port = rounds[ROUNDS / 2].0;
    rounds.sort_by(|a, b| a.1.total_cmp(&b.1));
    let connect = rounds[ROUNDS / 2].1;
    println!(
        "{label}: port {port:.0}, connect {connect:.0}: {:.2} x",
        connect / port
    );
}

/// Megabytes a second.
fn measure_upload(to: SocketAddr) -> f64 {
    let chunk = vec![7; 1 << 20];
    let started = Instant::now();
    let mut socket = caller::connect(to).expect("a session");
    (0..UPLOAD_BYTES / chunk.len())
        .for_each(|_| socket.write_all(&chunk).expect("the target reads"));
    socket.shutdown(Shutdown::Write).expect("an open socket");
    let mut count = [0; 8];
    socket.read_exact(&mut count).expect("the target answers");
    assert_eq!(u64::from_be_bytes(count), UPLOAD_BYTES as u64);
    UPLOAD_BYTES as f64 / 1e6 / started.elapsed().as_secs_f64()
}

/// Sessions a second, each with one round trip.
fn measure_open_rate(to: SocketAddr, callers: usize) -> f64 {
    let started = Instant::now();
    let one = || {
        (0..)
            .take_while(|_| caller::open_echo(to).is_ok() && started.elapsed() < OPEN_RATE_DURATION)
            .count()
    };
    let count: usize = thread::scope(|scope| {
        let all: Vec<_> = (0..callers).map(|_| scope.spawn(one)).collect();
        all.into_iter()
            .map(|one| one.join().expect("a caller"))
            .sum()
    });
    count as f64 / started.elapsed().as_secs_f64()
}
