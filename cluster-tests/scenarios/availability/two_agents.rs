//! A group of two agents survives the loss of either, for config changes too, and never has two
//! writers.

use std::{
    net::SocketAddr,
    os::fd::OwnedFd,
    time::{Duration, Instant},
};

use warren_testkit::{
    ExtraGateway, GROUP, Postgres, Relay, Site, assert_holds, caller, eventually,
    faults::relay::{self, CloseMode, Direction},
    load::SessionLoad,
    target,
    wait::uptime,
};

const TIMEOUT: Duration = Duration::from_secs(60);
/// Longer than the gateway waits before it gives up on an agent that was connected.
const OBSERVATION: Duration = Duration::from_secs(15);
const CALLERS: usize = 4;

/// Makes config changes, and remembers the acknowledged ones.
#[derive(Default)]
pub(crate) struct ConfigWriter {
    target: Option<SocketAddr>,
    attempts: usize,
    acknowledged: Vec<String>,
    revision: u64,
}

impl ConfigWriter {
    /// Creates a resource, and returns whether that was acknowledged.
    pub(crate) fn try_write(&mut self, site: &Site) -> bool {
        self.attempts += 1;
        let name = format!("change-{}", self.attempts);
        let echo = self.target.get_or_insert_with(target::echo).to_string();
        let output = site.run(&[
            "resources",
            "create",
            &name,
            "--group",
            GROUP,
            "--target",
            &echo,
            "--listen",
            "127.0.0.1:0",
        ]);
        if output.code != 0 {
            return false;
        }
        let revision = output.try_json().unwrap()["revision"].as_u64().unwrap();
        assert!(
            revision > self.revision,
            "revision {revision} was acknowledged after {}",
            self.revision
        );
        self.revision = revision;
        self.acknowledged.push(name);
        true
    }

    pub(crate) fn wait_until_writable(&mut self, site: &Site) {
        eventually("a config change is acknowledged", TIMEOUT, || {
            self.try_write(site).then_some(())
        });
    }

    /// Waits until `members` agents vote and agree on a config that has every acknowledged change.
    pub(crate) fn assert_healed(&mut self, site: &Site, members: usize) {
        site.wait_for_members(members);
        self.wait_until_writable(site);
        site.wait_for_members(members);
        let status = site.status();
        let resources = status["resources"].as_array().unwrap();
        for name in &self.acknowledged {
            assert!(
                resources
                    .iter()
                    .any(|resource| resource["name"] == name.as_str()),
                "lost {name}: {status}"
            );
        }
    }
}

fn kill(site: &mut Site, agent: usize) {
    site.agents[agent].process.kill();
}

#[test]
fn follower_takes_over_and_the_killed_leader_votes_again() {
    let mut site = Site::with_real_timers(2);
    let leader = site.leader_index();
    eventually("two agents are healthy", TIMEOUT, || {
        (site.status()["state"] == "healthy").then_some(())
    });
    let echo = site.create_resource("echo", target::echo());
    let mut writer = ConfigWriter::default();
    writer.wait_until_writable(&site);
    let load = SessionLoad::opens(echo, CALLERS, Duration::from_millis(100));
    let failed_at = Instant::now();
    kill(&mut site, leader);
    let id = &site.agents[leader].id;
    eventually("the gateway notices", TIMEOUT, || {
        (site.member_status(id) == "no_response").then_some(())
    });
    let noticed_at = uptime();
    let (mut established, _) = caller::open_echo(echo).unwrap();
    writer.wait_until_writable(&site);
    eprintln!(
        "config was writable {:?} after the failure",
        failed_at.elapsed()
    );
    caller::round_trip(&mut established, b"still there?").unwrap();
    let sessions = load.finish();
    eprintln!("{} sessions failed", sessions.failures().len());
    sessions.since(noticed_at).assert_no_failures();

    site.agents[leader].restart();
    writer.assert_healed(&site, 2);
}

