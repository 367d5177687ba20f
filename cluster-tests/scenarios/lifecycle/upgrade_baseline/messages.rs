//! Decodes stored protobuf messages of the control and peer services.

use std::fmt::Debug;

use base64::{Engine, prelude::BASE64_STANDARD};
use prost::Message;
use serde_json::{Value, json};
use warren_api::v1;

use super::{ADVICE, ReleaseFixtures};

const GROUP: &str = "grp-q5d218cxam";
const AGENT: &str = "agt-0c882ss65n";
const OTHER_AGENT: &str = "agt-d8mz3etph6";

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
    let append = v1::RaftMessage {
        envelope: Some(envelope),
        payload: "{}".into(),
    };
    let ping = v1::PingResponse {
        term: 4,
        leader: AGENT.into(),
        applied: 5,
        reachable_peers: vec![OTHER_AGENT.into()],
        ..Default::default()
    };
    let snapshot = v1::GroupSnapshot {
        member: AGENT.into(),
        config: Some(v1::ConfigVersion { revision: 6, id: 9 }),
        leader: OTHER_AGENT.into(),
        term: 7,
        quorum: true,
        ..Default::default()
    };
    let trust = v1::UpdateTrustRequest {
        revoked: vec![OTHER_AGENT.into()],
        epoch: 8,
        ..Default::default()
    };

    let current = json!({
        "RaftMessage": BASE64_STANDARD.encode(append.encode_to_vec()),
        "PingResponse": BASE64_STANDARD.encode(ping.encode_to_vec()),
        "GroupSnapshot": BASE64_STANDARD.encode(snapshot.encode_to_vec()),
        "UpdateTrustRequest": BASE64_STANDARD.encode(trust.encode_to_vec()),
    });
    let current = format!("{current:#}\n");
    for (release, pinned) in ReleaseFixtures::read_all("protobuf-messages.json", &current) {
        eprintln!("checking {}", release.version);
        let pinned: Value = serde_json::from_str(&pinned).unwrap();
        assert_decodes_to(&pinned["RaftMessage"], &append);
        assert_decodes_to(&pinned["PingResponse"], &ping);
        assert_decodes_to(&pinned["GroupSnapshot"], &snapshot);
        assert_decodes_to(&pinned["UpdateTrustRequest"], &trust);
    }
}

fn stored_bytes(stored: &Value) -> Vec<u8> {
    BASE64_STANDARD.decode(stored.as_str().unwrap()).unwrap()
}

#[track_caller]
fn assert_decodes_to<M: Message + Default + PartialEq + Debug>(stored: &Value, expected: &M) {
    assert_eq!(
        &M::decode(&stored_bytes(stored)[..]).unwrap(),
        expected,
        "{ADVICE}"
    );
}
