//! Requests that an attacker with a stolen key can send directly to the group's members.

use std::{net::SocketAddr, time::Duration};

use serde_json::{Value, json};
use warren_testkit::{
    GROUP, Site,
    rpc::{
        Failure, Rpc,
        peer::{Answer, Envelope, Proposal, ProposeOutcome},
    },
    tls::Credentials,
};

const SOON: Duration = Duration::from_secs(10);

/// Sends the leader a forged proposal to create a resource as `author`, and returns the leader's response.
pub(super) fn resource(
    site: &mut Site,
    (from, key): (&str, &Credentials),
    author: &str,
    name: &str,
) -> Result<Value, Failure> {
    let group = text(&site.json(&["groups", "show", GROUP])["id"]);
    let leader = site.leader();
    let leader = &mut site.agents[leader];
    let address = address(&leader.process.ready()["peer"]);
    let envelope = Envelope { group, from: from.to_owned(), to: leader.id.clone() };
    let resource = json!({"target": "127.0.0.1:9", "policy": "p2c", "description": ""});
    let change = json!({"put_resource": {"name": name, "resource": resource}});
    let command = json!({"config": {"expected": null, "change": change}});
    let request = format!("{:032x}", rand::random::<u128>());
    let ask = json!({"propose": {"request": request, "author": author, "at_ms": 0, "command": command}});
    let proposal = ask.to_string().into_bytes();
    let asked = Proposal { envelope: Some(envelope), proposal, timeout_ms: 5_000, ..Default::default() };
    Rpc::to_peer(address, &leader.id, key).call("Peer/Propose", asked, SOON).map(read)
}

fn read(answer: Answer) -> Value {
    match answer.outcome {
        Some(ProposeOutcome::Answer(answer)) => serde_json::from_slice(&answer).expect("JSON"),
        other => panic!("{other:?}"),
    }
}

fn text(value: &Value) -> String {
    value.as_str().expect("a string").to_owned()
}

fn address(value: &Value) -> SocketAddr {
    text(value).parse().expect("an address")
}
