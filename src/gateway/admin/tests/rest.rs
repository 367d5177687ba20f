//! Tests of the REST transcoding.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::SeqCst},
};

use axum::body::{Body, Bytes, to_bytes};
use futures_util::stream;
use hyper::header::{ETAG, IF_MATCH};
use serde_json::{Value, json};

use super::gateway::TestGateway;

/// The status, entity tag and body of a response.
type RestResponse = (u16, String, Value);

/// Sends a REST request. `request` is a method and a path, such as `GET /v1/groups`.
pub(super) async fn send_rest(
    gateway: &TestGateway,
    token: &str,
    request: &str,
    body: Value,
) -> RestResponse {
    let body = if body.is_null() {
        Body::empty()
    } else {
        Body::from(body.to_string())
    };
    send_rest_if_match(gateway, token, request, body, "").await
}

pub(super) async fn send_rest_if_match(
    gateway: &TestGateway,
    token: &str,
    request: &str,
    body: Body,
    tag: &str,
) -> RestResponse {
    let (verb, path) = request.split_once(' ').unwrap();
    let mut request = hyper::Request::builder().method(verb).uri(path);
    if !token.is_empty() {
        request = request.header("authorization", format!("Bearer {token}"));
    }
    if !tag.is_empty() {
        request = request.header(IF_MATCH, tag);
    }
    let response = gateway.handle_http(request.body(body).unwrap()).await;
    let tag = response
        .headers()
        .get(ETAG)
        .map_or("", |tag| tag.to_str().unwrap())
        .to_owned();
    let status = response.status().as_u16();
    let body = to_bytes(response.into_body(), usize::MAX).await.unwrap();
    (
        status,
        tag,
        serde_json::from_slice(&body).unwrap_or_default(),
    )
}

#[tokio::test]
async fn resource_lifecycle_honors_etags() {
    let gateway = TestGateway::new().await;
    let _site = gateway.start_site("site").await;
    let send =
        async |request, body| send_rest(&gateway, gateway.admin_token(), request, body).await;
    let (status, tag, made) = send(
        "POST /v1/groups/site/resources",
        json!({ "name": "db", "target": "db.corp:5432" }),
    )
    .await;
    assert_eq!(
        (
            status,
            made["target"].as_str(),
            made["total_agents"].as_u64()
        ),
        (201, Some("db.corp:5432"), Some(1))
    );
    assert_eq!(tag, format!("\"{}\"", made["revision"]));
    assert_eq!(made["selected_agent_ids"].as_array().map(Vec::len), Some(1));
    // The tag covers the whole config, so a change to another resource invalidates it.
    let other = json!({ "name": "web", "target": "web.corp:80" });
    assert_eq!(send("POST /v1/groups/site/resources", other).await.0, 201);

    let db = "/v1/groups/site/resources/db";
    let change = |policy| Body::from(json!({ "policy": policy }).to_string());
    let get = format!("GET {db}");
    let patch = format!("PATCH {db}");
    let delete = format!("DELETE {db}");
    assert_eq!(
        send_rest_if_match(
            &gateway,
            gateway.admin_token(),
            &patch,
            change("sticky"),
            &tag
        )
        .await
        .0,
        412
    );
    let (_, tag, _) = send(&get, Value::Null).await;
    let (status, newer, _) = send_rest_if_match(
        &gateway,
        gateway.admin_token(),
        &patch,
        change("sticky"),
        &tag,
    )
    .await;
    assert_eq!((status, newer != tag), (200, true));
    let (status, _, stale) =
        send_rest_if_match(&gateway, gateway.admin_token(), &patch, change("p2c"), &tag).await;
    assert_eq!(
        (status, stale["reason"].as_str()),
        (412, Some("revision_conflict"))
    );
    assert_eq!(
        send_rest_if_match(
            &gateway,
            gateway.admin_token(),
            &patch,
            change("p2c"),
            "latest"
        )
        .await
        .0,
        400
    );
    assert_eq!(send(&get, Value::Null).await.2["policy"], "sticky");

    let (status, _, listed) = send("GET /v1/resources?group=site", Value::Null).await;
    assert_eq!(
        (status, listed["resources"].as_array().unwrap().len()),
        (200, 2)
    );
    assert_eq!(send(&delete, Value::Null).await.0, 200);
    let (status, _, gone) = send(&get, Value::Null).await;
    assert_eq!(
        (status, gone["reason"].as_str()),
        (404, Some("unknown_resource"))
    );
}

