//! Requests that an attacker with a stolen key can send directly to the group's members.

use std::{net::SocketAddr, time::Duration};

use serde_json::{Value, json};
use warren_core::{
    config::Resource,
    group::signed_config::{RevisionInput, SignedConfig, testing},
};
use warren_testkit::{
    GROUP, Site,
    rpc::{
        RpcClient, RpcError,
        peer::{Envelope, ProposeOutcome, ProposeRequest, ProposeResponse},
    },
    tls::AgentCredentials,
};

const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn group_id(site: &Site) -> String {
    as_string(&site.run_json(&["groups", "show", GROUP])["id"])
}

/// Returns a config in an admin's name, with a signature that is not a gateway's.
pub(super) fn forged_config(group: &str) -> Option<SignedConfig> {
    let resource = testing::resource(
        "forged".parse().unwrap(),
        Resource::new("127.0.0.1:9".parse().unwrap()),
    );
    let input = RevisionInput {
        group: group.parse().unwrap(),
        author: "admin",
        ..testing::input_at(1)
    };
    SignedConfig::default().edit(vec![resource], input)
}

/// Sends the leader a forged config, and returns the leader's response.
pub(super) fn propose_config(
    site: &mut Site,
    (from, key): (&str, &AgentCredentials),
) -> Result<Value, RpcError> {
    let group = group_id(site);
    let command = json!({"install": {"update": forged_config(&group)}});
    let leader = site.leader_index();
    let leader = &mut site.agents[leader];
    let peer_address = parse_address(&leader.process.wait_ready()["peer"]);
    let envelope = Envelope {
        group,
        from: from.to_owned(),
        to: leader.id.clone(),
        epoch: 1,
    };
    let request = format!("{:032x}", rand::random::<u128>());
    let body = json!({"propose": {"request": request, "at_ms": 0, "command": command}});
    let proposal = body.to_string().into_bytes();
    let message = ProposeRequest {
        envelope: Some(envelope),
        proposal,
        timeout_ms: 5_000,
    };
    RpcClient::to_peer(peer_address, &leader.id, key)
        .call("Peer/Propose", message, TIMEOUT)
        .map(parse_response)
}

fn parse_response(answer: ProposeResponse) -> Value {
    match answer.outcome {
        Some(ProposeOutcome::Decided(answer)) => serde_json::from_slice(&answer).expect("JSON"),
        other => panic!("{other:?}"),
    }
}

fn as_string(value: &Value) -> String {
    value.as_str().expect("a string").to_owned()
}

fn parse_address(value: &Value) -> SocketAddr {
    as_string(value).parse().expect("an address")
}
