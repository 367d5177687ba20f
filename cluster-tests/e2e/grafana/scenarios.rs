//! One group for each fault, so that all of them can run at once.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    thread,
    time::{Duration, SystemTime},
};

use warren_testkit::{
    AgentProcess, Relay, Site, caller, eventually,
    faults::{disk::SmallDisk, netns::Firewall, relay::CloseMode},
    ports, target,
    wait::sleep,
};

use super::{DISK_KIB, SHOWN_GROUP, TIMEOUT};
use crate::process::{path_str, run_checked};

const PAGE: Option<&str> = Some("page WarrenGroupCritical");
const WARNING: Option<&str> = Some("ticket WarrenGroupWarning");
const ATTENTION: Option<&str> = Some("ticket WarrenGroupNeedsAttention");

/// Groups that stay broken during the faults of the gateways and the store.
pub(super) const LASTING: [&str; 4] = [
    "acme/target-down",
    "acme/target-resets",
    "acme/site-offline",
    SHOWN_GROUP,
];
/// Groups that refuse sessions on purpose until the end.
pub(super) const INTENDED: [&str; 3] = ["initech/paused", "initech/locked", "initech/drained"];

pub(super) const SCENARIOS: &[Scenario] = &[
    scenario("initech/rolling-restart", 2, None, |_, group| {
        for agent in &mut group.agents {
            agent.process.terminate();
            agent.process.wait(TIMEOUT);
            agent.restart();
            agent.process.wait_ready();
        }
    }),
    scenario("initech/paused", 1, None, |site, group| {
        let dir = group.agents[0].data_dir();
        let mut pause = site.cli();
        run_checked(pause.args(["agent", "pause", "--data-dir", path_str(&dir)]));
    }),
    scenario("initech/locked", 1, None, |site, _| {
        site.run_json(&["lock", "group", "initech/locked", "--reason", "test"]);
    }),
    scenario("initech/drained", 1, None, |site, group| {
        site.run_json(&["agents", "drain", &group.agents[0].id, "--force"]);
    }),
    scenario("initech/one-failed-session", 1, None, |_, group| {
        group.resets.store(1, SeqCst)
    }),
    scenario("initech/tunnels-cut", 1, None, |_, group| {
        for link in &group.links {
            link.cut(CloseMode::Reset);
        }
    }),
    scenario("initech/peer-link-down", 2, None, |_, group| {
        Firewall::install().drop_port(group.agents[0].process.address("peer").port());
    }),
    scenario("acme/target-down", 1, PAGE, |_, group| {
        disconnect(&group.target)
    }),
    scenario("acme/target-resets", 1, PAGE, |_, group| {
        group.resets.store(u32::MAX, SeqCst)
    }),
    scenario("acme/site-offline", 1, PAGE, |_, group| {
        group.links.iter().for_each(disconnect)
    }),
    scenario(SHOWN_GROUP, 3, WARNING, |site, group| {
        // A short drain gives the site's dashboard a condition to show.
        site.run_json(&["agents", "drain", &group.agents[0].id]);
        sleep(Duration::from_secs(6));
        site.run_json(&["agents", "enable", &group.agents[0].id]);
        group.kill_agents(1);
    }),
    scenario("globex/all-killed", 2, PAGE, |_, group| {
        group.kill_agents(2)
    }),
    scenario("globex/one-of-two-killed", 2, WARNING, |_, group| {
        group.kill_agents(1)
    }),
    scenario("globex/no-quorum", 3, WARNING, |_, group| {
        group.kill_agents(2)
    }),
    scenario("globex/agent-offline", 2, WARNING, |_, group| {
        group.links.iter().for_each(disconnect)
    }),
    scenario("globex/disk-full", 1, ATTENTION, |_, group| {
        let agent = &mut group.agents[0];
        agent.process.kill();
        let disk = SmallDisk::mount_copy(&agent.data_dir(), DISK_KIB);
        agent.restart_in(disk.launch_env());
        agent.process.wait_ready();
        disk.fill();
        group.disk = Some(disk);
    }),
];

pub(super) struct Scenario {
    pub(super) group: &'static str,
    agents: usize,
    /// The receiver and alert of the only notification that the fault causes.
    alert: Option<&'static str>,
    pub(super) inject: fn(&Site, &mut TestGroup),
}

const fn scenario(
    group: &'static str,
    agents: usize,
    alert: Option<&'static str>,
    inject: fn(&Site, &mut TestGroup),
) -> Scenario {
    Scenario {
        group,
        agents,
        alert,
        inject,
    }
}

impl Scenario {
    pub(super) fn notification(&self) -> Option<String> {
        Some(format!("{} {}", self.alert?, self.group))
    }
}

/// When each of a caller's attempts ended, and whether it succeeded.
type Attempts = Arc<Mutex<Vec<(SystemTime, bool)>>>;

