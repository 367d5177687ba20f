//! Tests of idempotency keys.

use axum::body::{Body, to_bytes};
use serde_json::{Value, json};
use warren_store::{AuditFilter, Scope};

use super::{add_group, atomicity::while_failing, gateway::TestGateway, rest::send_rest};

/// Creates a registration token, always with the same idempotency key. Returns the status, whether
/// the response is a replay, and the body.
async fn create_token_with_key(
    gateway: &TestGateway,
    user: &str,
    group: &str,
) -> (u16, bool, Value) {
    let request = hyper::Request::post("/v1/tokens")
        .header("authorization", format!("Bearer {user}"))
        .header("idempotency-key", "run-7");
    let response = gateway
        .handle_http(
            request
                .body(Body::from(json!({ "group": group }).to_string()))
                .unwrap(),
        )
        .await;
    let (head, body) = response.into_parts();
    let body = serde_json::from_slice(&to_bytes(body, usize::MAX).await.unwrap()).unwrap();
    (
        head.status.as_u16(),
        head.headers.contains_key("idempotent-replayed"),
        body,
    )
}

#[tokio::test]
async fn retry_replays_first_response_on_any_gateway() {
    let gateway = TestGateway::new().await;
    let other = gateway.start_peer().await;
    let admin = gateway.admin_token();
    assert_eq!(
        create_token_with_key(&gateway, admin, "site").await.0,
        404,
        "a rejected request releases the key"
    );
    send_rest(
        &gateway,
        admin,
        "POST /v1/groups",
        json!({ "name": "site" }),
    )
    .await;
    let (status, is_replay, first) = create_token_with_key(&gateway, admin, "site").await;
    assert_eq!((status, is_replay), (201, false));
    assert_eq!(
        create_token_with_key(&other, admin, "site").await,
        (201, true, first.clone())
    );
    assert_eq!(
        gateway
            .context
            .store
            .select_tokens(&Scope::All)
            .all()
            .await
            .unwrap()
            .len(),
        1
    );
    assert_eq!(
        create_token_with_key(&gateway, admin, "annex").await.2["reason"],
        "idempotency_key_reused"
    );

    // Another user cannot get the response with the key, and the store holds it only in encrypted
    // form.
    assert_eq!(
        create_token_with_key(&gateway, "wrn_guess", "site").await.0,
        401
    );
    let (_, _, ann) = send_rest(
        &gateway,
        admin,
        "POST /v1/users",
        json!({ "name": "ann", "role": "admin" }),
    )
    .await;
    let (status, is_replay, _) =
        create_token_with_key(&gateway, ann["token"].as_str().unwrap(), "site").await;
    assert_eq!((status, is_replay), (201, false));
    let saved: Vec<String> = sqlx::query_scalar("SELECT response FROM idempotency_keys")
        .fetch_all(&mut gateway.lock_store().await)
        .await
        .unwrap();
    assert!(saved.len() == 2 && !saved.concat().contains(first["token"].as_str().unwrap()));
}

#[tokio::test]
async fn lease_is_replayed_and_has_its_own_audit_log() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin_token();
    send_rest(
        &gateway,
        admin,
        "POST /v1/groups",
        json!({ "name": "site" }),
    )
    .await;
    let lease = json!({ "name": "run-1", "resource": "site/db", "ttl": "600s" });
    // A name does not turn a caller into a lease.
    let caller = json!({ "name": "lease-2", "allow": ["site/db"], "ttl": "600s" });
    for (path, body) in [
        ("/v1/leases", &lease),
        ("/v1/leases", &lease),
        ("/v1/callers", &caller),
    ] {
        let request = hyper::Request::post(path)
            .header("authorization", format!("Bearer {admin}"))
            .header("idempotency-key", path);
        let response = gateway.handle_http(request.body(Body::from(body.to_string())).unwrap());
        assert!(response.await.status().is_success());
    }
    for _attempt in 0..2 {
        let request = hyper::Request::delete("/v1/leases/run-1")
            .header("authorization", format!("Bearer {admin}"))
            .header("idempotency-key", "release");
        let response = gateway.handle_http(request.body(Body::empty()).unwrap());
        assert!(response.await.status().is_success());
    }
    let list = async |action: &str| {
        let action = Some(action.to_owned());
        let filter = AuditFilter {
            action,
            ..AuditFilter::newest(9)
        };
        let entries = gateway
            .context
            .store
            .audit_log()
            .query(&filter)
            .await
            .unwrap();
        let entries = entries
            .iter()
            .map(|entry| format!("{} {}", entry.action, entry.subject));
        entries.collect::<Vec<_>>()
    };
    assert_eq!(
        list("leases").await,
        ["leases.release run-1", "leases.create run-1"]
    );
    assert_eq!(list("callers").await, ["callers.create lease-2"]);
}