#[tokio::test]
async fn errors_are_returned_as_problem_details() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin_token();
    let viewer = json!({ "name": "vera", "role": "viewer" });
    let (status, _, created) = send_rest(&gateway, admin, "POST /v1/users", viewer).await;
    assert_eq!(status, 201);
    let viewer = created["token"].as_str().unwrap();
    for (token, request, body, status, reason) in [
        ("", "GET /v1/groups", json!(null), 401, "missing_token"),
        (
            "wrn_guess",
            "GET /v1/groups",
            json!(null),
            401,
            "invalid_token",
        ),
        (
            viewer,
            "POST /v1/groups",
            json!({ "name": "site" }),
            403,
            "permission_denied",
        ),
        (
            admin,
            "POST /v1/groups",
            json!({ "nmae": "site" }),
            400,
            "invalid",
        ),
        (admin, "POST /v1/groups", json!(["site"]), 400, "invalid"),
        (
            admin,
            "GET /v1/groups?colour=red",
            json!(null),
            400,
            "invalid",
        ),
        (
            admin,
            "GET /v1/groups/nowhere",
            json!(null),
            404,
            "unknown_group",
        ),
        (
            admin,
            "GET /v1/nothing/here",
            json!(null),
            404,
            "unknown_path",
        ),
        (
            admin,
            "GET /v1/groups/nowhere/nothing",
            json!(null),
            404,
            "unknown_path",
        ),
        (
            admin,
            "POST /v1/groups?customer=acme",
            json!({ "name": "site" }),
            400,
            "invalid",
        ),
        (
            admin,
            "DELETE /v1/groups/site",
            json!({ "force": true }),
            400,
            "invalid",
        ),
        (admin, "PUT /v1/agents/a1/tier", json!({}), 400, "invalid"),
        (admin, "GET /v1/groups/%FF", json!(null), 400, "invalid"),
        (admin, "GET /v1/", json!(null), 404, "unknown_path"),
        (
            admin,
            "PUT /v1/groups",
            json!({}),
            405,
            "method_not_allowed",
        ),
        (
            admin,
            "PUT /v1/agents/a1/weight",
            json!({ "agent": "a2", "weight": 5 }),
            400,
            "invalid",
        ),
    ] {
        let (code, _, problem) = send_rest(&gateway, token, request, body).await;
        let actual = (code, problem["status"].as_u64(), problem["reason"].as_str());
        assert_eq!(
            actual,
            (status, Some(status.into()), Some(reason)),
            "{request}: {problem}"
        );
        assert!(!problem["detail"].as_str().unwrap().is_empty());
    }
    // A slash in a name is part of the name.
    let customer = json!({ "name": "acme" });
    assert_eq!(
        send_rest(&gateway, admin, "POST /v1/customers", customer)
            .await
            .0,
        201
    );
    let group = json!({ "name": "plant", "customer": "acme" });
    assert_eq!(
        send_rest(&gateway, admin, "POST /v1/groups", group).await.0,
        201
    );
    assert_eq!(
        send_rest(&gateway, viewer, "GET /v1/groups/acme%2Fplant", json!(null))
            .await
            .2["name"],
        "plant"
    );
    let deleted = send_rest(
        &gateway,
        admin,
        "DELETE /v1/groups/acme%2Fplant?force=true",
        json!(null),
    )
    .await;
    assert_eq!(deleted, (204, String::new(), json!(null)));
}

#[tokio::test]
async fn lists_are_paginated_and_searchable() {
    let gateway = TestGateway::new().await;
    let site = gateway.start_site("site").await;
    let send = async |request: &str, body| {
        send_rest(&gateway, gateway.admin_token(), request, body)
            .await
            .2
    };
    for name in ["annex", "plant", "yard"] {
        send("POST /v1/groups", json!({ "name": name })).await;
    }
    for name in ["db", "web", "web-2"] {
        send(
            "POST /v1/groups/site/resources",
            json!({ "name": name, "target": "a.corp:1" }),
        )
        .await;
    }
    // Returns the names and the total size on each page of a list.
    let pages = async |list: &str, query: &str| {
        let mut pages = Vec::new();
        let mut after = String::new();
        loop {
            let page = send(
                &format!("GET /v1/{list}?page_size=2&page_token={after}{query}"),
                json!(null),
            )
            .await;
            let names = page[list]
                .as_array()
                .unwrap()
                .iter()
                .map(|one| one["name"].as_str().unwrap().to_owned());
            pages.push((
                names.collect::<Vec<_>>().join(" "),
                page["total_size"].as_u64().unwrap(),
            ));
            after = form_urlencoded::byte_serialize(
                page["next_page_token"].as_str().unwrap().as_bytes(),
            )
            .collect();
            if after.is_empty() {
                return pages;
            }
        }
    };
    let expected = |pages: &[(&str, u64)]| {
        pages
            .iter()
            .map(|(names, total)| ((*names).to_owned(), *total))
            .collect::<Vec<_>>()
    };
    assert_eq!(
        pages("groups", "").await,
        expected(&[("annex plant", 4), ("site yard", 4)])
    );
    assert_eq!(
        pages("groups", "&search=an").await,
        expected(&[("annex plant", 2)])
    );
    // A group with one agent is at risk.
    let unhealthy = send("GET /v1/groups?unhealthy=true&search=s", json!(null)).await;
    assert_eq!(
        (&unhealthy["total_size"], &unhealthy["groups"][0]["message"]),
        (&json!(1), &json!("only one agent, so there is no failover"))
    );
    assert_eq!(
        pages("resources", "").await,
        expected(&[("db web", 3), ("web-2", 3)])
    );
    assert_eq!(
        pages("resources", "&search=web&group=site").await,
        expected(&[("web web-2", 2)])
    );
    assert_eq!(
        pages("agents", "&search=first").await,
        expected(&[("first", 1)])
    );
    assert_eq!(
        pages("agents", "&search=second").await,
        expected(&[("", 0)])
    );
    drop(site);
}

