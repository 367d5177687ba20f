//! Agents in different groups share a CA, but cannot connect to each other's peer ports.

use std::{
    io::{self, ErrorKind, Read},
    net::SocketAddr,
    time::Duration,
};

use warren_testkit::{Site, eventually, http, tls::AgentCredentials, uninterrupted};

/// Connects to an agent's peer port with `credentials`, and returns the size of the first read.
fn read_from_peer_port(
    peer: SocketAddr,
    id: &str,
    credentials: &AgentCredentials,
) -> io::Result<usize> {
    let name = format!("{id}.agent.warren.internal");
    let mut stream = credentials.connect(peer, &name, "h2")?;
    uninterrupted(|| stream.read(&mut [0; 64]))
}

#[test(quick)]
fn peers_reject_certificate_of_another_group() {
    let mut site = Site::with_agents(2);
    site.run(&["groups", "create", "other"]).assert_success();
    let mut foreign = site.start_agent("foreign", &site.create_token_for("other", &[]), &[]);
    foreign.process.wait_ready();
    let peer = site.agents[0].process.address("peer");
    let metrics = site.agents[0].process.address("metrics");
    let id = site.agents[0].id.clone();

    let own = AgentCredentials::load(&site.agents[1].data_dir());
    assert!(
        read_from_peer_port(peer, &id, &own).unwrap() > 0,
        "a member of the group is answered"
    );

    let other = AgentCredentials::load(&foreign.data_dir());
    let refused = read_from_peer_port(peer, &id, &other);
    let error = refused.expect_err("an agent of another group is rejected");
    assert!(
        !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut),
        "the rejection is explicit: {error}"
    );
    assert!(
        error.to_string().contains("alert"),
        "in the handshake: {error}"
    );
    eventually("the refusal is counted", Duration::from_secs(30), || {
        let text = http::metrics(metrics);
        (http::sum_samples(
            &text,
            "warren_agent_peer_connections_rejected_total",
            "group_mismatch",
        ) == 1.0)
            .then_some(())
    });

    // The agent appears only in its own group.
    let members = site.status()["members"].as_array().unwrap().len();
    assert_eq!(members, 2);
    let other = site.api.get("groups/other/status");
    assert_eq!(
        other["members"].as_array().map(Vec::len),
        Some(1),
        "{other}"
    );
}
