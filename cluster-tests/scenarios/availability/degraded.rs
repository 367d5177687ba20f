//! Agents and gateways that restart while their disk or store is unusable, and then recover by
//! themselves.

use std::{fs, net::SocketAddr, time::Duration};

use rustix::process::{Pid, Resource, Rlimit, prlimit};
use warren_testkit::{
    GROUP, LaunchEnv, Postgres, Process, Site, caller, eventually, faults::disk::SmallDisk, http,
    servers::alert_receivers::WebhookReceiver, target,
};

const TIMEOUT: Duration = Duration::from_secs(30);
const DISK_KIB: u32 = 32 << 10;

/// Starts a site with one agent, and returns it with the port of a resource and the token of a
/// caller.
fn start_site(gateway_args: &[&str]) -> (Site, SocketAddr, String) {
    let mut site = Site::builder().gateway_args(gateway_args).start();
    site.add_agent("agent-1", &[]);
    site.wait_for_members(1);
    let echo = site.create_resource("echo", target::echo());
    let token = create_caller(&site, "etl");
    (site, echo, token)
}

/// Returns a webhook, and a gateway config file that makes it a receiver.
fn start_receiver() -> (WebhookReceiver, tempfile::NamedTempFile) {
    let hook = WebhookReceiver::start(&[]);
    let config = tempfile::NamedTempFile::new().unwrap();
    let url = hook.url();
    fs::write(
        &config,
        format!("notify: [{{name: ops, webhook: {{url: '{url}'}}}}]"),
    )
    .unwrap();
    (hook, config)
}

fn create_caller(site: &Site, name: &str) -> String {
    let created = site.run_json(&["callers", "create", name, "--allow", "site/echo"]);
    created["token"].as_str().unwrap().to_owned()
}

