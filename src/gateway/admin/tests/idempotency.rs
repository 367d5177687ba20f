//! Tests of idempotency keys.

use axum::body::{Body, to_bytes};
use serde_json::{Value, json};
use warren_store::{AuditFilter, Scope};

use super::{gateway::TestGateway, rest::send_rest};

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
    for (name, ttl) in [
        ("lease-1", "600s"),
        ("lease-1", "600s"),
        ("lease-2", "90000s"),
        ("etl", "600s"),
    ] {
        let body = json!({ "name": name, "allow": ["site/db"], "ttl": ttl });
        let request = hyper::Request::post("/v1/callers")
            .header("authorization", format!("Bearer {admin}"))
            .header("idempotency-key", name);
        let response = gateway.handle_http(request.body(Body::from(body.to_string())).unwrap());
        assert!(response.await.status().is_success());
    }
    send_rest(&gateway, admin, "DELETE /v1/callers/lease-1", Value::Null).await;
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
        ["leases.release lease-1", "leases.create lease-1"]
    );
    assert_eq!(
        list("callers").await,
        ["callers.create etl", "callers.create lease-2"]
    );
}
