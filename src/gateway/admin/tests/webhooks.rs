//! Tests of the webhook API, and of lifecycle events in lists and streams.

use serde_json::{Value, json};
use warren_core::id::GroupId;
use warren_store::{LifecycleChange, NewEvent, clock::now_ms};

use super::{events::EventStream, gateway::TestGateway, rest::send_rest};

/// Records an event with the subject `GROUP VERSION`. `version` is the number of the group's
/// earlier events.
pub(super) async fn record_event(gateway: &TestGateway, group: GroupId, version: u64) {
    let event = NewEvent {
        kind: "warren.resource.up",
        subject: format!("{group} {version}"),
        data: "{}".into(),
    };
    let changes = [LifecycleChange {
        group,
        version,
        state: Some(String::new()),
        events: vec![event],
    }];
    let events = gateway.context.store.lifecycle_events();
    assert!(
        events
            .record(
                gateway.context.gateway,
                "https://gateway",
                &changes,
                now_ms()
            )
            .await
            .unwrap()
    );
}

async fn call(gateway: &TestGateway, request: &str, body: Value) -> Value {
    send_rest(gateway, gateway.admin_token(), request, body)
        .await
        .2
}

async fn create_tenant(gateway: &TestGateway, customer: &str) -> GroupId {
    call(gateway, "POST /v1/customers", json!({ "name": customer })).await;
    let group = call(
        gateway,
        "POST /v1/groups",
        json!({ "name": "site", "customer": customer }),
    )
    .await;
    group["id"].as_str().unwrap().parse().unwrap()
}

#[tokio::test]
async fn stream_has_only_new_events_in_scope_and_resumes_without_loss() {
    let gateway = TestGateway::new().await;
    let own = create_tenant(&gateway, "acme").await;
    let other = create_tenant(&gateway, "zulu").await;
    let ann = call(
        &gateway,
        "POST /v1/users",
        json!({ "name": "ann", "role": "viewer", "customer": "acme" }),
    )
    .await;
    let token = ann["token"].as_str().unwrap();
    record_event(&gateway, own, 0).await;
    let mut stream = EventStream::open(&gateway, token, &["lifecycle-events"]).await;
    record_event(&gateway, other, 0).await;
    record_event(&gateway, own, 1).await;
    let first = stream.next().await["body"].take();
    assert_eq!(first["subject"], format!("{own} 1"));

    // More than one page.
    for version in 2..110 {
        record_event(&gateway, own, version).await;
    }
    let watch = format!("lifecycle-events?after={}", first["id"].as_str().unwrap());
    let mut stream = EventStream::open(&gateway, token, &[&watch]).await;
    for version in 2..110 {
        assert_eq!(
            stream.next().await["body"]["subject"],
            format!("{own} {version}")
        );
    }
}

#[tokio::test]
async fn secret_and_url_path_are_not_disclosed_and_webhook_goes_with_its_creator() {
    let gateway = TestGateway::new().await;
    create_tenant(&gateway, "acme").await;
    let ann = call(
        &gateway,
        "POST /v1/users",
        json!({ "name": "ann", "role": "admin", "customer": "acme" }),
    )
    .await;
    let create = async |body| {
        send_rest(
            &gateway,
            ann["token"].as_str().unwrap(),
            "POST /v1/webhooks",
            body,
        )
        .await
        .2
    };
    assert_eq!(
        create(json!({ "url": "https://127.0.0.1/" })).await["field"],
        "url"
    );
    let unknown_type = json!({ "url": "https://example.com/", "event_types": ["agent.connected"] });
    assert_eq!(create(unknown_type).await["field"], "event_types[0]");
    let created = create(json!({ "url": "https://example.com/hush" })).await;
    assert_eq!(created["webhook"]["customer"], "acme", "{created}");

    let secret = created["secret"]
        .as_str()
        .unwrap()
        .strip_prefix("whsec_")
        .unwrap();
    let export = gateway.context.store.export().await.unwrap().to_text(0);
    assert!(!export.contains(secret) && !export.contains("/hush"));
    assert_eq!(created["webhook"]["url"], "https://example.com/hush");
    let audit = call(&gateway, "GET /v1/audit", Value::Null)
        .await
        .to_string();
    assert!(
        audit.contains("https://example.com") && !audit.contains("hush"),
        "{audit}"
    );

    let deleted = call(
        &gateway,
        "DELETE /v1/users/acme%2Fann?revoke_tokens=true",
        Value::Null,
    )
    .await;
    assert_eq!(deleted["webhooks"], json!([created["webhook"]["id"]]));
    assert_eq!(
        call(&gateway, "GET /v1/webhooks", Value::Null).await["total_size"],
        0
    );
}

#[tokio::test]
async fn stream_follows_the_named_group_past_its_deletion_and_ignores_a_namesake() {
    let gateway = TestGateway::new().await;
    let old = create_tenant(&gateway, "acme").await;
    let watch = "lifecycle-events?customer=acme&group=acme/site";
    let mut stream = EventStream::open(&gateway, gateway.admin_token(), &[watch]).await;
    call(&gateway, "DELETE /v1/groups/acme%2Fsite", Value::Null).await;
    call(&gateway, "DELETE /v1/customers/acme", Value::Null).await;
    record_event(&gateway, create_tenant(&gateway, "acme").await, 0).await;
    record_event(&gateway, old, 0).await;
    assert_eq!(stream.next().await["body"]["subject"], format!("{old} 0"));
}
