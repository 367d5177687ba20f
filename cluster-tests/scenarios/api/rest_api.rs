//! The REST admin API, used with curl.

use std::process::Command;

use serde_json::{Value, json};
use warren_testkit::{Site, caller, target};

/// Sends a request as the admin, and returns the status code and the JSON body.
fn curl(site: &Site, args: &[&str], path: &str) -> (String, Value) {
    let ca = site.ca_path();
    let token = format!("authorization: Bearer {}", site.admin_token());
    let mut curl = Command::new("curl");
    curl.args([
        "--silent",
        "--show-error",
        "--cacert",
        &ca,
        "--header",
        &token,
    ]);
    curl.args([
        "--header",
        "content-type: application/json",
        "--write-out",
        "\n%{http_code}",
    ]);
    let finished = curl
        .args(args)
        .arg(format!("{}{path}", site.url()))
        .output()
        .unwrap();
    assert!(finished.status.success(), "{finished:?}");
    let output = String::from_utf8(finished.stdout).unwrap();
    let (body, status) = output.rsplit_once('\n').unwrap();
    (
        status.to_owned(),
        serde_json::from_str(body).unwrap_or_default(),
    )
}

#[test]
#[ignore = "needs curl"]
fn resource_can_be_created_used_and_deleted_with_curl() {
    let site = Site::with_agents(1);
    let resource = json!({ "name": "echo", "target": target::echo().to_string() }).to_string();
    let (status, created) = curl(&site, &["--data", &resource], "/v1/groups/site/resources");
    assert_eq!(
        (status.as_str(), created["healthy_agents"].as_u64()),
        ("201", Some(1)),
        "{created}"
    );
    caller::verify_echo(
        created["listen"].as_str().unwrap().parse().unwrap(),
        100_000,
    )
    .unwrap();
    let (_, sessions) = curl(
        &site,
        &["--http1.1"],
        "/v1/sessions?include_closed=true&resource=echo",
    );
    assert_eq!(
        sessions["sessions"][0]["bytes_to_target"], 100_000,
        "{sessions}"
    );
    let path = "/v1/groups/site/resources/echo";
    assert_eq!(curl(&site, &["--request", "DELETE"], path).0, "200");
    let (status, not_found) = curl(&site, &[], path);
    assert_eq!(
        (status.as_str(), &not_found["reason"]),
        ("404", &json!("unknown_resource"))
    );
}

#[test]
#[ignore = "needs curl"]
fn dry_run_gives_the_errors_of_a_change_and_changes_nothing() {
    let site = Site::with_agents(1);
    site.create_resource("echo", target::echo());
    let dry_run = |method: &str, path: &str, body: Value| {
        let args = ["--request", method, "--data", &body.to_string()];
        let (status, problem) = curl(&site, &args, &format!("/v1/{path}?dry_run=true"));
        format!(
            "{status} {}",
            problem["reason"].as_str().unwrap_or_default()
        )
    };
    let create_resource = |name: &str, target: &str| {
        dry_run(
            "POST",
            "groups/site/resources",
            json!({ "name": name, "target": target }),
        )
    };

    assert_eq!(create_resource("new", "db:1"), "412 dry_run");
    assert!(create_resource("new", "no port").starts_with("400 "));
    assert!(create_resource("echo", "db:1").starts_with("409 "));
    let update = json!({ "target": "db:1" });
    assert_eq!(
        dry_run("PATCH", "groups/site/resources/echo", update),
        "412 dry_run"
    );
    assert_eq!(
        dry_run("POST", "customers", json!({ "name": "acme" })),
        "412 dry_run"
    );
    assert_eq!(
        dry_run("POST", "groups", json!({ "name": "plant" })),
        "412 dry_run"
    );

    let path = "/v1/groups/site/resources/echo?dry_run=true";
    assert_eq!(curl(&site, &["--request", "DELETE"], path).0, "412");

    // An operation without dry runs must not take the request for a real one.
    let test = dry_run("POST", "groups/site/resources/echo/test", json!({}));
    assert!(test.starts_with("400 "), "{test}");

    let resources = site.run_list(&["resources", "list"]);
    assert_eq!(resources.as_array().unwrap().len(), 1, "{resources}");
    assert_ne!(resources[0]["target"], "db:1");
    for path in ["/v1/customers/acme", "/v1/groups/plant"] {
        assert_eq!(curl(&site, &[], path).0, "404");
    }
}
