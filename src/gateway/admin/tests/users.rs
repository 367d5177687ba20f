//! Tests of the `Users` service.
use tonic::Code;
use warren_api::{
    time,
    v1::{
        self, CreateCustomerRequest, CreateGroupRequest, CreateUserRequest, DeleteUserRequest,
        ListAuditRequest, ListGroupsRequest, ListUsersRequest, RenewUserRequest,
    },
};
use warren_core::id::UserId;
use warren_identity::bearer_secret;
use warren_store::{Scope, UserRecord, UserRole, UserToken};

use super::{
    add_group, code_and_reason,
    gateway::{TestClient, TestGateway},
    newest_audit_entries,
    rest::send_rest,
};

async fn create_user(
    client: &TestClient,
    request: CreateUserRequest,
) -> Result<String, (Code, String)> {
    match client.users().create(request).await {
        Ok(created) => Ok(created.into_inner().token),
        Err(status) => {
            let (code, cause) = code_and_reason(&status);
            Err((code, cause.to_owned()))
        }
    }
}

fn admin_user_request(name: &str, customer: &str, group: &str) -> CreateUserRequest {
    let name = name.into();
    let role = v1::UserRole::Admin.into();
    CreateUserRequest {
        name,
        role,
        customer: customer.into(),
        group: group.into(),
        ttl: None,
    }
}

#[tokio::test]
async fn admin_manages_only_users_in_own_scope() {
    let gateway = TestGateway::new().await;
    let global_admin = gateway.admin();
    for customer in ["acme", "zulu"] {
        global_admin
            .customers()
            .create(CreateCustomerRequest {
                name: customer.into(),
                ..Default::default()
            })
            .await
            .unwrap();
    }
    add_group(&global_admin, "site", "acme").await;
    create_user(&global_admin, admin_user_request("zoe", "zulu", ""))
        .await
        .unwrap();
    let ann = gateway.client(
        &create_user(&global_admin, admin_user_request("ann", "acme", ""))
            .await
            .unwrap(),
    );

    // Names only need to be unique in ann's scope, and new groups get ann's customer by default.
    for (name, group) in [("zoe", ""), ("bob", ""), ("bob", "site")] {
        create_user(&ann, admin_user_request(name, "", group))
            .await
            .unwrap();
    }
    let created = ann
        .groups()
        .create(CreateGroupRequest {
            name: "new".into(),
            ..Default::default()
        })
        .await;
    assert_eq!(created.unwrap().into_inner().customer, "acme");
    let list_users = |client: &TestClient| {
        let mut users = client.users();
        async move {
            let users = users
                .list(ListUsersRequest::default())
                .await
                .unwrap()
                .into_inner()
                .users;
            users
                .into_iter()
                .map(|user| (user.name, user.customer, user.group))
                .collect::<Vec<_>>()
        }
    };
    let of = |name: &str, customer: &str, group: &str| {
        (name.to_owned(), customer.to_owned(), group.to_owned())
    };
    let own = [
        of("ann", "acme", ""),
        of("bob", "acme", ""),
        of("zoe", "acme", ""),
        of("bob", "", "acme/site"),
    ];
    assert_eq!(list_users(&ann).await, own);
    assert_eq!(list_users(&global_admin).await.len(), own.len() + 2);

    let unknown = create_user(&ann, admin_user_request("eve", "zulu", "")).await;
    assert_eq!(unknown, Err((Code::NotFound, "unknown_customer".into())));
    for user in ["admin", "zulu/zoe"] {
        let unknown = ann
            .users()
            .delete(DeleteUserRequest {
                user: user.into(),
                revoke_tokens: false,
            })
            .await
            .unwrap_err();
        assert_eq!(code_and_reason(&unknown), (Code::NotFound, "unknown_user"));
    }
    ann.users()
        .delete(DeleteUserRequest {
            user: "bob".into(),
            revoke_tokens: false,
        })
        .await
        .unwrap();
    let again = ann
        .users()
        .delete(DeleteUserRequest {
            user: "bob".into(),
            revoke_tokens: false,
        })
        .await
        .unwrap_err();
    assert_eq!(code_and_reason(&again), (Code::NotFound, "unknown_user"));
    ann.users()
        .delete(DeleteUserRequest {
            user: "acme/site/bob".into(),
            revoke_tokens: false,
        })
        .await
        .unwrap();

    // A group without a customer may have a customer's name.
    add_group(&global_admin, "zulu", "").await;
    create_user(&global_admin, admin_user_request("zoe", "", "zulu"))
        .await
        .unwrap();
    let two = global_admin
        .users()
        .delete(DeleteUserRequest {
            user: "zulu/zoe".into(),
            revoke_tokens: false,
        })
        .await
        .unwrap_err();
    assert_eq!(
        code_and_reason(&two),
        (Code::InvalidArgument, "ambiguous_user")
    );
}