/// A group with the resource `db` and one caller.
pub(super) struct TestGroup {
    pub(super) scenario: &'static Scenario,
    pub(super) agents: Vec<AgentProcess>,
    /// The first agent's paths to the gateways.
    links: [Relay; 2],
    target: Relay,
    /// How many more sessions the target resets.
    resets: Arc<AtomicU32>,
    disk: Option<SmallDisk>,
    attempts: Attempts,
}

impl TestGroup {
    pub(super) fn start(
        site: &Site,
        gateways: [SocketAddr; 2],
        scenario: &'static Scenario,
    ) -> Self {
        let group = scenario.group;
        let (customer, name) = group.split_once('/').expect("the group has a customer");
        site.run_json(&["groups", "create", name, "--customer", customer]);
        let links = gateways.map(Relay::start);
        let agents = (1..=scenario.agents)
            .map(|number| {
                let relayed = links.each_ref().map(Relay::address);
                start_agent(
                    site,
                    group,
                    number,
                    if number == 1 { relayed } else { gateways },
                )
            })
            .collect();
        let resets = Arc::default();
        let target = Relay::start(start_target(Arc::clone(&resets)));
        let listen = ports::reserve();
        let create = format!(
            "resources create db --group {group} --target {} --listen {listen} --callers open",
            target.address()
        );
        eventually("the resource is created", TIMEOUT, || {
            let args: Vec<_> = create.split(' ').collect();
            site.run(&args).resource_exists().then_some(())
        });
        Self {
            scenario,
            agents,
            links,
            target,
            resets,
            disk: None,
            attempts: start_caller(listen.port()),
        }
    }

    fn kill_agents(&mut self, count: usize) {
        for agent in &mut self.agents[..count] {
            agent.process.kill();
        }
    }

    pub(super) fn repair(&mut self) {
        self.links.iter().for_each(Relay::heal);
        self.target.heal();
        self.resets.store(0, SeqCst);
        self.disk.iter().for_each(SmallDisk::free_space);
        for agent in &mut self.agents {
            if agent.process.exit_status().is_some() {
                agent.restart();
            }
        }
    }

    /// Returns the share of the time in which the caller's sessions succeeded.
    pub(super) fn availability_since(&self, start: SystemTime) -> f64 {
        let attempts = self.attempts.lock().expect("the caller does not panic");
        let served: Duration = attempts
            .iter()
            .zip(&attempts[1..])
            .filter(|(_, (end, is_ok))| *is_ok && *end > start)
            .filter_map(|((previous, _), (end, _))| end.duration_since(*previous).ok())
            .sum();
        served.div_duration_f64(start.elapsed().unwrap_or_default())
    }
}

fn disconnect(relay: &Relay) {
    relay.refuse_connections();
    relay.cut(CloseMode::Reset);
}

fn start_agent(
    site: &Site,
    group: &str,
    number: usize,
    [first, second]: [SocketAddr; 2],
) -> AgentProcess {
    let dir = format!("{}-{number}", group.replace('/', "-"));
    let args = format!(
        "agent --name agent-{number} --gateway https://{first} --gateway https://{second} \
         --peer-listen {} --metrics 127.0.0.1:0 --token {} --ca {} --data-dir {}/data",
        ports::reserve(),
        site.create_token_for(group, &[]),
        site.ca_path(),
        site.path(&dir).display(),
    );
    let mut agent = site.launch_agent(&dir, args.split(' ').map(String::from).collect(), &[]);
    agent.id = agent.process.wait_for_id();
    agent
}

/// Starts an echo server that passes health checks even while it resets sessions.
fn start_target(resets: Arc<AtomicU32>) -> SocketAddr {
    target::serve(move |socket| {
        let has_request = socket.peek(&mut [0])? > 0;
        if has_request
            && resets
                .fetch_update(SeqCst, SeqCst, |left| left.checked_sub(1))
                .is_ok()
        {
            // Closing a socket with unread data resets it.
            return Ok(());
        }
        io::copy(&mut &socket, &mut &socket).map(drop)
    })
}

/// Opens one session a second, at either gateway that listens, until the result is dropped.
fn start_caller(port: u16) -> Attempts {
    let attempts = Attempts::default();
    let weak = Arc::downgrade(&attempts);
    let mut gateways = [1, 2].map(|host| SocketAddr::from(([127, 0, 0, host], port)));
    thread::spawn(move || {
        while let Some(attempts) = weak.upgrade() {
            gateways.reverse();
            let mut session = gateways
                .iter()
                .find_map(|address| caller::connect(*address).ok());
            let is_ok = session
                .as_mut()
                .is_some_and(|session| caller::round_trip(session, b"ping").is_ok());
            attempts
                .lock()
                .expect("the test does not panic")
                .push((SystemTime::now(), is_ok));
            sleep(Duration::from_secs(1));
        }
    });
    attempts
}
