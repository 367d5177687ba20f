//! Tests of the `Enrollment` service.
use tonic::{Code, Status};
use warren_api::v1::{
    ApproveAgentRequest, CreateGroupRequest, CreateTokenRequest, GetAgentRequest, ListAgentsRequest,
    RevokeAgentRequest, RotateTokensRequest,
};
use warren_core::id::{AgentId, GroupId, TokenId};
use warren_identity::{PrivateKey, TokenClaims, TokenKey, leaf::Validity};
use warren_proxy::requester::REASON;
use warren_store::AuditFilter;

use super::*;
use crate::tests::world::World;

fn reason(status: &Status) -> (Code, &str) {
    (status.code(), status.metadata().get(REASON).map_or("", |reason| reason.to_str().unwrap()))
}

async fn world() -> World {
    let world = World::new().await;
    let asked = CreateGroupRequest { name: "site".into(), ..Default::default() };
    world.admin().groups().create(asked).await.unwrap();
    world
}

fn key() -> PrivateKey {
    PrivateKey::generate().unwrap()
}

fn identity(answer: &EnrollResponse) -> PeerIdentity {
    read(&answer.certificate)
}

fn read(certificate: &str) -> PeerIdentity {
    use rustls_pki_types::{CertificateDer, pem::PemObject};
    let leaf = CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap();
    PeerIdentity::from_leaf(&leaf, SystemTime::now()).unwrap()
}

#[tokio::test]
async fn a_token_becomes_an_identity_of_its_group_for_a_week() {
    let world = world().await;
    let token = world.token("site", 1).await;
    let answer = world.enrol_with(&token, "Host A.corp", &key()).await.unwrap();
    let identity = identity(&answer);
    assert_eq!((identity.agent.to_string(), identity.group.to_string()), (answer.agent_id, answer.group_id));
    assert_eq!(answer.group_name, "site");
    assert_eq!(answer.bundle, world.context.authority.current().bundle_pem());
    let left = Duration::from_secs(answer.not_after_s - now_s());
    assert!(left > Duration::from_secs(6 * 86_400) && left <= Duration::from_secs(7 * 86_400), "{left:?}");
    let record = world.context.store.agents().get(identity.agent).await.unwrap().unwrap();
    assert_eq!((record.name.as_str(), record.serial), ("host-a.corp", identity.serial));
}

#[tokio::test]
async fn a_lost_answer_can_be_asked_for_again() {
    let world = world().await;
    let (token, key) = (world.token("site", 1).await, key());
    let first = world.enrol_with(&token, "a", &key).await.unwrap();
    let again = world.enrol_with(&token, "a", &key).await.unwrap();
    assert_eq!(first.agent_id, again.agent_id);
    let used_up = world.enrol_with(&token, "a", &self::key()).await.unwrap_err();
    assert_eq!(reason(&used_up), (Code::PermissionDenied, "token_exhausted"));
}

