//! Agents in different groups share a CA, but cannot connect to each other's peer ports.

use std::{
    io::{self, ErrorKind, Read},
    net::SocketAddr,
    time::Duration,
};

use warren_testkit::{Site, eventually, http, tls::Credentials};

/// Connects to an agent's peer port with `credentials`, and returns the size of the first read.
fn first_words(peer: SocketAddr, id: &str, credentials: &Credentials) -> io::Result<usize> {
    let name = format!("{id}.agent.warren.internal");
    credentials.connect(peer, &name, "h2")?.read(&mut [0; 64])
}

#[test]
fn a_certificate_of_another_group_is_refused_by_peers() {
    let mut site = Site::with_agents(2);
    site.run(&["groups", "create", "other"]).ok();
    let mut foreign = site.start_agent("foreign", &site.token_of("other", &[]), &[]);
    foreign.process.ready();
    let (peer, metrics) = (site.agents[0].process.address("peer"), site.agents[0].process.address("metrics"));
    let id = site.agents[0].id.clone();

    let own = Credentials::of_agent(&site.agents[1].data());
    assert!(first_words(peer, &id, &own).unwrap() > 0, "a member of the group is answered");

    let other = Credentials::of_agent(&foreign.data());
    let refused = first_words(peer, &id, &other);
    let error = refused.expect_err("an agent of another group is rejected");
    assert!(
        !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut),
        "the rejection is explicit: {error}"
    );
    assert!(error.to_string().contains("alert"), "in the handshake: {error}");
    eventually("the refusal is counted", Duration::from_secs(5), || {
        let text = http::metrics(metrics);
        (http::sum(&text, "warren_agent_peer_connections_rejected_total", "group_mismatch") == 1.0)
            .then_some(())
    });

    // The agent appears only in its own group.
    let members = site.status()["members"].as_array().unwrap().len();
    assert_eq!(members, 2);
    let other = site.json(&["groups", "status", "other"]);
    assert_eq!(other["members"].as_array().map(Vec::len), Some(1), "{other}");
}
