//! Checks that sessions survive kernel-level network faults: dropped packets, killed sockets and
//! firewall resets.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use warren_testkit::{
    LaunchEnv, Site, assert_holds, eventually,
    faults::netns::{self, Firewall},
    load::{self, BulkLoad, BulkSession, BulkTarget, SessionLoad, TransferSizes},
    target,
    wait::sleep,
};

use crate::resume::finish_interactive;

const INTERACTIVE_SESSIONS: usize = 200;
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
const BULK_SESSIONS: u64 = 4;
const BYTES_PER_SESSION: u64 = 64 << 20;
const OUTAGE: Duration = Duration::from_secs(20);

pub(crate) fn run_test() {
    netns::run_isolated(run_in_namespace);
}

fn run_in_namespace() {
    let firewall = Firewall::install();
    black_hole_one_tunnel(&firewall);
    black_hole_gateway(&firewall);
    repeat_fault("ss -K of every tunnel", netns::kill_connections);
    repeat_fault("nft reject with tcp reset on every tunnel", |gateway| {
        let ports = netns::client_ports(gateway);
        ports.iter().for_each(|port| firewall.reject_port(*port));
        sleep(Duration::from_millis(500));
        firewall.clear();
    });
}

struct LoadedSite {
    site: Site,
    interactive: SessionLoad,
}

impl LoadedSite {
    fn start(tunnels: usize) -> Self {
        let mut site = Site::builder().start();
        site.grow_to(
            1,
            &LaunchEnv::default(),
            &["--tunnels", &tunnels.to_string()],
        );
        let up = || netns::client_ports(site.listen_addr()).len() == tunnels;
        eventually("the tunnels are up", Duration::from_secs(20), || {
            up().then_some(())
        });
        let answers = site.create_resource("answers", target::echo());
        let interactive = SessionLoad::interactive(
            answers,
            INTERACTIVE_SESSIONS,
            REQUEST_INTERVAL,
            load::seed_from_env(1),
        );
        Self { site, interactive }
    }

    /// Waits until interactive sessions receive responses again, and returns how long that took.
    fn wait_for_progress(&self) -> Duration {
        let before = self.interactive.response_count();
        let some = INTERACTIVE_SESSIONS as u64 * 5;
        let (_, elapsed) = eventually("sessions make progress", Duration::from_secs(60), || {
            (self.interactive.response_count() > before + some).then_some(())
        });
        elapsed
    }
}

/// Drops all packets of one of two tunnels.
fn black_hole_one_tunnel(firewall: &Firewall) {
    println!("-- two tunnels, all packets of one dropped");
    for number in 0..2 {
        let run = LoadedSite::start(2);
        let one = netns::client_ports(run.site.listen_addr())[number];
        firewall.drop_port(one);
        sleep(Duration::from_secs(12));
        run.wait_for_progress();
        firewall.clear();
        finish_interactive(run.interactive);
    }
}

/// Cuts the only tunnel and blocks new ones.
fn black_hole_gateway(firewall: &Firewall) {
    println!("-- one tunnel, nothing reaches the gateway for {OUTAGE:?}");
    let run = LoadedSite::start(1);
    firewall.drop_port(run.site.listen_addr().port());
    assert_holds("the outage lasts", OUTAGE, || {
        run.interactive.live_sessions() == INTERACTIVE_SESSIONS
    });
    firewall.clear();
    let elapsed = run.wait_for_progress();
    println!("{elapsed:.1?} after its end all went on");
    finish_interactive(run.interactive);
}

/// Injects a fault every two seconds under load, and checks that no session is lost.
fn repeat_fault(description: &str, inject_fault: impl Fn(SocketAddr)) {
    println!("-- two tunnels, every two seconds {description}");
    let run = LoadedSite::start(2);
    let rate = BYTES_PER_SESSION / 20;
    let exchange = BulkTarget::start(rate);
    let bulk = run.site.create_resource("bulk", exchange.address);
    let sizes = TransferSizes {
        up: BYTES_PER_SESSION,
        down: BYTES_PER_SESSION,
    };
    let bulks = BulkLoad::start(
        bulk,
        (0..BULK_SESSIONS).map(|seed| BulkSession { seed, sizes, rate }),
    );
    let start = Instant::now();
    let mut times = 0;
    while !bulks.is_finished() && start.elapsed() < Duration::from_secs(120) {
        inject_fault(run.site.listen_addr());
        times += 1;
        sleep(Duration::from_secs(2));
    }
    let elapsed = start.elapsed();
    let lost = bulks.finish(&exchange);
    println!(
        "{times} times; {BULK_SESSIONS} x {} MiB each way in {elapsed:.1?}, {} lost or wrong",
        BYTES_PER_SESSION >> 20,
        lost.len()
    );
    finish_interactive(run.interactive);
    assert!(lost.is_empty(), "{lost:?}");
}
