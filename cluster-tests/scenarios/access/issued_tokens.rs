//! Tokens record who issued them, can be revoked with that user, and have a maximum lifetime.

use std::fs;

use serde_json::{Value, json};
use warren_testkit::{GROUP, Site};

fn column(list: &Value, field: &str) -> Value {
    list.as_array()
        .unwrap()
        .iter()
        .map(|row| row[field].clone())
        .collect()
}

#[test]
fn deleting_a_user_lists_and_revokes_the_tokens_that_the_user_issued() {
    let site = Site::builder().start();
    let ann = site.run_json(&["users", "create", "ann", "--role", "admin"]);
    let env = [("WARREN_TOKEN", ann["token"].as_str().unwrap())];
    let as_ann = |args: &[&str]| {
        site.run_with_env(args, &env)
            .assert_success()
            .try_json()
            .unwrap()
    };
    for name in ["by-admin", "rotated-by-ann"] {
        site.run_json(&["callers", "create", name, "--allow", "site/*"]);
    }
    as_ann(&["callers", "create", "by-ann", "--allow", "site/*"]);
    as_ann(&["callers", "rotate", "rotated-by-ann"]);
    let token = as_ann(&["tokens", "create", "--group", GROUP])["info"]["id"].clone();
    let bob = as_ann(&[
        "users", "create", "bob", "--role", "admin", "--group", GROUP,
    ]);
    let bob_env = [("WARREN_TOKEN", bob["token"].as_str().unwrap())];
    let renewed = site
        .run_with_env(&["users", "renew", "bob"], &bob_env)
        .assert_success()
        .try_json()
        .unwrap();
    assert_eq!(
        column(&site.run_list(&["callers", "list"]), "created_by"),
        json!(["admin", "ann", "ann"])
    );

    let deleted = site.run_json(&["users", "delete", "ann"]);
    assert_eq!(deleted["callers"], json!(["by-ann", "rotated-by-ann"]));
    assert_eq!(
        (&deleted["registration_tokens"], &deleted["users"]),
        (&json!([token]), &json!(["site/bob"]))
    );

    let revoke = ["users", "delete", "ann", "--revoke-tokens"];
    let scoped = site.run_with_env(
        &revoke,
        &[("WARREN_TOKEN", renewed["token"].as_str().unwrap())],
    );
    assert_ne!(
        scoped.code, 0,
        "ann was outside the scope of bob: {scoped:?}"
    );
    assert_eq!(site.run_json(&revoke)["callers"], deleted["callers"]);
    assert_eq!(
        column(&site.run_list(&["callers", "list"]), "name"),
        json!(["by-admin"])
    );
    let tokens = site.run_list(&["tokens", "list"]);
    assert_eq!(column(&tokens, "state"), json!(["revoked"]));
}

#[test]
fn maximum_caller_lifetime_applies_to_create_rotate_and_update() {
    let mut site = Site::builder().gateway_config("{}").start();
    for name in ["rotated", "updated"] {
        assert!(
            site.run_json(&["callers", "create", name, "--allow", "site/*"])["expires"].is_null()
        );
    }
    site.kill_gateway();
    fs::write(site.path("gateway.yaml"), "max_caller_lifetime: 1h").unwrap();
    site.restart_gateway();
    let create = ["callers", "create", "new", "--allow", "site/*"];
    let rotate = ["callers", "rotate", "rotated"];
    for args in [&create[..], &rotate] {
        let refused = site.run(&[args, &["--expires", "61m"]].concat());
        assert!(
            refused.code != 0 && refused.stderr.contains("maximum caller lifetime"),
            "{refused:?}"
        );
        site.run_json(args);
    }
    site.run_json(&["callers", "update", "updated", "--allow", "site/*"]);
    let expiries = column(&site.run_list(&["callers", "list"]), "expire_time");
    assert!(
        expiries.as_array().unwrap().iter().all(Value::is_string),
        "{expiries}"
    );
}
