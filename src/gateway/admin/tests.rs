//! Tests of the admin API against an in-process gateway.
use tonic::{Code, Status};
use warren_api::{
    enum_names::ApiEnum,
    time,
    v1::{
        AdminState, AgentStatus, BalancingPolicy, CreateCustomerRequest, CreateGroupRequest,
        CreateTokenRequest, CreateUserRequest, DeleteGroupRequest, DeleteResourceRequest,
        DeleteUserRequest, GetConfigRequest, GetGroupStatusRequest, ListAgentsRequest,
        ListAuditRequest, ListGroupsRequest, ListResourcesRequest, ListTokensRequest,
        ListUsersRequest, MemberRole, Resource, RevokeAgentRequest, RevokeTokenRequest,
        RollbackConfigRequest, RotateTokensRequest, ServiceState, SetAgentAdminStateRequest,
        SetAgentTierRequest, SetAgentWeightRequest, SetConfigRequest, TokenState, UserRole,
    },
};
use warren_control::runtime::RevokedMemberRemover;
use warren_fleet::{client::info::REASON_HEADER, testing::wait_until};
use warren_identity::PrivateKey;

use fake_site::FakeSite;
use gateway::{TestClient, TestGateway};

mod apply;
mod atomicity;
mod audit_log;
mod declarative_tools;
mod enrollment;
pub(crate) mod fake_site;
pub(crate) mod gateway;
mod health_reflection;
mod idempotency;
mod malformed;
mod metadata;
mod ownership;
mod pagination;
mod request_cost;
mod rest;
mod scopes;
mod sdk_document;
mod sessions;
mod traffic;
mod transport;
mod updates;
mod users;
mod webhooks;

fn code_and_reason(status: &Status) -> (Code, &str) {
    (
        status.code(),
        status
            .metadata()
            .get(REASON_HEADER)
            .map_or("", |reason| reason.to_str().unwrap()),
    )
}

fn create_resource_request(listen: &str) -> Resource {
    Resource {
        group: "site".into(),
        name: "db".into(),
        target: Some("db.corp:5432".into()),
        listen: Some(listen.into()),
        ..Default::default()
    }
}

fn newest_audit_entries(limit: u32) -> ListAuditRequest {
    ListAuditRequest {
        page_size: limit,
        ..Default::default()
    }
}

async fn add_group(client: &TestClient, name: &str, customer: &str) -> String {
    let request = CreateGroupRequest {
        name: name.into(),
        customer: customer.into(),
        ..Default::default()
    };
    client
        .groups()
        .create(request)
        .await
        .unwrap()
        .into_inner()
        .id
}

#[tokio::test]
async fn requests_need_valid_token_and_role() {
    let gateway = TestGateway::new().await;
    let request = ListGroupsRequest::default;
    let denied = gateway
        .client("")
        .groups()
        .list(request())
        .await
        .unwrap_err();
    assert_eq!(
        code_and_reason(&denied),
        (Code::Unauthenticated, "missing_token")
    );
    for bad in ["wrn_guess", "guess"] {
        let denied = gateway
            .client(bad)
            .groups()
            .list(request())
            .await
            .unwrap_err();
        assert_eq!(
            code_and_reason(&denied),
            (Code::Unauthenticated, "invalid_token")
        );
    }
    let admin = gateway.admin();
    let viewer = CreateUserRequest {
        name: "vera".into(),
        role: UserRole::Viewer.into(),
        ..Default::default()
    };
    let created = admin.users().create(viewer).await.unwrap().into_inner();
    let viewer = gateway.client(&created.token);
    viewer.groups().list(request()).await.unwrap();
    let denied = viewer
        .groups()
        .create(CreateGroupRequest::default())
        .await
        .unwrap_err();
    assert_eq!(
        code_and_reason(&denied),
        (Code::PermissionDenied, "permission_denied")
    );
    assert_eq!(
        denied.message(),
        "permission denied: `groups.create` requires the admin role, but user `vera` has the viewer role"
    );
    admin
        .users()
        .delete(DeleteUserRequest {
            user: "vera".into(),
            revoke_tokens: false,
        })
        .await
        .unwrap();
    let gone = viewer.groups().list(request()).await.unwrap_err();
    assert_eq!(
        code_and_reason(&gone),
        (Code::Unauthenticated, "invalid_token")
    );
    let last = admin
        .users()
        .delete(DeleteUserRequest {
            user: "admin".into(),
            revoke_tokens: false,
        })
        .await
        .unwrap_err();
    assert_eq!(
        code_and_reason(&last),
        (Code::FailedPrecondition, "last_admin")
    );
    assert_eq!(
        admin
            .users()
            .list(ListUsersRequest::default())
            .await
            .unwrap()
            .into_inner()
            .users
            .len(),
        1
    );
}

