//! Multiple gateways that share a PostgreSQL database, with agents connected to some or all of
//! them.

use std::{
    fs,
    io::Write,
    net::SocketAddr,
    process::Command,
    time::{Duration, Instant},
};

use serde_json::Value;
use warren_testkit::{
    AgentProcess, CliOutput, ExtraGateway, GROUP, Postgres, Process, Site, caller, eventually,
    http,
    load::{CallerProfile, SessionLoad},
    target,
};

use crate::{
    availability::two_agents::ConfigWriter,
    recovery::config_restore::{back_up_agent, count_restores, restore_agents},
};

const TIMEOUT: Duration = Duration::from_secs(30);
/// Longer than a gateway needs to drain and stop.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(40);

pub(crate) struct GatewayCluster {
    pub(crate) postgres: Postgres,
    pub(crate) site: Site,
    /// All gateways except the first. Each binds its resource ports to a different loopback
    /// address.
    pub(crate) others: Vec<ExtraGateway>,
}

impl GatewayCluster {
    /// Starts the gateways, and agents that are configured with all of their URLs. Each agent has
    /// two tunnels, so of three gateways, some may have to forward sessions.
    pub(crate) fn new(postgres: Postgres, gateways: u8, agents: usize) -> Self {
        let mut cluster = Self::without_agents(postgres, gateways);
        let urls: Vec<_> = cluster
            .others
            .iter()
            .map(|other| other.url.clone())
            .collect();
        let mut extra = vec!["--tunnels", "2"];
        extra.extend(urls.iter().flat_map(|url| ["--gateway", url]));
        for number in 1..=agents {
            cluster.site.add_agent(&format!("agent-{number}"), &extra);
        }
        cluster.site.wait_for_members(agents);
        cluster
    }

    pub(crate) fn without_agents(postgres: Postgres, gateways: u8) -> Self {
        let store = postgres.create_database("warren");
        let key = postgres.data_dir().with_file_name("operator.key");
        let shared = [
            "--store",
            &store,
            "--operator-key-file",
            key.to_str().unwrap(),
        ];
        let site = Site::builder().gateway_args(&shared).start();
        let others = (2..=gateways)
            .map(|number| ExtraGateway::start(&site, number, &shared))
            .collect();
        Self {
            postgres,
            site,
            others,
        }
    }

    /// Starts an agent that knows only the second gateway's URL, and connects to targets from
    /// 127.0.0.12.
    pub(crate) fn add_agent_at_second_gateway(
        &self,
        name: &str,
        peer_listen: &str,
    ) -> AgentProcess {
        let site = &self.site;
        let env = [
            ("WARREN_URL", self.others[0].url.clone()),
            ("REGISTRATION_JWT", site.create_token(&[])),
            ("WARREN_CA", site.ca_path()),
            ("NAME", name.to_owned()),
            (
                "WARREN_DATA_DIR",
                site.path(name).join("data").display().to_string(),
            ),
            ("WARREN_PEER_LISTEN", peer_listen.to_owned()),
            ("WARREN_SOURCE_ADDRESS", "127.0.0.12".to_owned()),
        ];
        let mut agent = site.launch_agent(name, vec!["agent".to_owned()], &env);
        agent.process.wait_ready();
        agent
    }

    /// Runs the CLI as an admin of the second gateway.
    fn run_at_second_gateway(&self, args: &[&str]) -> CliOutput {
        self.site
            .run_with_env(args, &[("WARREN_API", &self.others[0].url)])
    }

    /// Returns `None` if the request fails.
    fn status_at_second_gateway(&self) -> Option<Value> {
        self.others[0]
            .api
            .try_get(&format!("groups/{GROUP}/status"))
    }

    /// Waits until `count` agents have a tunnel to the second gateway.
    fn wait_for_agents_at_second_gateway(&self, count: usize) {
        eventually("agents have tunnels to the other gateway", TIMEOUT, || {
            let status = self.status_at_second_gateway()?;
            let members = status["members"].as_array()?;
            let is_connected =
                |member: &&Value| member["tunnels"] == 1 && member["status"] == "active";
            (members.iter().filter(is_connected).count() == count).then_some(())
        });
    }

