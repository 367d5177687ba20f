//! Lifecycle events reach their customer's webhooks at least once, in order and with stable IDs.

use std::{fs, net::TcpListener, time::Duration};

use serde_json::Value;
use warren_testkit::{
    ChildGuard, ExtraGateway, GROUP, LaunchEnv, Postgres, Site, assert_holds, eventually,
    servers::alert_receivers::WebhookReceiver, target,
};

/// Longer than the grace period that agents get after a gateway has stalled or restarted.
const TIMEOUT: Duration = Duration::from_secs(120);
const CONFIG: &str = "webhooks: {allowed_networks: [127.0.0.0/8]}\n";

/// Returns the webhook's ID.
fn create_webhook(site: &Site, url: &str, args: &[&str]) -> String {
    let created = site.run_json(&[&["webhooks", "create", url], args].concat());
    created["webhook"]["id"].as_str().unwrap().to_owned()
}

/// Returns the events that were received, without repeated deliveries, which must be identical.
fn received(hook: &WebhookReceiver) -> Vec<Value> {
    let mut events: Vec<Value> = Vec::new();
    for request in hook.requests() {
        let event = request.json();
        assert_eq!(event["id"], request.headers["webhook-id"]);
        match events.iter().find(|earlier| earlier["id"] == event["id"]) {
            Some(earlier) => assert_eq!(*earlier, event),
            None => events.push(event),
        }
    }
    events
}

/// Returns the types of the received events, except for group state changes and conditions, whose
/// number depends on timing.
fn received_types(hook: &WebhookReceiver) -> Vec<String> {
    let types = received(hook)
        .into_iter()
        .map(|event| event["type"].as_str().unwrap().replace("warren.", ""));
    types
        .filter(|kind| kind != "group.state_changed" && !kind.starts_with("condition."))
        .collect()
}

fn wait_for_event(hook: &WebhookReceiver, kind: &str, state: &str) -> Value {
    let matches = |event: &Value| {
        event["type"] == format!("warren.{kind}") && event["data"]["state"] == state
    };
    eventually(&format!("{kind} ({state}) arrives"), TIMEOUT, || {
        received(hook).into_iter().find(matches)
    })
    .0
}

#[test]
fn events_survive_a_gateway_crash_and_reach_only_their_customer() {
    let [failing, acme, zulu, namesake, global] =
        [&[503; 1_000][..], &[], &[], &[], &[]].map(WebhookReceiver::start);
    let hanging = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut site = Site::builder().gateway_config(CONFIG).start();
    site.run_json(&["customers", "create", "acme", "--external-id", "org_1"]);
    site.run_json(&["customers", "create", "zulu"]);
    site.run_json(&["groups", "create", "plant", "--customer", "acme"]);
    let webhook = create_webhook(&site, &failing.url(), &["--customer", "acme"]);
    create_webhook(
        &site,
        &format!("http://{}/", hanging.local_addr().unwrap()),
        &["--customer", "acme"],
    );
    create_webhook(&site, &zulu.url(), &["--customer", "zulu"]);
    create_webhook(&site, &global.url(), &[]);

    let token = site.run_json(&["tokens", "create", "--group", "acme/plant"]);
    let mut agent = site.start_agent("agent-1", token["token"].as_str().unwrap(), &[]);
    let refused = wait_for_event(&failing, "agent.connected", "connected");
    assert_eq!(refused["data"]["customer"]["external_id"], "org_1");
    assert_eq!(
        wait_for_event(&global, "agent.connected", "connected"),
        refused
    );
    let target = target::echo().to_string();
    site.run_json(&[
        "resources",
        "create",
        "db",
        "--group",
        "acme/plant",
        "--target",
        &target,
        "--external-id",
        "conn_1",
    ]);
    let followed = site.path("followed");
    let mut follow = site.cli();
    follow.args([
        "events",
        "list",
        "--follow",
        "--customer",
        "acme",
        "-o",
        "json",
    ]);
    follow.args(["--after", refused["id"].as_str().unwrap()]);
    let _follow = ChildGuard::spawn(follow.stdout(fs::File::create(&followed).unwrap())).unwrap();
    let wait_until_followed = |id: &Value| {
        let read = || Some(fs::read_to_string(&followed).unwrap());
        let has_id = |text: &String| text.contains(id.as_str().unwrap()) && text.ends_with('\n');
        eventually("the CLI prints the event", TIMEOUT, || {
            read().filter(has_id)
        })
        .0
    };
    wait_until_followed(&wait_for_event(&global, "resource.up", "healthy")["id"]);
    assert_eq!(
        received_types(&failing),
        ["agent.connected"],
        "later events wait for the first"
    );

    site.kill_gateway();
    site.restart_gateway();
    // Repeated, because an attempt that is in flight during the update is followed by its backoff.
    eventually("the new URL is used", TIMEOUT, || {
        site.run_json(&["webhooks", "update", &webhook, "--url", &acme.url()]);
        acme.requests().pop()
    });
    assert_eq!(
        wait_for_event(&acme, "agent.connected", "connected"),
        refused
    );
    let delete = ["resources", "delete", "db", "--group", "acme/plant"];
    eventually("the resource is deleted", TIMEOUT, || {
        (site.run(&delete).code == 0).then_some(())
    });
    let deleted = wait_for_event(&acme, "resource.deleted", "deleted");
    assert_eq!(deleted["data"]["resource"]["external_id"], "conn_1");

    let id = deleted["id"].as_str().unwrap();
    eventually("the delivery is listed", TIMEOUT, || {
        let delivered =
            site.run_list(&["webhooks", "deliveries", &webhook, "--state", "delivered"]);
        delivered
            .as_array()
            .unwrap()
            .iter()
            .any(|delivery| delivery["event"]["id"] == id)
            .then_some(())
    });
    site.run_json(&["webhooks", "retry", &webhook, id]);
    eventually("the event is sent again", TIMEOUT, || {
        acme.requests()
            .into_iter()
            .filter(|request| request.headers["webhook-id"] == id)
            .nth(1)
    });

    agent.process.kill();
    wait_for_event(&acme, "agent.disconnected", "disconnected");
    wait_for_event(&acme, "group.state_changed", "down");
    assert_eq!(
        received_types(&acme),
        [
            "agent.connected",
            "resource.up",
            "resource.deleted",
            "agent.disconnected"
        ]
    );

    // A new customer with the same name gets only the events of its own group of the same name.
    site.run(&["groups", "delete", "acme/plant", "--force"])
        .assert_success();
    site.run(&["customers", "delete", "acme"]).assert_success();
    site.run_json(&["customers", "create", "acme"]);
    create_webhook(&site, &namesake.url(), &["--customer", "acme"]);
    let group = site.run_json(&["groups", "create", "plant", "--customer", "acme"]);
    assert_eq!(
        wait_for_event(&global, "group.deleted", "deleted")["data"]["customer"],
        refused["data"]["customer"]
    );
    site.run(&["groups", "delete", "acme/plant"])
        .assert_success();
    assert_eq!(
        wait_for_event(&namesake, "group.deleted", "deleted")["subject"],
        group["id"]
    );
    assert_eq!((received(&namesake).len(), received(&zulu).len()), (1, 0));

    // Across the crash and the deletion of its customer, the CLI has printed the same events.
    let mut expected = received(&global);
    expected.retain(|event| event["data"]["customer"] == refused["data"]["customer"]);
    let ids = |events: Vec<Value>| events.into_iter().map(|mut event| event["id"].take());
    let expected: Vec<_> = ids(expected)
        .skip_while(|id| *id != refused["id"])
        .skip(1)
        .collect();
    let printed = wait_until_followed(expected.last().unwrap());
    let printed = printed
        .lines()
        .map(|line| serde_json::from_str(line).unwrap());
    assert_eq!(ids(printed.collect()).collect::<Vec<_>>(), expected);
}