#[tokio::test]
async fn failures_are_audited_within_limit_and_do_not_block_valid_tokens() {
    let gateway = TestGateway::new().await;
    let request = ListGroupsRequest::default;
    let admin = gateway.admin();
    admin.groups().list(request()).await.unwrap();
    let created = |name: &str| CreateUserRequest {
        name: name.into(),
        role: UserRole::Viewer.into(),
        ..Default::default()
    };
    let viewer = admin
        .users()
        .create(created("vera"))
        .await
        .unwrap()
        .into_inner()
        .token;
    let newcomer = admin
        .users()
        .create(created("nora"))
        .await
        .unwrap()
        .into_inner()
        .token;
    let viewer = gateway.client(&viewer);
    let started = std::time::Instant::now();
    for _ in 0..40 {
        let denied = viewer
            .groups()
            .create(CreateGroupRequest::default())
            .await
            .unwrap_err();
        assert_eq!(code_and_reason(&denied).1, "permission_denied");
    }
    let audit = admin
        .audit()
        .list(newest_audit_entries(100))
        .await
        .unwrap()
        .into_inner()
        .entries;
    let denied = audit
        .iter()
        .filter(|entry| entry.outcome == "permission denied")
        .count();
    // A burst of 10, and then one entry every 200 ms.
    let allowed = 11 + started.elapsed().as_millis() as usize / 200;
    assert!((10..=allowed).contains(&denied), "{denied} entries");
    // All calls come from one address.
    let guesser = gateway.client("wrn_guess");
    for _ in 0..50 {
        let rejected = guesser.groups().list(request()).await.unwrap_err();
        assert_eq!(
            code_and_reason(&rejected),
            (Code::Unauthenticated, "invalid_token")
        );
    }
    let audit = admin
        .audit()
        .list(newest_audit_entries(100))
        .await
        .unwrap()
        .into_inner()
        .entries;
    let sign_ins: Vec<_> = audit
        .iter()
        .filter(|entry| entry.actor == "(anonymous)")
        .collect();
    assert!((5..10).contains(&sign_ins.len()), "{sign_ins:?}");
    assert!(
        sign_ins
            .iter()
            .all(|entry| entry.action == "users.sign-in" && !entry.actor_address.is_empty())
    );
    for known in [&admin, &viewer, &gateway.client(&newcomer)] {
        known.groups().list(request()).await.unwrap();
    }
}

#[tokio::test]
async fn long_input_is_truncated_in_errors_and_audit_log() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    let long = "x".repeat(1 << 20);
    let rejected = admin
        .groups()
        .create(CreateGroupRequest {
            name: long,
            ..Default::default()
        })
        .await;
    assert!(rejected.unwrap_err().message().len() <= 4_096);
    let entry = admin
        .audit()
        .list(newest_audit_entries(1))
        .await
        .unwrap()
        .into_inner()
        .entries
        .remove(0);
    assert!(
        entry.subject.len() <= 1_024 && entry.subject.ends_with("x …"),
        "{}",
        entry.subject.len()
    );
    assert!(entry.outcome.len() <= 1_024);
}

#[tokio::test]
async fn every_change_is_audited_with_its_outcome() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    add_group(&admin, "site", "").await;
    admin
        .groups()
        .create(CreateGroupRequest {
            name: "site".into(),
            ..Default::default()
        })
        .await
        .unwrap_err();
    let entries = admin
        .audit()
        .list(newest_audit_entries(2))
        .await
        .unwrap()
        .into_inner()
        .entries;
    let reported: Vec<_> = entries
        .iter()
        .map(|entry| {
            (
                entry.actor.as_str(),
                entry.action.as_str(),
                entry.subject.as_str(),
                entry.outcome.as_str(),
            )
        })
        .collect();
    let expected = [
        (
            "admin",
            "groups.create",
            "site",
            "group `site` already exists",
        ),
        ("admin", "groups.create", "site", "ok"),
    ];
    assert_eq!(reported, expected);
}