#[test]
fn agent_that_missed_an_epoch_takes_over_and_loses_nothing() {
    let mut site = Site::with_agents(2);
    let echo = site.create_resource("echo", target::echo());
    let mut writer = ConfigWriter::default();
    site.agents[1].process.terminate();
    site.agents[1].process.wait(TIMEOUT);
    writer.wait_until_writable(&site);
    kill(&mut site, 0);
    site.agents[1].restart();
    eventually("the outdated agent serves sessions", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
    writer.assert_healed(&site, 1);
    site.agents[0].restart();
    writer.assert_healed(&site, 2);
}

/// The network paths of one agent.
struct AgentLinks {
    uplink: Relay,
    /// Carries the connections from the other agent.
    peer: Relay,
    _peer_port: OwnedFd,
}

/// Starts an agent behind relays. `gateway` is the address of its gateway's main port.
fn add_linked_agent(
    site: &mut Site,
    name: &str,
    gateway: SocketAddr,
    extra: &[&str],
) -> AgentLinks {
    let (port, listen) = relay::reserve_port();
    let links = AgentLinks {
        uplink: Relay::start(gateway),
        peer: Relay::start(listen),
        _peer_port: port,
    };
    let flags = [
        ("--name", name.to_owned()),
        (
            "--data-dir",
            site.path(name).join("data").display().to_string(),
        ),
        ("--token", site.create_token(&[])),
        ("--gateway", links.uplink.url()),
        ("--ca", site.ca_path()),
        ("--metrics", "127.0.0.1:0".to_owned()),
        ("--peer-listen", listen.to_string()),
        ("--peer-advertise", links.peer.address().to_string()),
    ];
    let mut args = vec!["agent".to_owned()];
    args.extend(
        flags
            .into_iter()
            .flat_map(|(flag, value)| [flag.to_owned(), value]),
    );
    args.extend(extra.iter().map(ToString::to_string));
    let mut agent = site.launch_agent(name, args, &[]);
    agent.id = agent.process.wait_ready()["id"]
        .as_str()
        .unwrap()
        .to_owned();
    site.agents.push(agent);
    links
}

/// The control plane's simulation has every other combination of cut links.
#[test]
fn agent_that_is_cut_off_from_everything_is_fenced_and_votes_again() {
    let mut site = Site::builder().start();
    let mut writer = ConfigWriter::default();
    let gateway = site.listen_addr();
    let links = ["agent-1", "agent-2"].map(|name| add_linked_agent(&mut site, name, gateway, &[]));
    let echo = site.create_resource("echo", target::echo());
    writer.assert_healed(&site, 2);
    let cut = [&links[0].uplink, &links[0].peer, &links[1].peer];
    let grants = |site: &Site| site.gateway.log().matches("epoch grant issued").count();
    let grants_before = grants(&site);
    let cut_at = Instant::now();
    cut.iter()
        .for_each(|relay| relay.black_hole(&Direction::BOTH));
    writer.wait_until_writable(&site);
    eprintln!("config was writable after {:?}", cut_at.elapsed());
    eventually("sessions open", TIMEOUT, || caller::open_echo(echo).ok());
    assert!(grants(&site) > grants_before, "{}", site.gateway.log());
    // Healing delivers the requests that the black holes have held back.
    cut.iter().for_each(|relay| relay.heal());
    writer.assert_healed(&site, 2);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn tie_is_broken_only_when_no_gateway_reaches_the_other_agent() {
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
    let mut writer = ConfigWriter::default();
    let mut second = ExtraGateway::start(&site, 2, &shared);
    // Each agent reaches only one of the gateways.
    let links = [
        ("agent-1", site.listen_addr()),
        ("agent-2", second.process.address("listen")),
    ]
    .map(|(name, gateway)| add_linked_agent(&mut site, name, gateway, &["--no-peer-relay"]));
    let other = site.agents[1].id.clone();
    eventually("both agents vote", TIMEOUT, || {
        (site.member(&other)["role"] == "voter").then_some(())
    });
    writer.wait_until_writable(&site);

    for own in &links {
        own.peer.refuse_connections();
        own.peer.cut(CloseMode::Reset);
    }
    assert_holds("no gateway grants an epoch", OBSERVATION, || {
        ![&site.gateway, &second.process]
            .iter()
            .any(|gateway| gateway.log().contains("epoch grant issued"))
    });
    assert!(!writer.try_write(&site));
    let failed_at = Instant::now();
    kill(&mut site, 1);
    writer.wait_until_writable(&site);
    eprintln!(
        "config was writable {:?} after the failure",
        failed_at.elapsed()
    );
}
