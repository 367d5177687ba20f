//! Tests for malicious agents with a valid certificate: revoked agents, non-members and lying members.

use std::collections::BTreeSet;

use openraft::{CommittedLeaderId, Vote, raft::VoteRequest};
use prost::Message;
use tonic::{Code, Status, transport::Channel};
use warren_api::v1::{self, peer_client::PeerClient, peer_proposal_response::Outcome};
use warren_core::{
    id::{AgentId, GroupId},
    state::{Answer, Command, Level, Proposal, Refusal, RequestId, Verdict},
};
use warren_identity::TokenKey;

use super::{
    harness::{Plain, SOON, Site, agent, has, voters},
    refusals::envelope,
};
use crate::{
    Notice, PeerDialer, Warrant,
    raft::LogId,
    request::{Ask, Told},
};

fn client(site: &Site, caller: u64, to: u64) -> PeerClient<Channel> {
    let address = site.running[&to].address.to_string();
    PeerClient::new(Plain(agent(caller).to_string()).channel(agent(to), &address))
}

/// Requests a vote with a higher term and a longer log than any real member has.
async fn stand(site: &Site, caller: u64, to: u64) -> Result<(), Status> {
    let (term, candidate) = (site.group(to).watch().borrow().term + 50, agent(caller).number());
    let last_log_id = Some(LogId::new(CommittedLeaderId::new(term, candidate), 1_000_000));
    let request: VoteRequest<u64> = VoteRequest { vote: Vote::new(term, candidate), last_log_id };
    let payload = serde_json::to_vec(&request).unwrap().into();
    let message = v1::RaftMessage { envelope: envelope(site.id, agent(caller), agent(to)), payload };
    client(site, caller, to).vote(message).await.map(drop)
}

async fn ping(site: &Site, caller: u64, to: u64, epoch: u64) -> Result<(), Status> {
    let envelope = envelope(site.id, agent(caller), agent(to)).map(|call| v1::Envelope { epoch, ..call });
    client(site, caller, to).ping(v1::PingRequest { envelope }).await.map(drop)
}

async fn propose(
    site: &Site,
    caller: u64,
    to: u64,
    author: &str,
    command: Command,
) -> Result<Answer, Status> {
    let (request, author) = (RequestId(rand::random()), author.to_owned());
    let ask = Ask::Propose(Proposal { request, author, through: None, at_ms: 0, command });
    let asked = v1::PeerProposal {
        envelope: envelope(site.id, agent(caller), agent(to)),
        proposal: serde_json::to_vec(&ask).unwrap().into(),
        timeout_ms: 5_000,
        ..Default::default()
    };
    match client(site, caller, to).propose(asked).await?.into_inner().outcome {
        Some(Outcome::Answer(answer)) => match serde_json::from_slice(&answer).unwrap() {
            Told::Answer(answer) => Ok(answer),
            Told::ReadIndex { .. } => panic!("unexpected read index response"),
        },
        other => panic!("{other:?}"),
    }
}

fn refused<T: std::fmt::Debug>(answer: Result<T, Status>, why: &str) {
    let status = answer.unwrap_err();
    assert!(status.code() == Code::PermissionDenied && status.message().contains(why), "{status}");
}