#[test]
#[ignore = "takes over a minute"]
fn agent_that_died_while_the_gateway_was_down_is_reported() {
    let hook = WebhookReceiver::start(&[]);
    let mut site = Site::builder().gateway_config(CONFIG).start();
    create_webhook(&site, &hook.url(), &[]);
    site.add_agent("agent-1", &[]);
    site.wait_for_members(1);
    site.create_resource("typo", target::refusing());
    wait_for_event(&hook, "resource.down", "down");
    site.kill_gateway();
    site.agents[0].process.kill();
    site.restart_gateway();
    wait_for_event(&hook, "agent.disconnected", "disconnected");
    assert_eq!(
        received_types(&hook),
        ["agent.connected", "resource.down", "agent.disconnected"]
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn two_gateways_report_each_change_once_and_fail_over() {
    let postgres = Postgres::start(&[]);
    let hook = WebhookReceiver::start(&[]);
    let store = postgres.create_database("warren");
    let key = postgres.data_dir().with_file_name("operator.key");
    let file = postgres.data_dir().with_file_name("gateway.yaml");
    fs::write(&file, CONFIG).unwrap();
    let shared = [
        "--store",
        &store,
        "--operator-key-file",
        key.to_str().unwrap(),
        "--config",
        file.to_str().unwrap(),
    ];
    let real_timers = LaunchEnv::default().with_real_timers();
    let mut site = Site::builder()
        .gateway_args(&shared)
        .gateway_in(real_timers)
        .start();
    create_webhook(&site, &hook.url(), &[]);
    // The first gateway has the lease, and the first agent has tunnels only to the second.
    let mut other = ExtraGateway::start(&site, 2, &shared);
    let data = site.path("remote").join("data").display().to_string();
    let token = site.create_token(&[]);
    let ca = site.ca_path();
    let args = [
        "agent",
        "--name",
        "remote",
        "--peer-listen",
        "127.0.0.1:0",
        "--data-dir",
        &data,
    ];
    let args = args
        .into_iter()
        .chain(["--gateway", &other.url, "--token", &token, "--ca", &ca]);
    let mut agent = site.launch_agent("remote", args.map(String::from).collect(), &[]);
    wait_for_event(&hook, "agent.connected", "connected");
    // A port that is free at one gateway may be taken by another test at the other.
    let target = target::echo().to_string();
    site.run_json(&[
        "resources",
        "create",
        "db",
        "--group",
        GROUP,
        "--target",
        &target,
        "--callers",
        "token",
    ]);
    wait_for_event(&hook, "resource.up", "healthy");
    wait_for_event(&hook, "group.state_changed", "at_risk");

    let before = received(&hook);
    other.process.kill();
    assert_holds(
        "the agent may still reconnect",
        Duration::from_secs(20),
        || received(&hook) == before,
    );
    other.restart(&site);
    let delete = ["resources", "delete", "db", "--group", GROUP];
    eventually("the resource is deleted", TIMEOUT, || {
        (site.run(&delete).code == 0).then_some(())
    });
    // The lease holder crashes before it can report the deletion.
    site.kill_gateway();
    wait_for_event(&hook, "resource.deleted", "deleted");
    agent.process.kill();
    wait_for_event(&hook, "group.state_changed", "down");
    assert_eq!(
        received_types(&hook),
        [
            "agent.connected",
            "resource.up",
            "resource.deleted",
            "agent.disconnected"
        ]
    );
}
