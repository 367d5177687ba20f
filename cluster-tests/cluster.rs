//! A site into which [`Fault`]s are injected. Each fault is recorded for the oracle.

use std::time::Duration;

use warren_testkit::{
    LaunchEnv, Relay, Site,
    faults::{
        disk::FsyncFault,
        netns::{Host, Lan, Wan},
        relay::{CloseMode, Direction},
    },
    wait::uptime,
};

use crate::oracle::ledger::FaultLedger;

mod fault;
mod raft;

pub use fault::{BlockedDirections, Fault};
pub(crate) use raft::RaftStatus;

/// A site, the relays and hosts through which its network faults act, and its faults so far.
#[derive(Debug)]
pub struct Cluster {
    pub site: Site,
    /// The relays from the agents to the gateway, by agent index.
    pub tunnels: Vec<Relay>,
    /// The relays from their peers to the agents, by agent index.
    pub(crate) peers: Vec<Relay>,
    /// The hosts of the agents, by agent index.
    pub(crate) hosts: Vec<Host>,
    /// The link behind which `tunnels` run, if any.
    pub(crate) wan: Option<Wan>,
    pub(crate) ledger: FaultLedger,
    fsync: Option<FsyncFault>,
}

impl Cluster {
    /// Wraps a site that has no relays or hosts.
    pub fn new(site: Site) -> Self {
        Self {
            site,
            tunnels: Vec::new(),
            peers: Vec::new(),
            hosts: Vec::new(),
            wan: None,
            ledger: FaultLedger::default(),
            fsync: None,
        }
    }

    /// Starts a gateway and `count` agents on loopback.
    pub fn with_agents(count: usize) -> Self {
        Self::new(Site::with_agents(count))
    }

    /// Starts three agents. The first reaches the gateway only through a relay.
    pub(crate) fn with_first_agent_behind_relay() -> Self {
        let mut cluster = Self::new(Site::builder().start());
        let relay = Relay::start(cluster.site.listen_addr());
        cluster.site.add_agent_through(&relay, "agent-1", &[]);
        cluster.site.grow_to(3, &LaunchEnv::default(), &[]);
        cluster.tunnels.push(relay);
        cluster
    }

    /// Starts three agents on separate hosts, with the config file `agent_config`. The calling
    /// thread must be in a test namespace.
    pub(crate) fn on_separate_hosts(agent_config: &str) -> Self {
        let mut lan = Lan::new();
        let mut cluster = Self::new(Site::builder().start());
        let config = cluster.site.write_file("agent.yaml", agent_config);
        for number in 1..=3 {
            let host = lan.add_host();
            cluster.site.add_agent_in(
                &host.launch_env(),
                &format!("agent-{number}"),
                &["--config", &config],
            );
            cluster.hosts.push(host);
        }
        cluster.site.wait_for_members(3);
        cluster
    }

    /// Injects a fault into the agents with these indices, and returns its entry in the ledger.
    /// Admin actions and clones are only recorded, and are left to the caller.
    pub fn inject(&mut self, fault: Fault, victims: &[usize]) -> usize {
        let ids = victims
            .iter()
            .map(|&index| self.site.agents[index].id.clone());
        let entry = self.ledger.record_start(fault, ids.collect(), uptime());
        for &index in victims {
            self.inject_into_agent(fault, index);
        }
        match fault {
            Fault::KillGateway | Fault::RestoreGateway => self.site.kill_gateway(),
            Fault::TerminateGateway => self.site.gateway.terminate(),
            Fault::FreezeGateway => self.site.gateway.freeze(),
            Fault::UpgradeGateway => self.site.gateway.request_upgrade(),
            Fault::PeerPartition | Fault::Isolate if self.hosts.is_empty() => {
                self.peers
                    .iter()
                    .for_each(|relay| relay.black_hole(&Direction::BOTH));
            }
            Fault::PeerPartition => {
                (0..self.hosts.len()).for_each(|index| self.mute_to_peers(index))
            }
            _ => {}
        }
        self.ledger.entries[entry].injected = uptime();
        entry
    }

