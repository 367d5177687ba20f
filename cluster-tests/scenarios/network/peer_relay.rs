//! Agents that cannot reach each other's peer port, and exchange their traffic through the gateway.

use std::{
    net::TcpListener,
    time::{Duration, Instant},
};

use serde_json::Value;
use warren_testkit::{
    AgentProcess, ExtraGateway, GROUP, LaunchEnv, Postgres, Relay, Site, assert_holds, caller,
    eventually,
    faults::{
        netns::{self, Host, Lan},
        relay::{CloseMode, Direction},
    },
    http, target,
};

const TIMEOUT: Duration = Duration::from_secs(40);
/// What three idle agents may send through the relay, in bytes per second. LAN timers take 20,000.
const MAX_IDLE_UPLINK_RATE: f64 = 5_000.0;

/// Starts an agent with the default peer settings, and does not wait for it.
fn launch(
    site: &Site,
    env: &LaunchEnv,
    name: &str,
    url: &str,
    token: &str,
    extra: &[&str],
) -> AgentProcess {
    let data = site.path(name).join("data").display().to_string();
    let ca = site.ca_path();
    let metrics = format!("{}:0", env.address);
    let identity = [
        "agent",
        "--name",
        name,
        "--data-dir",
        &data,
        "--token",
        token,
    ];
    let network = ["--gateway", url, "--ca", &ca, "--metrics", &metrics];
    let args = identity.iter().chain(&network).chain(extra);
    site.launch_agent_in(env, name, args.map(ToString::to_string).collect())
}

fn add_when_ready(site: &mut Site, mut agent: AgentProcess) {
    agent.id = agent.process.wait_ready()["id"]
        .as_str()
        .unwrap()
        .to_owned();
    site.agents.push(agent);
}

fn partition_all(hosts: &[Host]) {
    for (index, host) in hosts.iter().enumerate() {
        hosts[index + 1..]
            .iter()
            .for_each(|other| host.partition_from(other));
    }
}

fn condition(member: &Value, code: &str) -> Option<Value> {
    member["conditions"]
        .as_array()?
        .iter()
        .find(|condition| condition["code"] == code)
        .cloned()
}

/// Sums a metric over all agents.
fn total(site: &mut Site, name: &str, labels: &str) -> f64 {
    let sample = |agent: &mut AgentProcess| {
        http::sum_samples(
            &http::metrics(agent.process.address("metrics")),
            name,
            labels,
        )
    };
    site.agents.iter_mut().map(sample).sum()
}

/// Waits until each of three agents reaches both of its peers over `path`, in its metrics and in
/// status.
fn wait_for_path(site: &mut Site, path: &str) {
    eventually(
        &format!("every agent uses the {path} path"),
        TIMEOUT,
        || {
            let is_in_status = site
                .agents
                .iter()
                .all(|agent| peer_path(&site.member(&agent.id)) == path);
            (is_in_status && total(site, "warren_agent_peers", &format!("path=\"{path}\"")) == 6.0)
                .then_some(())
        },
    );
}

/// Returns the bytes per second that the agents send over `uplink` during a few heartbeats.
fn measure_rate(uplink: &Relay) -> f64 {
    let connections = uplink.connections();
    let sent = || -> u64 {
        let counts = connections.iter();
        counts
            .map(|one| one.bytes_forwarded(Direction::ToGateway))
            .sum()
    };
    let start = Instant::now();
    let before = sent();
    assert_holds("a tunnel stays open", Duration::from_secs(3), || {
        connections.iter().any(|one| one.is_open())
    });
    (sent() - before) as f64 / start.elapsed().as_secs_f64()
}