#[tokio::test]
async fn api_token_cannot_outlive_its_issuer() {
    let gateway = TestGateway::new().await;
    let request = CreateUserRequest {
        ttl: Some(time::seconds(60)),
        ..admin_user_request("ann", "", "")
    };
    let ann = gateway.client(&create_user(&gateway.admin(), request).await.unwrap());
    let renewal = |ttl_s| RenewUserRequest {
        user: "ann".into(),
        ttl: Some(time::seconds(ttl_s)),
        overlap: None,
    };
    for ttl_s in [0, 61] {
        assert_eq!(
            ann.users().renew(renewal(ttl_s)).await.unwrap_err().code(),
            Code::InvalidArgument
        );
    }
    let bob = ann
        .users()
        .create(admin_user_request("bob", "", ""))
        .await
        .unwrap()
        .into_inner();
    let by_default = RenewUserRequest {
        ttl: None,
        ..renewal(0)
    };
    let renewed = ann.users().renew(by_default).await.unwrap().into_inner();
    let expiry = renewed.user.unwrap().expire_time;
    assert!(expiry.is_some() && bob.user.unwrap().expire_time == expiry);
    gateway.admin().users().renew(renewal(0)).await.unwrap();
}

#[tokio::test]
async fn renewed_token_stays_valid_only_during_overlap() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    let token = create_user(
        &admin,
        CreateUserRequest {
            ttl: Some(time::seconds(3_600)),
            ..admin_user_request("ann", "", "")
        },
    )
    .await
    .unwrap();
    let groups = async |token: &str| {
        let listed = gateway
            .client(token)
            .groups()
            .list(ListGroupsRequest::default())
            .await;
        listed.map(drop).map_err(|status| {
            (
                code_and_reason(&status).1.to_owned(),
                status.message().to_owned(),
            )
        })
    };
    groups(&token).await.unwrap();
    let renew = async |overlap_s| {
        let request = RenewUserRequest {
            user: "ann".into(),
            ttl: None,
            overlap: Some(time::seconds(overlap_s)),
        };
        admin.users().renew(request).await.unwrap().into_inner()
    };
    let second = renew(60).await;
    let list_users = second.user.unwrap();
    let left =
        |expires| (time::to_millis(expires) / 1_000).saturating_sub(warren_store::clock::now_s());
    assert!(
        (3_500..=3_600).contains(&left(list_users.expire_time)),
        "the lifetime is unchanged: {list_users:?}"
    );
    assert!(
        (1..=60).contains(&left(list_users.previous_token_expire_time)),
        "{list_users:?}"
    );
    for good in [&token, &second.token] {
        groups(good).await.unwrap();
    }
    let third = renew(0).await;
    groups(&third.token).await.unwrap();
    let (ended, reported) = groups(&second.token).await.unwrap_err();
    assert_eq!(
        (ended.as_str(), reported.as_str()),
        ("token_expired", "the token for user `ann` has expired")
    );
    assert_eq!(groups(&token).await.unwrap_err().0, "invalid_token");
    let failed = ListAuditRequest {
        failed: true,
        ..newest_audit_entries(9)
    };
    let failed = admin
        .audit()
        .list(failed)
        .await
        .unwrap()
        .into_inner()
        .entries;
    let reported: Vec<_> = failed
        .iter()
        .map(|entry| [&*entry.actor, &entry.action, &entry.outcome])
        .collect();
    assert_eq!(
        reported,
        [
            ["(anonymous)", "users.sign-in", "invalid token"],
            ["ann", "groups.list", "token expired"]
        ]
    );
    let long = RenewUserRequest {
        user: "ann".into(),
        ttl: None,
        overlap: Some(time::seconds(31 * 86_400)),
    };
    assert_eq!(
        code_and_reason(&admin.users().renew(long).await.unwrap_err()),
        (Code::InvalidArgument, "invalid")
    );
}

