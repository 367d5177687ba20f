//! Tests of the `Enrollment` service.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tonic::{Code, Request, Response, Status};
use warren_api::v1::{
    ApproveAgentRequest, ClearAgentCloneRequest, CreateGroupRequest, CreateTokenRequest,
    DiscoverRequest, EnrollRequest, EnrollResponse, GetAgentRequest, LeaveRequest,
    ListAgentsRequest, RenewRequest, RevokeAgentRequest, RotateTokensRequest,
    discover_response::Peer,
};
use warren_core::{
    group::instance::INSTANCE_HEADER,
    id::{AgentId, GroupId, TokenId},
};
use warren_enroll::EnrollmentService;
use warren_fleet::client::info::REASON_HEADER;
use warren_identity::{
    AgentCsr, IssuedCertificate, KeyRing, PeerIdentity, PrivateKey, TokenClaims,
    peer_identity::Validity,
};
use warren_store::{AuditFilter, clock::now_s};

use crate::tests::gateway::TestGateway;

fn code_and_reason(status: &Status) -> (Code, &str) {
    (
        status.code(),
        status
            .metadata()
            .get(REASON_HEADER)
            .map_or("", |reason| reason.to_str().unwrap()),
    )
}

async fn gateway_with_group() -> TestGateway {
    let gateway = TestGateway::new().await;
    let request = CreateGroupRequest {
        name: "site".into(),
        ..Default::default()
    };
    gateway.admin().groups().create(request).await.unwrap();
    gateway
}

fn generate_key() -> PrivateKey {
    PrivateKey::generate().unwrap()
}

fn enrolled_identity(response: &EnrollResponse) -> PeerIdentity {
    parse_identity(&response.certificate)
}

fn parse_identity(certificate: &str) -> PeerIdentity {
    use rustls_pki_types::{CertificateDer, pem::PemObject};
    let leaf = CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap();
    PeerIdentity::from_leaf(&leaf, SystemTime::now()).unwrap()
}

#[tokio::test]
async fn enrollment_issues_week_long_certificate_for_group() {
    let gateway = gateway_with_group().await;
    let token = gateway.create_registration_token("site", 1).await;
    let response = gateway
        .enroll_with_token(&token, "Host A.corp", &generate_key())
        .await
        .unwrap();
    let identity = enrolled_identity(&response);
    assert_eq!(
        (identity.agent.to_string(), identity.group.to_string()),
        (response.agent_id, response.group_id)
    );
    assert_eq!(response.group_name, "site");
    assert_eq!(response.bundle, gateway.context.ca.current().bundle_pem());
    let left = Duration::from_secs(response.not_after_s - now_s());
    assert!(
        left > Duration::from_secs(6 * 86_400) && left <= Duration::from_secs(7 * 86_400),
        "{left:?}"
    );
    let record = gateway
        .context
        .store
        .agents()
        .get(identity.agent)
        .await
        .unwrap()
        .unwrap();
    assert_eq!(
        (record.name.as_str(), record.serial),
        ("host-a.corp", identity.serial)
    );
}

#[tokio::test]
async fn enrollment_with_same_key_is_idempotent() {
    let gateway = gateway_with_group().await;
    let token = gateway.create_registration_token("site", 1).await;
    let key = generate_key();
    let first = gateway.enroll_with_token(&token, "a", &key).await.unwrap();
    let again = gateway.enroll_with_token(&token, "a", &key).await.unwrap();
    assert_eq!(first.agent_id, again.agent_id);
    let used_up = gateway
        .enroll_with_token(&token, "a", &generate_key())
        .await
        .unwrap_err();
    assert_eq!(
        code_and_reason(&used_up),
        (Code::PermissionDenied, "token_exhausted")
    );
}

