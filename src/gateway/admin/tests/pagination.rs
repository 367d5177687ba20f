//! Tests that the pages of each list add up to the whole list.

use serde_json::{Value, json};
use warren_fleet::{registry::session_meters::SessionMeters, resource_key::ResourceKey};
use warren_records::{SessionFailure, SessionOutcome};

use super::{gateway::TestGateway, rest::send_rest};

async fn get(gateway: &TestGateway, path: &str) -> Value {
    let (status, _, body) = send_rest(
        gateway,
        gateway.admin_token(),
        &format!("GET /v1/{path}"),
        Value::Null,
    )
    .await;
    assert_eq!(status, 200, "{path}: {body}");
    body
}

/// Reads a list of `count` entries at once and with several page sizes, and compares the results.
async fn assert_pages_match_full_list(gateway: &TestGateway, path: &str, count: usize) {
    let (list, _) = path.split_once('?').unwrap();
    let full = get(gateway, path).await;
    assert_eq!(full[list].as_array().unwrap().len(), count, "{path}");
    for limit in [
        count.div_ceil(12),
        count.div_ceil(4),
        count.div_ceil(2),
        count,
    ] {
        let mut entries = Vec::new();
        let mut after = String::new();
        loop {
            let page = get(
                gateway,
                &format!("{path}&page_size={limit}&page_token={after}"),
            )
            .await;
            assert_eq!(page["total_size"], full["total_size"]);
            assert!(page[list].as_array().unwrap().len() <= limit);
            entries.extend_from_slice(page[list].as_array().unwrap());
            after = page["next_page_token"].as_str().unwrap().to_owned();
            if after.is_empty() || entries.len() > count {
                break;
            }
        }
        assert_eq!(Value::from(entries), full[list], "{path} by {limit}");
    }
}

async fn create_group(gateway: &TestGateway, name: &str) {
    assert_eq!(
        send_rest(
            gateway,
            gateway.admin_token(),
            "POST /v1/groups",
            json!({ "name": name })
        )
        .await
        .0,
        201
    );
}

#[tokio::test]
async fn agent_pages_are_complete_for_groups_with_common_prefix() {
    let gateway = TestGateway::new().await;
    for (group, agents) in [
        ("a", &["x", "y", "xy"][..]),
        ("a-1", &["x", "y"]),
        ("a0", &[]),
        ("a1", &["y"]),
        ("b", &["x"]),
    ] {
        create_group(&gateway, group).await;
        for name in agents {
            gateway.enroll(group, name).await;
        }
    }
    for (path, count) in [
        ("agents?", 7),
        ("agents?search=x", 4),
        ("agents?group=a", 3),
    ] {
        assert_pages_match_full_list(&gateway, path, count).await;
        assert_eq!(get(&gateway, path).await["total_size"], count);
    }
}

#[tokio::test]
async fn long_group_list_reflects_new_agent_immediately() {
    let gateway = TestGateway::new().await;
    for number in 0..101 {
        create_group(&gateway, &format!("site-{number}")).await;
    }
    assert_pages_match_full_list(&gateway, "groups?", 101).await;
    assert_pages_match_full_list(&gateway.start_peer().await, "groups?", 101).await;
    let before = get(&gateway, "groups/site-0").await;
    gateway.enroll("site-0", "first").await;
    let listed = get(&gateway, "groups?page_size=1").await["groups"][0].take();
    assert_ne!(listed, before);
    assert_eq!(listed, get(&gateway, "groups/site-0").await);
}

#[tokio::test]
async fn session_pages_span_two_gateways() {
    let remote = TestGateway::new().await;
    let local = remote.start_peer().await;
    let site = remote.start_site("site").await;
    let wanted = ResourceKey {
        group: site.group,
        resource: "db".parse().unwrap(),
    };
    let meters = SessionMeters::for_group("site".into());
    let begin = |gateway: &TestGateway| {
        gateway
            .context
            .sessions
            .begin(&wanted, &meters, "127.0.0.1:9".parse().unwrap(), [1; 16])
    };
    let mut open = Vec::new();
    for gateway in [&local, &remote, &remote, &local] {
        open.push(begin(gateway));
        begin(gateway).end(SessionOutcome::Closed, String::new());
        begin(gateway).end(
            SessionOutcome::NotOpened(SessionFailure::NoAgent),
            String::new(),
        );
    }
    for (path, count) in [
        ("sessions?include_closed=true", 12),
        ("sessions?caller=127.0.0.1", 4),
        ("sessions?failed=true", 4),
    ] {
        assert_pages_match_full_list(&local, path, count).await;
    }
    open.extend((0..1_000).map(|_| begin(&remote)));
    let first = get(&local, "sessions?page_size=5000").await;
    let second = get(
        &local,
        &format!(
            "sessions?page_size=5000&page_token={}",
            first["next_page_token"].as_str().unwrap()
        ),
    )
    .await;
    assert_eq!(
        [first, second].map(|page| page["sessions"].as_array().unwrap().len()),
        [1_000, 4]
    );
    assert_eq!(
        send_rest(
            &local,
            local.admin_token(),
            "GET /v1/sessions?page_token=7",
            Value::Null
        )
        .await
        .0,
        400
    );
}

#[tokio::test]
async fn pages_are_complete_for_equal_names_in_different_scopes() {
    let gateway = TestGateway::new().await;
    for name in ["a", "a-1", "b"] {
        for (kind, fields) in [
            ("customers", json!({ "name": name })),
            ("groups", json!({ "name": name })),
            ("groups", json!({ "name": "site", "customer": name })),
            ("tokens", json!({ "group": format!("{name}/site") })),
            (
                "callers",
                json!({ "name": "etl", "customer": name, "allow": [format!("{name}/site/*")] }),
            ),
            (
                "users",
                json!({ "name": "ann", "role": "viewer", "customer": name }),
            ),
            (
                "users",
                json!({ "name": "ann", "role": "viewer", "group": name }),
            ),
        ] {
            let (status, _, body) = send_rest(
                &gateway,
                gateway.admin_token(),
                &format!("POST /v1/{kind}"),
                fields,
            )
            .await;
            assert_eq!(status, 201, "{body}");
        }
    }
    for (path, count) in [
        ("customers?", 3),
        ("tokens?", 3),
        ("callers?", 3),
        ("callers?search=a", 2),
        ("users?", 7),
    ] {
        assert_pages_match_full_list(&gateway, path, count).await;
    }
}