    fn inject_into_agent(&mut self, fault: Fault, index: usize) {
        let process = &mut self.site.agents[index].process;
        match fault {
            fault if fault.kills_members() => process.kill(),
            Fault::Terminate => process.terminate(),
            Fault::Freeze => process.freeze(),
            Fault::Upgrade => process.request_upgrade(),
            Fault::Reload => process.send_sighup(),
            Fault::SlowFsync(delay) => self.fsync = Some(FsyncFault::delayed(process, delay)),
            Fault::FailFsync => self.fsync = Some(FsyncFault::failing(process)),
            Fault::Cut(mode) => self.tunnels[index].cut(mode),
            Fault::BlackHole(blocked) => self.tunnels[index].black_hole(blocked.directions()),
            Fault::RefuseNew => self.tunnels[index].refuse_connections(),
            Fault::Refuse => {
                self.tunnels[index].refuse_connections();
                self.tunnels[index].cut(CloseMode::Reset);
            }
            Fault::Delay(delay) => self.tunnels[index].set_delay(delay),
            Fault::PeerBlackHole(blocked) => self.peers[index].black_hole(blocked.directions()),
            Fault::PeerCut(mode) => self.peers[index].cut(mode),
            Fault::PeerDelay(delay) => self.peers[index].set_delay(delay),
            Fault::Isolate if self.hosts.is_empty() => {
                self.tunnels[index].black_hole(&Direction::BOTH)
            }
            Fault::Isolate => self.hosts[index].isolate(),
            Fault::MuteToPeers => self.mute_to_peers(index),
            Fault::RefuseTarget(address) => self.hosts[index].refuse_connections_to(address),
            Fault::PacketLoss(percent) => self.hosts[index].set_packet_loss(percent),
            _ => {}
        }
    }

    fn mute_to_peers(&self, index: usize) {
        for peer in (0..self.hosts.len()).filter(|peer| *peer != index) {
            self.hosts[peer].drop_packets_from(&self.hosts[index]);
        }
    }

    /// Ends the fault with this ledger entry. Waits for a restarted gateway to become ready, but
    /// not for restarted agents.
    pub fn heal(&mut self, entry: usize) {
        let fault = self.ledger.entries[entry].fault;
        if fault.restarts_gateway() {
            self.site.restart_gateway();
        }
        // A restarted agent may vote at once, so the fault must be over by then.
        self.ledger.entries[entry].until = Some(uptime());
        for index in 0..self.site.agents.len() {
            if self.ledger.entries[entry]
                .members
                .contains(&self.site.agents[index].id)
            {
                self.heal_agent(fault, index);
            }
        }
        match fault {
            Fault::FreezeGateway => self.site.gateway.thaw(),
            Fault::SlowFsync(_) | Fault::FailFsync => self.fsync = None,
            Fault::PeerPartition
            | Fault::Isolate
            | Fault::MuteToPeers
            | Fault::RefuseTarget(_)
            | Fault::PacketLoss(_) => {
                self.peers.iter().for_each(Relay::heal);
                self.hosts.iter().for_each(Host::heal);
            }
            _ => {}
        }
    }

    fn heal_agent(&mut self, fault: Fault, index: usize) {
        match fault {
            fault if fault.stops_members() => self.site.agents[index].restart(),
            Fault::Freeze => self.site.agents[index].process.thaw(),
            Fault::BlackHole(_) | Fault::Refuse | Fault::RefuseNew | Fault::Isolate
                if self.hosts.is_empty() =>
            {
                // The relay may listen again, which must happen in its namespace.
                self.at_far_end(|| self.tunnels[index].heal());
            }
            Fault::Delay(_) => self.tunnels[index].set_delay(Duration::ZERO),
            Fault::PeerBlackHole(_) => self.peers[index].heal(),
            Fault::PeerDelay(_) => self.peers[index].set_delay(Duration::ZERO),
            _ => {}
        }
    }

    /// Runs `work` in the network namespace of the tunnel relays.
    pub(crate) fn at_far_end<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        match &self.wan {
            Some(wan) => wan.run_remotely(work),
            None => work(),
        }
    }

    /// Returns a running agent's Raft state, or `None` if it does not respond.
    pub(crate) fn raft_status(&mut self, index: usize) -> Option<RaftStatus> {
        RaftStatus::scrape(self.site.agents[index].process.address("metrics"))
    }

    /// Returns the index of a member that is not the leader.
    pub fn follower_index(&self) -> usize {
        (self.site.leader_index() + 1) % self.site.agents.len()
    }
}