#[tokio::test]
async fn each_invalid_token_has_distinct_reason() {
    let gateway = gateway_with_group().await;
    let rejected = async |token: &str| {
        let status = gateway
            .enroll_with_token(token, "a", &generate_key())
            .await
            .unwrap_err();
        let (code, cause) = code_and_reason(&status);
        (code, cause.to_owned())
    };
    assert_eq!(
        rejected("rubbish").await,
        (Code::InvalidArgument, "token_malformed".into())
    );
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
        ca_fingerprint: None,
    };
    let id = TokenId::from_random(5);
    let group = GroupId::from_random(5);
    let forged = KeyRing::generate()
        .unwrap()
        .registration_tokens()
        .issue(&claims(id, group, now_s() + 60))
        .unwrap();
    assert_eq!(
        rejected(&forged).await,
        (Code::PermissionDenied, "token_bad_signature".into())
    );
    let expired = gateway
        .context
        .key_ring
        .registration_tokens()
        .issue(&claims(id, group, now_s()))
        .unwrap();
    assert_eq!(
        rejected(&expired).await,
        (Code::PermissionDenied, "token_expired".into())
    );
    let foreign = gateway
        .context
        .key_ring
        .registration_tokens()
        .issue(&claims(id, group, now_s() + 60))
        .unwrap();
    assert_eq!(
        rejected(&foreign).await,
        (Code::PermissionDenied, "token_unknown".into())
    );
    let token = gateway.create_registration_token("site", 0).await;
    gateway
        .admin()
        .tokens()
        .rotate(RotateTokensRequest {
            group: "site".into(),
        })
        .await
        .unwrap();
    assert_eq!(
        rejected(&token).await,
        (Code::PermissionDenied, "token_rotated".into())
    );
    let request = CreateTokenRequest {
        group: "site".into(),
        ..Default::default()
    };
    let created = gateway
        .admin()
        .tokens()
        .create(request)
        .await
        .unwrap()
        .into_inner();
    let revoke = warren_api::v1::RevokeTokenRequest {
        id: created.info.unwrap().id,
    };
    gateway.admin().tokens().revoke(revoke).await.unwrap();
    assert_eq!(
        rejected(&created.token).await,
        (Code::PermissionDenied, "token_revoked".into())
    );
    let good = gateway.create_registration_token("site", 0).await;
    let mut client = gateway.agent(PeerIdentity {
        group,
        agent: AgentId::from_random(1),
        serial: String::new(),
        validity: Validity {
            not_before: UNIX_EPOCH,
            not_after: UNIX_EPOCH,
        },
    });
    let request = EnrollRequest {
        token: good,
        csr: b"rubbish".to_vec().into(),
        name: "a".into(),
        version: String::new(),
    };
    let status = client.enroll(request).await.unwrap_err();
    assert_eq!(
        code_and_reason(&status),
        (Code::InvalidArgument, "csr_invalid")
    );
}

#[tokio::test]
async fn renewal_requires_valid_unrevoked_certificate() {
    let gateway = gateway_with_group().await;
    let token = gateway.create_registration_token("site", 0).await;
    let enrolled = enrolled_identity(
        &gateway
            .enroll_with_token(&token, "a", &generate_key())
            .await
            .unwrap(),
    );
    let csr = || RenewRequest {
        csr: generate_key().csr_der().unwrap().into(),
        ..Default::default()
    };
    let renewed = gateway
        .agent(enrolled.clone())
        .renew(csr())
        .await
        .unwrap()
        .into_inner();
    let record = gateway
        .context
        .store
        .agents()
        .get(enrolled.agent)
        .await
        .unwrap()
        .unwrap();
    assert_ne!(record.serial, enrolled.serial);
    assert_eq!(record.not_after_s, renewed.not_after_s);
    let unknown = PeerIdentity {
        agent: AgentId::from_random(3),
        ..enrolled.clone()
    };
    let status = gateway.agent(unknown).renew(csr()).await.unwrap_err();
    assert_eq!(
        code_and_reason(&status),
        (Code::PermissionDenied, "unknown_agent")
    );
    let mut late = enrolled.clone();
    late.validity.not_after = SystemTime::now() - Duration::from_secs(5);
    let status = gateway.agent(late).renew(csr()).await.unwrap_err();
    assert_eq!(
        code_and_reason(&status),
        (Code::Unauthenticated, "cert_expired")
    );
    gateway
        .context
        .store
        .agents()
        .revoke(enrolled.agent, now_s())
        .await
        .unwrap();
    for status in [
        gateway
            .agent(enrolled.clone())
            .renew(csr())
            .await
            .unwrap_err(),
        gateway
            .agent(enrolled)
            .discover(DiscoverRequest {
                peer_address: "h:1".into(),
                ..Default::default()
            })
            .await
            .unwrap_err(),
    ] {
        assert_eq!(
            code_and_reason(&status),
            (Code::PermissionDenied, "revoked")
        );
    }
}