fn write_config(site: &Site, resource: &str) {
    let target = target::echo().to_string();
    let create = [
        "resources",
        "create",
        resource,
        "--group",
        GROUP,
        "--target",
        &target,
    ];
    eventually("a config change is accepted", TIMEOUT, || {
        site.run(&create).resource_exists().then_some(())
    });
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn agents_that_reach_only_the_gateway_form_a_group_and_survive_the_leader() {
    netns::run_isolated(|| {
        let mut lan = Lan::new();
        let mut site = Site::builder().start();
        let hosts = [lan.add_host(), lan.add_host(), lan.add_host()];
        partition_all(&hosts);
        // 50 ms to the gateway and back makes the relay's round trip 100 ms.
        let uplink = Relay::start(site.listen_addr());
        uplink.set_delay(Duration::from_millis(25));
        let url = uplink.url();
        let token = site.create_token(&["--allow-relay"]);
        for (number, host) in (1..).zip(&hosts) {
            let agent = launch(
                &site,
                &host.launch_env(),
                &format!("agent-{number}"),
                &url,
                &token,
                &[],
            );
            add_when_ready(&mut site, agent);
        }
        site.wait_for_members(3);
        wait_for_path(&mut site, "relay");
        eventually("the group is healthy", TIMEOUT, || {
            (site.status()["state"] == "healthy").then_some(())
        });
        assert_eq!(
            site.run_list(&["sessions", "list", "--all"]),
            Value::Array(Vec::new())
        );
        assert_eq!(total(&mut site, "warren_agent_sessions", ""), 0.0);
        eventually("the idle group is quiet", TIMEOUT, || {
            (measure_rate(&uplink) < MAX_IDLE_UPLINK_RATE).then_some(())
        });

        // The quorum now depends on an agent that takes no sessions.
        let leader = site.leader_index();
        site.run(&["agents", "disable", &site.agents[(leader + 1) % 3].id])
            .assert_success();
        site.agents[leader].process.kill();
        let listen = format!("{}:15000", site.listen_addr().ip());
        let target = target::echo().to_string();
        let create = [
            "resources",
            "create",
            "echo",
            "--group",
            GROUP,
            "--target",
            &target,
            "--listen",
            &listen,
            "--callers",
            "open",
        ];
        eventually("a resource is created", TIMEOUT, || {
            site.run(&create).resource_exists().then_some(())
        });
        let echo = listen.parse().unwrap();
        eventually("a session is served", TIMEOUT, || {
            caller::open_echo(echo).ok()
        });
    });
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn agent_elsewhere_with_a_default_token_gets_nothing_until_approved() {
    netns::run_isolated(|| {
        let mut lan = Lan::new();
        let mut site = Site::builder().start();
        let inside = lan.add_host();
        let outside = lan.add_host();
        let url = site.url();
        let token = site.create_token(&["--max-uses", "2"]);
        let member = launch(&site, &inside.launch_env(), "member", &url, &token, &[]);
        add_when_ready(&mut site, member);
        site.wait_for_members(1);
        let echo = site.create_resource("echo", target::echo());
        // The member could dial out to the thief, but the thief cannot dial in.
        outside.refuse_connections_to((inside.address(), 7_400).into());
        let thief = launch(&site, &outside.launch_env(), "thief", &url, &token, &[]);
        let (waiting, _) = eventually("status names the waiting agent", TIMEOUT, || {
            let members = site.status()["members"].as_array()?.clone();
            members
                .into_iter()
                .find(|member| condition(member, "relay_approval_required").is_some())
        });
        let id = waiting["id"].as_str().unwrap();
        let text = site.run_text(&["groups", "status", GROUP]).stdout;
        assert!(
            text.contains(&format!("warren agents approve {id}")),
            "{text}"
        );
        assert_holds(
            "the thief has no vote and no config",
            Duration::from_secs(2),
            || {
                caller::open_echo(echo).unwrap();
                let now = site.member(id);
                now["status"] == "awaiting_setup"
                    && now["revision"] == 0
                    && !thief.process.is_ready()
            },
        );
        assert!(!site.sessions_per_member("echo").contains_key(id));
        for file in std::fs::read_dir(thief.data_dir()).unwrap() {
            let path = file.unwrap().path();
            let marker = b"\"echo\"";
            let content = std::fs::read(&path).unwrap_or_default();
            assert!(
                !content.windows(marker.len()).any(|bytes| bytes == marker),
                "{}",
                path.display()
            );
        }

        site.run(&["agents", "approve", id]).assert_success();
        add_when_ready(&mut site, thief);
        eventually("the approved agent uses the relay", TIMEOUT, || {
            let now = site.member(id);
            (peer_path(&now) == "relay" && condition(&now, "relay_approval_required").is_none())
                .then_some(())
        });
    });
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn members_fall_back_to_the_relay_and_return_without_an_election() {
    netns::run_isolated(|| {
        let mut lan = Lan::new();
        let mut site = Site::builder().start();
        let hosts = [lan.add_host(), lan.add_host(), lan.add_host()];
        // A stall of the test machine must not cause an election.
        for (number, host) in (1..).zip(&hosts) {
            site.add_agent_in(
                &host.launch_env(),
                &format!("agent-{number}"),
                &["--raft-profile", "wan"],
            );
        }
        site.wait_for_members(3);
        wait_for_path(&mut site, "direct");
        let terms = total(&mut site, "warren_raft_term", "");
        assert!(terms > 0.0, "the agents export their term");
        let leader = site.leader_index();
        // The leader goes first, while the followers could still elect one of themselves.
        [1, 2]
            .iter()
            .for_each(|offset| hosts[leader].partition_from(&hosts[(leader + offset) % 3]));
        eventually("the leader uses the relay", TIMEOUT, || {
            (peer_path(&site.member(&site.agents[leader].id)) == "relay").then_some(())
        });
        hosts[(leader + 1) % 3].drop_packets_from(&hosts[(leader + 2) % 3]);
        wait_for_path(&mut site, "relay");
        write_config(&site, "relayed");
        hosts.iter().for_each(Host::heal);
        wait_for_path(&mut site, "direct");
        write_config(&site, "direct");
        assert_eq!(
            total(&mut site, "warren_raft_term", ""),
            terms,
            "an election took place"
        );
    });
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn firewall_that_rejects_the_peer_port_is_not_taken_for_an_exit() {
    netns::run_isolated(|| {
        let mut lan = Lan::new();
        let mut site = Site::builder().start();
        let hosts = [lan.add_host(), lan.add_host(), lan.add_host()];
        let uplink = Relay::start(site.listen_addr());
        let urls = [site.url(), site.url(), uplink.url()];
        for (index, (host, url)) in hosts.iter().zip(&urls).enumerate() {
            let token = site.create_token(&[]);
            let agent = launch(
                &site,
                &host.launch_env(),
                &format!("agent-{index}"),
                url,
                &token,
                &[],
            );
            add_when_ready(&mut site, agent);
        }
        site.wait_for_members(3);
        for (host, other) in hosts
            .iter()
            .flat_map(|host| hosts.iter().map(move |other| (host, other)))
        {
            host.refuse_connections_to((other.address(), 7_400).into());
        }
        wait_for_path(&mut site, "relay");
        // The agent is now silent, and its port refuses connections, but it is running.
        uplink.refuse_connections();
        uplink.cut(CloseMode::Reset);
        let message = || {
            site.member(&site.agents[2].id)["message"]
                .as_str()
                .unwrap()
                .to_owned()
        };
        eventually("the peers miss the agent", TIMEOUT, || {
            message().contains("down or isolated").then_some(())
        });
        assert_holds("no exit is reported", Duration::from_secs(2), || {
            !message().contains("exited")
        });
    });
}

#[test]
fn agents_without_a_usable_peer_port_join_through_the_relay() {
    let mut site = Site::builder().start();
    let url = site.url();
    let token = site.create_token(&["--allow-relay"]);
    let env = LaunchEnv::default();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken_address = taken.local_addr().unwrap().to_string();
    let deny = site.path("deny.yaml").display().to_string();
    std::fs::write(&deny, "egress: {peers: [192.0.2.0/24]}\n").unwrap();
    let another_host = site.listen_addr().to_string();
    let settings = [
        vec!["--peer-listen", "off"],
        vec!["--peer-listen", &taken_address, "--config", &deny],
        vec![
            "--peer-listen",
            "127.0.0.1:0",
            "--peer-advertise",
            &another_host,
        ],
    ];
    for (number, extra) in (1..).zip(&settings) {
        let agent = launch(&site, &env, &format!("agent-{number}"), &url, &token, extra);
        add_when_ready(&mut site, agent);
    }
    wait_for_path(&mut site, "relay");
    write_config(&site, "echo");
    let unavailable = condition(&site.member(&site.agents[1].id), "peer_port_unavailable").unwrap();
    assert!(
        unavailable["message"]
            .as_str()
            .unwrap()
            .contains(&taken_address),
        "{unavailable}"
    );

    let extra = ["--peer-listen", &taken_address, "--no-peer-relay"];
    let mut strict = launch(&site, &env, "strict", &url, &token, &extra);
    assert_eq!(strict.process.wait(TIMEOUT).code(), Some(1));
    assert!(
        strict.process.log().contains(&taken_address),
        "{}",
        strict.process.log()
    );
}

#[test]
fn agent_that_reaches_only_a_follower_needs_no_approval() {
    let mut site = Site::builder().start();
    let url = site.url();
    let env = LaunchEnv::default();
    let leader = launch(
        &site,
        &env,
        "leader",
        &url,
        &site.create_token(&[]),
        &["--peer-listen", "off"],
    );
    add_when_ready(&mut site, leader);
    let token = site.create_token(&["--allow-relay"]);
    let follower = launch(
        &site,
        &env,
        "follower",
        &url,
        &token,
        &["--peer-listen", "127.0.0.1:0"],
    );
    add_when_ready(&mut site, follower);
    site.wait_for_members(2);
    site.add_agent("default-token", &[]);
    site.wait_for_members(3);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn relay_connects_agents_on_different_gateways() {
    let postgres = Postgres::start(&[]);
    let store = postgres.create_database("warren");
    let key = postgres.data_dir().with_file_name("operator.key");
    let shared = [
        "--store",
        &store,
        "--operator-key-file",
        key.to_str().unwrap(),
    ];
    let mut site = Site::builder().gateway_args(&shared).start();
    let other = ExtraGateway::start(&site, 2, &shared);
    let token = site.create_token(&["--allow-relay"]);
    for (number, url) in (1..).zip([site.url(), other.url, site.url()]) {
        let extra = ["--peer-listen", "off"];
        let agent = launch(
            &site,
            &LaunchEnv::default(),
            &format!("agent-{number}"),
            &url,
            &token,
            &extra,
        );
        add_when_ready(&mut site, agent);
    }
    eventually("every agent reaches both peers", TIMEOUT, || {
        (total(&mut site, "warren_agent_peers", "path=\"relay\"") == 6.0).then_some(())
    });
    write_config(&site, "echo");
}

/// Returns how a member sends to its peers, as the `PEER PATH` column shows it.
fn peer_path(member: &Value) -> &'static str {
    if condition(member, "peer_relayed").is_some() {
        "relay"
    } else if member["tunnels"].as_u64() > Some(0) && member["reachable_from"].as_u64() > Some(0) {
        "direct"
    } else {
        ""
    }
}
