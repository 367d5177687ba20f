//! The systems that are compared: Warren with its default settings, and HAProxy with a relay in
//! place of each agent.

use std::net::SocketAddr;

use tempfile::TempDir;
use warren_testkit::{
    Site,
    faults::netns::{self, Host},
    servers::load_balancer::{LoadBalancer, Program},
};

/// Each HAProxy process is alone in its network namespace.
const HAPROXY_PORT: u16 = 7000;
const HAPROXY_DEFAULTS: &str = "global\n maxconn 1000\n nbthread 1\n\
    defaults\n mode tcp\n timeout connect 1s\n timeout client 1m\n timeout server 1m\n";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Balancer {
    WarrenTcp,
    WarrenHttp,
    Haproxy,
}

/// A balancer in the calling thread's network namespace, with an agent or a relay on each host.
pub(super) struct Deployment {
    /// The address that callers connect to.
    pub(super) entry: SocketAddr,
    processes: Processes,
}

enum Processes {
    Warren(Box<Site>),
    /// The relays come first, and the front end is last.
    Haproxy {
        instances: Vec<LoadBalancer>,
        _dir: TempDir,
    },
}

impl Deployment {
    pub(super) fn start(balancer: Balancer, hosts: &[Host], target: SocketAddr) -> Self {
        match balancer {
            Balancer::WarrenTcp => Self::start_warren(hosts, target, &[]),
            Balancer::WarrenHttp => Self::start_warren(hosts, target, &["--http", "on"]),
            Balancer::Haproxy => Self::start_haproxy(hosts, target),
        }
    }

    pub(super) fn freeze_first_agent(&self) {
        match &self.processes {
            Processes::Warren(site) => site.agents[0].process.freeze(),
            Processes::Haproxy { instances, .. } => instances[0].freeze(),
        }
    }

    pub(super) fn thaw_first_agent(&self) {
        match &self.processes {
            Processes::Warren(site) => site.agents[0].process.thaw(),
            Processes::Haproxy { instances, .. } => instances[0].thaw(),
        }
    }

    /// Kills the first agent, which runs on `host`, and starts it again at once.
    pub(super) fn restart_first_agent(&mut self, host: &Host) {
        match &mut self.processes {
            Processes::Warren(site) => site.agents[0].restart(),
            Processes::Haproxy { instances, .. } => host.run_on_host(|| instances[0].restart()),
        }
    }

    fn start_warren(hosts: &[Host], target: SocketAddr, resource_args: &[&str]) -> Self {
        let mut site = Site::builder().start();
        for (index, host) in hosts.iter().enumerate() {
            site.add_agent_in(&host.launch_env(), &format!("agent-{index}"), &[]);
        }
        site.wait_for_members(hosts.len());
        let entry = site.create_resource_with("app", target, resource_args);
        Self {
            entry,
            processes: Processes::Warren(Box::new(site)),
        }
    }

    fn start_haproxy(hosts: &[Host], target: SocketAddr) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let start = |listen: SocketAddr, backend: &str| {
            let config = format!("{HAPROXY_DEFAULTS}listen app\n bind {listen}\n{backend}");
            LoadBalancer::start(
                Program::Haproxy,
                &dir.path().join(listen.ip().to_string()),
                &config,
                listen,
            )
        };
        let mut instances = Vec::new();
        let mut backend =
            " balance leastconn\n option redispatch\n option httpchk GET /\n".to_owned();
        for (index, host) in hosts.iter().enumerate() {
            let relay = SocketAddr::new(host.address(), HAPROXY_PORT);
            instances
                .push(host.run_on_host(|| start(relay, &format!(" server target {target}\n"))));
            backend.push_str(&format!(" server relay-{index} {relay} check\n"));
        }
        let entry = SocketAddr::new(netns::local_ip(), HAPROXY_PORT);
        instances.push(start(entry, &backend));
        Self {
            entry,
            processes: Processes::Haproxy {
                instances,
                _dir: dir,
            },
        }
    }
}
