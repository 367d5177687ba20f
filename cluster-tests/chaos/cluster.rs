//! The cluster under test in a chaos run. Each agent has one relay for its tunnels and one for
//! connections from its peers.

use std::{
    fs,
    net::{SocketAddr, TcpListener},
    os::fd::OwnedFd,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use warren_testkit::{
    AgentProcess, GROUP, Relay, Site,
    faults::{netns::Wan, relay},
    history::ConfigEditors,
    http,
    load::{BulkTarget, InteractiveTarget},
    rpc::admin::{ConfigDocument, GetConfigRequest, RevisionResponse, SetConfigRequest},
    target,
};

use super::{LossyUplink, Options, backups, schedule::CERTIFICATE_LIFETIME};
use crate::oracle::ledger::DRAIN_TIMEOUT;

/// Detailed logs, so that a logged secret is found.
const LOG_FILTER: &str = "info,warren_admin=debug,warren_gateway=debug,warren_proxy=debug,warren_agent=debug,warren_exec=debug,warren_files=debug,warren_secrets=debug,warren_group=debug,warren_identity=debug";
/// Denied addresses: the first by the agents' egress policy, the second by the group config.
const EGRESS_DENIED_IP: &str = "127.0.0.2";
const GROUP_DENIED_IP: &str = "127.0.0.3";

#[derive(Debug)]
pub(crate) struct ChaosCluster {
    pub(crate) site: Site,
    /// The relays of the site's agents, by position.
    pub(crate) relays: Vec<AgentRelays>,
    pub(crate) temporary_agent: Option<TemporaryAgent>,
    /// A second process with the identity of a member.
    pub(crate) clone: Option<TemporaryAgent>,
    /// The IDs of the agents that have been cloned.
    pub(crate) cloned: Vec<String>,
    temporary_agent_count: usize,
    /// The addresses of the resources for callers.
    pub(crate) interactive: SocketAddr,
    pub(crate) bulk: SocketAddr,
    pub(crate) forbidden: [SocketAddr; 2],
    pub(crate) bulk_target: Arc<BulkTarget>,
    denied_connections: Arc<AtomicUsize>,
    /// All tokens that were created.
    pub(crate) tokens: Vec<String>,
    wan: Option<Arc<Wan>>,
}

/// The relays of one agent.
#[derive(Debug)]
pub(crate) struct AgentRelays {
    /// From the agent to the gateway.
    pub(crate) tunnels: Relay,
    /// From the agent's peers to the agent.
    pub(crate) peers: Relay,
    /// Reserves the port on which the agent listens.
    _port: OwnedFd,
    listen_addr: SocketAddr,
    /// The link behind which `tunnels` runs, if any.
    wan: Option<Arc<Wan>>,
}

/// An agent process that runs for only part of the run.
#[derive(Debug)]
pub(crate) struct TemporaryAgent {
    pub(crate) agent: AgentProcess,
    _relays: AgentRelays,
}

impl ChaosCluster {
    pub(crate) fn start(members: usize, uplink: Option<LossyUplink>) -> Self {
        let wan = uplink.map(|uplink| Arc::new(Wan::new(uplink.link, uplink.bbr)));
        let lifetime = CERTIFICATE_LIFETIME.as_secs();
        let drain = format!("{}s", DRAIN_TIMEOUT.as_secs());
        let mut site = Site::builder()
            .gateway_args(&["--drain-timeout", &drain, "--log", LOG_FILTER])
            .gateway_config(&format!(
                "certificate_lifetime: {lifetime}s\naliases: [{}]\n",
                Wan::REMOTE_IP
            ))
            .start();
        let file = site.path("agent.yaml");
        fs::write(file, format!("egress:\n  deny: [{EGRESS_DENIED_IP}/32]\n"))
            .expect("the site's directory");
        let mut member_relays = Vec::new();
        let mut tokens = Vec::new();
        for number in 1..=members {
            let relays = AgentRelays::new(&site, wan.clone());
            let token = site.create_token(&[]);
            let name = format!("agent-{number}");
            let mut agent = launch_agent(&site, &name, &name, &relays, &token);
            agent.id = wait_for_id(&mut agent);
            site.agents.push(agent);
            member_relays.push(relays);
            tokens.push(token);
        }
        site.wait_for_members(members);
        // This must be done before such a resource exists, because members probe each resource that
        // they know.
        deny_in_group_config(&site);
        let denied_connections = Arc::new(AtomicUsize::new(0));
        let forbidden = [("vetoed", EGRESS_DENIED_IP), ("ruled-out", GROUP_DENIED_IP)].map(
            |(name, address)| {
                site.create_resource(name, start_tripwire(address, denied_connections.clone()))
            },
        );
        let bulk_target = Arc::new(BulkTarget::start(u64::MAX));
        let interactive = site.create_resource("answers", InteractiveTarget::new().address);
        let bulk = site.create_resource("bulk", bulk_target.address);
        Self {
            site,
            relays: member_relays,
            temporary_agent: None,
            clone: None,
            cloned: Vec::new(),
            temporary_agent_count: 0,
            interactive,
            bulk,
            forbidden,
            bulk_target,
            denied_connections,
            tokens,
            wan,
        }
    }

    /// Starts to edit the config.
    pub(crate) fn start_editors(&mut self, options: &Options, start: Instant) -> ConfigEditors {
        ConfigEditors::start(
            &mut self.site,
            target::echo(),
            options.load.editors,
            start,
            options.seed,
        )
    }

    /// Starts one more agent.
    pub(crate) fn start_temporary_agent(&mut self, token: &str) {
        self.temporary_agent_count += 1;
        let relays = AgentRelays::new(&self.site, self.wan.clone());
        let name = format!("newcomer-{}", self.temporary_agent_count);
        let agent = launch_agent(&self.site, &name, &name, &relays, token);
        self.temporary_agent = Some(TemporaryAgent {
            agent,
            _relays: relays,
        });
        self.tokens.push(token.to_owned());
    }

    /// Starts a copy of a running member, which listens at another address.
    pub(crate) fn start_clone(&mut self, index: usize) {
        let original = &self.site.agents[index];
        let relays = AgentRelays::new(&self.site, self.wan.clone());
        backups::snapshot(
            &original.process,
            &original.data_dir(),
            &self.site.path("clone").join("data"),
        );
        let agent = launch_agent(
            &self.site,
            "clone",
            &original.name,
            &relays,
            &self.tokens[index],
        );
        self.clone = Some(TemporaryAgent {
            agent,
            _relays: relays,
        });
        self.cloned.push(self.site.agents[index].id.clone());
    }

    /// Takes the first backup of the gateway and of each member.
    pub(crate) fn back_up_all(&self) {
        backups::back_up_running(&self.site.gateway, &self.gateway_data_dir());
        self.site
            .agents
            .iter()
            .for_each(|agent| backups::back_up_running(&agent.process, &agent.data_dir()));
    }

    pub(crate) fn gateway_data_dir(&self) -> PathBuf {
        self.site.path("gateway").join("data")
    }

    /// How often a connection reached a denied target.
    pub(crate) fn denied_connections(&self) -> usize {
        self.denied_connections.load(SeqCst)
    }

    /// Returns the index of the initial member whose metrics say that it is the leader. Skips
    /// `unresponsive` members.
    pub(crate) fn leader(&mut self, unresponsive: &[usize]) -> Option<usize> {
        let leads = |agent: &mut AgentProcess| {
            let is_running = agent.process.exit_status().is_none() && agent.process.is_ready();
            let address = is_running.then(|| agent.process.address("metrics"))?;
            let (_, text) = http::get(address, "/metrics").ok()?;
            (http::sum_samples(&text, "warren_raft_is_leader", "") == 1.0).then_some(())
        };
        (0..self.site.agents.len()).find(|index| {
            !unresponsive.contains(index) && leads(&mut self.site.agents[*index]).is_some()
        })
    }

    pub(crate) fn log_dir(&self) -> PathBuf {
        self.site.path("")
    }
}

impl TemporaryAgent {
    /// Returns the agent's ID once it has become ready.
    pub(crate) fn id(&mut self) -> Option<String> {
        if self.agent.id.is_empty() && self.agent.process.is_ready() {
            self.agent.id = wait_for_id(&mut self.agent);
        }
        Some(self.agent.id.clone()).filter(|id| !id.is_empty())
    }
}

impl AgentRelays {
    fn new(site: &Site, wan: Option<Arc<Wan>>) -> Self {
        let gateway = site.listen_addr();
        let (port, listen_addr) = relay::reserve_port();
        Self {
            tunnels: at_far_end(wan.as_deref(), || Relay::start(gateway)),
            peers: Relay::start(listen_addr),
            _port: port,
            listen_addr,
            wan,
        }
    }

    pub(crate) fn heal_tunnels(&self) {
        // This may listen again, which must happen in the relay's namespace.
        at_far_end(self.wan.as_deref(), || self.tunnels.heal());
    }
}

fn at_far_end<T: Send>(wan: Option<&Wan>, work: impl FnOnce() -> T + Send) -> T {
    match wan {
        Some(wan) => wan.run_remotely(work),
        None => work(),
    }
}

fn launch_agent(
    site: &Site,
    dir: &str,
    name: &str,
    relays: &AgentRelays,
    token: &str,
) -> AgentProcess {
    let data = site.path(dir).join("data");
    let file = site.path("agent.yaml");
    let drain = format!("{}s", DRAIN_TIMEOUT.as_secs());
    let args = [
        "agent",
        "--name",
        name,
        "--data-dir",
        &data.to_string_lossy(),
        "--config",
        &file.to_string_lossy(),
        "--token",
        token,
        "--gateway",
        &relays.tunnels.url(),
        "--ca",
        &site.ca_path(),
        "--peer-listen",
        &relays.listen_addr.to_string(),
        "--peer-advertise",
        &relays.peers.address().to_string(),
        "--metrics",
        "127.0.0.1:0",
        "--drain-timeout",
        &drain,
        "--log",
        LOG_FILTER,
    ];
    site.launch_agent(dir, args.map(String::from).to_vec(), &[])
}

fn wait_for_id(agent: &mut AgentProcess) -> String {
    agent.process.wait_ready()["id"]
        .as_str()
        .expect("a ready agent has an id")
        .to_owned()
}

/// Listens at a denied address and counts connections. There should be none.
fn start_tripwire(address: &str, denied_connections: Arc<AtomicUsize>) -> SocketAddr {
    let listener = TcpListener::bind((address, 0)).expect("an address of the loopback interface");
    let address = listener
        .local_addr()
        .expect("a bound listener has an address");
    thread::spawn(move || {
        for _ in listener.incoming().flatten() {
            denied_connections.fetch_add(1, SeqCst);
        }
    });
    address
}

/// Denies an address by the group's own rules.
fn deny_in_group_config(site: &Site) {
    const CALL_TIMEOUT: Duration = Duration::from_secs(10);
    let admin = site.admin_client();
    let request = GetConfigRequest {
        group: GROUP.to_owned(),
    };
    let config: ConfigDocument = admin
        .call("Config/Get", request, CALL_TIMEOUT)
        .expect("the group's config");
    let document = format!(
        "{}\ndestinations:\n  deny: [{GROUP_DENIED_IP}/32]\n",
        config.document.trim_end()
    );
    let request = SetConfigRequest {
        group: GROUP.to_owned(),
        document,
        expected_revision: Some(config.revision),
    };
    admin
        .call::<_, RevisionResponse>("Config/Set", request, CALL_TIMEOUT)
        .expect("edit config of a healthy group");
}
