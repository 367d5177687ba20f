//! Tests of display names, external IDs and labels, over REST.

use serde_json::{Value, json};

use super::{gateway::TestGateway, rest::send_rest};

/// Sends a request that must succeed, as the global admin.
async fn send(gateway: &TestGateway, request: &str, body: Value) -> Value {
    let (status, _, response) = send_rest(gateway, gateway.admin_token(), request, body).await;
    assert!(status < 300, "{request}: {response}");
    response
}

/// Returns the names in a list, read with one entry per page.
async fn list_names(gateway: &TestGateway, token: &str, list: &str, query: &str) -> Vec<String> {
    let mut names = Vec::new();
    let mut page_token = String::new();
    loop {
        let request = format!("GET /v1/{list}?{query}&page_size=1&page_token={page_token}");
        let (_, _, page) = send_rest(gateway, token, &request, Value::Null).await;
        let entries = page[list]
            .as_array()
            .unwrap_or_else(|| panic!("{request}: {page}"));
        names.extend(
            entries
                .iter()
                .map(|entry| entry["name"].as_str().unwrap().to_owned()),
        );
        page["next_page_token"]
            .as_str()
            .unwrap()
            .clone_into(&mut page_token);
        if page_token.is_empty() {
            assert_eq!(page["total_size"], names.len(), "{request}");
            return names;
        }
    }
}

#[tokio::test]
async fn every_list_filters_by_metadata_across_pages() {
    let gateway = TestGateway::new().await;
    for (name, plan) in [("a", "gold"), ("b", "free"), ("c", "gold")] {
        let display_name = format!("Corp {name}!");
        let external_id = format!("id/{name}");
        let metadata = json!({ "display_name": display_name, "external_id": external_id, "labels": { "plan": plan } });
        let with = |mut fields: Value| {
            fields
                .as_object_mut()
                .unwrap()
                .extend(metadata.as_object().unwrap().clone());
            fields
        };
        send(
            &gateway,
            "POST /v1/customers",
            with(json!({ "name": name })),
        )
        .await;
        send(
            &gateway,
            "POST /v1/groups",
            with(json!({ "name": name, "customer": name })),
        )
        .await;
        let resource = with(json!({ "name": name, "target": "db:1" }));
        send(
            &gateway,
            &format!("POST /v1/groups/{name}/resources"),
            resource,
        )
        .await;
        let agent = gateway.enroll(name, name).await;
        send(
            &gateway,
            &format!("PATCH /v1/agents/{agent}"),
            with(json!({})),
        )
        .await;
    }
    for list in ["customers", "groups", "agents", "resources"] {
        let names = async |query| list_names(&gateway, gateway.admin_token(), list, query).await;
        assert_eq!(names("labels=plan").await, ["a", "b", "c"], "{list}");
        assert_eq!(names("labels=plan%3Dgold").await, ["a", "c"], "{list}");
        assert_eq!(names("external_id=id%2Fb").await, ["b"], "{list}");
        assert_eq!(names("search=CORP+c!").await, ["c"], "{list}");
        assert!(
            names("labels=plan%3Dgold&labels=region").await.is_empty(),
            "{list}"
        );
        if list != "customers" {
            assert_eq!(
                names("labels=plan%3Dgold&customer=c").await,
                ["c"],
                "{list}"
            );
        }
    }
}

#[tokio::test]
async fn external_ids_of_other_customers_neither_collide_nor_show() {
    let gateway = TestGateway::new().await;
    for name in ["acme", "zulu"] {
        send(
            &gateway,
            "POST /v1/customers",
            json!({ "name": name, "external_id": name }),
        )
        .await;
    }
    send(
        &gateway,
        "POST /v1/groups",
        json!({ "name": "vault", "customer": "zulu", "external_id": "x" }),
    )
    .await;
    let user = send(
        &gateway,
        "POST /v1/users",
        json!({ "name": "ann", "role": "admin", "customer": "acme" }),
    )
    .await;
    let token = user["token"].as_str().unwrap();
    let as_acme = async |request, body| {
        let (status, _, response) = send_rest(&gateway, token, request, body).await;
        (status, response)
    };
    assert!(
        list_names(&gateway, token, "groups", "external_id=x")
            .await
            .is_empty()
    );
    assert!(
        list_names(&gateway, token, "customers", "external_id=zulu")
            .await
            .is_empty()
    );
    assert_eq!(
        as_acme(
            "POST /v1/groups",
            json!({ "name": "one", "external_id": "x" })
        )
        .await
        .0,
        201
    );
    let (status, problem) = as_acme(
        "POST /v1/groups",
        json!({ "name": "two", "external_id": "x" }),
    )
    .await;
    assert_eq!(
        (status, &problem["reason"], &problem["field"]),
        (409, &json!("external_id_exists"), &json!("external_id"))
    );
    assert_eq!(
        problem["detail"],
        "external_id: already used by group `one`"
    );
    assert_eq!(
        as_acme("POST /v1/groups", json!({ "name": "one" })).await.1["field"],
        "name"
    );
    for id in ["zulu", "unused"] {
        assert_eq!(
            as_acme("PATCH /v1/customers/acme", json!({ "external_id": id }))
                .await
                .0,
            403
        );
        let document = format!("customers: {{acme: {{external_id: {id}}}}}");
        let (_, plan) = as_acme(
            "POST /v1/apply",
            json!({ "document": document, "dry_run": true }),
        )
        .await;
        assert_eq!(plan["errors"].as_array().unwrap().len(), 1, "{plan}");
    }
}

