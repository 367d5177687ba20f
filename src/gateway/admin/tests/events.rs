//! Tests of `GET /v1/events`.

use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use futures_util::StreamExt;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{gateway::TestGateway, rest::send_rest};

pub(super) struct EventStream(BodyDataStream);

impl EventStream {
    pub(super) async fn open(gateway: &TestGateway, token: &str, paths: &[&str]) -> Self {
        let query = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(paths.iter().map(|path| ("watch", path)))
            .finish();
        let request = hyper::Request::get(format!("/v1/events?{query}"))
            .header("authorization", format!("Bearer {token}"));
        let response = gateway
            .handle_http(request.body(Body::empty()).unwrap())
            .await;
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        Self(response.into_body().into_data_stream())
    }

    /// Returns the next event, or `Null` once the stream has ended.
    pub(super) async fn next(&mut self) -> Value {
        let next = async {
            while let Some(event) = self.0.next().await {
                if let Some(data) = event.unwrap().strip_prefix(b"data: ") {
                    let line = data.split(|byte| *byte == b'\n').next().unwrap();
                    return serde_json::from_slice(line).unwrap();
                }
            }
            Value::Null
        };
        timeout(Duration::from_secs(60), next).await.unwrap()
    }
}

#[tokio::test]
async fn stream_reports_changes_until_token_is_revoked() {
    let gateway = TestGateway::new().await;
    let send = async |request, body| {
        send_rest(&gateway, gateway.admin_token(), request, body)
            .await
            .2
    };
    let ann = send("POST /v1/users", json!({ "name": "ann", "role": "viewer" })).await;
    let mut events = EventStream::open(
        &gateway,
        ann["token"].as_str().unwrap(),
        &["callers", "groups/site"],
    )
    .await;
    let first = [events.next().await, events.next().await];
    assert!(
        first.contains(
            &json!({ "watch": "callers", "status": 200, "body": { "callers": [], "next_page_token": "", "total_size": 0 } })
        ),
        "{first:?}"
    );
    let created = send("POST /v1/groups", json!({ "name": "site" })).await;
    assert_eq!(
        events.next().await,
        json!({ "watch": "groups/site", "status": 200, "body": created })
    );
    send("DELETE /v1/users/ann", Value::Null).await;
    assert_eq!(events.next().await["status"], 401);
    // The other watch may have reported the same error.
    assert!(events.next().await.is_null() || events.next().await.is_null());
}

#[tokio::test]
async fn stream_ends_when_gateway_drains() {
    let gateway = TestGateway::new().await;
    let mut events = EventStream::open(&gateway, gateway.admin_token(), &["groups"]).await;
    assert_eq!(events.next().await["status"], 200);
    gateway.context.drain.cancel();
    assert!(events.next().await.is_null());
}

#[tokio::test]
async fn stream_requires_token_and_watches_only_get_operations() {
    let gateway = TestGateway::new().await;
    assert_eq!(
        send_rest(&gateway, "", "GET /v1/events?watch=groups", Value::Null)
            .await
            .0,
        401
    );
    for query in [
        "",
        "other=groups",
        "watch=a%0Ab",
        &"watch=groups&".repeat(9),
    ] {
        assert_eq!(
            send_rest(
                &gateway,
                gateway.admin_token(),
                &format!("GET /v1/events?{query}"),
                Value::Null
            )
            .await
            .0,
            400,
            "{query}"
        );
    }
    for (path, status) in [
        ("events?watch=groups", 404),
        ("../console/", 404),
        ("auth/session", 405),
        ("groups?a=1", 400),
    ] {
        let mut events = EventStream::open(&gateway, gateway.admin_token(), &[path]).await;
        assert_eq!(events.next().await["status"], status, "{path}");
        assert!(events.next().await.is_null(), "{path}");
    }
}