#[tokio::test]
async fn body_of_unauthenticated_request_is_not_read() {
    let gateway = TestGateway::new().await;
    let was_read = Arc::new(AtomicBool::new(false));
    let reads = was_read.clone();
    let body = async move {
        reads.store(true, SeqCst);
        Ok::<_, std::io::Error>(Bytes::from_static(b"{}"))
    };
    let body = Body::from_stream(stream::once(body));
    assert_eq!(
        send_rest_if_match(&gateway, "wrn_guess", "POST /v1/groups", body, "")
            .await
            .0,
        401
    );
    assert!(!was_read.load(SeqCst));
}

#[tokio::test]
async fn resource_settings_are_typed_and_can_change_type() {
    let gateway = TestGateway::new().await;
    let _site = gateway.start_site("site").await;
    let send =
        async |request, body| send_rest(&gateway, gateway.admin_token(), request, body).await;
    let create = "POST /v1/groups/site/resources";
    let update = "PATCH /v1/groups/site/resources/it";
    let postgres =
        json!({ "user": "app", "password": { "secret": "db" }, "tls": { "mode": "require" } });
    let body = json!({
        "name": "it",
        "target": "db.corp:5432",
        "postgres": postgres,
        "policy": "round_robin",
        "health_check": { "interval": "30s" },
    });
    let (status, _, created) = send(create, body).await;
    assert_eq!(
        (status, &created["type"], &created["auth"]),
        (201, &json!("postgres"), &json!("token")),
        "{created}"
    );
    assert_eq!(
        (&created["postgres"], &created["policy"]),
        (&postgres, &json!("round_robin"))
    );
    assert_eq!(created["health_check"], json!({ "interval": "30s" }));

    for body in [
        json!({ "type": "tcp" }),
        json!({ "http": { "host": "erp" } }),
    ] {
        let (status, _, problem) = send(update, body).await;
        assert_eq!(
            (status, &problem["reason"]),
            (409, &json!("would_remove_auth")),
            "{problem}"
        );
    }
    let (status, _, problem) = send(update, json!({ "target": "" })).await;
    assert_eq!(
        (status, &problem["field"]),
        (400, &json!("target")),
        "{problem}"
    );
    let tcp = send(
        update,
        json!({ "type": "tcp", "allowed_networks": ["10.0.0.0/8"] }),
    )
    .await
    .2;
    assert_eq!(
        (&tcp["type"], &tcp["auth"], &tcp["postgres"]),
        (&json!("tcp"), &json!("source_network"), &Value::Null)
    );
    assert_eq!(
        (&tcp["callers"], &tcp["target"]),
        (&json!("networks"), &created["target"])
    );
    let closed = send(update, json!({ "callers": "token" })).await.2;
    assert_eq!(
        (&closed["auth"], &closed["allowed_networks"]),
        (&json!("token"), &json!([]))
    );
    let dir = send(update, json!({ "folder": { "name": "invoices" } }))
        .await
        .2;
    assert_eq!(
        (&dir["type"], &dir["target"]),
        (&json!("folder"), &json!("")),
        "{dir}"
    );

    for (body, field) in [
        (json!({ "name": "a" }), "target: required"),
        (
            json!({ "name": "a", "target": "a:1", "postgres": { "password": { "secret": "db" } } }),
            "postgres.user: ",
        ),
        (
            json!({ "name": "a", "target": "a:1", "type": "mysql", "http": {} }),
            "http: not allowed",
        ),
        (
            json!({ "name": "a", "target": "a:1", "allowed_networks": [] }),
            "allowed_networks: must not be empty",
        ),
        (
            json!({ "name": "a", "type": "folder" }),
            "folder.name: required",
        ),
    ] {
        let (status, _, problem) = send(create, body).await;
        assert!(
            status == 400 && problem["detail"].as_str().unwrap().contains(field),
            "{problem}"
        );
    }
}