#[tokio::test]
async fn resource_metadata_needs_no_quorum_and_is_deleted_with_its_resource() {
    let gateway = TestGateway::new().await;
    let site = gateway.start_site("site").await;
    let create = "POST /v1/groups/site/resources";
    let db = "/v1/groups/site/resources/db";
    let labels = json!({ "a": "1", "b": "2" });
    let created = send(
        &gateway,
        create,
        json!({ "name": "db", "target": "db:1", "external_id": "x", "labels": labels }),
    )
    .await;
    let duplicate = json!({ "name": "web", "target": "web:1", "external_id": "x" });
    assert_eq!(
        send_rest(&gateway, gateway.admin_token(), create, duplicate.clone())
            .await
            .0,
        409
    );
    assert_eq!(
        list_names(&gateway, gateway.admin_token(), "resources", "").await,
        ["db"]
    );

    site.lose_quorum();
    let updated = send(
        &gateway,
        &format!("PATCH {db}"),
        json!({ "display_name": "Orders", "labels": { "a": "" } }),
    )
    .await;
    assert_eq!(
        (&updated["external_id"], &updated["labels"]),
        (&json!("x"), &json!({ "b": "2" }))
    );
    assert_eq!(updated["config_revision"], created["config_revision"]);
    let status = send(&gateway, "GET /v1/groups/site/status", Value::Null).await;
    assert_eq!(status["resources"][0]["display_name"], "Orders");

    site.regain_quorum();
    send(
        &gateway,
        "PUT /v1/groups/site/config",
        json!({ "document": "{}" }),
    )
    .await;
    send(
        &gateway,
        "PUT /v1/groups/site/config",
        json!({ "document": "resources: {db: {target: 'db:1'}}" }),
    )
    .await;
    assert_eq!(
        send(&gateway, &format!("GET {db}"), Value::Null).await["display_name"],
        ""
    );
    send(&gateway, create, duplicate).await;
}

#[tokio::test]
async fn declared_metadata_is_applied_once_and_kept_unless_pruned() {
    let gateway = TestGateway::new().await;
    let apply = async |document: &str, prune: bool| {
        let response = send(
            &gateway,
            "POST /v1/apply",
            json!({ "document": document, "prune": prune }),
        )
        .await;
        let changes = response["changes"].as_array().unwrap().iter();
        changes
            .map(|change| format!("{} {}", change["action"], change["kind"]).replace('"', ""))
            .collect::<Vec<_>>()
    };
    let document = |db: &str, web: &str| {
        format!(
            "customers: {{acme: {{display_name: Acme Corp}}}}\ngroups:\n  acme/plant:\n    expected_agents: 1\n    \
             labels: {{tier: 1}}\n    resources:\n      db: {{target: 'db:1', external_id: {db}}}\n      \
             web: {{target: 'web:1', external_id: {web}}}\n"
        )
    };
    assert_eq!(
        apply(&document("x", "z"), false).await,
        [
            "create customer",
            "create group",
            "create resource",
            "create resource"
        ]
    );
    assert!(apply(&document("x", "z"), true).await.is_empty());
    assert_eq!(
        apply(&document("z", "x"), false).await,
        ["update resource", "update resource"]
    );
    assert_eq!(
        list_names(
            &gateway,
            gateway.admin_token(),
            "resources",
            "external_id=x"
        )
        .await,
        ["web"]
    );
    let plan = send(
        &gateway,
        "POST /v1/apply",
        json!({ "document": document("x", "x"), "dry_run": true }),
    )
    .await;
    assert_eq!(
        plan["errors"][0]["path"],
        "groups.acme/plant.resources.db.external_id"
    );

    let bare = "{customers: [acme], groups: {acme/plant: {resources: {db: {target: 'db:1'}, web: {target: 'web:1'}}}}}";
    assert!(apply(bare, false).await.is_empty());
    let group = send(&gateway, "GET /v1/groups/plant", Value::Null).await;
    assert_eq!(
        (&group["expected_agents"], &group["labels"]),
        (&json!(1), &json!({ "tier": "1" }))
    );
    assert_eq!(
        apply(bare, true).await,
        [
            "update customer",
            "update group",
            "update resource",
            "update resource"
        ]
    );
    assert_eq!(
        send(&gateway, "GET /v1/customers/acme", Value::Null).await["display_name"],
        ""
    );
}
