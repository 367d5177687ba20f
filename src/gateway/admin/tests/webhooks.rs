//! Tests of the webhook API, and of lists of lifecycle events.

use serde_json::{Value, json};
use warren_core::id::GroupId;
use warren_store::{LifecycleChange, NewEvent, clock::now_ms, import_export::export_store};

use super::{gateway::TestGateway, rest::send_rest};

/// Records an event with the subject `GROUP VERSION`. `version` is the number of the group's
/// earlier events.
pub(super) async fn record_event(gateway: &TestGateway, group: GroupId, version: u64) {
    let event = NewEvent {
        kind: "warren.resource.up",
        subject: format!("{group} {version}"),
        data: "{}".into(),
        receivers: Vec::new(),
    };
    let changes = [LifecycleChange {
        group: Some(group),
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
async fn cursor_yields_each_later_event_in_scope_once() {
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
    let list = async |query: &str| {
        let request = format!("GET /v1/lifecycle-events?{query}");
        let (.., mut page) = send_rest(&gateway, token, &request, Value::Null).await;
        std::mem::take(page["events"].as_array_mut().unwrap())
    };
    record_event(&gateway, own, 0).await;
    let mut events = list("newest_first=true&page_size=1").await;
    record_event(&gateway, other, 0).await;
    // More than one page.
    for version in 1..110 {
        record_event(&gateway, own, version).await;
    }

    let mut subjects = Vec::new();
    while let Some(last) = events.last() {
        events = list(&format!("after={}", last["id"].as_str().unwrap())).await;
        subjects.extend(events.iter().map(|event| event["subject"].clone()));
    }
    let expected: Vec<_> = (1..110).map(|version| format!("{own} {version}")).collect();
    assert_eq!(subjects, expected);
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
    let export = export_store(&gateway.context.store)
        .await
        .unwrap()
        .to_text(0);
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
async fn filter_by_id_outlasts_its_group_and_ignores_a_namesake() {
    let gateway = TestGateway::new().await;
    let old = create_tenant(&gateway, "acme").await;
    call(&gateway, "DELETE /v1/groups/acme%2Fsite", Value::Null).await;
    call(&gateway, "DELETE /v1/customers/acme", Value::Null).await;
    record_event(&gateway, create_tenant(&gateway, "acme").await, 0).await;
    record_event(&gateway, old, 0).await;
    let request = format!("GET /v1/lifecycle-events?group={old}");
    let page = call(&gateway, &request, Value::Null).await;
    assert_eq!(page["events"].as_array().unwrap().len(), 1, "{page}");
    assert_eq!(page["events"][0]["subject"], format!("{old} 0"));
}