#[tokio::test]
async fn ambiguous_group_name_is_rejected() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    for name in ["acme", "other"] {
        admin
            .customers()
            .create(CreateCustomerRequest {
                name: name.into(),
                ..Default::default()
            })
            .await
            .unwrap();
        add_group(&admin, "prod", name).await;
    }
    let status = |group: &str| GetGroupStatusRequest {
        group: group.into(),
    };
    let ambiguous = admin.groups().get_status(status("prod")).await.unwrap_err();
    assert_eq!(
        code_and_reason(&ambiguous),
        (Code::InvalidArgument, "ambiguous_group")
    );
    assert!(
        ambiguous.message().contains("acme/prod") && ambiguous.message().contains("other/prod")
    );
    let one = admin
        .groups()
        .get_status(status("acme/prod"))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        admin
            .groups()
            .get_status(status(&one.group_id))
            .await
            .unwrap()
            .into_inner(),
        one
    );
    assert_eq!(one.state(), ServiceState::AwaitingSetup);
    let unknown = admin
        .groups()
        .get_status(status("nowhere"))
        .await
        .unwrap_err();
    assert_eq!(code_and_reason(&unknown), (Code::NotFound, "unknown_group"));
    let bad = admin
        .customers()
        .create(CreateCustomerRequest {
            name: "Acme Inc".into(),
            ..Default::default()
        })
        .await
        .unwrap_err();
    assert_eq!(code_and_reason(&bad), (Code::InvalidArgument, "invalid"));
}

#[tokio::test]
async fn registration_tokens_check_customer_and_can_be_rotated_or_revoked() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    admin
        .customers()
        .create(CreateCustomerRequest {
            name: "acme".into(),
            ..Default::default()
        })
        .await
        .unwrap();
    add_group(&admin, "site", "acme").await;
    let request = CreateTokenRequest {
        group: "site".into(),
        ..Default::default()
    };
    for invalid in [
        CreateTokenRequest {
            org_only: true,
            ..request.clone()
        },
        CreateTokenRequest {
            customer: "other".into(),
            ..request.clone()
        },
    ] {
        let rejected = admin.tokens().create(invalid).await.unwrap_err();
        assert_eq!(
            code_and_reason(&rejected),
            (Code::InvalidArgument, "wrong_customer")
        );
    }
    let first = admin
        .tokens()
        .create(CreateTokenRequest {
            customer: "acme".into(),
            ..request.clone()
        })
        .await;
    let first = first.unwrap().into_inner().info.unwrap();
    assert_eq!(
        (first.state(), first.customer.as_str()),
        (TokenState::Active, "acme")
    );
    assert_eq!(
        time::to_millis(first.expire_time) - time::to_millis(first.create_time),
        3_600_000
    );
    let rotated = admin
        .tokens()
        .rotate(RotateTokensRequest {
            group: "site".into(),
        })
        .await
        .unwrap();
    assert_eq!(rotated.into_inner().generation, 2);
    let second = admin
        .tokens()
        .create(request)
        .await
        .unwrap()
        .into_inner()
        .info
        .unwrap();
    admin
        .tokens()
        .revoke(RevokeTokenRequest {
            id: second.id.clone(),
        })
        .await
        .unwrap();
    let list = admin
        .tokens()
        .list(ListTokensRequest {
            group: "site".into(),
            ..Default::default()
        })
        .await
        .unwrap()
        .into_inner()
        .tokens;
    let mut states: Vec<_> = list
        .iter()
        .map(|token| (token.id.as_str(), token.state()))
        .collect();
    let mut expected = [
        (first.id.as_str(), TokenState::Rotated),
        (second.id.as_str(), TokenState::Revoked),
    ];
    states.sort_unstable();
    expected.sort_unstable();
    assert_eq!(states, expected);
}