#[tokio::test]
async fn copy_of_cloned_identity_renews_alone_but_cannot_revoke_it() {
    let gateway = gateway_with_group().await;
    let token = gateway.create_registration_token("site", 0).await;
    let own = generate_key();
    let identity = enrolled_identity(&gateway.enroll_with_token(&token, "a", &own).await.unwrap());
    let renew = async |instance: &str| {
        let mut request = Request::new(RenewRequest {
            csr: own.csr_der().unwrap().into(),
            ..Default::default()
        });
        request
            .metadata_mut()
            .insert(INSTANCE_HEADER, instance.parse().unwrap());
        gateway.agent(identity.clone()).renew(request).await
    };
    let agent = identity.agent.to_string();
    let wait_for = async |action: &str| {
        let is_audited = async || {
            let audit = gateway
                .context
                .store
                .audit_log()
                .query(&AuditFilter::newest(100))
                .await
                .unwrap();
            audit.iter().any(|entry| entry.action == action)
        };
        let audited = async {
            while !is_audited().await {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), audited)
            .await
            .expect(action);
    };
    // Two copies of the directory of process 1 take turns.
    renew("2,1").await.unwrap();
    renew("3,1").await.unwrap();
    wait_for("agents.restore-detected").await;
    renew("4,2,1").await.unwrap();
    wait_for("agents.clone-detected").await;
    renew("5,3,1").await.expect("no other copy is connected");
    let mut leave = Request::new(LeaveRequest {});
    leave
        .metadata_mut()
        .insert(INSTANCE_HEADER, "5,3,1".parse().unwrap());
    let rejected = gateway
        .agent(identity.clone())
        .leave(leave)
        .await
        .unwrap_err();
    assert_eq!(
        code_and_reason(&rejected),
        (Code::PermissionDenied, "identity_cloned")
    );
    let again = gateway
        .enroll_with_token(&token, "a", &own)
        .await
        .unwrap_err();
    assert_eq!(
        code_and_reason(&again),
        (Code::PermissionDenied, "identity_cloned")
    );
    renew("6,4,2,1").await.unwrap();
    let shown = gateway
        .admin()
        .agents()
        .get(GetAgentRequest {
            agent: agent.clone(),
        })
        .await
        .unwrap();
    assert!(shown.into_inner().clone_detect_time.is_some());
    gateway
        .admin()
        .agents()
        .clear_clone(ClearAgentCloneRequest { agent })
        .await
        .unwrap();
    renew("7,5,3,1").await.unwrap();
}

