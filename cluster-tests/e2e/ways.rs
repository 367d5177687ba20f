//! Compares the ways in: a resource's own port, and `warren connect`. Callers are away from the gateway, as they are in
//! practice: on one machine both would only compete for its processors. Needs root and iproute2.

use std::{
    io::{Read, Write},
    net::{Shutdown, SocketAddr},
    thread,
    time::{Duration, Instant},
};

use warren_testkit::{
    Place, Process, Relay, Site, caller,
    netns::{self, Lan},
    target,
};

const ROUNDS: usize = 3;
/// The gateway's link.
const MEGABITS: u32 = 1_000;
const BULK: usize = 400 << 20;
/// From callers to the gateway, each way.
const DELAY: Duration = Duration::from_millis(5);
const OPENS_FOR: Duration = Duration::from_secs(3);

pub(crate) fn prove() {
    netns::within(|| {
        let mut lan = Lan::new();
        let cloud = lan.host();
        cloud.has_link_of(MEGABITS);
        let mut site = Site::builder().gateway_in(cloud.place()).start();
        site.add_agent_in(&cloud.place(), "agent-1", &[]);
        site.wait_for_members(1);
        let ports = [site.resource("echo", target::echo()), site.resource("counter", target::counter())];
        let token = site.json(&["callers", "create", "etl", "--allow", "site/*"])["token"].clone();
        let token = token.as_str().expect("a token");

        let mut near = Connected::start(&site, "near", &site.url(), token);
        compare(&format!("MB/s up, {MEGABITS} Mbit/s"), || upload(ports[1]), || upload(near.ways[1]));
        near.process.kill();

        let (to_port, to_gateway) = (Relay::start(ports[0]), Relay::start(site.listen()));
        [&to_port, &to_gateway].into_iter().for_each(|relay| relay.delay(DELAY));
        let far = Connected::start(&site, "far", &to_gateway.url(), token);
        for callers in [1, 8] {
            let what = format!("opens/s with {callers} callers, {:?} away", DELAY * 2);
            compare(&what, || opens(to_port.address(), callers), || opens(far.ways[0], callers));
        }
    });
}

/// `warren connect` to the resources `echo` and `counter`.
struct Connected {
    process: Process,
    ways: [SocketAddr; 2],
}

impl Connected {
    fn start(site: &Site, name: &str, url: &str, token: &str) -> Self {
        let ca = site.ca();
        let args = ["connect", "--api", url, "--ca", &ca, "--token", token, "site/echo", "site/counter"];
        let mut process =
            Process::start("connect", &site.path(name), &args.map(str::to_owned), &Place::default());
        let ready = process.ready();
        let way = |number: usize| {
            let listen = ready["endpoints"][number]["listen"].as_str();
            listen.and_then(|listen| listen.parse().ok()).expect("an address")
        };
        Self { ways: [way(0), way(1)], process }
    }
}

/// Prints the medians of rounds that take turns.
fn compare(what: &str, mut port: impl FnMut() -> f64, mut connect: impl FnMut() -> f64) {
    let mut rounds: Vec<_> = (0..ROUNDS).map(|_| (port(), connect())).collect();
    rounds.sort_by(|a, b| a.0.total_cmp(&b.0));
    let port = rounds[ROUNDS / 2].0;
    rounds.sort_by(|a, b| a.1.total_cmp(&b.1));
    let connect = rounds[ROUNDS / 2].1;
    println!("{what}: port {port:.0}, connect {connect:.0}: {:.2} x", connect / port);
}

/// Megabytes a second.
fn upload(to: SocketAddr) -> f64 {
    let piece = vec![7; 1 << 20];
    let begun = Instant::now();
    let mut socket = caller::connect(to).expect("a session");
    (0..BULK / piece.len()).for_each(|_| socket.write_all(&piece).expect("the target reads"));
    socket.shutdown(Shutdown::Write).expect("an open socket");
    let mut count = [0; 8];
    socket.read_exact(&mut count).expect("the target answers");
    assert_eq!(u64::from_be_bytes(count), BULK as u64);
    BULK as f64 / 1e6 / begun.elapsed().as_secs_f64()
}

/// Sessions a second, each with one round trip.
fn opens(to: SocketAddr, callers: usize) -> f64 {
    let begun = Instant::now();
    let one = || (0..).take_while(|_| caller::open_echo(to).is_ok() && begun.elapsed() < OPENS_FOR).count();
    let count: usize = thread::scope(|scope| {
        let all: Vec<_> = (0..callers).map(|_| scope.spawn(one)).collect();
        all.into_iter().map(|one| one.join().expect("a caller")).sum()
    });
    count as f64 / begun.elapsed().as_secs_f64()
}