#[tokio::test]
async fn group_without_agents_keeps_its_resources_until_one_joins() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    add_group(&admin, "site", "").await;
    let list = || ListResourcesRequest {
        group: "site".into(),
        ..Default::default()
    };
    assert!(
        admin
            .resources()
            .list(list())
            .await
            .unwrap()
            .into_inner()
            .resources
            .is_empty()
    );
    let created = admin
        .resources()
        .create(create_resource_request(""))
        .await
        .unwrap()
        .into_inner();
    assert!(
        !created.listen().is_empty() && created.warnings[0].contains("first agent"),
        "{created:?}"
    );
    let repeated = admin
        .resources()
        .create(create_resource_request(""))
        .await
        .unwrap_err();
    assert_eq!(
        code_and_reason(&repeated),
        (Code::AlreadyExists, "resource_exists")
    );
    assert_eq!(
        admin
            .resources()
            .list(list())
            .await
            .unwrap()
            .into_inner()
            .resources[0]
            .listen,
        created.listen
    );
    let config = GetConfigRequest {
        group: "site".into(),
        revision: None,
    };
    assert!(
        admin
            .config()
            .get(config)
            .await
            .unwrap()
            .into_inner()
            .document
            .contains(created.target())
    );
    let delete = DeleteResourceRequest {
        group: "site".into(),
        name: created.name,
        ..Default::default()
    };
    admin.resources().delete(delete).await.unwrap();
    assert!(
        admin
            .resources()
            .list(list())
            .await
            .unwrap()
            .into_inner()
            .resources
            .is_empty()
    );
    assert_eq!(gateway.stored_resource_count().await, 0);
}

#[tokio::test]
async fn resource_can_be_created_updated_and_deleted() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    let site = gateway.start_site("site").await;
    let created = admin
        .resources()
        .create(create_resource_request("127.0.0.1:0"))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (created.revision, created.policy(), created.healthy_agents),
        (1, BalancingPolicy::P2c, 1)
    );
    let port = created
        .listen()
        .strip_prefix("127.0.0.1:")
        .unwrap()
        .parse::<u16>()
        .unwrap();
    assert_ne!(port, 0);
    // The resource is listed at once, and its port is open.
    let list = ListResourcesRequest {
        group: "site".into(),
        ..Default::default()
    };
    let listed = admin
        .resources()
        .list(list.clone())
        .await
        .unwrap()
        .into_inner()
        .resources;
    assert_eq!(listed, std::slice::from_ref(&created));
    tokio::net::TcpStream::connect(created.listen())
        .await
        .unwrap();
    let again = admin
        .resources()
        .create(create_resource_request("0"))
        .await
        .unwrap_err();
    assert_eq!(
        code_and_reason(&again),
        (Code::AlreadyExists, "resource_exists")
    );
    let update = Resource {
        group: "site".into(),
        name: "db".into(),
        policy: BalancingPolicy::RoundRobin.into(),
        ..Default::default()
    };
    let updated = admin.resources().update(update).await.unwrap().into_inner();
    assert_eq!(
        (updated.target, updated.policy, updated.revision),
        (created.target, BalancingPolicy::RoundRobin.into(), 2)
    );
    assert_eq!(updated.listen, created.listen);
    let stale = DeleteResourceRequest {
        group: "site".into(),
        name: "db".into(),
        expected_revision: Some(1),
        allow_pending: false,
    };
    let rejected = admin.resources().delete(stale.clone()).await.unwrap_err();
    assert_eq!(
        code_and_reason(&rejected),
        (Code::Aborted, "revision_conflict")
    );
    admin
        .resources()
        .delete(DeleteResourceRequest {
            expected_revision: Some(2),
            ..stale
        })
        .await
        .unwrap();
    assert!(
        admin
            .resources()
            .list(list)
            .await
            .unwrap()
            .into_inner()
            .resources
            .is_empty()
    );
    assert_eq!(gateway.stored_resource_count().await, 0);
    assert_eq!(site.authors(), ["admin"; 3]);
}