#[tokio::test]
async fn lease_is_short_unchangeable_and_for_one_resource() {
    let gateway = TestGateway::new().await;
    add_group(&gateway.admin(), "site", "").await;
    let lease = |resource, ttl| json!({ "name": "run", "resource": resource, "ttl": ttl });
    let allow = json!({ "allow": ["site/*"] });
    let caller = json!({ "name": "etl", "allow": ["site/db"] });
    for (request, body, status) in [
        ("POST /v1/leases", json!({ "resource": "site/db" }), 400),
        ("POST /v1/leases", lease("site/db", "0s"), 400),
        ("POST /v1/leases", lease("site/db", "86401s"), 400),
        ("POST /v1/leases", lease("site/*", "60s"), 400),
        ("POST /v1/leases", lease("site/db", "86400s"), 201),
        ("PATCH /v1/callers/run", allow, 400),
        ("POST /v1/callers/run/rotate", json!({}), 400),
        ("POST /v1/callers", caller, 201),
        ("DELETE /v1/leases/etl", Value::Null, 404),
        ("DELETE /v1/callers/run", Value::Null, 204),
    ] {
        let (method, path) = request.split_once(' ').unwrap();
        let head = hyper::Request::builder()
            .method(method)
            .uri(path)
            .header("authorization", format!("Bearer {}", gateway.admin_token()));
        let content = body.as_object().map(|_| body.to_string());
        let sent = head.body(Body::from(content.unwrap_or_default())).unwrap();
        let response = gateway.handle_http(sent).await;
        assert_eq!(response.status(), status, "{request} {body}");
    }
}

#[tokio::test]
async fn response_with_a_secret_commits_with_its_change() {
    let gateway = TestGateway::new().await;
    add_group(&gateway.admin(), "site", "").await;
    let lease = json!({ "name": "run-1", "resource": "site/db", "ttl": "600s" });
    let caller = json!({ "name": "etl", "allow": ["site/db"] });
    let user = json!({ "name": "ann", "role": "viewer" });
    let webhook = json!({ "url": "https://hooks.example.com/" });
    let admin = gateway.admin_token();
    let (_, _, created) = send_rest(&gateway, admin, "POST /v1/webhooks", webhook.clone()).await;
    let id = created["webhook"]["id"].as_str().unwrap();
    let rotate_webhook = format!("/v1/webhooks/{id}/rotate");
    for (method, path, body, status) in [
        ("POST", "/v1/leases", lease, 201),
        ("DELETE", "/v1/leases/run-1", Value::Null, 204),
        ("POST", "/v1/tokens", json!({ "group": "site" }), 201),
        ("POST", "/v1/callers", caller, 201),
        ("POST", "/v1/callers/etl/rotate", json!({}), 200),
        ("POST", "/v1/users", user, 201),
        ("POST", "/v1/users/ann/renew", json!({}), 200),
        ("POST", "/v1/webhooks", webhook, 201),
        ("POST", &rotate_webhook, json!({}), 200),
    ] {
        let body = body.as_object().map(|_| body.to_string());
        let send = async || {
            let request = hyper::Request::builder()
                .method(method)
                .uri(path)
                .header("authorization", format!("Bearer {admin}"))
                .header("idempotency-key", path)
                .body(Body::from(body.clone().unwrap_or_default()));
            let (head, content) = gateway.handle_http(request.unwrap()).await.into_parts();
            let content = to_bytes(content, usize::MAX).await.unwrap();
            (
                head.status.as_u16(),
                head.headers.get("content-type").cloned(),
                content,
            )
        };
        let audit = if path.contains("leases") {
            "INSERT ON lease_audit"
        } else {
            "INSERT ON audit"
        };
        for event in [audit, "INSERT ON idempotency_keys"] {
            assert_eq!(while_failing(&gateway, event, send()).await.0, 503);
        }
        let first = while_failing(&gateway, "UPDATE ON idempotency_keys", send()).await;
        assert_eq!(first.0, status, "{path}");
        assert_eq!(send().await, first, "{path}");
    }
}

async fn count_tokens(gateway: &TestGateway) -> usize {
    let tokens = gateway.context.store.select_tokens(&Scope::All).all().await;
    tokens.unwrap().len()
}

#[tokio::test]
async fn retry_after_a_store_failure_makes_the_change_once() {
    for (event, statuses) in [
        ("INSERT ON tokens", [503, 201]),
        ("INSERT ON audit", [503, 201]),
        ("INSERT ON idempotency_keys", [503, 201]),
        ("UPDATE ON idempotency_keys", [201, 201]),
    ] {
        let gateway = TestGateway::new().await;
        add_group(&gateway.admin(), "site", "").await;
        let create = || create_token_with_key(&gateway, gateway.admin_token(), "site");
        let first = while_failing(&gateway, event, create()).await;
        assert_eq!([first.0, create().await.0], statuses, "{event}");
        assert_eq!(count_tokens(&gateway).await, 1, "{event}");
    }
}

#[tokio::test]
async fn concurrent_attempts_make_the_change_once() {
    let gateway = TestGateway::new().await;
    add_group(&gateway.admin(), "site", "").await;
    let create = |_| create_token_with_key(&gateway, gateway.admin_token(), "site");
    for (status, _, body) in futures_util::future::join_all((0..4).map(create)).await {
        assert!(status == 201 || body["reason"] == "idempotency_key_in_use");
    }
    assert_eq!(count_tokens(&gateway).await, 1);
}

#[tokio::test]
async fn forwarded_edit_commits_with_its_key() {
    let gateway = TestGateway::new().await;
    let site = gateway.start_site("site").await;
    let peer = gateway.start_peer().await;
    let edit = async || {
        let request = hyper::Request::put(format!("/v1/agents/{}/weight", site.agent))
            .header("authorization", format!("Bearer {}", gateway.admin_token()))
            .header("idempotency-key", "run-7")
            .body(Body::from(r#"{"weight": 7}"#));
        peer.handle_http(request.unwrap()).await.status()
    };
    let first = while_failing(&gateway, "INSERT ON idempotency_keys", edit()).await;
    assert_eq!(first, 503);
    assert_eq!(edit().await, 200);
}
