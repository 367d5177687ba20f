//! Tests of the REST transcoding.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::SeqCst},
};

use axum::body::{Body, Bytes, to_bytes};
use futures_util::stream;
use hyper::header::{ETAG, IF_MATCH};
use serde_json::{Value, json};

use super::world::World;

/// The status, entity tag and body of a response.
type Answer = (u16, String, Value);

/// Sends a REST request. `request` is a method and a path, such as `GET /v1/groups`.
pub(super) async fn ask(world: &World, token: &str, request: &str, body: Value) -> Answer {
    let body = if body.is_null() { Body::empty() } else { Body::from(body.to_string()) };
    ask_if(world, token, request, body, "").await
}

pub(super) async fn ask_if(world: &World, token: &str, request: &str, body: Body, tag: &str) -> Answer {
    let (verb, path) = request.split_once(' ').unwrap();
    let mut request = hyper::Request::builder().method(verb).uri(path);
    if !token.is_empty() {
        request = request.header("authorization", format!("Bearer {token}"));
    }
    if !tag.is_empty() {
        request = request.header(IF_MATCH, tag);
    }
    let answer = world.answer(request.body(body).unwrap()).await;
    let tag = answer.headers().get(ETAG).map_or("", |tag| tag.to_str().unwrap()).to_owned();
    let status = answer.status().as_u16();
    let body = to_bytes(answer.into_body(), usize::MAX).await.unwrap();
    (status, tag, serde_json::from_slice(&body).unwrap_or_default())
}

#[tokio::test]
async fn a_resource_lives_from_post_to_delete() {
    let world = World::new().await;
    let _site = world.site("site").await;
    let ask = async |request, body| ask(&world, world.admin_token(), request, body).await;
    let (status, tag, made) =
        ask("POST /v1/groups/site/resources", json!({ "name": "db", "target": "db.corp:5432" })).await;
    assert_eq!(
        (status, made["target"].as_str(), made["total_agents"].as_u64()),
        (201, Some("db.corp:5432"), Some(1))
    );
    assert_eq!(tag, format!("\"{}\"", made["revision"]));
    // The tag covers the whole config, so a change to another resource invalidates it.
    let other = json!({ "name": "web", "target": "web.corp:80" });
    assert_eq!(ask("POST /v1/groups/site/resources", other).await.0, 201);

    let db = "/v1/groups/site/resources/db";
    let change = |policy| Body::from(json!({ "policy": policy }).to_string());
    let (get, patch, delete) = (format!("GET {db}"), format!("PATCH {db}"), format!("DELETE {db}"));
    assert_eq!(ask_if(&world, world.admin_token(), &patch, change("sticky"), &tag).await.0, 412);
    let (_, tag, _) = ask(&get, Value::Null).await;
    let (status, newer, _) = ask_if(&world, world.admin_token(), &patch, change("sticky"), &tag).await;
    assert_eq!((status, newer != tag), (200, true));
    let (status, _, stale) = ask_if(&world, world.admin_token(), &patch, change("p2c"), &tag).await;
    assert_eq!((status, stale["reason"].as_str()), (412, Some("revision_conflict")));
    assert_eq!(ask_if(&world, world.admin_token(), &patch, change("p2c"), "latest").await.0, 400);
    assert_eq!(ask(&get, Value::Null).await.2["policy"], "sticky");

    let (status, _, listed) = ask("GET /v1/resources?group=site", Value::Null).await;
    assert_eq!((status, listed["resources"].as_array().unwrap().len()), (200, 2));
    assert_eq!(ask(&delete, Value::Null).await.0, 200);
    let (status, _, gone) = ask(&get, Value::Null).await;
    assert_eq!((status, gone["reason"].as_str()), (404, Some("unknown_resource")));
}