#[tokio::test]
async fn only_global_admin_can_listen_on_unlisted_address() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    let _site = gateway.start_site("site").await;
    let created = |role: UserRole, group: &str| CreateUserRequest {
        name: role.json_name(),
        role: role.into(),
        group: group.into(),
        ..Default::default()
    };
    for request in [
        created(UserRole::Operator, ""),
        created(UserRole::Admin, "site"),
    ] {
        let user = gateway.client(
            &admin
                .users()
                .create(request)
                .await
                .unwrap()
                .into_inner()
                .token,
        );
        let denied = user
            .resources()
            .create(create_resource_request("0.0.0.0:0"))
            .await
            .unwrap_err();
        assert_eq!(
            code_and_reason(&denied),
            (Code::PermissionDenied, "listen_denied")
        );
        assert!(
            denied.message().contains("allowed: 127.0.0.1"),
            "{}",
            denied.message()
        );
        user.resources()
            .create(create_resource_request("127.0.0.1:0"))
            .await
            .unwrap();
        let gone = DeleteResourceRequest {
            group: "site".into(),
            name: "db".into(),
            ..Default::default()
        };
        user.resources().delete(gone).await.unwrap();
    }
    admin
        .resources()
        .create(create_resource_request("127.0.0.2:0"))
        .await
        .unwrap();
}

#[tokio::test]
async fn rejected_resource_releases_its_port() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    let site = gateway.start_site("site").await;
    let stale = Resource {
        expected_revision: Some(7),
        ..create_resource_request("")
    };
    let rejected = admin.resources().create(stale).await.unwrap_err();
    assert_eq!(
        code_and_reason(&rejected),
        (Code::Aborted, "revision_conflict")
    );
    site.lose_quorum();
    let failed = admin
        .resources()
        .create(create_resource_request(""))
        .await
        .unwrap_err();
    assert_eq!(
        code_and_reason(&failed),
        (Code::FailedPrecondition, "no_quorum")
    );
    assert!(failed.message().contains("quorum"), "{}", failed.message());
    assert_eq!(gateway.stored_resource_count().await, 0);
    let name = "db".parse().unwrap();
    assert_eq!(gateway.context.ingress.address(site.group, &name), None);
    for bad in [
        Resource {
            target: Some("db".into()),
            ..create_resource_request("")
        },
        Resource {
            policy: 99,
            ..create_resource_request("")
        },
        Resource {
            auth: warren_api::v1::Auth::Token.into(),
            ..create_resource_request("")
        },
        Resource {
            conditions: vec![Default::default()],
            ..create_resource_request("")
        },
        Resource {
            name: "D B".into(),
            ..create_resource_request("")
        },
    ] {
        let rejected = admin.resources().create(bad).await.unwrap_err();
        assert_eq!(
            code_and_reason(&rejected),
            (Code::InvalidArgument, "invalid")
        );
    }
    let bad = admin
        .resources()
        .create(create_resource_request("nowhere"))
        .await
        .unwrap_err();
    assert_eq!(
        code_and_reason(&bad),
        (Code::InvalidArgument, "bad_address")
    );
}

#[tokio::test]
async fn config_is_set_read_and_rolled_back() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    let _site = gateway.start_site("site").await;
    let set = |document: &str, expected| SetConfigRequest {
        group: "site".into(),
        document: document.into(),
        expected_revision: expected,
    };
    let two_mistakes = "resources:\n  db: {target: x}\n  web: {target: 'a:1', policy: y}\n";
    let invalid = admin
        .config()
        .set(set(two_mistakes, None))
        .await
        .unwrap_err();
    assert_eq!(invalid.code(), Code::InvalidArgument);
    assert!(
        invalid.message().contains("2 errors"),
        "{}",
        invalid.message()
    );
    let document = "resources: {db: {target: 'db:1'}}";
    assert_eq!(
        admin
            .config()
            .set(set(document, Some(0)))
            .await
            .unwrap()
            .into_inner()
            .revision,
        1
    );
    let stale = admin
        .config()
        .set(set("resources: {}", Some(0)))
        .await
        .unwrap_err();
    assert_eq!(
        code_and_reason(&stale),
        (Code::Aborted, "revision_conflict")
    );
    assert_eq!(
        admin
            .config()
            .set(set("resources: {}", Some(1)))
            .await
            .unwrap()
            .into_inner()
            .revision,
        2
    );
    let get = |revision| GetConfigRequest {
        group: "site".into(),
        revision,
    };
    let first = admin.config().get(get(Some(1))).await.unwrap().into_inner();
    assert!(first.document.contains("db:1"), "{}", first.document);
    let missing = admin.config().get(get(Some(9))).await.unwrap_err();
    assert_eq!(
        code_and_reason(&missing),
        (Code::NotFound, "unknown_revision")
    );
    let back = RollbackConfigRequest {
        group: "site".into(),
        revision: 1,
        expected_revision: None,
    };
    assert_eq!(
        admin
            .config()
            .rollback(back)
            .await
            .unwrap()
            .into_inner()
            .revision,
        3
    );
    let current = admin.config().get(get(None)).await.unwrap().into_inner();
    assert_eq!((current.revision, current.document), (3, first.document));
}

