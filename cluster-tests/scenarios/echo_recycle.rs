//! The gateway uses a tunnel only while it passes echo checks. Answering pings is not enough.

use std::{
    thread,
    time::{Duration, Instant},
};

use warren_testkit::{
    Site, eventually, hold,
    tls::Credentials,
    tunnel::{Closed, Hello, Tunnel},
};

const OPEN: u8 = 2;
const PING: u8 = 8;
/// The close reason for a tunnel that fails its liveness check.
const NOT_ALIVE: u8 = 5;
const RECYCLED: u8 = 7;

/// Starts a gateway with a short echo interval, and returns the credentials of its only agent, now stopped.
fn site() -> (Site, Credentials) {
    let mut site = Site::builder().gateway_file("tunnel: {echo_interval: 1s}\n").start();
    site.add_agent("lent", &[]);
    let agent = &mut site.agents[0];
    agent.process.kill();
    let credentials = Credentials::of_agent(&agent.data());
    eventually("the agent has no tunnels", Duration::from_secs(15), || (tunnels(&site) == 0).then_some(()));
    (site, credentials)
}

/// Returns the number of the agent's tunnels that the gateway considers usable.
fn tunnels(site: &Site) -> u64 {
    site.member(&site.agents[0].id)["tunnels"].as_u64().unwrap_or_default()
}

#[test]
fn a_tunnel_that_pings_and_no_longer_carries_is_recycled() {
    let (site, credentials) = site();
    for answered in [&[PING][..], &[PING, OPEN]] {
        // The first echo check succeeds. After that, the fake agent at most accepts sessions and sends no
        // data.
        let hello = Hello { boot: u64::MAX, epoch: answered.len() as u64, slot: 0 };
        let tunnel = Tunnel::connect(site.listen(), &credentials, hello).unwrap();
        let start = Instant::now();
        let answering = thread::spawn(move || tunnel.closed_while_answering(|kind| answered.contains(&kind)));
        eventually("the tunnel is usable", Duration::from_secs(2), || (tunnels(&site) == 1).then_some(()));
        eventually("the tunnel is no longer usable", Duration::from_secs(30), || {
            (tunnels(&site) == 0).then_some(())
        });
        let Closed { reason, detail } = answering.join().unwrap().unwrap();
        let took = start.elapsed();
        assert!([NOT_ALIVE, RECYCLED].contains(&reason), "{reason}: {detail}");
        assert!(detail.contains("echo check failed"), "{detail}");
        assert!(took > Duration::from_secs(4), "one missed echo is tolerated: {took:?}");
    }
}

#[test]
fn a_tunnel_that_never_carried_counts_for_nothing() {
    let (site, credentials) = site();
    let mut tunnel = Tunnel::upgrade(site.listen(), &credentials).unwrap();
    tunnel.say(&Hello { boot: u64::MAX, epoch: 1, slot: 0 }.frame()).unwrap();
    let answering = thread::spawn(move || tunnel.closed_while_answering(|kind| kind == PING));
    hold("the tunnel is not usable", Duration::from_secs(8), || tunnels(&site) == 0);
    let Closed { reason, detail } = answering.join().unwrap().unwrap();
    assert!([NOT_ALIVE, RECYCLED].contains(&reason) && detail.contains("echo"), "{reason}: {detail}");
}