#[tokio::test]
async fn each_bad_token_has_its_word() {
    let world = world().await;
    let refused = async |token: &str| {
        let status = world.enrol_with(token, "a", &key()).await.unwrap_err();
        let (code, why) = reason(&status);
        (code, why.to_owned())
    };
    assert_eq!(refused("rubbish").await, (Code::InvalidArgument, "token_malformed".into()));
    let claims = |id, group, expires_at| TokenClaims {
        id,
        group,
        customer: None,
        org_only: true,
        issued_at: 1,
        not_before: None,
        expires_at,
        max_uses: None,
        generation: 1,
    };
    let (id, group) = (TokenId::from_random(5), GroupId::from_random(5));
    let forged = TokenKey::generate().unwrap().issue(&claims(id, group, now_s() + 60)).unwrap();
    assert_eq!(refused(&forged).await, (Code::PermissionDenied, "token_bad_signature".into()));
    let expired = world.context.tokens.issue(&claims(id, group, now_s())).unwrap();
    assert_eq!(refused(&expired).await, (Code::PermissionDenied, "token_expired".into()));
    let foreign = world.context.tokens.issue(&claims(id, group, now_s() + 60)).unwrap();
    assert_eq!(refused(&foreign).await, (Code::PermissionDenied, "token_unknown".into()));
    let token = world.token("site", 0).await;
    world.admin().tokens().rotate(RotateTokensRequest { group: "site".into() }).await.unwrap();
    assert_eq!(refused(&token).await, (Code::PermissionDenied, "token_rotated".into()));
    let asked = CreateTokenRequest { group: "site".into(), ..Default::default() };
    let made = world.admin().tokens().create(asked).await.unwrap().into_inner();
    let revoke = warren_api::v1::RevokeTokenRequest { id: made.info.unwrap().id };
    world.admin().tokens().revoke(revoke).await.unwrap();
    assert_eq!(refused(&made.token).await, (Code::PermissionDenied, "token_revoked".into()));
    let good = world.token("site", 0).await;
    let mut client = world.agent(PeerIdentity {
        group,
        agent: AgentId::from_random(1),
        serial: String::new(),
        validity: Validity { not_before: UNIX_EPOCH, not_after: UNIX_EPOCH },
    });
    let asked = EnrollRequest {
        token: good,
        csr: b"rubbish".to_vec().into(),
        name: "a".into(),
        version: String::new(),
    };
    let status = client.enroll(asked).await.unwrap_err();
    assert_eq!(reason(&status), (Code::InvalidArgument, "csr_invalid"));
}

#[tokio::test]
async fn renewal_needs_a_certificate_that_still_counts() {
    let world = world().await;
    let token = world.token("site", 0).await;
    let known = identity(&world.enrol_with(&token, "a", &key()).await.unwrap());
    let csr = || RenewRequest { csr: key().csr_der().unwrap().into() };
    let renewed = world.agent(known.clone()).renew(csr()).await.unwrap().into_inner();
    let record = world.context.store.agents().get(known.agent).await.unwrap().unwrap();
    assert_ne!(record.serial, known.serial);
    assert_eq!(record.not_after_s, renewed.not_after_s);
    let stranger = PeerIdentity { agent: AgentId::from_random(3), ..known.clone() };
    let status = world.agent(stranger).renew(csr()).await.unwrap_err();
    assert_eq!(reason(&status), (Code::PermissionDenied, "unknown_agent"));
    let mut late = known.clone();
    late.validity.not_after = SystemTime::now() - Duration::from_secs(5);
    let status = world.agent(late).renew(csr()).await.unwrap_err();
    assert_eq!(reason(&status), (Code::Unauthenticated, "cert_expired"));
    world.context.store.agents().revoke(known.agent, now_s()).await.unwrap();
    for status in [
        world.agent(known.clone()).renew(csr()).await.unwrap_err(),
        world
            .agent(known)
            .discover(DiscoverRequest { peer_address: "h:1".into(), ..Default::default() })
            .await
            .unwrap_err(),
    ] {
        assert_eq!(reason(&status), (Code::PermissionDenied, "revoked"));
    }
}