#[tokio::test]
async fn group_status_reflects_connected_agents() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    let site = gateway.start_site("site").await;
    let second = gateway.enroll("site", "second").await;
    let status = GetGroupStatusRequest {
        group: "site".into(),
    };
    let listed = admin
        .groups()
        .get_status(status.clone())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (listed.leader.as_str(), listed.quorum),
        (site.agent.to_string().as_str(), true)
    );
    assert_eq!(
        (listed.state(), listed.reason.as_str()),
        (ServiceState::AtRisk, "single_agent")
    );
    let again = admin
        .groups()
        .get_status(status.clone())
        .await
        .unwrap()
        .into_inner();
    assert!(
        listed.since_time.is_some() && again.since_time == listed.since_time,
        "an unchanged state keeps its timestamp"
    );
    let members: Vec<_> = listed
        .members
        .iter()
        .map(|member| {
            (
                member.id.clone(),
                member.status(),
                member.role(),
                member.tunnels,
            )
        })
        .collect();
    let expected = vec![
        (
            site.agent.to_string(),
            AgentStatus::Active,
            MemberRole::Leader,
            1,
        ),
        (
            second.to_string(),
            AgentStatus::AwaitingSetup,
            MemberRole::None,
            0,
        ),
    ];
    assert_eq!(members, expected);
    assert!(
        listed
            .members
            .iter()
            .all(|member| member.certificate_expire_time.is_some())
    );
    let drain = SetAgentAdminStateRequest {
        agent: "first".into(),
        admin_state: AdminState::Draining.into(),
        ..Default::default()
    };
    let rejected = admin
        .agents()
        .set_admin_state(drain.clone())
        .await
        .unwrap_err();
    assert_eq!(
        code_and_reason(&rejected),
        (Code::FailedPrecondition, "last_healthy_agent")
    );
    admin
        .agents()
        .set_admin_state(SetAgentAdminStateRequest {
            force: true,
            ..drain
        })
        .await
        .unwrap();
    let weight = SetAgentWeightRequest {
        agent: site.agent.to_string(),
        weight: 7,
    };
    admin.agents().set_weight(weight.clone()).await.unwrap();
    let bad = admin
        .agents()
        .set_weight(SetAgentWeightRequest {
            weight: 1_001,
            ..weight
        })
        .await
        .unwrap_err();
    assert_eq!(
        code_and_reason(&bad),
        (Code::InvalidArgument, "invalid_weight")
    );
    let tier = SetAgentTierRequest {
        agent: site.agent.to_string(),
        tier: 2,
    };
    admin.agents().set_tier(tier.clone()).await.unwrap();
    let bad = admin
        .agents()
        .set_tier(SetAgentTierRequest { tier: 10, ..tier })
        .await
        .unwrap_err();
    assert_eq!(
        code_and_reason(&bad),
        (Code::InvalidArgument, "invalid_tier")
    );
    let agents = admin
        .agents()
        .list(ListAgentsRequest {
            group: "site".into(),
            ..Default::default()
        })
        .await
        .unwrap()
        .into_inner()
        .agents;
    let first = agents.iter().find(|agent| agent.name == "first").unwrap();
    assert_eq!(
        first.status(),
        AgentStatus::Draining,
        "the change is visible when the request returns"
    );
}

#[tokio::test]
async fn blocked_store_does_not_delay_group_snapshots() {
    let gateway = TestGateway::new().await;
    add_group(&gateway.admin(), "site", "").await;
    let token = gateway.create_registration_token("site", 1).await;
    let enrolled = gateway
        .enroll_with_token(&token, "first", &PrivateKey::generate().unwrap())
        .await
        .unwrap();
    FakeSite::bootstrap(&gateway, &enrolled).await;
    let _locked = gateway.lock_store().await;
    let snapshot_arrives = async {
        let site = FakeSite::connect(&gateway, &enrolled).await;
        site.lose_quorum();
        let seen = || {
            gateway
                .context
                .registry
                .group(site.group)
                .and_then(|group| group.view.clone())
        };
        wait_until("the next snapshot arrives", || {
            seen().is_some_and(|view| !view.quorum)
        })
        .await;
    };
    // A write to the locked store would block for longer, until SQLite's busy timeout of 5 s.
    tokio::time::timeout(std::time::Duration::from_millis(4_500), snapshot_arrives)
        .await
        .unwrap();
}

