//! Many connections to the gateway's port that send nothing, or almost nothing.

use std::{
    io::Write,
    net::TcpStream,
    time::{Duration, Instant},
};

use warren_testkit::{
    Site, caller, target,
    tls::Credentials,
    tunnel::{Hello, Tunnel},
};

/// The record header of a ClientHello whose rest never arrives.
const HALF_A_HELLO: &[u8] = &[0x16, 3, 1, 2, 0, 1];

fn crowd(site: &Site) -> Vec<TcpStream> {
    let strangers = (0..1_000).map(|number| {
        let mut stranger = TcpStream::connect(site.listen()).unwrap();
        if number % 2 == 0 {
            stranger.write_all(HALF_A_HELLO).unwrap();
        }
        stranger
    });
    strangers.collect()
}

#[test]
fn a_thousand_silent_strangers_delay_nobody() {
    let site = Site::with_agents(1);
    let echo = site.resource("echo", target::echo());
    site.run(&["groups", "create", "other"]).ok();
    let mut lent = site.start_agent("lent", &site.token_of("other", &[]), &[]);
    lent.process.ready();
    lent.process.kill();
    let credentials = Credentials::of_agent(&lent.data());
    let token = site.token(&[]);

    let first = crowd(&site);
    // The time from the first packet until the tunnel has carried an echo.
    let mut took: Vec<Duration> = (1..=9)
        .map(|epoch| {
            let start = Instant::now();
            let hello = Hello { boot: 1, epoch, slot: 0 };
            Tunnel::connect(site.listen(), &credentials, hello).unwrap();
            start.elapsed()
        })
        .collect();
    took.sort();
    assert!(took[4] < Duration::from_secs(1), "a good agent connects in under a second: {took:?}");
    assert!(took[8] < Duration::from_secs(4), "each and every time: {took:?}");

    // Despite the crowd, a new agent can enrol, connect its tunnels and join, and callers get through.
    let second = crowd(&site);
    let start = Instant::now();
    let mut agent = site.start_agent("agent-2", &token, &[]);
    agent.process.ready();
    let took = start.elapsed();
    assert!(took < Duration::from_secs(10), "enrolled and joined in {took:?}");
    caller::open_echo(echo).unwrap();
    drop((first, second));
}