#[tokio::test]
async fn what_is_wrong_is_said_in_one_form() {
    let world = World::new().await;
    let admin = world.admin_token();
    let viewer = json!({ "name": "vera", "role": "viewer" });
    let (status, _, made) = ask(&world, admin, "POST /v1/users", viewer).await;
    assert_eq!(status, 201);
    let viewer = made["token"].as_str().unwrap();
    for (token, request, body, status, reason) in [
        ("", "GET /v1/groups", json!(null), 401, "missing_token"),
        ("wrn_guess", "GET /v1/groups", json!(null), 401, "invalid_token"),
        (viewer, "POST /v1/groups", json!({ "name": "site" }), 403, "permission_denied"),
        (admin, "POST /v1/groups", json!({ "nmae": "site" }), 400, "invalid"),
        (admin, "POST /v1/groups", json!(["site"]), 400, "invalid"),
        (admin, "GET /v1/groups?colour=red", json!(null), 400, "invalid"),
        (admin, "GET /v1/groups/nowhere", json!(null), 404, "unknown_group"),
        (admin, "GET /v1/nothing/here", json!(null), 404, "unknown_path"),
        (admin, "GET /v1/groups/nowhere/nothing", json!(null), 404, "unknown_path"),
        (admin, "POST /v1/groups?customer=acme", json!({ "name": "site" }), 400, "invalid"),
        (admin, "DELETE /v1/groups/site", json!({ "force": true }), 400, "invalid"),
        (admin, "PUT /v1/agents/a1/tier", json!({}), 400, "invalid"),
        (admin, "GET /v1/groups/%FF", json!(null), 400, "invalid"),
        (admin, "GET /v1/", json!(null), 404, "unknown_path"),
        (admin, "PUT /v1/groups", json!({}), 405, "method_not_allowed"),
        (admin, "PUT /v1/agents/a1/weight", json!({ "agent": "a2", "weight": 5 }), 400, "invalid"),
    ] {
        let (code, _, problem) = ask(&world, token, request, body).await;
        let said = (code, problem["status"].as_u64(), problem["reason"].as_str());
        assert_eq!(said, (status, Some(status.into()), Some(reason)), "{request}: {problem}");
        assert!(!problem["detail"].as_str().unwrap().is_empty());
    }
    // A slash in a name is part of the name.
    let customer = json!({ "name": "acme" });
    assert_eq!(ask(&world, admin, "POST /v1/customers", customer).await.0, 201);
    let group = json!({ "name": "plant", "customer": "acme" });
    assert_eq!(ask(&world, admin, "POST /v1/groups", group).await.0, 201);
    assert_eq!(ask(&world, viewer, "GET /v1/groups/acme%2Fplant", json!(null)).await.2["name"], "plant");
    let deleted = ask(&world, admin, "DELETE /v1/groups/acme%2Fplant?force=true", json!(null)).await;
    assert_eq!(deleted, (204, String::new(), json!(null)));
}

#[tokio::test]
async fn long_lists_come_in_parts() {
    let world = World::new().await;
    let site = world.site("site").await;
    let ask = async |request: &str, body| ask(&world, world.admin_token(), request, body).await.2;
    for name in ["annex", "plant", "yard"] {
        ask("POST /v1/groups", json!({ "name": name })).await;
    }
    for name in ["db", "web", "web-2"] {
        ask("POST /v1/groups/site/resources", json!({ "name": name, "target": "a.corp:1" })).await;
    }
    // Returns the names and the total size on each page of a list.
    let parts = async |list: &str, query: &str| {
        let (mut parts, mut after) = (Vec::new(), String::new());
        loop {
            let part =
                ask(&format!("GET /v1/{list}?page_size=2&page_token={after}{query}"), json!(null)).await;
            let names =
                part[list].as_array().unwrap().iter().map(|one| one["name"].as_str().unwrap().to_owned());
            parts.push((names.collect::<Vec<_>>().join(" "), part["total_size"].as_u64().unwrap()));
            after = form_urlencoded::byte_serialize(part["next_page_token"].as_str().unwrap().as_bytes())
                .collect();
            if after.is_empty() {
                return parts;
            }
        }
    };
    let told = |parts: &[(&str, u64)]| {
        parts.iter().map(|(names, total)| ((*names).to_owned(), *total)).collect::<Vec<_>>()
    };
    assert_eq!(parts("groups", "").await, told(&[("annex plant", 4), ("site yard", 4)]));
    assert_eq!(parts("groups", "&search=an").await, told(&[("annex plant", 2)]));
    // A group with one agent is at risk.
    let troubled = ask("GET /v1/groups?unhealthy=true&search=s", json!(null)).await;
    assert_eq!(
        (&troubled["unhealthy_size"], &troubled["groups"][0]["message"]),
        (&json!(1), &json!("only one agent, so there is no failover"))
    );
    assert_eq!(parts("resources", "").await, told(&[("db web", 3), ("web-2", 3)]));
    assert_eq!(parts("resources", "&search=web&group=site").await, told(&[("web web-2", 2)]));
    assert_eq!(parts("agents", "&search=first").await, told(&[("first", 1)]));
    assert_eq!(parts("agents", "&search=second").await, told(&[("", 0)]));
    drop(site);
}