#[tokio::test]
async fn late_renewal_needs_the_key_and_then_approval() {
    let gateway = gateway_with_group().await;
    let token = gateway.create_registration_token("site", 0).await;
    let own = generate_key();
    let identity = enrolled_identity(&gateway.enroll_with_token(&token, "a", &own).await.unwrap());
    let PeerIdentity { group, agent, .. } = identity;
    let day = Duration::from_secs(86_400);
    let parse = |key: &PrivateKey| AgentCsr::parse(&key.csr_der().unwrap()).unwrap();
    let issued_ago = |days: u32| {
        let issued_at = SystemTime::now() - days * day;
        gateway
            .context
            .ca
            .current()
            .agent_root()
            .issue_agent(&parse(&own), group, agent, issued_at, day)
            .unwrap()
    };
    let service = EnrollmentService::new(&gateway.context.for_enrollment());
    let renew = async |certificate: IssuedCertificate, key: &PrivateKey| {
        let csr = key.csr_der().unwrap().into();
        let certificate = certificate.der.to_vec().into();
        let request = RenewRequest {
            csr,
            certificate,
            name: "a".into(),
        };
        let authorized =
            Box::pin(service.authorize_late_renewal(&request, ([192, 0, 2, 1], 9).into(), None))
                .await;
        authorized.map_or_else(|problem| problem.reason.to_string(), |_| "ok".to_owned())
    };
    let other_key = generate_key();
    assert_eq!(renew(issued_ago(90), &own).await, "ok");
    assert_eq!(renew(issued_ago(90), &other_key).await, "key_mismatch");
    let other_ca = warren_identity::CertificateAuthority::generate(SystemTime::now()).unwrap();
    let forged = other_ca
        .issue_agent(&parse(&other_key), group, agent, SystemTime::now(), day)
        .unwrap();
    assert_eq!(renew(forged, &other_key).await, "unknown_agent");
    let self_made = || {
        other_ca
            .issue_agent(&parse(&own), group, agent, SystemTime::now(), day)
            .unwrap()
    };
    assert_eq!(
        renew(self_made(), &own).await,
        "ok",
        "a restored store may not know the CA"
    );
    gateway
        .context
        .store
        .agents()
        .mark_seen(&[agent], now_s())
        .await
        .unwrap();
    assert_eq!(renew(self_made(), &own).await, "awaiting_approval");
    assert_eq!(renew(issued_ago(92), &own).await, "awaiting_approval");
    gateway
        .admin()
        .agents()
        .approve(ApproveAgentRequest {
            agent: agent.to_string(),
        })
        .await
        .unwrap();
    assert_eq!(renew(issued_ago(92), &own).await, "ok");
    let agents = gateway.context.store.agents();
    agents
        .revoke_automatically(agent, warren_store::AutomaticRevocation::Sweep, now_s())
        .await
        .unwrap();
    assert_eq!(renew(issued_ago(2), &own).await, "swept");
    agents.revoke(agent, now_s()).await.unwrap();
    assert_eq!(renew(issued_ago(2), &own).await, "revoked");
}

#[tokio::test]
async fn agent_of_a_forgotten_group_needs_approval_whenever_its_certificate_was_issued() {
    let gateway = TestGateway::new().await;
    let service = EnrollmentService::new(&gateway.context.for_enrollment());
    let minute = Duration::from_secs(60);
    // The clock may have been restored along with the store.
    let issue_times = [
        SystemTime::now() - minute,
        SystemTime::now(),
        SystemTime::now() + minute,
    ];
    for (number, issued_at) in (1..).zip(issue_times) {
        let group = GroupId::from_random(number);
        let agent = AgentId::from_random(number);
        let csr = generate_key().csr_der().unwrap();
        let request = AgentCsr::parse(&csr)
            .unwrap()
            .with_attributes(format!("group=site-{number}"));
        let authority = gateway.context.ca.current();
        let issued = authority
            .agent_root()
            .issue_agent(&request, group, agent, issued_at, 60 * minute)
            .unwrap();
        let request = RenewRequest {
            csr: csr.into(),
            certificate: issued.der.to_vec().into(),
            name: "a".into(),
        };
        for attempt in ["first", "repeated"] {
            let from = ([192, 0, 2, 1], 9).into();
            let refused = Box::pin(service.authorize_late_renewal(&request, from, None))
                .await
                .err();
            let reason = refused.as_ref().map(|problem| &*problem.reason);
            assert_eq!(
                reason,
                Some("awaiting_approval"),
                "group {number}, {attempt} attempt"
            );
        }
    }
}