fn revoking(number: u64) -> Notice {
    Notice { revoked: vec![agent(number)], ..Notice::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_two_voters_the_revoked_one_gets_no_vote_and_leads_nobody() {
    let mut site = Site::of(2).await;
    assert!(site.put(1, 1, "db").await.unwrap().is_ok());
    site.group(1).inform(&revoking(2)).await.unwrap();
    // The revoked agent's unmodified process still acts as a member.
    let edit = site.put(2, 2, "backdoor").await.unwrap_err();
    assert!(["no_quorum", "timeout"].contains(&edit.reason()), "{edit}");
    // Forged RPCs are rejected too, even after the honest member restarts.
    for round in 0..2 {
        refused(stand(&site, 2, 1).await, "was revoked");
        refused(ping(&site, 2, 1, 1).await, "was revoked");
        let command = Command::Weight { member: agent(1), weight: 5 };
        refused(propose(&site, 2, 1, "ann", command).await, "was revoked");
        let join = v1::JoinRequest {
            envelope: envelope(site.id, agent(2), agent(1)),
            name: "x".into(),
            peer_address: "h:1".into(),
            ..Default::default()
        };
        refused(client(&site, 2, 1).join(join).await, "was revoked");
        if round == 0 {
            let address = site.stop(1).await;
            site.start_at(1, address).await;
        }
    }
    let view = site.until(1, "alone", |view| !view.quorum && view.hears.is_empty()).await;
    assert!(view.leader != Some(agent(2)) && has(&view, "db") && !has(&view, "backdoor"), "{view:?}");
    site.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoked_member_neither_counts_nor_gets_the_log() {
    let site = Site::of(3).await;
    for number in [1, 2] {
        site.group(number).inform(&revoking(3)).await.unwrap();
    }
    assert!(site.put(1, 1, "db").await.unwrap().is_ok(), "two of three decide");
    let down = |view: &warren_core::view::GroupView| {
        view.state.members[&agent(3)].verdict.verdict == Verdict::Down && !view.hears.contains(&agent(3))
    };
    site.until(1, "without it", down).await;
    assert!(!has(&site.group(3).watch().borrow(), "db"));
    assert!(site.remove(1, agent(3)).await.unwrap().is_ok(), "it leaves without its own vote");
    site.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_claim_of_a_later_epoch_ends_nobodys_part() {
    let mut site = Site::of(3).await;
    // Claims come from voters and from an agent that has only enrolled.
    for (caller, to) in [(2, 1), (2, 3), (3, 2), (9, 1), (9, 2)] {
        for epoch in [1_000_001, u64::MAX] {
            refused(ping(&site, caller, to, epoch).await, "cannot verify the claim");
        }
    }
    assert!(site.put(1, 1, "db").await.unwrap().is_ok());
    // The claims have no effect after a restart either.
    let address = site.stop(1).await;
    site.start_at(1, address).await;
    site.until(1, "back", |view| view.quorum && view.trouble.is_empty()).await;
    assert!(site.put(1, 2, "web").await.unwrap().is_ok());
    site.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newcomers_and_members_speak_for_themselves() {
    let mut site = Site::of(2).await;
    site.until(1, "at the newest level", |view| view.state.level == Level::NEWEST).await;
    let weight = || Command::Weight { member: agent(1), weight: 5 };
    let leader = site.leader().await;
    let other = 3 - leader;
    // A member may forward this change for a gateway, and the log records that member. It may not make the
    // change on its own behalf.
    assert!(site.put(other, 1, "db").await.unwrap().is_ok());
    let view = site.until(leader, "up to date", |view| has(view, "db")).await;
    let entry = view.state.history.back().unwrap();
    assert_eq!((entry.author.as_str(), entry.through), ("ann", Some(agent(other))));
    let own = propose(&site, other, leader, &format!("agent {}", agent(leader)), weight()).await.unwrap();
    assert_eq!(own, Err(Refusal::NotPermitted(agent(other))));

    // A non-member is rejected even by a member that is alone and may be stale.
    refused(ping(&site, 9, leader, 0).await, "not a member");
    site.stop(other).await;
    site.until(leader, "alone", |view| !view.quorum).await;
    refused(stand(&site, 9, leader).await, "is not a known voter");
    refused(ping(&site, 9, leader, 0).await, "not a member");
    refused(propose(&site, 9, leader, "ann", weight()).await, "not a member");
    site.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_makes_up_what_a_gateway_asked() {
    let site = Site::of(2).await;
    let key = TokenKey::generate().unwrap();
    let signers = vec![*key.verifier().public_key()];
    for number in [1, 2] {
        site.group(number).inform(&Notice { signers: signers.clone(), ..Notice::default() }).await.unwrap();
    }
    let leader = site.leader().await;
    let other = 3 - leader;
    let weight = || Command::Weight { member: agent(1), weight: 5 };
    let refused = Err(Refusal::NotPermitted(agent(other)));
    assert_eq!(propose(&site, other, leader, "ann", weight()).await.unwrap(), refused);

    let pass_on = async |group: GroupId, key: &TokenKey| {
        let set = v1::SetWeight { member: agent(1).to_string(), weight: 5 };
        let ask = v1::ChangeRequest {
            request_id: RequestId(rand::random()).to_string(),
            author: "ann".into(),
            group: group.to_string(),
            known_index: 0,
            command: Some(v1::change_request::Command::Weight(set)),
        };
        let ask = ask.encode_to_vec();
        let signature = key.sign_ask(&ask);
        let warrant = Warrant::read(ask.into(), signature.into()).unwrap();
        site.group(other).pass_on(&warrant, SOON).await.unwrap().map(drop)
    };
    assert_eq!(pass_on(site.id, &key).await, Ok(()));
    assert_eq!(pass_on(site.id, &TokenKey::generate().unwrap()).await, Err(Refusal::NotAsked));
    assert_eq!(pass_on(GroupId::from_random(77), &key).await, Err(Refusal::NotAsked));
    site.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_term_that_cannot_be_true_ends_no_elections() {
    let site = Site::of(3).await;
    let leader = site.leader().await;
    let liar = if leader == 1 { 2 } else { 1 };
    let candidate = agent(liar).number();
    let request: VoteRequest<u64> = VoteRequest { vote: Vote::new(u64::MAX, candidate), last_log_id: None };
    let payload: bytes::Bytes = serde_json::to_vec(&request).unwrap().into();
    for to in [1, 2, 3].into_iter().filter(|to| *to != liar) {
        let message =
            v1::RaftMessage { envelope: envelope(site.id, agent(liar), agent(to)), payload: payload.clone() };
        refused(client(&site, liar, to).vote(message).await, "claims an implausible term");
    }
    site.group(leader).resign().await;
    assert!(site.put(3, 1, "db").await.unwrap().is_ok(), "another leads");
    site.end().await;
}

/// The peers that the returning member knows are followers, and vouch for the new leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_was_away_follows_a_leader_that_it_does_not_know() {
    let mut site = Site::of(3).await;
    let address = site.stop(3).await;
    site.join(4).await;
    site.until(1, "four voters", |view| voters(view) == 4).await;
    while site.leader().await != 4 {
        let leader = site.leader().await;
        site.group(leader).resign().await;
    }
    assert!(site.put(4, 1, "db").await.unwrap().is_ok());
    site.start_at(3, address).await;
    site.until(3, "up to date", |view| has(view, "db")).await;
    site.end().await;
}

/// None of the peers that the returning member knows is left, so the gateway supplies the voters.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_was_away_while_all_others_were_replaced_follows_whom_the_gateway_names() {
    let mut site = Site::of(3).await;
    let address = site.stop(3).await;
    for number in [4, 5] {
        site.join(number).await;
    }
    site.until(4, "five voters", |view| voters(view) == 5).await;
    for number in [1, 2] {
        assert!(site.remove(5, agent(number)).await.unwrap().is_ok());
        site.until(5, "one less", |view| !view.roles.contains_key(&agent(number))).await;
        site.stop(number).await;
    }
    assert!(site.put(5, 1, "db").await.unwrap().is_ok());
    let away = site.start_at(3, address).await;
    refused(stand(&site, 4, 3).await, "is not a known voter");
    let voters: BTreeSet<AgentId> = [3, 4, 5].map(agent).into();
    away.inform(&Notice { voters, ..Notice::default() }).await.unwrap();
    site.until(3, "up to date", |view| has(view, "db")).await;
    tokio::time::timeout(SOON, site.leader()).await.unwrap();
    site.end().await;
}