    /// Returns the number of sessions that were successfully forwarded to a peer gateway.
    fn forwarded_sessions(&mut self) -> f64 {
        let gateways = std::iter::once(&mut self.site.gateway);
        let gateways = gateways.chain(self.others.iter_mut().map(|other| &mut other.process));
        let count = |gateway: &mut Process| {
            let metrics = http::metrics(gateway.address("metrics"));
            http::sum_samples(&metrics, "warren_gateway_forwarded_total", "result=\"ok\"")
        };
        gateways.map(count).sum()
    }
}

/// Maps a resource's address at the first gateway to its address at gateway `number`.
pub(crate) fn address_at_gateway(number: u8, first_gateway: SocketAddr) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, number], first_gateway.port()))
}

fn address_at_second_gateway(first_gateway: SocketAddr) -> SocketAddr {
    address_at_gateway(2, first_gateway)
}

#[test]
#[ignore = "needs PostgreSQL"]
fn gateways_agree_on_the_active_agent_and_the_session_limit() {
    let mut cluster = GatewayCluster::without_agents(Postgres::start(&[]), 2);
    // Each gateway has tunnels to only one of the agents.
    cluster
        .site
        .add_agent("a", &["--source-address", "127.0.0.11"]);
    let mut preferred = cluster.add_agent_at_second_gateway("b", "127.0.0.1:0");
    let site = &cluster.site;
    let flags = ["--agents", "b,a", "--policy", "active_standby"];
    let first = site.create_resource_with("pacs", target::source_reporter(), &flags);
    let expect_source = |source: &str| {
        for address in [first, address_at_second_gateway(first)] {
            eventually(source, TIMEOUT, || {
                caller::read_text(address)
                    .ok()
                    .filter(|seen| seen == source)
            });
            assert_eq!(
                crate::routing::agent_selection::responses(address),
                [source]
            );
        }
    };
    expect_source("127.0.0.12");

    let plc = site.create_resource_with("plc", target::echo(), &["--max-sessions", "1"]);
    for (holder, other) in [
        (address_at_second_gateway(plc), plc),
        (plc, address_at_second_gateway(plc)),
    ] {
        let _session = eventually("the slot is free", TIMEOUT, || {
            caller::open_echo(holder).ok()
        });
        assert!(
            caller::open_echo(other).is_err(),
            "a second session was opened through {other}"
        );
    }

    preferred.process.kill();
    expect_source("127.0.0.11");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn policies_tiers_retries_and_counts_include_agents_at_peer_gateways() {
    let mut cluster = GatewayCluster::without_agents(Postgres::start(&[]), 2);
    cluster
        .site
        .add_agent("a", &["--source-address", "127.0.0.11"]);
    let _remote = cluster.add_agent_at_second_gateway("b", "127.0.0.1:0");
    let site = &cluster.site;
    let expect_sources = |first: SocketAddr, sources: &[&str]| {
        for address in [first, address_at_second_gateway(first)] {
            eventually(&format!("{address} uses {sources:?}"), TIMEOUT, || {
                (crate::routing::agent_selection::responses(address) == sources).then_some(())
            });
        }
    };
    let plain = site.create_resource_with(
        "plain",
        target::source_reporter(),
        &["--policy", "round_robin"],
    );
    expect_sources(plain, &["127.0.0.11", "127.0.0.12"]);

    let sticky =
        site.create_resource_with("sticky", target::source_reporter(), &["--policy", "sticky"]);
    eventually("both gateways pick the same agent", TIMEOUT, || {
        let first = crate::routing::agent_selection::responses(sticky);
        (first.len() == 1
            && first
                == crate::routing::agent_selection::responses(address_at_second_gateway(sticky)))
        .then_some(())
    });

    let echo = site.create_resource_with("echo", target::echo(), &["--policy", "round_robin"]);
    let open = |address| {
        eventually("a session opens", TIMEOUT, || {
            caller::open_echo(address).ok()
        })
    };
    let _sessions = [echo, echo, address_at_second_gateway(echo)].map(open);
    let count_sessions = |status: Value| {
        status["members"]
            .as_array()
            .unwrap()
            .iter()
            .map(|member| member["sessions"].as_u64().unwrap())
            .sum::<u64>()
    };
    eventually("both gateways count all sessions", TIMEOUT, || {
        let second = cluster.status_at_second_gateway()?;
        (count_sessions(site.status()) == 3 && count_sessions(second) == 3).then_some(())
    });

    site.run_json(&["agents", "tier", "b", "1", "--group", GROUP]);
    expect_sources(plain, &["127.0.0.11"]);
    site.run_json(&["agents", "tier", "b", "0", "--group", GROUP]);
    expect_sources(plain, &["127.0.0.11", "127.0.0.12"]);

    // The server turns away the second gateway's only agent.
    let picky = target::serve(|mut socket| {
        let is_refused = socket.peer_addr()?.ip().to_string() == "127.0.0.12";
        socket.write_all(if is_refused { b"421 no" } else { b"220 ok" })
    });
    let picky = site.create_resource("picky", picky);
    expect_sources(picky, &["220 ok"]);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn resource_test_includes_agents_at_peer_gateways() {
    let mut cluster = GatewayCluster::without_agents(Postgres::start(&[]), 3);
    cluster.site.add_agent("a", &[]);
    let mut remote = cluster.add_agent_at_second_gateway("b", "127.0.0.1:0");
    cluster.site.create_resource("echo", target::echo());

    // The third gateway has no agent, so it forwards the request to one that has only half of them.
    let mut urls = vec![cluster.site.url()];
    urls.extend(cluster.others.iter().map(|other| other.url.clone()));
    for url in &urls {
        wait_for_test_results(&cluster.site, url, ["ok", "ok"]);
    }

    remote.process.kill();
    for url in &urls {
        wait_for_test_results(&cluster.site, url, ["ok", "no_tunnel"]);
    }
}

/// Tests the resource `echo` at the gateway `url`, until the agents report these results.
fn wait_for_test_results(site: &Site, url: &str, expected: [&str; 2]) {
    eventually(&format!("{url} reports {expected:?}"), TIMEOUT, || {
        let command = ["resources", "test", "echo", "--group", GROUP];
        let output = site.run_with_env(&command, &[("WARREN_API", url)]);
        let response: Value = serde_json::from_str(&output.stdout).ok()?;

        let results = response["results"].as_array()?;
        let results: Vec<_> = results.iter().map(|result| &result["result"]).collect();
        (results == expected).then_some(())
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn gateway_without_a_route_to_any_agent_is_not_ready() {
    let postgres = Postgres::start(&[]);
    let store = postgres.create_database("warren");
    let key = postgres.data_dir().with_file_name("operator.key");
    let shared = [
        "--store",
        &store,
        "--operator-key-file",
        key.to_str().unwrap(),
    ];
    let unreachable = format!("https://{}", target::refusing());
    let mut site = Site::builder()
        .gateway_args(&[&shared[..], &["--internal-url", &unreachable]].concat())
        .start();
    let mut second = ExtraGateway::start(&site, 2, &shared);
    let metrics = second.process.address("metrics");
    let expect_readiness = |status| {
        eventually("readiness follows the routes", TIMEOUT * 2, || {
            http::get(metrics, "/readyz")
                .ok()
                .filter(|response| response.0 == status)
        })
    };
    expect_readiness(200);
    site.add_agent("a", &[]);
    let ((_, text), _) = expect_readiness(503);
    assert!(text.contains("[isolated]"), "{text}");
    // The first gateway reaches the second, and still reports the partition.
    let status = site.run_text(&["status"]).stdout;
    assert!(status.contains("cannot reach another gateway"), "{status}");
    assert_eq!(
        second.api.get(&format!("groups/{GROUP}/status"))["state"],
        "unknown"
    );
    // With no agent anywhere, the next one must be able to connect.
    site.agents[0].process.kill();
    expect_readiness(200);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn agent_at_a_peer_gateway_is_serving_as_long_as_sessions_reach_it() {
    let mut cluster = GatewayCluster::without_agents(Postgres::start(&[]), 2);
    cluster.site.add_agent("a", &[]);
    let _remote = cluster.add_agent_at_second_gateway("b", "127.0.0.1:0");
    let site = &cluster.site;
    let status_of_b = || {
        let members = site.status()["members"].as_array()?.clone();
        members.into_iter().find(|member| member["name"] == "b")
    };
    eventually("both gateways call the group healthy", TIMEOUT, || {
        let second = cluster.status_at_second_gateway()?;
        (site.status()["state"] == "healthy" && second["state"] == "healthy").then_some(())
    });
    assert!(
        status_of_b().unwrap()["conditions"]
            .to_string()
            .contains("via_peer_gateway")
    );

    let echo = site.create_resource("echo", target::echo());
    let closed = warren_testkit::ports::reserve().to_string();
    let create = [
        "resources",
        "create",
        "dead",
        "--group",
        GROUP,
        "--target",
        &closed,
        "--agents",
        "b",
    ];
    assert_eq!(site.run_json(&create)["healthy_agents"], 0);
    site.run(&["resources", "delete", "dead", "--group", GROUP])
        .assert_success();
    let working = target::echo().to_string();
    let create = [
        "resources",
        "create",
        "half",
        "--group",
        GROUP,
        "--agents",
        "b",
    ];
    site.run_json(&[&create[..], &["--target", &working, "--target", &closed]].concat());
    eventually("the failing target is shown", TIMEOUT, || {
        let resource = site.resource("half");
        (resource["failing_targets"][0]["agent_name"] == "b").then_some(())
    });
    site.run(&["resources", "delete", "half", "--group", GROUP])
        .assert_success();

    // The gateway refuses to drain the last agent that is serving.
    site.run(&["agents", "drain", "a"]).assert_success();
    caller::open_echo(echo).unwrap();

    cluster.others[0].process.freeze();
    eventually("the agent is reported as down", TIMEOUT, || {
        status_of_b().filter(|b| b["status"] == "no_response")
    });
    eventually("the report of the frozen gateway expires", TIMEOUT, || {
        (site.status()["state"] == "down").then_some(())
    });
    cluster.others[0].process.thaw();
    eventually("the agent is back", TIMEOUT, || {
        status_of_b().filter(|b| b["status"] == "active")
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn restored_agents_get_their_config_back_although_no_gateway_has_a_majority() {
    let mut cluster = GatewayCluster::without_agents(Postgres::start(&[]), 2);
    cluster.site.add_agent("a", &[]);
    let remote = cluster.add_agent_at_second_gateway("b", "127.0.0.1:0");
    let site = &mut cluster.site;
    site.agents.push(remote);
    site.wait_for_members(2);
    let backups = [0, 1].map(|index| back_up_agent(site, index));
    let port = site.create_resource("new", target::echo());

    restore_agents(site, &[(0, &backups[0]), (1, &backups[1])]);
    eventually("the restore is audited", 2 * TIMEOUT, || {
        (count_restores(site) > 0).then_some(())
    });
    ConfigWriter::default().assert_healed(site, 2);
    eventually("the resource serves", TIMEOUT, || {
        caller::open_echo(port).ok()
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn gateway_with_only_a_waiting_agent_forwards_requests_to_the_members() {
    let cluster = GatewayCluster::without_agents(Postgres::start(&[]), 2);
    let site = &cluster.site;
    let _member = cluster.add_agent_at_second_gateway("member", "off");
    let _waiting = site.start_agent("waiting", &site.create_token(&[]), &[]);
    let (status, _) = eventually(
        "the new agent needs approval, and the group works",
        TIMEOUT,
        || {
            let is_waiting =
                |status: &Value| status.to_string().contains("relay_approval_required");
            Some(site.status()).filter(|status| is_waiting(status) && status["quorum"] == true)
        },
    );
    assert!(!status.to_string().contains("revoke"), "{status}");
    let echo = site.create_resource("echo", target::echo());
    eventually("the resource serves", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn changes_propagate_between_gateways() {
    let postgres = Postgres::start(&[]);
    let mut cluster = GatewayCluster::new(postgres, 2, 2);
    cluster.wait_for_agents_at_second_gateway(2);
    let echo = cluster.site.create_resource("echo", target::echo());
    let (_, elapsed) = eventually("the second gateway serves the resource", TIMEOUT, || {
        caller::open_echo(address_at_second_gateway(echo)).ok()
    });
    println!("creation took {elapsed:?}");

    let target = target::echo().to_string();
    let created = cluster
        .run_at_second_gateway(&[
            "resources",
            "create",
            "second",
            "--group",
            GROUP,
            "--target",
            &target,
        ])
        .assert_success();
    let second: SocketAddr = created.try_json().unwrap()["listen"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap();
    assert_eq!(second.ip(), std::net::IpAddr::from([127, 0, 0, 2]));
    let first_gateway = SocketAddr::from(([127, 0, 0, 1], second.port()));
    let (_, elapsed) = eventually("the first gateway serves the resource", TIMEOUT, || {
        caller::open_echo(first_gateway).ok()
    });
    println!("creation took {elapsed:?}");

    let (_session, _) = caller::open_echo(first_gateway).unwrap();
    let listed = cluster
        .run_at_second_gateway(&["sessions", "list", "--resource", "second"])
        .assert_success()
        .try_list()
        .unwrap();
    let first = cluster
        .site
        .run_list(&["sessions", "list", "--resource", "second"])[0]
        .clone();
    assert_eq!(
        (&listed[0]["id"], &listed[0]["trace_id"]),
        (&first["id"], &first["trace_id"]),
        "both gateways list the same session"
    );
    let gateway = cluster.site.gateway.wait_ready()["id"].clone();
    let id = first["id"].as_str().unwrap();
    assert_eq!(
        Some(id.split_once('@').unwrap().1),
        gateway.as_str(),
        "the session ID names its gateway"
    );
    let details = cluster
        .run_at_second_gateway(&["sessions", "show", id])
        .assert_success()
        .try_json()
        .unwrap();
    assert_eq!(
        (&details["trace_id"], &details["outcome"]),
        (&first["trace_id"], &"open".into())
    );

    cluster
        .site
        .run(&["resources", "delete", "echo", "--group", GROUP])
        .assert_success();
    let (_, elapsed) = eventually("the second gateway closes the port", TIMEOUT, || {
        caller::connect(address_at_second_gateway(echo)).err()
    });
    println!("deletion took {elapsed:?}");

    let vic = cluster
        .site
        .run_json(&["users", "create", "vic", "--role", "viewer"]);
    let token = vic["token"].as_str().unwrap().to_owned();
    let as_vic = [
        ("WARREN_API", cluster.others[0].url.as_str()),
        ("WARREN_TOKEN", &token),
    ];
    cluster
        .site
        .run_with_env(&["groups", "list"], &as_vic)
        .assert_success();
    cluster
        .site
        .run(&["users", "delete", "vic"])
        .assert_success();
    assert_eq!(
        cluster.site.run_with_env(&["groups", "list"], &as_vic).code,
        3
    );

    let metrics = cluster.site.agents[1].process.address("metrics");
    let tunnels = || http::sum_samples(&http::metrics(metrics), "warren_agent_tunnels", "");
    assert_eq!(tunnels(), 2.0, "one to each gateway");
    cluster
        .run_at_second_gateway(&["agents", "revoke", "agent-2"])
        .assert_success();
    let (_, elapsed) = eventually("both gateways disconnect the agent", TIMEOUT, || {
        (tunnels() == 0.0).then_some(())
    });
    println!("revocation took {elapsed:?}");
    caller::open_echo(first_gateway).unwrap();
}

/// Tools such as Terraform read back what they create, and treat a missing object as deleted.
#[test]
#[ignore = "needs curl and PostgreSQL"]
fn write_at_one_gateway_is_visible_to_next_read_at_another() {
    const ROUNDS: usize = 10;
    let postgres = Postgres::start(&[]);
    let cluster = GatewayCluster::new(postgres, 2, 2);
    cluster.wait_for_agents_at_second_gateway(2);
    let ca = cluster.site.ca_path();
    let token = format!("authorization: Bearer {}", cluster.site.admin_token());
    let status = |url: &str, extra: &[&str]| {
        let mut curl = Command::new("curl");
        curl.args([
            "-sS",
            "-o",
            "/dev/null",
            "-w",
            "%{http_code}",
            "--cacert",
            &ca,
            "-H",
            &token,
        ]);
        curl.args(["-H", "content-type: application/json"])
            .args(extra)
            .arg(url);
        String::from_utf8(curl.output().unwrap().stdout).unwrap()
    };
    let first_gateway = cluster.site.url();
    let second_gateway = cluster.others[0].url.clone();
    let all = "v1/groups/site/resources";
    let target = target::echo();
    let mut missing = Vec::new();
    for round in 0..ROUNDS {
        let body = format!(r#"{{"name": "r{round}", "target": "{target}"}}"#);
        assert_eq!(
            status(&format!("{first_gateway}/{all}"), &["-d", &body]),
            "201"
        );
        let read = status(&format!("{second_gateway}/{all}/r{round}"), &[]);
        assert_eq!(
            status(
                &format!("{first_gateway}/{all}/r{round}"),
                &["-X", "DELETE"]
            ),
            "200"
        );
        let gone = status(&format!("{second_gateway}/{all}/r{round}"), &[]);
        if (&*read, &*gone) != ("200", "404") {
            missing.push((round, read, gone));
        }
    }
    assert!(
        missing.is_empty(),
        "{} of {ROUNDS}: {missing:?}",
        missing.len()
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn database_outage_does_not_affect_sessions() {
    let postgres = Postgres::start(&[]);
    let mut cluster = GatewayCluster::new(postgres, 2, 1);
    cluster.wait_for_agents_at_second_gateway(1);
    let echo = cluster.site.create_resource("echo", target::echo());
    eventually("the second gateway serves the resource", TIMEOUT, || {
        caller::open_echo(address_at_second_gateway(echo)).ok()
    });
    let mut sessions = [echo, address_at_second_gateway(echo)]
        .map(|endpoint| caller::open_echo(endpoint).unwrap().0);
    let cache = cluster
        .site
        .path("gateway")
        .join("data")
        .join("store-cache.jsonl");
    eventually("the local copy has the agent", TIMEOUT, || {
        fs::read_to_string(&cache)
            .ok()
            .filter(|text| text.contains(&cluster.site.agents[0].id))
    });

    cluster.postgres.stop();
    let refused = cluster.site.run(&["groups", "create", "other"]);
    assert!(
        refused.code != 0 && refused.stderr.contains("database is unavailable"),
        "{refused:?}"
    );
    let listing = cluster.site.run(&["groups", "list"]);
    assert!(
        listing.stderr.contains("database is unavailable"),
        "{listing:?}"
    );
    for status in [&["status"][..], &["groups", "status", GROUP]] {
        let output = cluster.site.run(status);
        assert!(output.stdout.contains(GROUP), "{output:?}");
    }
    // The gateway cannot know whether a peer still reaches the store, and has changed the config.
    for read in [
        ["config", "get"],
        ["resources", "list"],
        ["secrets", "list"],
    ] {
        let refused = cluster.site.run(&[&read[..], &["--group", GROUP]].concat());
        assert!(
            refused.stderr.contains("database is unavailable"),
            "{refused:?}"
        );
    }
    for (session, endpoint) in sessions
        .iter_mut()
        .zip([echo, address_at_second_gateway(echo)])
    {
        caller::round_trip(session, b"as before").unwrap();
        caller::open_echo(endpoint).unwrap();
    }
    // An agent that the gateways already know can reconnect without the store.
    cluster.site.agents[0].restart();
    cluster.site.agents[0].process.wait_ready();
    eventually("sessions are opened on it", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });

    cluster.postgres.launch();
    eventually("the store answers again", TIMEOUT, || {
        cluster.site.api.try_get("audit")
    });
    cluster.site.create_resource("second", target::echo());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn agent_connected_to_one_gateway_is_reachable_through_all() {
    let postgres = Postgres::start(&[]);
    let mut cluster = GatewayCluster::without_agents(postgres, 3);
    cluster.site.add_agent("agent-1", &[]);
    cluster.site.wait_for_members(1);
    let echo = cluster.site.create_resource("echo", target::echo());
    for number in [2, 3] {
        eventually("it is served", TIMEOUT, || {
            caller::open_echo(address_at_gateway(number, echo)).ok()
        });
        caller::verify_echo(address_at_gateway(number, echo), 3_000_000).unwrap();
    }
    assert!(cluster.forwarded_sessions() >= 4.0);
    let (mut session, _) = caller::open_echo(address_at_second_gateway(echo)).unwrap();
    let details = cluster
        .run_at_second_gateway(&["sessions", "list"])
        .try_list()
        .unwrap();
    assert!(details.to_string().contains("via gwy-"), "{details}");

    // The only gateway with an agent is down.
    cluster.site.kill_gateway();
    assert!(caller::closes_without_data(address_at_second_gateway(echo)));
    cluster.site.restart_gateway();
    eventually("it is served again", TIMEOUT, || {
        caller::open_echo(address_at_second_gateway(echo)).ok()
    });
    let error = caller::round_trip(&mut session, b"are you still there?").unwrap_err();
    assert_eq!(
        error.kind(),
        std::io::ErrorKind::ConnectionReset,
        "a failure must reset the connection"
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn gateway_without_tunnels_forwards_admin_requests_to_peer() {
    let postgres = Postgres::start(&[]);
    let mut cluster = GatewayCluster::without_agents(postgres, 2);
    for name in ["agent-1", "agent-2"] {
        cluster.site.add_agent(name, &[]);
    }
    cluster.site.wait_for_members(2);
    let is_active = |member: &Value| member["tunnels"] == 2 && member["status"] == "active";
    eventually("each agent has its second tunnel", TIMEOUT, || {
        cluster.site.status()["members"]
            .as_array()?
            .iter()
            .all(is_active)
            .then_some(())
    });
    let started = Instant::now();
    let status = cluster.status_at_second_gateway().unwrap();
    println!(
        "a status from the other gateway after {:?}",
        started.elapsed()
    );
    assert!(
        status["members"].as_array().unwrap().iter().all(is_active),
        "{status}"
    );

    let target = target::echo().to_string();
    let started = Instant::now();
    let created = cluster
        .run_at_second_gateway(&[
            "resources",
            "create",
            "echo",
            "--group",
            GROUP,
            "--target",
            &target,
        ])
        .assert_success();
    println!("a resource made through it after {:?}", started.elapsed());
    let echo: SocketAddr = created.try_json().unwrap()["listen"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap();
    for number in [1, 2] {
        eventually("it is served", TIMEOUT, || {
            caller::open_echo(address_at_gateway(number, echo)).ok()
        });
    }
    let config = cluster
        .run_at_second_gateway(&["config", "get", "--group", GROUP])
        .assert_success();
    assert!(config.stdout.contains("echo"), "{config:?}");
    assert!(
        cluster
            .run_at_second_gateway(&["agents", "logs", "agent-2"])
            .assert_success()
            .stdout
            .contains("joined the group")
    );
    let probes = cluster
        .run_at_second_gateway(&["resources", "test", "echo", "--group", GROUP])
        .assert_success()
        .try_list()
        .unwrap();
    assert!(
        probes
            .as_array()
            .unwrap()
            .iter()
            .all(|probe| probe["result"] == "ok"),
        "{probes}"
    );
    cluster
        .run_at_second_gateway(&["agents", "drain", "agent-1"])
        .assert_success();
    let details = cluster.site.status().to_string();
    assert!(details.contains(r#""status":"draining""#), "{details}");
    let refused = cluster.run_at_second_gateway(&["agents", "drain", "agent-2"]);
    assert_eq!(refused.code, 3, "the last one stays: {refused:?}");
    cluster
        .run_at_second_gateway(&["agents", "enable", "agent-1"])
        .assert_success();

    cluster.site.kill_gateway();
    cluster
        .run_at_second_gateway(&["config", "get", "--group", GROUP])
        .assert_success();
    let unreachable = cluster.run_at_second_gateway(&["agents", "drain", "agent-1"]);
    assert!(
        unreachable.code == 4
            && unreachable
                .stderr
                .contains("or to a reachable peer gateway"),
        "{unreachable:?}"
    );
}

/// Each agent has two tunnels, so one of the three gateways has no tunnel to it. The next gateway
/// restarts as soon as the previous one is ready, long before agents have reconnected to that one.
#[test]
#[ignore = "needs PostgreSQL"]
fn rolling_gateway_restart_fails_no_caller_with_multiple_addresses() {
    let postgres = Postgres::start(&[]);
    let mut cluster = GatewayCluster::without_agents(postgres, 3);
    // Agents choose among their gateways at random. These do not know the third, so it must forward.
    let second = cluster.others[0].url.clone();
    for name in ["agent-1", "agent-2"] {
        cluster
            .site
            .add_agent(name, &["--tunnels", "2", "--gateway", &second]);
    }
    cluster.site.wait_for_members(2);
    // If a peer handled this request, it would take 127.0.0.1 for a fixed address instead of each
    // gateway's own. So name none.
    let target = target::echo().to_string();
    let created = cluster.site.run_json(&[
        "resources",
        "create",
        "echo",
        "--group",
        GROUP,
        "--target",
        &target,
    ]);
    let echo = created["listen"].as_str().unwrap().parse().unwrap();
    let addresses = [1, 2, 3].map(|number| address_at_gateway(number, echo));
    for address in addresses {
        eventually("it is served", TIMEOUT, || caller::open_echo(address).ok());
    }
    assert!(
        cluster.forwarded_sessions() > 0.0,
        "one of the gateways has no agent of its own"
    );
    // 100 new sessions per second.
    let profile = CallerProfile {
        callers: 20,
        open_interval: Duration::from_millis(200),
        ..CallerProfile::default()
    };
    let opens = SessionLoad::start(&addresses, profile);
    cluster.site.gateway.terminate();
    cluster.site.gateway.wait(SHUTDOWN_TIMEOUT);
    cluster.site.restart_gateway();
    for other in &mut cluster.others {
        other.process.terminate();
        other.process.wait(SHUTDOWN_TIMEOUT);
        other.restart(&cluster.site);
    }
    let restarted = opens.count();
    eventually("new sessions open", TIMEOUT, || {
        (opens.count() > restarted + 200).then_some(())
    });
    let opens = opens.finish();
    let failed: Vec<_> = opens
        .iter()
        .filter(|opened| opened.outcome.is_err())
        .collect();
    assert!(
        failed.is_empty() && opens.len() > 100,
        "{} of {}: {failed:#?}",
        failed.len(),
        opens.len()
    );
    let moved = opens
        .iter()
        .filter(|opened| opened.addresses_tried > 1)
        .count();
    println!(
        "{} opens, {moved} at another address than the first, slowest {:?}",
        opens.len(),
        opens.latencies().max()
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn copy_of_an_agent_at_another_gateway_is_detected() {
    let mut cluster = GatewayCluster::without_agents(Postgres::start(&[]), 2);
    let id = cluster.site.add_agent("agent-1", &[]).id.clone();
    let site = &cluster.site;
    let data = cluster.site.path("copy/data");
    fs::create_dir_all(site.path("copy")).unwrap();
    // A running agent renames files and writes to its Raft log during the copy.
    site.agents[0].process.freeze();
    let copied = Command::new("cp")
        .arg("-a")
        .arg(site.agents[0].data_dir())
        .arg(&data)
        .status();
    site.agents[0].process.thaw();
    assert!(copied.unwrap().success());
    let env = [
        ("WARREN_URL", cluster.others[0].url.clone()),
        ("WARREN_CA", site.ca_path()),
        ("WARREN_DATA_DIR", data.display().to_string()),
        ("WARREN_PEER_LISTEN", "127.0.0.1:0".to_owned()),
    ];
    let _copy = site.launch_agent("copy", vec!["agent".to_owned()], &env);
    eventually("the clone is detected", TIMEOUT, || {
        site.api.get(&format!("agents/{id}"))["clone_detect_time"]
            .is_string()
            .then_some(())
    });
}