#[tokio::test]
async fn a_copied_identity_gets_no_other_certificate_and_people_see_it() {
    let world = world().await;
    let (token, own) = (world.token("site", 0).await, key());
    let first = identity(&world.enrol_with(&token, "a", &own).await.unwrap());
    let renew = async |with: &PeerIdentity| {
        let asked = RenewRequest { csr: own.csr_der().unwrap().into() };
        let renewed = world.agent(with.clone()).renew(asked).await?;
        Ok::<_, Status>(read(&renewed.into_inner().certificate))
    };
    // Two renewals with one certificate are allowed, because the first response may have been lost.
    let (owner, thief) = (renew(&first).await.unwrap(), renew(&first).await.unwrap());
    world.agent(owner.clone()).confirm(ConfirmRequest {}).await.unwrap();
    renew(&thief).await.unwrap();
    let (store, agent) = (&world.context.store, owner.agent);
    let long_ago = now_s() - 600;
    assert!(
        store.agents().swap_last_credential(agent, &owner.serial, &owner.serial, long_ago).await.unwrap()
    );
    for holder in [&thief, &owner, &thief] {
        let refused = renew(holder).await.unwrap_err();
        assert_eq!(reason(&refused), (Code::PermissionDenied, "identity_cloned"));
        assert!(refused.message().contains(&format!("two agents are using the identity {agent}")));
    }
    let again = world.enrol_with(&token, "a", &own).await.unwrap_err();
    assert_eq!(reason(&again), (Code::PermissionDenied, "identity_cloned"), "the key is compromised");
    let asked = GetAgentRequest { agent: agent.to_string() };
    assert!(world.admin().agents().get(asked).await.unwrap().into_inner().clone_detect_time.is_some());
    let audit = store.audit_log().query(&AuditFilter::newest(100)).await.unwrap();
    let count = |action: &str| audit.iter().filter(|entry| entry.action == action).count();
    assert_eq!((count("agents.clone-detected"), count("agents.renew")), (1, 1), "{audit:?}");
}

#[tokio::test]
async fn an_agent_gets_nothing_before_people_have_approved_it() {
    let world = world().await;
    let asked = CreateTokenRequest { group: "site".into(), require_approval: true, ..Default::default() };
    let made = world.admin().tokens().create(asked).await.unwrap().into_inner();
    assert!(made.info.unwrap().require_approval);
    let (one, two) = (key(), key());
    for key in [&one, &one, &two] {
        let waits = world.enrol_with(&made.token, "a", key).await.unwrap_err();
        assert_eq!(reason(&waits), (Code::Unavailable, "awaiting_approval"));
    }
    let list = async || {
        let asked = ListAgentsRequest { group: "site".into(), ..Default::default() };
        world.admin().agents().list(asked).await.unwrap().into_inner().agents
    };
    let waiting = list().await;
    assert!(
        waiting.iter().all(|agent| agent.status() == warren_api::v1::AgentStatus::AwaitingApproval),
        "{waiting:?}"
    );
    let [first, second] = &waiting[..] else { panic!("{waiting:?}") };
    let approve =
        async |agent: &str| world.admin().agents().approve(ApproveAgentRequest { agent: agent.into() }).await;
    let ambiguous = approve("a").await.unwrap_err();
    assert!(ambiguous.message().contains("ambiguous"), "two agents have that name");
    for agent in [first, second] {
        assert!(ambiguous.message().contains(&format!("{} (offline)", agent.id)), "{ambiguous}");
    }
    approve(&first.id).await.unwrap();
    approve(&first.id).await.unwrap();
    let answers = [&one, &two].map(|key| world.enrol_with(&made.token, "a", key));
    let answers = futures_util::future::join_all(answers).await;
    let let_in: Vec<_> = answers.into_iter().flatten().map(|answer| answer.agent_id).collect();
    assert_eq!(let_in, *std::slice::from_ref(&first.id));
    let revoke = RevokeAgentRequest { agent: second.id.clone(), force: true };
    world.admin().agents().revoke(revoke).await.unwrap();
    assert_eq!(reason(&approve(&second.id).await.unwrap_err()), (Code::FailedPrecondition, "revoked"));
    let never_waited = world.enrol_with(&world.token("site", 0).await, "b", &key()).await.unwrap().agent_id;
    let refused = approve(&never_waited).await.unwrap_err();
    assert_eq!(reason(&refused), (Code::FailedPrecondition, "not_pending_approval"));
    let mut states: Vec<_> =
        list().await.into_iter().map(|agent| warren_api::enums::ApiEnum::label(agent.status())).collect();
    states.sort();
    assert_eq!(states, ["Awaiting setup", "Awaiting setup", "Revoked"]);
    let audit = world.context.store.audit_log().query(&AuditFilter::newest(100)).await.unwrap();
    let waits = audit.iter().filter(|entry| entry.outcome == "awaiting approval");
    assert_eq!(waits.count(), 2, "retries are not audited again");
}

