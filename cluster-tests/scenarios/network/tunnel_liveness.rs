//! The gateway uses a tunnel only while it passes echo checks. Answering pings is not enough.

use std::{
    thread,
    time::{Duration, Instant},
};

use warren_testkit::{
    Site, eventually,
    tls::AgentCredentials,
    tunnel::{CloseFrame, Hello, RawTunnel},
};

const OPEN: u8 = 2;
const PING: u8 = 8;
/// The close reason for a tunnel that fails its liveness check.
const NOT_ALIVE: u8 = 5;
const RECYCLED: u8 = 7;

/// Starts a gateway with a short echo interval, and returns the credentials of its only agent, now
/// stopped.
fn start_site() -> (Site, AgentCredentials) {
    let mut site = Site::builder()
        .gateway_config("tunnel: {echo_interval: 1s}\n")
        .start();
    site.add_agent("lent", &[]);
    let agent = &mut site.agents[0];
    agent.process.kill();
    let credentials = AgentCredentials::load(&agent.data_dir());
    eventually("the agent has no tunnels", Duration::from_secs(15), || {
        (usable_tunnel_count(&site) == 0).then_some(())
    });
    (site, credentials)
}

/// Returns the number of the agent's tunnels that the gateway considers usable.
fn usable_tunnel_count(site: &Site) -> u64 {
    site.member(&site.agents[0].id)["tunnels"]
        .as_u64()
        .unwrap_or_default()
}

#[test]
fn tunnel_that_answers_pings_but_carries_no_data_is_recycled() {
    let (site, credentials) = start_site();
    for answered in [&[PING][..], &[PING, OPEN]] {
        // The first echo check succeeds. After that, the fake agent at most accepts sessions and
        // sends no data.
        let hello = Hello {
            boot_id: u64::MAX,
            epoch: answered.len() as u64,
            slot: 0,
        };
        let start = Instant::now();
        let tunnel = RawTunnel::connect(site.listen_addr(), &credentials, hello).unwrap();
        let answering = thread::spawn(move || {
            tunnel.wait_for_close_responding(|kind| answered.contains(&kind))
        });
        eventually("the tunnel is usable", Duration::from_secs(15), || {
            (usable_tunnel_count(&site) == 1).then_some(())
        });
        eventually(
            "the tunnel is no longer usable",
            Duration::from_secs(30),
            || (usable_tunnel_count(&site) == 0).then_some(()),
        );
        let CloseFrame { reason, detail } = answering.join().unwrap().unwrap();
        let elapsed = start.elapsed();
        assert!(
            [NOT_ALIVE, RECYCLED].contains(&reason),
            "{reason}: {detail}"
        );
        assert!(detail.contains("echo check failed"), "{detail}");
        assert!(
            elapsed > Duration::from_secs(4),
            "one missed echo is tolerated: {elapsed:?}"
        );
    }
}

#[test]
fn tunnel_is_not_used_before_first_successful_echo() {
    let (site, credentials) = start_site();
    let mut tunnel = RawTunnel::upgrade(site.listen_addr(), &credentials).unwrap();
    tunnel
        .send(
            &Hello {
                boot_id: u64::MAX,
                epoch: 1,
                slot: 0,
            }
            .encode(),
        )
        .unwrap();
    let answering = thread::spawn(move || tunnel.wait_for_close_responding(|kind| kind == PING));
    eventually(
        "the gateway closes the tunnel",
        Duration::from_secs(30),
        || {
            assert_eq!(usable_tunnel_count(&site), 0, "the tunnel is not usable");
            answering.is_finished().then_some(())
        },
    );
    let CloseFrame { reason, detail } = answering.join().unwrap().unwrap();
    assert!(
        [NOT_ALIVE, RECYCLED].contains(&reason) && detail.contains("echo"),
        "{reason}: {detail}"
    );
}