#[tokio::test]
async fn agent_gets_no_certificate_until_approved() {
    let gateway = gateway_with_group().await;
    let request = CreateTokenRequest {
        group: "site".into(),
        require_approval: true,
        ..Default::default()
    };
    let created = gateway
        .admin()
        .tokens()
        .create(request)
        .await
        .unwrap()
        .into_inner();
    assert!(created.info.unwrap().require_approval);
    let one = generate_key();
    let two = generate_key();
    for key in [&one, &one, &two] {
        let waits = gateway
            .enroll_with_token(&created.token, "a", key)
            .await
            .unwrap_err();
        assert_eq!(
            code_and_reason(&waits),
            (Code::Unavailable, "awaiting_approval")
        );
    }
    let list = async || {
        let request = ListAgentsRequest {
            group: "site".into(),
            ..Default::default()
        };
        gateway
            .admin()
            .agents()
            .list(request)
            .await
            .unwrap()
            .into_inner()
            .agents
    };
    let waiting = list().await;
    assert!(
        waiting
            .iter()
            .all(|agent| agent.status() == warren_api::v1::AgentStatus::AwaitingApproval),
        "{waiting:?}"
    );
    let [first, second] = &waiting[..] else {
        panic!("{waiting:?}")
    };
    let approve = async |agent: &str| {
        gateway
            .admin()
            .agents()
            .approve(ApproveAgentRequest {
                agent: agent.into(),
            })
            .await
    };
    let ambiguous = approve("a").await.unwrap_err();
    assert!(
        ambiguous.message().contains("ambiguous"),
        "two agents have that name"
    );
    for agent in [first, second] {
        assert!(
            ambiguous
                .message()
                .contains(&format!("{} (offline, never connected", agent.id)),
            "{ambiguous}"
        );
    }
    approve(&first.id).await.unwrap();
    approve(&first.id).await.unwrap();
    let answers = [&one, &two].map(|key| gateway.enroll_with_token(&created.token, "a", key));
    let answers = futures_util::future::join_all(answers).await;
    let admitted: Vec<_> = answers
        .into_iter()
        .flatten()
        .map(|response| response.agent_id)
        .collect();
    assert_eq!(admitted, *std::slice::from_ref(&first.id));
    let revoke = RevokeAgentRequest {
        agent: second.id.clone(),
        force: true,
    };
    gateway.admin().agents().revoke(revoke).await.unwrap();
    assert_eq!(
        code_and_reason(&approve(&second.id).await.unwrap_err()),
        (Code::FailedPrecondition, "revoked")
    );
    let never_waited = gateway
        .enroll_with_token(
            &gateway.create_registration_token("site", 0).await,
            "b",
            &generate_key(),
        )
        .await
        .unwrap()
        .agent_id;
    approve(&never_waited)
        .await
        .expect("an agent that is enrolled can be approved for the relay");
    let mut states: Vec<_> = list()
        .await
        .into_iter()
        .map(|agent| warren_api::enum_names::ApiEnum::label(agent.status()))
        .collect();
    states.sort();
    assert_eq!(states, ["Awaiting setup", "Awaiting setup", "Revoked"]);
    let audit = gateway
        .context
        .store
        .audit_log()
        .query(&AuditFilter::newest(100))
        .await
        .unwrap();
    let waits = audit
        .iter()
        .filter(|entry| entry.outcome == "awaiting approval");
    assert_eq!(waits.count(), 2, "retries are not audited again");
}

