//! Resources that only some agents serve: by name, by label, by quick start and as active/standby.
//!
//! Agents use different loopback addresses as their source address, so a target can tell them
//! apart.

use std::{collections::BTreeSet, fs, net::SocketAddr, time::Duration};

use serde_json::Value;
use warren_testkit::{AgentProcess, GROUP, Site, assert_holds, caller, eventually, target};

const TIMEOUT: Duration = Duration::from_secs(40);

/// Starts an agent as a container would be. `host` names its data directory, and `port` is
/// `APP_PORT`.
fn quick_start(
    site: &Site,
    token: &str,
    host: &str,
    name: &str,
    port: Option<u16>,
) -> AgentProcess {
    let mut env = vec![
        ("WARREN_URL", site.url()),
        ("REGISTRATION_JWT", token.to_owned()),
        ("WARREN_CA", site.ca_path()),
        ("NAME", name.to_owned()),
        (
            "WARREN_DATA_DIR",
            site.path(host).join("data").display().to_string(),
        ),
        ("WARREN_PEER_LISTEN", "127.0.0.1:0".to_owned()),
    ];
    if let Some(port) = port {
        env.extend([
            ("APP_HOST", "localhost".to_owned()),
            ("APP_PORT", port.to_string()),
        ]);
    }
    let mut agent = site.launch_agent(host, vec!["agent".to_owned()], &env);
    agent.id = agent.process.wait_ready()["id"]
        .as_str()
        .unwrap()
        .to_owned();
    agent
}

fn show(site: &Site, resource: &str) -> Value {
    site.try_resource(resource).unwrap_or_default()
}

/// Waits until the resource's port leads to a target, and returns the port's address.
fn wait_until_served(site: &Site, resource: &str) -> SocketAddr {
    let served = || {
        let address = show(site, resource)["listen"].as_str()?.parse().ok()?;
        caller::read_text(address).ok().map(|_| address)
    };
    eventually(&format!("{resource} is served"), TIMEOUT, served).0
}

/// Opens 20 sessions, and returns the distinct responses.
pub(crate) fn responses(address: SocketAddr) -> Vec<String> {
    let texts =
        (0..20).map(|_| caller::read_text(address).unwrap_or_else(|error| error.to_string()));
    texts.collect::<BTreeSet<_>>().into_iter().collect()
}

fn serving_agents(site: &Site, resource: &str) -> Vec<String> {
    site.sessions_per_member(resource).into_keys().collect()
}

fn has_condition(subject: &Value, code: &str) -> bool {
    subject["conditions"]
        .as_array()
        .is_some_and(|all| all.iter().any(|condition| condition["code"] == code))
}

#[test]
fn quick_start_resource_is_served_only_by_the_agents_that_declare_it() {
    let site = Site::builder().start();
    let token = site.create_token(&[]);
    let [orders_port, staging_port] =
        ["orders", "staging"].map(|text| Some(target::greeter(text).port()));
    let orders = quick_start(&site, &token, "host-1", "orders", orders_port);
    let mut staging = quick_start(&site, &token, "host-2", "staging", staging_port);
    site.wait_for_members(2);
    let assert_isolated = || {
        for (name, agent) in [("orders", &orders), ("staging", &staging)] {
            assert_eq!(responses(wait_until_served(&site, name)), [name]);
            assert_eq!(
                serving_agents(&site, name),
                [agent.id.as_str()],
                "sessions to {name} crossed hosts"
            );
            assert_eq!(show(&site, name)["total_agents"], 1);
        }
    };
    assert_isolated();
    let drain = site.run(&["agents", "drain", &orders.id]);
    assert!(
        drain.stderr.contains("last_agent_for_resource"),
        "{drain:?}"
    );

    // An operator's edits keep the restriction.
    site.run_json(&[
        "resources",
        "update",
        "orders",
        "--policy",
        "round_robin",
        "--description",
        "before",
    ]);
    let document = site.run_text(&["config", "get", "--group", GROUP]).stdout;
    let file = site.path("site.yaml");
    fs::write(&file, document.replace("before", "after")).unwrap();
    site.run_json(&[
        "config",
        "set",
        "--group",
        GROUP,
        "-f",
        file.to_str().unwrap(),
    ]);
    assert_eq!(show(&site, "orders")["description"], "after");
    assert_isolated();

    // The same name with another target does not take the resource over.
    let mut third = quick_start(&site, &token, "host-3", "orders", staging_port);
    eventually("the conflict is reported", TIMEOUT, || {
        has_condition(&site.member(&third.id), "quick_start_conflict").then_some(())
    });
    assert_isolated();

    // The same name with the same target shares it.
    third.process.kill();
    let third = quick_start(&site, &token, "host-3", "orders", orders_port);
    let address = wait_until_served(&site, "orders");
    eventually("both agents serve the resource", TIMEOUT, || {
        assert_eq!(responses(address), ["orders"]);
        serving_agents(&site, "orders")
            .contains(&third.id)
            .then_some(())
    });

    let address = wait_until_served(&site, "staging");
    staging.process.kill();
    let _staging = quick_start(&site, &token, "host-2", "staging", None);
    eventually("the resource has no agent", TIMEOUT, || {
        let resource = show(&site, "staging");
        (resource["total_agents"] == 0 && has_condition(&resource, "no_selected_agent"))
            .then_some(())
    });
    assert!(caller::closes_without_data(address));
}

