//! Compares the ways in: a resource's own port, and `warren connect`. Callers are away from the
//! gateway, as they are in practice: on one machine both would only compete for its processors.
//! Needs root and iproute2.

use std::{
    io::{Read, Write},
    net::{Shutdown, SocketAddr},
    time::{Duration, Instant},
};

use warren_testkit::{
    LaunchEnv, Relay, Site, caller,
    faults::netns::{self, Lan},
    load::{SessionLoad, median},
    target,
    wait::sleep,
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
        // The relay in front of the gateway listens at the bridge's address.
        let config = format!("aliases: [{}]\n", netns::local_ip());
        let mut site = Site::builder()
            .gateway_in(cloud.launch_env())
            .gateway_config(&config)
            .start();
        site.grow_to(1, &cloud.launch_env(), &[]);
        let ports = [
            site.create_resource("echo", target::echo()),
            site.create_resource("counter", target::byte_counter()),
        ];
        let token = site.create_caller("etl", &["site/*"]);
        let resources = ["site/echo", "site/counter"];

        let mut near = site.start_connect(
            &LaunchEnv::default(),
            "near",
            &site.url(),
            &token,
            &resources,
        );
        let counter = near.endpoint(1);
        print_comparison(
            &format!("MB/s up, {MEGABITS} Mbit/s"),
            || measure_upload(ports[1]),
            || measure_upload(counter),
        );
        near.kill();

        let to_port = Relay::start(ports[0]);
        let to_gateway = Relay::start(site.listen_addr());
        [&to_port, &to_gateway]
            .into_iter()
            .for_each(|relay| relay.set_delay(DELAY));
        let mut far = site.start_connect(
            &LaunchEnv::default(),
            "far",
            &to_gateway.url(),
            &token,
            &resources,
        );
        let echo = far.endpoint(0);
        for callers in [1, 8] {
            let label = format!("opens/s with {callers} callers, {:?} away", DELAY * 2);
            print_comparison(
                &label,
                || measure_open_rate(to_port.address(), callers),
                || measure_open_rate(echo, callers),
            );
        }
    });
}

/// Prints the medians of rounds that take turns.
fn print_comparison(label: &str, mut port: impl FnMut() -> f64, mut connect: impl FnMut() -> f64) {
    let (ports, connects): (Vec<_>, Vec<_>) = (0..ROUNDS).map(|_| (port(), connect())).unzip();
    let port = median(&ports).unwrap_or_default();
    let connect = median(&connects).unwrap_or_default();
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
    let load = SessionLoad::opens(to, callers, Duration::ZERO);
    sleep(OPEN_RATE_DURATION);
    load.finish().assert_no_failures().len() as f64 / started.elapsed().as_secs_f64()
}