#[tokio::test]
async fn leaving_revokes_agent_and_reenrollment_needs_new_key() {
    let gateway = gateway_with_group().await;
    let token = gateway.create_registration_token("site", 0).await;
    let own = generate_key();
    let gone = enrolled_identity(&gateway.enroll_with_token(&token, "a", &own).await.unwrap());
    gateway
        .agent(gone.clone())
        .leave(LeaveRequest {})
        .await
        .unwrap();
    let record = gateway
        .context
        .store
        .agents()
        .get(gone.agent)
        .await
        .unwrap()
        .unwrap();
    assert!(record.is_revoked());
    assert!(
        gateway.context.registry.is_revoked(gone.agent),
        "its tunnels are rejected immediately"
    );
    let again = gateway
        .agent(gone.clone())
        .leave(LeaveRequest {})
        .await
        .unwrap_err();
    assert_eq!(code_and_reason(&again), (Code::PermissionDenied, "revoked"));
    let same_key = gateway
        .enroll_with_token(&token, "a", &own)
        .await
        .unwrap_err();
    assert_eq!(
        code_and_reason(&same_key),
        (Code::PermissionDenied, "revoked")
    );
    let other = enrolled_identity(
        &gateway
            .enroll_with_token(&token, "a", &generate_key())
            .await
            .unwrap(),
    );
    assert_ne!(other.agent, gone.agent);
}

#[tokio::test]
async fn first_agent_bootstraps_and_others_discover_it() {
    let gateway = gateway_with_group().await;
    let token = gateway.create_registration_token("site", 0).await;
    let one = enrolled_identity(
        &gateway
            .enroll_with_token(&token, "one", &generate_key())
            .await
            .unwrap(),
    );
    let two = enrolled_identity(
        &gateway
            .enroll_with_token(&token, "two", &generate_key())
            .await
            .unwrap(),
    );
    let discover = async |who: &PeerIdentity, address: &str, has_log| {
        let request = DiscoverRequest {
            peer_address: address.into(),
            has_log,
            ..Default::default()
        };
        gateway
            .agent(who.clone())
            .discover(request)
            .await
            .map(Response::into_inner)
    };
    let bad = discover(&one, "nowhere", false).await.unwrap_err();
    assert_eq!(bad.code(), Code::InvalidArgument);
    let first = discover(&one, "10.0.0.1:7400", false).await.unwrap();
    assert_eq!((first.bootstrap, first.peers.len()), (true, 0));
    let second = discover(&two, "10.0.0.2:7400", false).await.unwrap();
    assert!(!second.bootstrap);
    let expected = Peer {
        id: one.agent.to_string(),
        address: "10.0.0.1:7400".into(),
    };
    assert_eq!(second.peers, [expected]);
    assert!(
        discover(&one, "10.0.0.1:7400", false)
            .await
            .unwrap()
            .bootstrap,
        "a retry after a lost response gets the same result"
    );
    assert!(
        !discover(&one, "10.0.0.1:7400", true)
            .await
            .unwrap()
            .bootstrap
    );
    let again = discover(&one, "10.0.0.1:7400", false).await.unwrap();
    assert!(
        again.epoch > first.epoch,
        "an agent that lost its log must not bootstrap the same epoch again"
    );
}

#[tokio::test]
async fn invalid_tokens_do_not_block_enrollment_from_the_same_address() {
    let gateway = gateway_with_group().await;
    let token = gateway.create_registration_token("site", 1).await;
    let key = generate_key();
    for _ in 0..200 {
        let status = gateway
            .enroll_with_token("rubbish", "a", &key)
            .await
            .unwrap_err();
        assert_eq!(code_and_reason(&status).1, "token_malformed");
    }
    gateway.enroll_with_token(&token, "a", &key).await.unwrap();
}

#[tokio::test]
async fn each_credential_has_its_own_rate_limit() {
    let service = EnrollmentService::new(&gateway_with_group().await.context.for_enrollment());
    let call = |credential: &str| {
        service.check_rate_limit(credential.to_owned(), ([192, 0, 2, 1], 9).into())
    };
    let rejected = (0..10_000).find_map(|_| call("first").err()).unwrap();
    assert_eq!(rejected.reason, "rate_limited");
    assert!(call("second").is_ok());
}