#[tokio::test]
async fn nothing_is_read_from_a_stranger() {
    let world = World::new().await;
    let was_read = Arc::new(AtomicBool::new(false));
    let reads = was_read.clone();
    let body = async move {
        reads.store(true, SeqCst);
        Ok::<_, std::io::Error>(Bytes::from_static(b"{}"))
    };
    let body = Body::from_stream(stream::once(body));
    assert_eq!(ask_if(&world, "wrn_guess", "POST /v1/groups", body, "").await.0, 401);
    assert!(!was_read.load(SeqCst));
}

#[tokio::test]
async fn resource_settings_are_typed_and_can_change_type() {
    let world = World::new().await;
    let _site = world.site("site").await;
    let ask = async |request, body| ask(&world, world.admin_token(), request, body).await;
    let (create, update) = ("POST /v1/groups/site/resources", "PATCH /v1/groups/site/resources/it");
    let postgres = json!({ "user": "app", "password": { "secret": "db" }, "tls": { "mode": "require" } });
    let body = json!({
        "name": "it",
        "target": "db.corp:5432",
        "postgres": postgres,
        "policy": "round_robin",
        "health_check": { "interval": "30s" },
    });
    let (status, _, created) = ask(create, body).await;
    assert_eq!(
        (status, &created["type"], &created["auth"]),
        (201, &json!("postgres"), &json!("token")),
        "{created}"
    );
    assert_eq!((&created["postgres"], &created["policy"]), (&postgres, &json!("round_robin")));
    assert_eq!(created["health_check"], json!({ "interval": "30s" }));

    for body in [json!({ "type": "tcp" }), json!({ "http": { "host": "erp" } })] {
        let (status, _, problem) = ask(update, body).await;
        assert_eq!((status, &problem["reason"]), (409, &json!("would_remove_auth")), "{problem}");
    }
    let (status, _, problem) = ask(update, json!({ "target": "" })).await;
    assert_eq!((status, &problem["field"]), (400, &json!("target")), "{problem}");
    let tcp = ask(update, json!({ "type": "tcp", "allowed_networks": ["10.0.0.0/8"] })).await.2;
    assert_eq!((&tcp["type"], &tcp["auth"], &tcp["postgres"]), (&json!("tcp"), &json!("none"), &Value::Null));
    assert_eq!((&tcp["callers"], &tcp["target"]), (&json!("networks"), &created["target"]));
    let closed = ask(update, json!({ "callers": "token" })).await.2;
    assert_eq!((&closed["auth"], &closed["allowed_networks"]), (&json!("token"), &json!([])));
    let folder = ask(update, json!({ "folder": { "name": "invoices" } })).await.2;
    assert_eq!((&folder["type"], &folder["target"]), (&json!("folder"), &json!("")), "{folder}");

    for (body, field) in [
        (json!({ "name": "a" }), "target: required"),
        (
            json!({ "name": "a", "target": "a:1", "postgres": { "password": { "secret": "db" } } }),
            "postgres.user: ",
        ),
        (json!({ "name": "a", "target": "a:1", "type": "mysql", "http": {} }), "http: not allowed"),
        (
            json!({ "name": "a", "target": "a:1", "allowed_networks": [] }),
            "allowed_networks: must not be empty",
        ),
        (json!({ "name": "a", "type": "folder" }), "folder.name: required"),
    ] {
        let (status, _, problem) = ask(create, body).await;
        assert!(status == 400 && problem["detail"].as_str().unwrap().contains(field), "{problem}");
    }
}
