//! Quotas as a customer's admin meets them, and the gateway's copy of its audit log.

use std::{fs, time::Duration};

use serde_json::{Value, json};
use warren_api::v1::ValidateConfigRequest;
use warren_testkit::{CliOutput, Site, eventually, rpc::RpcClient};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Creates a customer with the group `plant`, and returns the token of its admin.
fn add_customer(site: &Site, name: &str) -> String {
    site.run_json(&["customers", "create", name]);
    site.run_json(&["groups", "create", "plant", "--customer", name]);
    let admin = site.run_json(&[
        "users",
        "create",
        "ann",
        "--role",
        "admin",
        "--customer",
        name,
    ]);
    admin["token"].as_str().unwrap().to_owned()
}

fn run_as(site: &Site, token: &str, command: &str) -> CliOutput {
    site.run_with_env(
        &command.split(' ').collect::<Vec<_>>(),
        &[("WARREN_TOKEN", token)],
    )
}

#[track_caller]
fn assert_exceeded(output: &CliOutput, quota: &str) {
    assert!(
        output.code != 0 && output.stderr.contains(&format!("quota `{quota}` exceeded")),
        "{output:?}"
    );
}

#[test]
fn object_quotas_stop_only_their_own_customer() {
    let config = "quotas: {groups: 2, users: 2, callers: 1, tokens: 1, locks: 1}";
    let site = Site::builder().gateway_config(config).start();
    let admins = ["acme", "zulu"].map(|name| add_customer(&site, name));
    for (quota, last_allowed, refused) in [
        ("groups", "groups create lab", "groups create depot"),
        (
            "users",
            "users create bob --role viewer",
            "users create cy --role viewer",
        ),
        (
            "callers",
            "callers create etl --allow plant/*",
            "callers create bi --allow plant/*",
        ),
        (
            "tokens",
            "tokens create --group plant",
            "tokens create --group lab",
        ),
    ] {
        for admin in &admins {
            run_as(&site, admin, last_allowed).assert_success();
            assert_exceeded(&run_as(&site, admin, refused), quota);
        }
        site.run_json(&[
            "customers",
            "update",
            "acme",
            "--quota",
            &format!("{quota}=9"),
        ]);
        eventually("the new limit applies", TIMEOUT, || {
            (run_as(&site, &admins[0], refused).code == 0).then_some(())
        });
        assert_exceeded(&run_as(&site, &admins[1], refused), quota);
    }

    run_as(&site, &admins[0], "lock caller etl").assert_success();
    assert_exceeded(&run_as(&site, &admins[0], "lock caller bi"), "locks");
    run_as(&site, &admins[1], "lock caller etl").assert_success();
    // No quota keeps a customer from closing a whole site.
    run_as(&site, &admins[0], "lock group lab").assert_success();
}

#[test]
fn caller_that_a_customer_takes_over_counts_toward_its_quota() {
    let site = Site::builder()
        .gateway_config("quotas: {callers: 1}")
        .start();
    let acme = add_customer(&site, "acme");
    for name in ["etl", "bi"] {
        let create = format!("callers create {name} --customer acme --allow plant/*");
        run_as(&site, &site.admin_token(), &create).assert_success();
    }
    for _ in 0..2 {
        run_as(&site, &acme, "callers rotate etl").assert_success();
    }
    assert_exceeded(&run_as(&site, &acme, "callers rotate bi"), "callers");
}

#[test]
fn revocations_are_limited_with_a_reserve_for_removing_access() {
    let site = Site::builder()
        .gateway_config("quotas: {revocations: 2}")
        .start();
    let [acme, zulu] = ["acme", "zulu"].map(|name| add_customer(&site, name));
    for command in [
        "callers create etl --allow plant/*",
        "lock group plant",
        "unlock group plant",
    ] {
        run_as(&site, &acme, command).assert_success();
    }
    assert_exceeded(&run_as(&site, &acme, "groups create lab"), "revocations");
    let operator = site.run_json(&[
        "users",
        "create",
        "otto",
        "--role",
        "operator",
        "--customer",
        "acme",
    ]);
    assert_exceeded(
        &run_as(
            &site,
            operator["token"].as_str().unwrap(),
            "callers rotate etl",
        ),
        "revocations",
    );
    for _ in 0..2 {
        run_as(&site, &acme, "callers rotate etl").assert_success();
    }
    assert_exceeded(&run_as(&site, &acme, "callers rotate etl"), "revocations");
    run_as(&site, &zulu, "groups create lab").assert_success();
    site.run_json(&["callers", "rotate", "acme/etl"]);
}