/// Checks that the resource's port, a caller's token and an admin read all work.
fn assert_serves(site: &Site, echo: SocketAddr, token: &str) {
    eventually("the resource's port is served", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
    let url = site.url();
    let ca = site.ca_path();
    let args = [
        "connect",
        "--api",
        &url,
        "--ca",
        &ca,
        "--token",
        token,
        "site/echo",
    ]
    .map(String::from);
    let mut connect = Process::start(
        "connect",
        &site.path("connect"),
        &args,
        &LaunchEnv::default(),
    );
    let local = connect.wait_ready()["endpoints"][0]["listen"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap();
    caller::verify_echo(local, 1_000).unwrap();
    assert_eq!(site.status()["members"][0]["id"], site.agents[0].id);
}

/// Waits until the process is ready and `/readyz` does or does not list the condition.
fn wait_for_condition(process: &mut Process, code: &str, is_raised: bool) {
    let metrics = process.address("metrics");
    eventually(&format!("`{code}` is raised: {is_raised}"), TIMEOUT, || {
        (has_condition(metrics, code)? == is_raised).then_some(())
    });
}

/// Returns whether `/readyz` lists the condition, or `None` if the process is not ready.
fn has_condition(metrics: SocketAddr, code: &str) -> Option<bool> {
    let (status, body) = http::get(metrics, "/readyz").ok()?;
    (status == 200).then(|| body.contains(code))
}

/// Checks that a change of the store and a change of the group's config are both rejected with
/// `message`.
fn assert_rejects_changes(site: &Site, message: &str) {
    let revision = site.status()["revision"].clone();
    let update = [
        "resources",
        "update",
        "echo",
        "--group",
        GROUP,
        "--target",
        "127.0.0.1:9",
    ];
    let create = [
        "resources",
        "create",
        "rejected",
        "--group",
        GROUP,
        "--target",
        "127.0.0.1:9",
    ];
    for change in [&["groups", "create", "rejected"][..], &update, &create] {
        let output = site.run(change);
        assert!(
            output.code != 0 && output.stderr.contains(message),
            "{change:?}: {output:?}"
        );
    }
    assert_eq!(
        site.status()["revision"],
        revision,
        "a change that cannot be audited must not be applied"
    );
}

fn wait_until_writable(site: &Site, resource: &str) {
    let create = [
        "resources",
        "create",
        resource,
        "--group",
        GROUP,
        "--target",
        "127.0.0.1:9",
    ];
    eventually("changes are accepted again", TIMEOUT, || {
        site.run(&create).resource_exists().then_some(())
    });
}

fn stop_gateway(site: &mut Site) {
    site.gateway.terminate();
    site.gateway.wait(TIMEOUT);
}

#[test]
#[ignore = "needs root and iproute2"]
fn gateway_restarts_on_a_read_only_disk() {
    let (mut site, echo, token) = start_site(&[]);
    // After a crash, the latest changes are only in SQLite's log.
    site.kill_gateway();
    let disk = SmallDisk::mount_copy(&site.path("gateway").join("data"), DISK_KIB);
    for round in ["after-crash", "after-shutdown"] {
        disk.remount("ro");
        site.restart_gateway_in(disk.launch_env());
        assert_serves(&site, echo, &token);
        wait_for_condition(&mut site.gateway, "store_read_only", true);
        assert_rejects_changes(&site, "read-only or its disk is full");
        disk.remount("rw");
        wait_until_writable(&site, round);
        wait_for_condition(&mut site.gateway, "store_read_only", false);
        stop_gateway(&mut site);
    }
}

#[test]
#[ignore = "needs root and iproute2"]
fn gateway_restarts_on_a_full_disk() {
    let (hook, config) = start_receiver();
    let (mut site, echo, token) = start_site(&["--config", config.path().to_str().unwrap()]);
    stop_gateway(&mut site);
    let disk = SmallDisk::mount_copy(&site.path("gateway").join("data"), DISK_KIB);
    disk.fill();
    site.restart_gateway_in(disk.launch_env());
    assert_serves(&site, echo, &token);
    wait_for_condition(&mut site.gateway, "gateway_disk_unwritable", true);
    assert_rejects_changes(&site, "read-only or its disk is full");
    eventually("the outage is reported by webhook", TIMEOUT, || {
        hook.requests()
            .into_iter()
            .find(|request| request.json()["subject"] == "gateways")
    });
    disk.free_space();
    wait_until_writable(&site, "later");
    wait_for_condition(&mut site.gateway, "gateway_disk_unwritable", false);
}

#[test]
#[ignore = "needs root and iproute2"]
fn agent_restarts_on_a_full_or_read_only_disk() {
    let (mut site, echo, token) = start_site(&[]);
    site.agents[0].process.kill();
    let disk = SmallDisk::mount_copy(&site.agents[0].data_dir(), DISK_KIB);
    let mut restart_with = |fault: &str, inject: &dyn Fn(), repair: &dyn Fn()| {
        site.agents[0].process.kill();
        inject();
        site.agents[0].restart_in(disk.launch_env());
        let metrics = site.agents[0].process.address("metrics");
        eventually("`disk_unwritable` is raised", TIMEOUT, || {
            // Opening the Raft log can shrink its file, which makes the disk writable again.
            if fault == "no-blocks" {
                disk.fill();
            }
            has_condition(metrics, "disk_unwritable")?.then_some(())
        });
        assert_serves(&site, echo, &token);
        repair();
        wait_until_writable(&site, fault);
        wait_for_condition(&mut site.agents[0].process, "disk_unwritable", false);
    };
    restart_with("read-only", &|| disk.remount("ro"), &|| disk.remount("rw"));
    restart_with("no-blocks", &|| disk.fill(), &|| disk.free_space());
    restart_with("no-inodes", &|| disk.exhaust_inodes(), &|| {
        disk.remount("nr_inodes=1000")
    });
    let audit = site.api.list("audit").to_string();
    assert!(!audit.contains("-detected"), "{audit}");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn gateway_restarts_while_postgres_is_unreachable() {
    let postgres = Postgres::start(&[]);
    let (hook, config) = start_receiver();
    let store = postgres.create_database("warren");
    let config = config.path().to_str().unwrap();
    let (mut site, echo, token) = start_site(&["--store", &store, "--config", config]);
    site.run(&["groups", "create", "other"]).assert_success();
    let mut revoked = site.start_agent("revoked", &site.create_token_for("other", &[]), &[]);
    let revoked_id = revoked.process.wait_ready()["id"]
        .as_str()
        .unwrap()
        .to_owned();
    revoked.process.kill();
    let deleted = create_caller(&site, "former");
    site.run(&["callers", "delete", "former"]).assert_success();
    site.run(&["agents", "revoke", &revoked_id])
        .assert_success();
    let cache = site.path("gateway").join("data").join("store-cache.jsonl");
    let is_revoked = |line: &str| {
        let line: serde_json::Value = serde_json::from_str(line).unwrap_or_default();
        let groups = line["changes"][0]["agents"]["values"].as_array();
        let agents = groups
            .into_iter()
            .flatten()
            .filter_map(|group| group[1].as_array());
        agents
            .flatten()
            .any(|agent| agent["id"] == *revoked_id && agent["state"].get("Revoked").is_some())
    };
    eventually("the local copy has the revocation", TIMEOUT, || {
        fs::read_to_string(&cache)
            .ok()
            .filter(|text| text.lines().any(is_revoked))
    });

    postgres.stop();
    site.kill_gateway();
    site.restart_gateway();
    revoked.restart();
    assert_serves(&site, echo, &token);
    wait_for_condition(&mut site.gateway, "store_unreachable", true);
    assert_rejects_changes(&site, "database is unavailable");
    let refused = site.run_with_env(&["connect", "site/echo"], &[("WARREN_TOKEN", &deleted)]);
    assert!(refused.stderr.contains("invalid token"), "{refused:?}");
    eventually("the revoked agent is refused", TIMEOUT, || {
        revoked
            .process
            .log()
            .contains("has been revoked")
            .then_some(())
    });
    eventually("the outage is reported by webhook", TIMEOUT, || {
        hook.requests()
            .into_iter()
            .find(|request| request.body.contains("store is unreachable"))
    });

    postgres.launch();
    wait_until_writable(&site, "later");
    wait_for_condition(&mut site.gateway, "store_unreachable", false);
    assert_serves(&site, echo, &create_caller(&site, "new"));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn gateway_restarts_while_postgres_is_read_only() {
    let postgres = Postgres::start(&[]);
    let (mut site, echo, token) = start_site(&["--store", &postgres.create_database("warren")]);
    stop_gateway(&mut site);
    postgres.sql("ALTER DATABASE warren SET default_transaction_read_only = on");
    site.restart_gateway();
    assert_serves(&site, echo, &token);
    wait_for_condition(&mut site.gateway, "store_read_only", true);
    assert_rejects_changes(&site, "read-only or its disk is full");
    site.run(&["audit", "list"]).assert_success();

    postgres.sql("ALTER DATABASE warren RESET default_transaction_read_only");
    wait_until_writable(&site, "later");
    wait_for_condition(&mut site.gateway, "store_read_only", false);
}

#[test]
fn process_out_of_descriptors_refuses_sessions_and_stays_observable() {
    let (mut site, echo, _) = start_site(&[]);
    // The agent's limit is lower, so that it runs out before the gateway does again.
    for (is_gateway, limit) in [(true, 256), (false, 96)] {
        let ((mut first, _), _) =
            eventually("a session opens", TIMEOUT, || caller::open_echo(echo).ok());
        let process = if is_gateway {
            &mut site.gateway
        } else {
            &mut site.agents[0].process
        };
        let pid = Pid::from_raw(process.pid().cast_signed());
        let limits = Rlimit {
            current: Some(limit),
            maximum: Some(limit),
        };
        prlimit(pid, Resource::Nofile, limits).unwrap();
        let held: Vec<_> = (0..limit)
            .map_while(|_| caller::open_echo(echo).ok())
            .collect();
        wait_for_condition(process, "out_of_descriptors", true);
        caller::round_trip(&mut first, b"still open").unwrap();
        create_caller(&site, &format!("caller-{limit}"));
        drop(held);
        wait_for_condition(&mut site.gateway, "out_of_descriptors", false);
    }
}