#[tokio::test]
async fn request_for_remote_group_is_forwarded_to_peer() {
    let remote = TestGateway::new().await;
    let local = remote.start_peer().await;
    let site = remote.start_site("site").await;
    let admin = local.admin();
    let status = || GetGroupStatusRequest {
        group: "site".into(),
    };
    let reported = admin
        .groups()
        .get_status(status())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (reported.members.len(), reported.members[0].tunnels),
        (1, 1)
    );
    let groups = admin
        .groups()
        .list(ListGroupsRequest::default())
        .await
        .unwrap()
        .into_inner()
        .groups;
    assert_eq!(
        groups[0].state(),
        ServiceState::AtRisk,
        "the group list includes data from peers"
    );
    let agents = admin
        .agents()
        .list(ListAgentsRequest::default())
        .await
        .unwrap()
        .into_inner()
        .agents;
    assert_eq!(
        (agents[0].status(), agents[0].tunnels),
        (AgentStatus::Active, 1)
    );
    let created = admin
        .resources()
        .create(create_resource_request("127.0.0.1:0"))
        .await
        .unwrap()
        .into_inner();
    assert!(
        remote
            .context
            .ingress
            .address(site.group, &created.name.parse().unwrap())
            .is_some()
    );
    let weight = SetAgentWeightRequest {
        agent: "first".into(),
        weight: 7,
    };
    admin.agents().set_weight(weight).await.unwrap();
    assert_eq!(
        site.authors().last().map(String::as_str),
        Some("admin"),
        "the author is the original user"
    );
    let drain = SetAgentAdminStateRequest {
        agent: site.agent.to_string(),
        admin_state: AdminState::Draining.into(),
        ..Default::default()
    };
    let rejected = admin.agents().set_admin_state(drain).await.unwrap_err();
    assert_eq!(
        code_and_reason(&rejected),
        (Code::FailedPrecondition, "last_healthy_agent"),
        "the peer's error is returned"
    );
    let viewer = CreateUserRequest {
        name: "vera".into(),
        role: UserRole::Viewer.into(),
        ..Default::default()
    };
    let created = admin.users().create(viewer).await.unwrap().into_inner();
    let denied = local
        .client(&created.token)
        .resources()
        .create(create_resource_request(""))
        .await
        .unwrap_err();
    assert_eq!(
        code_and_reason(&denied),
        (Code::PermissionDenied, "permission_denied")
    );

    // Once no gateway has a tunnel, the error says so, and the status falls back to local data.
    site.stop().await;
    wait_until("its tunnel is gone", || {
        !remote.context.registry.has_tunnels(site.group)
    })
    .await;
    let delete = DeleteResourceRequest {
        group: "site".into(),
        name: "db".into(),
        ..Default::default()
    };
    let unavailable = admin.resources().delete(delete).await.unwrap_err();
    assert_eq!(
        code_and_reason(&unavailable),
        (Code::Unavailable, "no_agent_available")
    );
    assert!(
        unavailable
            .message()
            .contains("or to a reachable peer gateway"),
        "{}",
        unavailable.message()
    );
    let reported = admin
        .groups()
        .get_status(status())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (reported.state(), reported.members[0].tunnels),
        (ServiceState::Down, 0)
    );
}

#[tokio::test]
async fn agents_are_listed_with_the_customer_of_their_group() {
    let remote = TestGateway::new().await;
    let local = remote.start_peer().await;
    for customer in ["acme", "zulu"] {
        remote
            .admin()
            .customers()
            .create(CreateCustomerRequest {
                name: customer.into(),
                ..Default::default()
            })
            .await
            .unwrap();
        remote.start_customer_site(customer, "site", customer).await;
    }
    for gateway in [&remote, &local] {
        let listed = gateway
            .admin()
            .agents()
            .list(ListAgentsRequest::default())
            .await
            .unwrap()
            .into_inner();
        let groups: Vec<_> = listed.agents.iter().map(|agent| &*agent.group).collect();
        assert_eq!(groups, ["acme/site", "zulu/site"]);
    }
}

