//! Decodes stored protobuf messages of the control and peer services.

use std::fmt::Debug;

use base64::{Engine, prelude::BASE64_STANDARD};
use prost::Message;
use serde_json::{Value, json};
use warren_api::{
    convert::{self, GroupOperation},
    v1::{self, change_request::Command, config_change::Change},
};

use super::{ADVICE, pinned_text};

const GROUP: &str = "grp-q5d218cxam";
const AGENT: &str = "agt-0c882ss65n";
const OTHER_AGENT: &str = "agt-d8mz3etph6";

/// Covers the conversions to core's types, which [`super::schema`] cannot see.
#[test]
fn change_requests_produce_the_same_raft_commands() {
    let current: Value = change_requests()
        .iter()
        .map(Message::encode_to_vec)
        .map(|bytes| json!({ "bytes": BASE64_STANDARD.encode(&bytes), "meaning": meaning(&bytes) }))
        .collect();
    let baseline = pinned_json("change-requests.json", &current);
    for stored in baseline.as_array().unwrap() {
        assert_eq!(meaning(&stored_bytes(&stored["bytes"])), stored["meaning"], "{ADVICE}");
    }
}

#[test]
fn control_and_peer_messages_decode_to_the_same_values() {
    let envelope = v1::Envelope {
        group: GROUP.into(),
        from: AGENT.into(),
        to: OTHER_AGENT.into(),
        epoch: 1,
        from_log_id: 2,
        to_log_id: 3,
    };
    let append = v1::RaftMessage { envelope: Some(envelope), payload: "{}".into() };
    let ping = v1::PingResponse {
        term: 4,
        leader: AGENT.into(),
        applied: 5,
        reachable_peers: vec![OTHER_AGENT.into()],
        ..Default::default()
    };
    let snapshot = v1::GroupSnapshot {
        member: AGENT.into(),
        revision: 6,
        leader: OTHER_AGENT.into(),
        term: 7,
        quorum: true,
        resources: vec![resource()],
        ..Default::default()
    };
    let trust = v1::UpdateTrustRequest { revoked: vec![OTHER_AGENT.into()], epoch: 8, ..Default::default() };

    let current = json!({
        "RaftMessage": BASE64_STANDARD.encode(append.encode_to_vec()),
        "PingResponse": BASE64_STANDARD.encode(ping.encode_to_vec()),
        "GroupSnapshot": BASE64_STANDARD.encode(snapshot.encode_to_vec()),
        "UpdateTrustRequest": BASE64_STANDARD.encode(trust.encode_to_vec()),
    });
    let baseline = pinned_json("protobuf-messages.json", &current);
    assert_decodes_to(&baseline["RaftMessage"], &append);
    assert_decodes_to(&baseline["PingResponse"], &ping);
    assert_decodes_to(&baseline["GroupSnapshot"], &snapshot);
    assert_decodes_to(&baseline["UpdateTrustRequest"], &trust);
}

/// One request for each kind of change.
fn change_requests() -> Vec<v1::ChangeRequest> {
    let config =
        |change| Command::Config(v1::ConfigChange { expected_revision: Some(4), change: Some(change) });
    let commands = [
        config(Change::Create(resource())),
        config(Change::Put(resource())),
        config(Change::Delete("db".into())),
        config(Change::Replace(r#"{"resources": {"db": {"target": "db.corp:5432"}}}"#.into())),
        config(Change::Rollback(3)),
        Command::Intent(v1::SetIntent {
            member: AGENT.into(),
            intent: v1::AdminState::Draining.into(),
            force: true,
        }),
        Command::Weight(v1::SetWeight { member: AGENT.into(), weight: 50 }),
        Command::Tier(v1::SetTier { member: AGENT.into(), tier: 2 }),
        Command::Secret(v1::SetSecret { name: "db".into(), sealed: "ciphertext".into() }),
        Command::Remove(v1::RemoveMember { member: AGENT.into() }),
    ];
    let request = |command| v1::ChangeRequest {
        request_id: format!("{:032x}", 5),
        author: "ann".into(),
        group: GROUP.into(),
        known_index: 7,
        epoch: 0,
        acknowledged: None,
        command: Some(command),
    };
    commands.into_iter().map(request).collect()
}

fn resource() -> v1::Resource {
    v1::Resource { name: "db".into(), target: "db.corp:5432".into(), ..Default::default() }
}

/// What an agent makes of an encoded `ChangeRequest`, with the command as it is written to the Raft log.
fn meaning(bytes: &[u8]) -> Value {
    let request = convert::decode_change_request(bytes).unwrap();
    let command = match &request.command {
        GroupOperation::Command(command) => json!(command),
        GroupOperation::RemoveMember(member) => json!({ "remove_member": member }),
    };
    json!({
        "id": request.id.to_string(),
        "author": request.author,
        "group": request.group.to_string(),
        "known_index": request.known_index,
        "command": command,
    })
}

fn pinned_json(name: &str, current: &Value) -> Value {
    serde_json::from_str(&pinned_text(name, &format!("{current:#}\n"))).unwrap()
}

fn stored_bytes(stored: &Value) -> Vec<u8> {
    BASE64_STANDARD.decode(stored.as_str().unwrap()).unwrap()
}

#[track_caller]
fn assert_decodes_to<M: Message + Default + PartialEq + Debug>(stored: &Value, expected: &M) {
    assert_eq!(&M::decode(&stored_bytes(stored)[..]).unwrap(), expected, "{ADVICE}");
}