#[tokio::test]
async fn sso_session_expires_and_cannot_be_renewed() {
    let gateway = TestGateway::new().await;
    let now_s = warren_store::clock::now_s();
    let sign_in = async |number: u64, expiry_s: u64| {
        let token = bearer_secret::generate_secret();
        let id = UserId::from_random(number);
        let sso_user = UserRecord {
            id,
            name: id.to_string().parse().unwrap(),
            sso_name: Some(format!("login.example:p{number}")),
            role: UserRole::Viewer,
            scope: Scope::All,
            created_s: now_s,
            token: UserToken {
                hash: bearer_secret::hash_secret(&token),
                created_s: now_s,
                expires_s: Some(expiry_s),
            },
            previous_token: None,
            creator: None,
        };
        gateway
            .context
            .store
            .console_sessions()
            .start_with_sso(&sso_user)
            .await
            .unwrap();
        gateway.client(&token)
    };
    let inside = sign_in(1, now_s + 3_600).await;
    let ended = sign_in(2, now_s).await;
    inside
        .groups()
        .list(ListGroupsRequest::default())
        .await
        .unwrap();
    let rejected = create_user(&inside, admin_user_request("eve", "", "")).await;
    assert_eq!(
        rejected,
        Err((Code::PermissionDenied, "permission_denied".into()))
    );
    let audit = gateway
        .admin()
        .audit()
        .list(newest_audit_entries(1))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(audit.entries[0].actor, "login.example:p1");
    let late = ended
        .groups()
        .list(ListGroupsRequest::default())
        .await
        .unwrap_err();
    assert_eq!(
        code_and_reason(&late),
        (Code::Unauthenticated, "token_expired")
    );
    let renew = RenewUserRequest {
        user: "login.example:p1".into(),
        ..Default::default()
    };
    let renewed = gateway.admin().users().renew(renew).await.unwrap_err();
    assert_eq!(
        code_and_reason(&renewed),
        (Code::FailedPrecondition, "sso_user")
    );
}

#[tokio::test]
async fn api_token_is_exchanged_for_a_session_that_signing_out_revokes() {
    let gateway = TestGateway::new().await;
    let send = async |token: &str, request: &str| {
        send_rest(&gateway, token, request, serde_json::Value::Null).await
    };
    assert_eq!(send("wrn_guess", "POST /console/session").await.0, 401);
    let (_, _, started) = send(gateway.admin_token(), "POST /console/session").await;
    let session = started["token"].as_str().unwrap();
    let (_, _, me) = send(session, "GET /v1/whoami").await;
    assert!(
        me["user"]["role"] == "admin" && me["token_expire_time"].is_string(),
        "{me}"
    );
    assert_eq!(
        send(session, "POST /console/session").await.0,
        403,
        "a session cannot extend itself"
    );
    for token in [session, gateway.admin_token()] {
        assert_eq!(send(token, "DELETE /v1/auth/session").await.0, 204);
    }
    assert_eq!(send(session, "GET /v1/whoami").await.0, 401);
    assert_eq!(send(gateway.admin_token(), "GET /v1/whoami").await.0, 200);
}

#[tokio::test]
async fn console_sign_ins_are_rate_limited_per_user() {
    let gateway = TestGateway::new().await;
    let request = serde_json::json!({ "name": "vic", "role": "viewer" });
    let (_, _, created) =
        send_rest(&gateway, gateway.admin_token(), "POST /v1/users", request).await;
    let sign_in = async |token: &str| {
        send_rest(
            &gateway,
            token,
            "POST /console/session",
            serde_json::Value::Null,
        )
        .await
        .0
    };
    let mut statuses = Vec::new();
    while statuses.last() != Some(&429) && statuses.len() < 300 {
        statuses.push(sign_in(created["token"].as_str().unwrap()).await);
    }
    assert_eq!((statuses[29], statuses.last()), (200, Some(&429)));
    assert_eq!(sign_in(gateway.admin_token()).await, 200);
}

#[tokio::test]
async fn caller_that_looks_expired_after_a_clock_jump_is_revoked_with_its_creator() {
    let gateway = TestGateway::new().await;
    let store = &gateway.context.store;
    let admin = gateway.admin();
    add_group(&admin, "site", "").await;
    let token = create_user(&admin, admin_user_request("ann", "", "")).await;
    let body = serde_json::json!({"name": "etl", "allow": ["site/*"]});
    send_rest(&gateway, &token.unwrap(), "POST /v1/callers", body).await;
    let list_callers = async || store.select_callers(&Scope::All).all().await.unwrap();
    let mut caller = list_callers().await.remove(0);
    caller.expires_s = Some(caller.created_s - 3_600);
    store.callers().update(&caller).await.unwrap();
    warren_store::testing::set_trusted_time(store, caller.created_s - 86_400).await;
    let request = "DELETE /v1/users/ann?revoke_tokens=true";
    send_rest(&gateway, gateway.admin_token(), request, Default::default()).await;
    assert_eq!(list_callers().await, []);
}
