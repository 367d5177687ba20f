//! Tests of the `Traffic` and `Gateways` services, and of config validation. The `traffic_history`
//! scenario covers real sessions.

use serde_json::{Value, json};
use warren_api::v1::{CreateGroupRequest, RotateTokensRequest};
use warren_core::id::GatewayId;
use warren_identity::PrivateKey;
use warren_store::{GatewayRecord, clock::now_s};

use super::{gateway::TestGateway, rest::send_rest};

mod manual;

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

async fn create_group(gateway: &TestGateway, name: &str) {
    let request = CreateGroupRequest {
        name: name.into(),
        ..Default::default()
    };
    gateway.admin().groups().create(request).await.unwrap();
}

#[tokio::test]
async fn overview_ranks_and_filters_groups_by_state_on_any_gateway() {
    let remote = TestGateway::new().await;
    let local = remote.start_peer().await;
    create_group(&remote, "awaiting").await;
    let _healthy = remote.start_site("healthy").await;
    let update = json!({ "expected_agents": 1 });
    let (status, ..) = send_rest(
        &remote,
        remote.admin_token(),
        "PATCH /v1/groups/healthy",
        update,
    )
    .await;
    assert_eq!(status, 200);
    let _at_risk = remote.start_site("single").await;
    // This is also what a restarted gateway knows about a group that is down.
    create_group(&remote, "zenith").await;
    remote.enroll("zenith", "gone").await;
    remote.sync_registry().await;
    local.sync_registry().await;
    for gateway in [&remote, &local] {
        let mut names = Vec::new();
        let mut token = String::new();
        for _ in 0..4 {
            let page = get(gateway, &format!("overview?page_size=1&page_token={token}")).await;
            let counts = [
                "total_size",
                "unhealthy_size",
                "down_size",
                "awaiting_setup_size",
                "agents",
                "online_agents",
            ];
            assert_eq!(
                counts.map(|key| page[key].as_u64()),
                [4, 2, 1, 1, 3, 2].map(Some),
                "{page}"
            );
            names.push(page["groups"][0]["group"]["name"].clone());
            token = page["next_page_token"].as_str().unwrap().to_owned();
        }
        assert_eq!(names, ["zenith", "single", "healthy", "awaiting"]);
        assert_eq!(token, "");
        for (filter, expected) in [
            ("state=down", &["zenith"][..]),
            ("state=healthy", &["healthy"]),
            ("state=degraded", &[]),
            ("state=at_risk&search=in", &["single"]),
            ("unhealthy=true", &["single", "zenith"]),
        ] {
            let list = get(gateway, &format!("groups?{filter}")).await;
            let groups = list["groups"].as_array().unwrap();
            let names: Vec<_> = groups.iter().map(|group| group["name"].clone()).collect();
            assert_eq!(names, expected, "{filter}");
            assert_eq!(list["total_size"], expected.len(), "{filter}");
            let overview = get(gateway, &format!("overview?{filter}")).await;
            assert_eq!(
                overview["groups"].as_array().unwrap().len(),
                expected.len(),
                "{filter}"
            );
        }
    }
}

#[tokio::test]
async fn responses_name_the_gateway_that_did_not_answer() {
    let remote = TestGateway::new().await;
    let local = remote.start_peer().await;
    create_group(&remote, "site").await;
    let silent = GatewayRecord {
        id: GatewayId::from_random(9),
        url: "https://gone".into(),
        address: String::new(),
        version: String::new(),
        heartbeat_age_s: 0,
    };
    let id = silent.id.to_string();
    for path in ["overview", "groups/site/traffic", "groups/site/topology"] {
        local
            .context
            .store
            .gateways()
            .heartbeat(&silent)
            .await
            .unwrap();
        let unreachable = get(&local, path).await["unreachable"].take();
        assert_eq!(
            unreachable,
            json!([{ "gateway": id, "message": "not connected" }]),
            "{path}"
        );
    }
    local
        .context
        .store
        .gateways()
        .heartbeat(&silent)
        .await
        .unwrap();
    let list = get(&local, "gateways").await;
    let state_of = |id: GatewayId| {
        let id = id.to_string();
        let found = list["gateways"]
            .as_array()
            .unwrap()
            .iter()
            .find(|gateway| gateway["id"] == id)
            .unwrap();
        (found["state"].as_str().unwrap(), found["current"] == true)
    };
    assert_eq!(
        [local.context.gateway, remote.context.gateway, silent.id].map(state_of),
        [("online", true), ("online", false), ("unreachable", false)]
    );
}

#[tokio::test]
async fn rejected_registration_token_is_one_failure_of_its_group() {
    let gateway = TestGateway::new().await;
    create_group(&gateway, "site").await;
    let token = gateway.create_registration_token("site", 0).await;
    gateway
        .admin()
        .tokens()
        .rotate(RotateTokensRequest {
            group: "site".into(),
        })
        .await
        .unwrap();
    for _ in 0..2 {
        gateway
            .enroll_with_token(&token, "a", &PrivateKey::generate().unwrap())
            .await
            .unwrap_err();
    }
    gateway.context.sessions.sample_traffic(now_s(), |_| true);
    let failures = get(&gateway, "overview").await["failures"].take();
    let found = ["source", "group", "reason", "count"].map(|key| failures[0][key].clone());
    assert_eq!(
        found,
        [
            json!("enrollment"),
            json!("site"),
            json!("token_rotated"),
            json!(2)
        ],
        "{failures}"
    );
}

#[tokio::test]
async fn config_validation_reports_lines_and_changes_nothing() {
    let gateway = TestGateway::new().await;
    let site = gateway.start_site("site").await;
    for (resource, line) in [
        ("{target: 'db:1'}", None),
        ("{target: 'db:1', polcy: p2c}", Some(3)),
        // This port would be open to the network.
        ("{target: 'db:1', listen: '0.0.0.0:5000'}", Some(3)),
    ] {
        let body = json!({ "document": format!("resources:\n  web: {{target: 'web:80'}}\n  db: {resource}\n") });
        let (status, _, found) = send_rest(
            &gateway,
            gateway.admin_token(),
            "POST /v1/groups/site/config/validate",
            body,
        )
        .await;
        assert_eq!(
            (status, found["errors"][0]["line"].as_u64()),
            (200, line),
            "{found}"
        );
    }
    assert!(site.authors().is_empty());
}
