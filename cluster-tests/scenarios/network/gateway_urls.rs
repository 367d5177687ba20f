//! Agents learn the URLs that gateways advertise, so adding or renaming a gateway needs no edit at
//! a site.

use std::{fs, time::Duration};

use serde_json::{Value, json};
use warren_testkit::{
    ExtraGateway, LaunchEnv, Postgres, Relay, Site, caller, eventually, faults::relay::CloseMode,
    target,
};

/// A move that fails is tried again after up to 12 s, then 22 s.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Waits until the status of the site's first agent shows exactly these URLs.
fn wait_for_urls(site: &Site, expected: &Value) {
    eventually(&format!("the agent dials {expected}"), TIMEOUT, || {
        (site.member(&site.agents[0].id)["gateway_urls"] == *expected).then_some(())
    });
}

#[test]
fn agent_moves_to_the_new_url_and_remembers_it() {
    let mut site = Site::builder().gateway_config("{}").start();
    let old = Relay::start(site.listen_addr());
    site.gateway.kill();
    fs::write(
        site.path("gateway.yaml"),
        format!("public_url: {}", site.url()),
    )
    .unwrap();
    site.restart_gateway();
    site.add_agent_at(
        &old.url(),
        &LaunchEnv::default().with_learned_gateways(),
        "agent",
        &["--tunnels", "1"],
    );
    let echo = site.create_resource("echo", target::echo());
    let (mut session, _) = caller::open_echo(echo).unwrap();

    wait_for_urls(&site, &json!([site.url()]));
    assert_eq!(
        site.run_json(&["agents", "show", "agent"])["gateway_urls"],
        json!([site.url()])
    );
    old.refuse_connections();
    old.cut(CloseMode::Reset);
    caller::round_trip(&mut session, b"still open").unwrap();
    let log = site.agents[0].process.log();
    assert!(
        !log.contains("another process"),
        "the new tunnel has fenced the old one:\n{log}"
    );

    let file = site.agents[0].data_dir().join("gateways.json");
    eventually("the new URL is saved", TIMEOUT, || {
        let saved: Value = serde_json::from_slice(&fs::read(&file).ok()?).ok()?;
        (saved[1]["is_proven"] == true).then_some(())
    });
    site.agents[0].restart();
    eventually("the agent serves without the old URL", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn added_gateway_gets_a_tunnel() {
    let postgres = Postgres::start(&[]);
    let store = postgres.create_database("warren");
    let key = postgres.data_dir().with_file_name("operator.key");
    let shared = [
        "--store",
        &store,
        "--operator-key-file",
        key.to_str().unwrap(),
    ];
    let mut site = Site::builder()
        .gateway_args(&shared)
        .gateway_config("{}")
        .start();
    site.gateway.kill();
    fs::write(
        site.path("gateway.yaml"),
        format!("public_url: {}", site.url()),
    )
    .unwrap();
    site.restart_gateway();
    site.add_agent_in(&LaunchEnv::default().with_learned_gateways(), "agent", &[]);

    let second = ExtraGateway::start(&site, 2, &shared);
    wait_for_urls(&site, &json!([site.url(), second.url]));
}