#[test]
fn agents_are_subject_to_quotas() {
    let mut site = Site::builder()
        .gateway_config("quotas: {enrollments_per_day: 1, config_bytes: 1}")
        .start();
    // The config is within the quota, and the declaration would take it beyond.
    site.add_agent("agent-1", &["--app-host", "db.corp", "--app-port", "5433"]);
    eventually("the declaration is refused", TIMEOUT, || {
        site.gateway
            .log()
            .contains("quota `config_bytes` exceeded")
            .then_some(())
    });
    assert_eq!(site.api.list("resources"), json!([]));

    site.run(&["agents", "revoke", "agent-1", "--force"])
        .assert_success();
    let second = site.start_agent("agent-2", &site.create_token(&[]), &[]);
    eventually("the enrollment is refused", TIMEOUT, || {
        second
            .process
            .log()
            .contains("quota `enrollments_per_day` exceeded")
            .then_some(())
    });
}

#[test]
fn customer_that_has_used_its_cpu_time_can_still_remove_access() {
    let site = Site::builder()
        .gateway_config("quotas: {api_cpu_ms_per_second: 10000}")
        .start();
    let [acme, zulu] = ["acme", "zulu"].map(|name| add_customer(&site, name));
    site.run_json(&[
        "customers",
        "update",
        "acme",
        "--quota",
        "api_cpu_ms_per_second=1",
    ]);
    let resources: Vec<_> = (1..=900)
        .map(|port| format!("r{port}: {{target: 'db.corp:{port}'}}"))
        .collect();
    let document = format!("resources: {{{}}}", resources.join(", "));
    let request = ValidateConfigRequest {
        group: "plant".into(),
        document,
    };
    let api = RpcClient::to_gateway(
        site.listen_addr(),
        "localhost",
        site.ca_path().as_ref(),
        &acme,
    );
    // Only the parser takes this much time, and it runs on a thread of its own.
    let refusal = (0..20).find_map(|_| {
        api.call::<_, ()>("Config/Validate", request.clone(), TIMEOUT)
            .err()
    });
    assert!(
        refusal
            .unwrap()
            .to_string()
            .contains("quota `api_cpu_ms_per_second` exceeded")
    );
    run_as(&site, &acme, "lock group plant").assert_success();
    run_as(&site, &zulu, "groups list").assert_success();
}

#[test]
fn gateway_copies_its_audit_log_to_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("audit.jsonl");
    let site = Site::builder()
        .gateway_config(&format!("audit_log: {}", file.display()))
        .start();
    let acme = add_customer(&site, "acme");
    run_as(
        &site,
        &acme,
        "resources create db --group plant --target db.corp:5432",
    )
    .assert_success();
    assert_ne!(run_as(&site, &acme, "customers create zulu").code, 0);

    let (text, _) = eventually("the last entry is written", TIMEOUT, || {
        fs::read_to_string(&file)
            .ok()
            .filter(|text| text.contains("permission denied") && text.ends_with('\n'))
    });
    let copied: Vec<Value> = text
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let stored = site.api.list("audit");
    let summarize = |entry: &Value| {
        ["actor", "action", "subject", "outcome", "changes"].map(|key| entry[key].to_string())
    };
    let mut stored: Vec<_> = stored.as_array().unwrap().iter().map(summarize).collect();
    let mut copied: Vec<_> = copied.iter().map(summarize).collect();
    stored.sort();
    copied.sort();
    assert_eq!(copied, stored);
    assert!(text.contains("db.corp:5432") && !text.contains(&acme));
}