#[tokio::test]
async fn one_that_leaves_is_revoked_by_its_own_word_and_comes_back_as_another() {
    let world = world().await;
    let (token, own) = (world.token("site", 0).await, key());
    let gone = identity(&world.enrol_with(&token, "a", &own).await.unwrap());
    world.agent(gone.clone()).leave(LeaveRequest {}).await.unwrap();
    let record = world.context.store.agents().get(gone.agent).await.unwrap().unwrap();
    assert!(record.revoked_s.is_some());
    assert!(world.context.registry.is_revoked(gone.agent), "its tunnels are rejected immediately");
    let again = world.agent(gone.clone()).leave(LeaveRequest {}).await.unwrap_err();
    assert_eq!(reason(&again), (Code::PermissionDenied, "revoked"));
    let same_key = world.enrol_with(&token, "a", &own).await.unwrap_err();
    assert_eq!(reason(&same_key), (Code::PermissionDenied, "revoked"));
    let other = identity(&world.enrol_with(&token, "a", &key()).await.unwrap());
    assert_ne!(other.agent, gone.agent);
}

#[tokio::test]
async fn one_agent_founds_and_the_others_learn_whom_to_join() {
    let world = world().await;
    let token = world.token("site", 0).await;
    let one = identity(&world.enrol_with(&token, "one", &key()).await.unwrap());
    let two = identity(&world.enrol_with(&token, "two", &key()).await.unwrap());
    let introduce = async |who: &PeerIdentity, address: &str, has_log| {
        let asked = DiscoverRequest { peer_address: address.into(), has_log, ..Default::default() };
        world.agent(who.clone()).discover(asked).await.map(Response::into_inner)
    };
    let bad = introduce(&one, "nowhere", false).await.unwrap_err();
    assert_eq!(bad.code(), Code::InvalidArgument);
    let first = introduce(&one, "10.0.0.1:7400", false).await.unwrap();
    assert_eq!((first.bootstrap, first.peers.len()), (true, 0));
    let second = introduce(&two, "10.0.0.2:7400", false).await.unwrap();
    assert!(!second.bootstrap);
    let expected = Peer { id: one.agent.to_string(), address: "10.0.0.1:7400".into() };
    assert_eq!(second.peers, [expected]);
    assert!(
        introduce(&one, "10.0.0.1:7400", false).await.unwrap().bootstrap,
        "a retry after a lost response gets the same result"
    );
    assert!(!introduce(&one, "10.0.0.1:7400", true).await.unwrap().bootstrap);
    assert!(
        !introduce(&one, "10.0.0.1:7400", false).await.unwrap().bootstrap,
        "an agent that lost its log must not bootstrap again"
    );
}

#[tokio::test]
async fn invalid_tokens_do_not_block_enrollment_from_the_same_address() {
    let world = world().await;
    let (token, key) = (world.token("site", 1).await, key());
    for _ in 0..200 {
        let status = world.enrol_with("rubbish", "a", &key).await.unwrap_err();
        assert_eq!(reason(&status).1, "token_malformed");
    }
    world.enrol_with(&token, "a", &key).await.unwrap();
}

#[tokio::test]
async fn each_credential_has_its_own_rate_limit() {
    let service = EnrollmentService::new(&world().await.context);
    let call = |credential: &str| service.count_call(credential.to_owned(), ([192, 0, 2, 1], 9).into());
    let refused = (0..10_000).find_map(|_| call("first").err()).unwrap();
    assert_eq!(refused.reason, "rate_limited");
    assert!(call("second").is_ok());
}