#[tokio::test]
async fn revoked_agent_is_disconnected_and_cannot_renew() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    let site = gateway.start_site("site").await;
    site.lose_quorum();
    let revoke = RevokeAgentRequest {
        agent: site.agent.to_string(),
        force: true,
    };
    let revoked = admin.agents().revoke(revoke).await.unwrap().into_inner();
    assert_ne!(
        revoked.removal_error, "",
        "the removal fails without a quorum"
    );
    site.wait_until_closed().await;
    let (code, cause) = gateway
        .renew(&site)
        .await
        .map_err(|status| {
            let (code, cause) = code_and_reason(&status);
            (code, cause.to_owned())
        })
        .unwrap_err();
    assert_eq!((code, cause.as_str()), (Code::PermissionDenied, "revoked"));
    let agents = admin
        .agents()
        .list(ListAgentsRequest::default())
        .await
        .unwrap()
        .into_inner()
        .agents;
    assert_eq!(agents[0].status(), AgentStatus::Revoked);
}

#[tokio::test]
async fn revoked_member_is_removed_once_group_has_quorum() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    let site = gateway.start_site("site").await;
    let second = gateway.enroll("site", "second").await;
    site.join(second);
    let registry = gateway.context.registry.clone();
    let view = || registry.group(site.group).unwrap().view.clone().unwrap();
    wait_until("the gateway sees the new member", || {
        view().members.contains_key(&second)
    })
    .await;
    site.lose_quorum();
    wait_until("the gateway sees the loss of quorum", || !view().quorum).await;
    let revoke = RevokeAgentRequest {
        agent: second.to_string(),
        force: true,
    };
    assert_ne!(
        admin
            .agents()
            .revoke(revoke)
            .await
            .unwrap()
            .into_inner()
            .removal_error,
        ""
    );
    site.wait_for_revocation(&second.to_string()).await;
    let mut remover = RevokedMemberRemover::new(
        registry.clone(),
        gateway.context.store.clone(),
        gateway.context.key_ring.clone(),
    );
    let now = std::time::Instant::now();
    remover.remove_revoked_members(now).await;
    assert!(
        view().members.contains_key(&second),
        "no removal is proposed without a quorum"
    );
    site.regain_quorum();
    wait_until("the gateway sees the quorum", || view().quorum).await;
    remover.remove_revoked_members(now).await;
    wait_until("the member is removed", || {
        !view().members.contains_key(&second)
    })
    .await;
    assert_eq!(site.authors(), ["gateway"]);
    let entry = admin
        .audit()
        .list(newest_audit_entries(1))
        .await
        .unwrap()
        .into_inner()
        .entries
        .remove(0);
    assert_eq!(
        (entry.actor.as_str(), entry.action.as_str()),
        ("gateway", "agents.remove")
    );
    remover.remove_revoked_members(now).await;
    assert_eq!(site.authors().len(), 1);
}

#[tokio::test]
async fn deleting_group_with_agents_needs_force_and_closes_tunnels_and_ports() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    let site = gateway.start_site("site").await;
    let listen = admin
        .resources()
        .create(create_resource_request(""))
        .await
        .unwrap()
        .into_inner()
        .listen
        .unwrap();
    let delete = |force| DeleteGroupRequest {
        group: "site".into(),
        force,
    };
    let rejected = admin.groups().delete(delete(false)).await.unwrap_err();
    assert_eq!(
        code_and_reason(&rejected),
        (Code::FailedPrecondition, "group_has_agents")
    );
    admin.groups().delete(delete(true)).await.unwrap();
    site.wait_until_closed().await;
    assert!(
        admin
            .groups()
            .list(ListGroupsRequest::default())
            .await
            .unwrap()
            .into_inner()
            .groups
            .is_empty()
    );
    assert_eq!(gateway.stored_resource_count().await, 0);
    let waited = tokio::time::timeout(std::time::Duration::from_secs(5), async {
        while tokio::net::TcpStream::connect(&listen).await.is_ok() {
            tokio::task::yield_now().await;
        }
    });
    waited.await.expect("the port is closed");
    add_group(&admin, "site", "").await;
}
