//! Many unauthenticated connections that stall before or during the TLS handshake.

use std::{
    io::{ErrorKind, Write},
    net::TcpStream,
};

use warren_testkit::{
    Site, caller, target,
    tls::AgentCredentials,
    tunnel::{Hello, RawTunnel},
};

/// The start of a TLS ClientHello record that is never completed.
const PARTIAL_CLIENT_HELLO: &[u8] = &[0x16, 3, 1, 2, 0, 1];

fn open_stalled_connections(site: &Site) -> Vec<TcpStream> {
    let sockets = (0..1_000).map(|number| {
        let mut socket = TcpStream::connect(site.listen_addr()).unwrap();
        if number % 2 == 0 {
            socket.write_all(PARTIAL_CLIENT_HELLO).unwrap();
        }
        socket
    });
    sockets.collect()
}

fn is_open(socket: &TcpStream) -> bool {
    socket.set_nonblocking(true).unwrap();
    socket
        .peek(&mut [0])
        .is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}

#[test]
fn stalled_handshakes_do_not_delay_agents_or_callers() {
    let site = Site::with_agents(1);
    let echo = site.create_resource("echo", target::echo());
    site.run(&["groups", "create", "other"]).assert_success();
    let mut donor_agent = site.start_agent("lent", &site.create_token_for("other", &[]), &[]);
    donor_agent.process.wait_ready();
    donor_agent.process.kill();
    let credentials = AgentCredentials::load(&donor_agent.data_dir());
    let token = site.create_token(&[]);

    let first = open_stalled_connections(&site);
    for epoch in 1..=9 {
        let hello = Hello {
            boot_id: 1,
            epoch,
            slot: 0,
        };
        RawTunnel::connect(site.listen_addr(), &credentials, hello).unwrap();
        assert!(
            epoch > 1 || first.iter().any(is_open),
            "the agent had to wait for the handshake timeout"
        );
    }

    // Despite the stalled connections, a new agent can enroll and join, and callers can open
    // sessions.
    let second = open_stalled_connections(&site);
    let mut agent = site.start_agent("agent-2", &token, &[]);
    agent.process.wait_ready();
    caller::open_echo(echo).unwrap();
    drop((first, second));
}
