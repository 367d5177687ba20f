//! Compares the JSON in Raft log entries, snapshots and peer messages with each release's.
//!
//! Most of these types reject unknown fields, so an older agent can only read a message that this
//! version encodes exactly as it would itself. See `cluster-tests/upgrade/README.md`.

use std::collections::{BTreeMap, BTreeSet};

use openraft::{
    EntryPayload, Membership,
    raft::{
        AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, VoteRequest, VoteResponse,
    },
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use warren_core::{
    config::feature_level::FeatureLevel,
    group::{
        membership::MemberRemoval,
        signed::Signed,
        signed_config::{
            MemberSettings, Setting, SignedConfig, StoredSecret,
            testing::{self, TestKey},
        },
        state::{
            GroupCommand, GroupState, HealthChange, HealthState, MemberAdminState, Proposal,
            RequestId,
        },
    },
    id::{AgentId, GroupId},
};
use warren_testkit::release_fixtures::{ADVICE, ReleaseFixtures};

use crate::{
    network::InstallSnapshotHeader,
    proposals::leader_message_types::LeaderRequest,
    raft::types::{
        AppendResponse, LogEntry, RaftNode, SnapshotMeta, StoredMembership, Types, Vote,
    },
};

const MEMBER: AgentId = AgentId::from_random(2);

/// An encoded message, and a function that decodes and re-encodes messages of its type.
struct Sample {
    name: &'static str,
    encoded: Value,
    round_trip: fn(&Value) -> serde_json::Result<Value>,
}

#[test]
fn raft_messages_are_unchanged() {
    let samples = samples();
    let current: Value = samples
        .iter()
        .map(|sample| (sample.name, sample.encoded.clone()))
        .collect();
    let text = format!("{current:#}\n");
    for (release, pinned) in ReleaseFixtures::read_all("raft-messages.json", &text) {
        let pinned: BTreeMap<String, Value> = serde_json::from_str(&pinned).unwrap();
        for (name, stored) in &pinned {
            let changed = format!("{name} changed since {}; {ADVICE}", release.version);
            let sample = samples.iter().find(|sample| sample.name == name);
            let sample = sample.expect(&changed);
            assert_eq!(
                &(sample.round_trip)(stored).expect(&changed),
                stored,
                "{changed}"
            );
        }
        // The samples of a later version may use features that the release lacks.
        if release.is_current() {
            assert_eq!(current, json!(pinned), "{ADVICE}");
        }
    }
}

fn samples() -> Vec<Sample> {
    let id = MEMBER.number();
    let proposals = proposals();
    let log_id = |index| openraft::testing::log_id::<Types>(1, id, index);
    let vote = Vote::new_committed(1, id);
    let last_log_id = Some(log_id(1));
    let node = RaftNode {
        address: "10.0.0.1:7000".into(),
        name: "agent-1".into(),
        log_id: 3,
    };
    let membership =
        Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, node)])).unwrap();

    let payloads = [
        EntryPayload::Blank,
        EntryPayload::Membership(membership.clone()),
    ]
    .into_iter()
    .chain(proposals.iter().cloned().map(EntryPayload::Normal));
    let entries = payloads.zip(2..).map(|(payload, index)| LogEntry {
        log_id: log_id(index),
        payload,
    });
    let append = AppendEntriesRequest::<Types> {
        vote,
        prev_log_id: last_log_id,
        entries: entries.collect(),
        leader_commit: last_log_id,
    };
    let append_responses = [
        AppendResponse::Success,
        AppendResponse::Conflict,
        AppendResponse::HigherVote(vote),
    ];

    let mut state = GroupState::default();
    let leader_responses: Vec<_> = proposals
        .iter()
        .map(|proposal| state.apply(proposal))
        .collect();
    let remove = LeaderRequest::Remove(Signed::new(
        MemberRemoval {
            group: GroupId::from_random(1),
            member: MEMBER,
        },
        &TestKey,
    ));
    let leader_requests = [
        LeaderRequest::Propose(proposals[0].clone()),
        remove,
        LeaderRequest::Leave,
    ];

    let last_membership = StoredMembership::new(last_log_id, membership);
    let meta = SnapshotMeta {
        last_log_id,
        last_membership,
    };
    vec![
        sample("append_request", &append),
        sample("append_responses", &append_responses),
        sample(
            "vote_request",
            &VoteRequest::<Types>::new(vote, last_log_id),
        ),
        sample(
            "transfer_request",
            &TransferLeaderRequest::<Types>::new(vote, id, last_log_id),
        ),
        sample(
            "vote_response",
            &VoteResponse::<Types> {
                vote,
                vote_granted: true,
                last_log_id,
            },
        ),
        sample("snapshot_header", &InstallSnapshotHeader { vote, meta }),
        sample("snapshot_state", &state),
        sample("snapshot_response", &SnapshotResponse::<Types> { vote }),
        sample("leader_requests", &leader_requests),
        sample("leader_responses", &leader_responses),
    ]
}

/// One proposal for each kind of command.
fn proposals() -> Vec<Proposal> {
    let member = MEMBER;
    let departed = AgentId::from_random(3);
    let join = |member| GroupCommand::Join {
        member,
        name: format!("host-{member}"),
        peer_address: "10.0.0.1:7000".into(),
        version: "0.1.0".into(),
    };
    let mut config = SignedConfig::default();
    let mut install = |setting| {
        config = testing::edited(&config, vec![setting]);
        GroupCommand::Install {
            update: config.update_since(config.revision() - 1).unwrap(),
        }
    };
    let secret = StoredSecret {
        text: "ciphertext".into(),
        author: "ann".into(),
        at_ms: 1,
    };
    let name = || "db".parse().unwrap();
    let resource = |target| serde_json::from_value(json!({ "target": target })).unwrap();
    let health = HealthChange {
        member,
        resource: Some(name()),
        status: HealthState::Down,
        detail: "refused".into(),
    };
    let mut pauses = warren_core::group::pause::PauseLedger::default();
    pauses.pause("agent-1", "nonce".into(), "key".into());
    let commands = [
        join(member),
        join(departed),
        install(Setting::resource(
            name(),
            resource("db.corp:5432"),
            ":5000".parse().unwrap(),
        )),
        install(Setting::Resource(name(), None)),
        install(testing::resource(name(), resource("db.corp:5433"))),
        install(Setting::Agent(
            member,
            MemberSettings {
                admin_state: MemberAdminState::Draining,
                weight: 50,
                tier: 0,
                drain: None,
            },
        )),
        install(Setting::Secret(name(), Some(secret.into()))),
        install(Setting::Bandwidth("5Mbit".parse().unwrap())),
        install(Setting::Destinations(
            serde_json::from_value(json!({ "deny": ["10.0.0.0/8"] })).unwrap(),
        )),
        GroupCommand::Declare {
            member,
            attributes: Default::default(),
        },
        GroupCommand::Pause {
            member,
            notice: pauses.notice().clone(),
        },
        GroupCommand::Health {
            changes: vec![health],
        },
        GroupCommand::Level {
            level: FeatureLevel::OLDEST,
        },
        GroupCommand::Leave { member: departed },
    ];
    let proposal = |(command, number): (GroupCommand, u64)| Proposal {
        request: RequestId(number.into()),
        at_ms: number,
        command,
    };
    commands.into_iter().zip(1..).map(proposal).collect()
}

fn sample<T: Serialize + DeserializeOwned>(name: &'static str, value: &T) -> Sample {
    Sample {
        name,
        encoded: serde_json::to_value(value).unwrap(),
        round_trip: |stored| serde_json::to_value(serde_json::from_str::<T>(&stored.to_string())?),
    }
}
