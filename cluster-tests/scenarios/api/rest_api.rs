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
