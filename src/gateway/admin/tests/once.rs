//! Tests of idempotency keys.

use axum::body::{Body, to_bytes};
use serde_json::{Value, json};

use super::{rest::ask, world::World};

/// Creates a registration token, always with the same idempotency key. Returns the status, whether the
/// response is a replay, and the body.
async fn token(world: &World, user: &str, group: &str) -> (u16, bool, Value) {
    let request = hyper::Request::post("/v1/tokens")
        .header("authorization", format!("Bearer {user}"))
        .header("idempotency-key", "run-7");
    let answer = world.answer(request.body(Body::from(json!({ "group": group }).to_string())).unwrap()).await;
    let (head, body) = answer.into_parts();
    let body = serde_json::from_slice(&to_bytes(body, usize::MAX).await.unwrap()).unwrap();
    (head.status.as_u16(), head.headers.contains_key("idempotent-replayed"), body)
}

#[tokio::test]
async fn a_repeat_gets_the_first_answer_at_any_gateway() {
    let world = World::new().await;
    let (other, admin) = (world.beside().await, world.admin_token());
    assert_eq!(token(&world, admin, "site").await.0, 404, "a rejected request releases the key");
    ask(&world, admin, "POST /v1/groups", json!({ "name": "site" })).await;
    let (status, is_replay, first) = token(&world, admin, "site").await;
    assert_eq!((status, is_replay), (201, false));
    assert_eq!(token(&other, admin, "site").await, (201, true, first.clone()));
    assert_eq!(world.context.store.tokens().list().await.unwrap().len(), 1);
    assert_eq!(token(&world, admin, "annex").await.2["reason"], "idempotency_key_reused");

    // Another user cannot get the response with the key, and the store holds it only in encrypted form.
    assert_eq!(token(&world, "wrn_guess", "site").await.0, 401);
    let (_, _, ann) = ask(&world, admin, "POST /v1/users", json!({ "name": "ann", "role": "admin" })).await;
    let (status, is_replay, _) = token(&world, ann["token"].as_str().unwrap(), "site").await;
    assert_eq!((status, is_replay), (201, false));
    let kept: Vec<String> = sqlx::query_scalar("SELECT response FROM idempotency_keys")
        .fetch_all(&mut world.lock_store().await)
        .await
        .unwrap();
    assert!(kept.len() == 2 && !kept.concat().contains(first["token"].as_str().unwrap()));
}
