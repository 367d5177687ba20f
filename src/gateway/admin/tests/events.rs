//! Tests of `GET /v1/events`.

use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use futures_util::StreamExt;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{rest::ask, world::World};

pub(super) struct Events(BodyDataStream);

impl Events {
    pub(super) async fn open(world: &World, token: &str, calls: &[&str]) -> Self {
        let query = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(calls.iter().map(|call| ("watch", call)))
            .finish();
        let request = hyper::Request::get(format!("/v1/events?{query}"))
            .header("authorization", format!("Bearer {token}"));
        let answer = world.answer(request.body(Body::empty()).unwrap()).await;
        assert_eq!(answer.headers()["content-type"], "text/event-stream");
        Self(answer.into_body().into_data_stream())
    }

    /// Returns the next event, or `Null` once the stream has ended.
    pub(super) async fn next(&mut self) -> Value {
        let next = async {
            while let Some(event) = self.0.next().await {
                if let Some(data) = event.unwrap().strip_prefix(b"data: ") {
                    return serde_json::from_slice(data).unwrap();
                }
            }
            Value::Null
        };
        timeout(Duration::from_secs(60), next).await.unwrap()
    }
}

#[tokio::test]
async fn a_stream_tells_what_changes_until_its_token_ends() {
    let world = World::new().await;
    let ask = async |request, body| ask(&world, world.admin_token(), request, body).await.2;
    let ann = ask("POST /v1/users", json!({ "name": "ann", "role": "viewer" })).await;
    let mut events = Events::open(&world, ann["token"].as_str().unwrap(), &["callers", "groups/site"]).await;
    let first = [events.next().await, events.next().await];
    assert!(
        first.contains(
            &json!({ "watch": "callers", "status": 200, "body": { "callers": [], "next_page_token": "", "total_size": 0 } })
        ),
        "{first:?}"
    );
    let made = ask("POST /v1/groups", json!({ "name": "site" })).await;
    assert_eq!(events.next().await, json!({ "watch": "groups/site", "status": 200, "body": made }));
    ask("DELETE /v1/users/ann", Value::Null).await;
    assert_eq!(events.next().await["status"], 401);
    // The other watch may have reported the same error.
    assert!(events.next().await.is_null() || events.next().await.is_null());
}

#[tokio::test]
async fn a_stream_ends_when_the_gateway_drains() {
    let world = World::new().await;
    let mut events = Events::open(&world, world.admin_token(), &["groups"]).await;
    assert_eq!(events.next().await["status"], 200);
    world.context.drain.cancel();
    assert!(events.next().await.is_null());
}

#[tokio::test]
async fn only_users_watch_and_only_calls_that_read() {
    let world = World::new().await;
    assert_eq!(ask(&world, "", "GET /v1/events?watch=groups", Value::Null).await.0, 401);
    for query in ["", "other=groups", "watch=a%0Ab", &"watch=groups&".repeat(9)] {
        assert_eq!(
            ask(&world, world.admin_token(), &format!("GET /v1/events?{query}"), Value::Null).await.0,
            400,
            "{query}"
        );
    }
    for (call, status) in
        [("events?watch=groups", 404), ("../console/", 404), ("auth/session", 405), ("groups?a=1", 400)]
    {
        let mut events = Events::open(&world, world.admin_token(), &[call]).await;
        assert_eq!(events.next().await["status"], status, "{call}");
        assert!(events.next().await.is_null(), "{call}");
    }
}