#[test]
fn recreated_container_takes_over_its_quick_start_resource() {
    let site = Site::builder().start();
    let token = site.create_token(&["--ephemeral"]);
    let _others = ["web", "mail"].map(|name| quick_start(&site, &token, name, name, None));
    let mut first = quick_start(
        &site,
        &token,
        "container-1",
        "orders",
        Some(target::greeter("old").port()),
    );
    site.wait_for_members(3);
    let address = wait_until_served(&site, "orders");
    site.run_json(&["resources", "update", "orders", "--description", "ours"]);
    first.process.kill();
    let second = quick_start(
        &site,
        &token,
        "container-2",
        "orders",
        Some(target::greeter("new").port()),
    );
    eventually("the new container serves the same port", TIMEOUT, || {
        caller::read_text(address).ok().filter(|text| text == "new")
    });
    assert_eq!(show(&site, "orders")["description"], "ours");
    assert_eq!(
        BTreeSet::from_iter(serving_agents(&site, "orders")),
        BTreeSet::from([first.id, second.id])
    );
}

/// Starts agents `a`, `b` and `c`, with the source addresses 127.0.0.11 to 127.0.0.13.
fn site_with_three_sources() -> Site {
    let mut site = Site::builder().start();
    let file = site.path("c.yaml");
    fs::write(
        &file,
        "labels: {zone: dmz, os: linux}\nsource_address: 127.0.0.13\n",
    )
    .unwrap();
    site.add_agent(
        "a",
        &["--source-address", "127.0.0.11", "--label", "zone=lan"],
    );
    site.add_agent(
        "b",
        &["--source-address", "127.0.0.12", "--label", "zone=dmz"],
    );
    site.add_agent("c", &["--config", file.to_str().unwrap()]);
    site.wait_for_members(3);
    site
}

#[test]
fn names_and_labels_select_agents() {
    let site = site_with_three_sources();
    eventually("the labels are listed", TIMEOUT, || {
        site.run_text(&["agents", "list"])
            .stdout
            .contains("os=linux,zone=dmz")
            .then_some(())
    });
    let reporter = target::source_reporter().to_string();
    let create = [
        "resources",
        "create",
        "pacs",
        "--group",
        GROUP,
        "--target",
        &reporter,
    ];
    let created = site
        .run(&[&create[..], &["--policy", "round_robin"]].concat())
        .assert_success();
    assert!(
        created.stderr.contains("refers to each agent's own host"),
        "{created:?}"
    );
    let address = wait_until_served(&site, "pacs");
    let update = |flags: &[&str]| {
        site.run(&[&["resources", "update", "pacs"], flags].concat())
            .assert_success()
    };

    let by_name_and_id = format!("a,{}", site.agents[2].id);
    for (flags, sources) in [
        (
            ["--agents", by_name_and_id.as_str()],
            &["127.0.0.11", "127.0.0.13"][..],
        ),
        (["--selector", "zone=dmz"], &["127.0.0.12", "127.0.0.13"]),
        (["--selector", "zone=dmz,os=linux"], &["127.0.0.13"]),
    ] {
        update(&flags);
        eventually("all selected agents serve", TIMEOUT, || {
            let seen = responses(address);
            assert!(
                seen.iter().all(|source| sources.contains(&source.as_str())),
                "{flags:?}: {seen:?}"
            );
            (seen.len() == sources.len()).then_some(())
        });
        assert_eq!(show(&site, "pacs")["total_agents"], sources.len());
        assert_eq!(
            site.run_list(&["resources", "test", "pacs"])
                .as_array()
                .unwrap()
                .len(),
            sources.len()
        );
    }

    let unmatched = update(&["--selector", "zone=moon"]);
    assert!(
        unmatched.stderr.contains("no agent in the group matches"),
        "{unmatched:?}"
    );
    eventually("the condition is reported", TIMEOUT, || {
        has_condition(&show(&site, "pacs"), "no_selected_agent").then_some(())
    });
    assert!(caller::closes_without_data(address));
    update(&["--all-agents"]);
    eventually("all agents serve", TIMEOUT, || {
        (responses(address) == ["127.0.0.11", "127.0.0.12", "127.0.0.13"]).then_some(())
    });

    // Agents that a resource does not select run no health checks for it.
    site.create_resource_with("down", target::refusing(), &["--agents", "b"]);
    eventually("the selected agent reports the target", TIMEOUT, || {
        show(&site, "down")["problems"].as_array()?.first().cloned()
    });
    for agent in [&site.agents[0], &site.agents[2]] {
        assert!(
            !agent.process.log().contains("refused the connection"),
            "{} probed the target",
            agent.name
        );
    }
}

#[test]
fn active_standby_uses_one_source_address_and_fails_back() {
    let mut site = site_with_three_sources();
    let flags = ["--agents", "c,a", "--policy", "active_standby"];
    let address = site.create_resource_with("pacs", target::source_reporter(), &flags);
    site.run_json(&[
        "resources",
        "update",
        "pacs",
        "--description",
        "an edit moves nothing",
    ]);
    assert_eq!(responses(address), ["127.0.0.13"]);

    let expect_source = |source: &str| {
        eventually(source, TIMEOUT, || {
            caller::read_text(address)
                .ok()
                .filter(|seen| seen == source)
        });
        assert_holds(source, Duration::from_secs(1), || {
            responses(address) == [source]
        });
    };
    site.agents[2].process.kill();
    expect_source("127.0.0.11");
    site.agents[2].restart();
    expect_source("127.0.0.13");
    assert!(!serving_agents(&site, "pacs").contains(&site.agents[1].id));
}
