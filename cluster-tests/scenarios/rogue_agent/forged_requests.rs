//! Requests that an attacker with a stolen key can send directly to the group's members.

use std::{net::SocketAddr, time::Duration};

use serde_json::{Value, json};
use warren_testkit::{
    GROUP, Site,
    rpc::{
        RpcClient, RpcError,
        peer::{Envelope, ProposeOutcome, ProposeRequest, ProposeResponse},
    },
    tls::AgentCredentials,
};

const TIMEOUT: Duration = Duration::from_secs(10);

/// Sends the leader a forged proposal to create a resource as `author`, and returns the leader's response.
pub(super) fn propose_resource(
    site: &mut Site,
    (from, key): (&str, &AgentCredentials),
    author: &str,
    name: &str,
) -> Result<Value, RpcError> {
    let group = as_string(&site.run_json(&["groups", "show", GROUP])["id"]);
    let leader = site.leader_index();
    let leader = &mut site.agents[leader];
    let peer_address = parse_address(&leader.process.wait_ready()["peer"]);
    let envelope = Envelope { group, from: from.to_owned(), to: leader.id.clone(), epoch: 1 };
    let resource = json!({"target": "127.0.0.1:9", "policy": "p2c", "description": ""});
    let change = json!({"put_resource": {"name": name, "resource": resource}});
    let command = json!({"config": {"expected": null, "change": change}});
    let request = format!("{:032x}", rand::random::<u128>());
    let body = json!({"propose": {"request": request, "author": author, "at_ms": 0, "command": command}});
    let proposal = body.to_string().into_bytes();
    let message =
        ProposeRequest { envelope: Some(envelope), proposal, timeout_ms: 5_000, ..Default::default() };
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
