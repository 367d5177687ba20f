//! A model of the site. It has Raft's guarantees rather than its messages: a leader needs a
//! majority whose logs are no newer than its own, and commits an entry by copying its log to a
//! majority. The state machine is the product's.

use std::{collections::BTreeSet, sync::Arc};

use rand::RngExt;
use warren_control::{AgentReport, InstallResult, ReportedMembers};
use warren_core::{
    group::{
        epoch_grant::{GrantReason, RaftReport, SignedGrant},
        membership::{MemberInfo, Members, VoterStatement, voters_of},
        signed::Signed,
        signed_config::{ConfigUpdate, ConfigVersion, SignedConfig},
        state::{AppliedProposal, GroupCommand, GroupState, Proposal, RequestId},
        view::MembershipRole,
    },
    id::AgentId,
};

use crate::{
    gateway::{DEAD_TIMEOUT_MS, GatewayRef, SUSPECT_TIMEOUT_MS, Tunnel},
    world::World,
};

const TICK_MS: u64 = 200;

/// An agent's process.
#[derive(Clone)]
pub(crate) struct Agent {
    pub(crate) id: AgentId,
    pub(crate) disk: Disk,
    pub(crate) backup: Disk,
    pub(crate) is_running: bool,
    /// Processes reach each other if they are in the same partition.
    pub(crate) partition: u8,
    /// The gateways that it can reach.
    pub(crate) uplinks: BTreeSet<usize>,
    /// The process that it follows, which may be itself.
    pub(crate) leader: Option<(usize, AgentId)>,
    /// The last report, and when that arrives at the gateways.
    sent: (AgentReport, u64),
}

/// What survives a restart.
#[derive(Clone, Default)]
pub(crate) struct Disk {
    /// The config that the agent serves from.
    pub(crate) config: Arc<SignedConfig>,
    term: u64,
    last: LogPosition,
    applied: LogPosition,
    grant: Option<SignedGrant>,
    known_voters: Option<Signed<VoterStatement>>,
}

/// A log up to some entry, and the state after that.
#[derive(Clone, Default)]
struct LogPosition {
    /// 0 without a log.
    epoch: u64,
    term: u64,
    index: u64,
    state: Arc<GroupState>,
    members: Arc<Members>,
    voters: BTreeSet<AgentId>,
    reported: ReportedMembers,
}

impl LogPosition {
    fn set_role(&mut self, agent: AgentId, role: MembershipRole) {
        Arc::make_mut(&mut self.members).insert(
            agent,
            Box::new(MemberInfo {
                role: Some(role),
                ..MemberInfo::default()
            }),
        );
        self.voters = voters_of(&self.members);
        self.reported = ReportedMembers::new(self.members.clone());
    }
}

impl Agent {
    pub(crate) fn new(index: usize) -> Self {
        Self {
            id: AgentId::from_random(index as u64 + 1),
            disk: Disk::default(),
            backup: Disk::default(),
            is_running: true,
            partition: 0,
            uplinks: BTreeSet::new(),
            leader: None,
            sent: Default::default(),
        }
    }

    pub(crate) fn report(&self) -> AgentReport {
        let Disk {
            config,
            last,
            applied,
            grant,
            known_voters,
            ..
        } = &self.disk;
        AgentReport {
            epoch: last.epoch,
            applied: applied.index,
            has_quorum: self.leader.is_some(),
            leader: self.leader.map(|(_, id)| id),
            raft: RaftReport {
                log_id: 1,
                last_log_term: last.term,
                last_log_index: last.index,
                voters: last.voters.clone(),
                failed: false,
                grant: grant.clone(),
            },
            members: applied.reported.clone(),
            config: config.version(),
            replicated_config: applied.state.signed_config.version(),
            known_voters: known_voters.clone(),
            ..AgentReport::default()
        }
    }

    pub(crate) fn describe(&self) -> String {
        let Disk {
            config,
            term,
            last:
                LogPosition {
                    epoch,
                    index,
                    voters,
                    ..
                },
            ..
        } = &self.disk;
        let Self {
            id,
            leader,
            uplinks,
            ..
        } = self;
        format!(
            "{id} at {uplinks:?}: revision {}, epoch {epoch}, term {term}, index {index}, {voters:?}, leader {leader:?}",
            config.revision()
        )
    }

    pub(crate) fn export(&self, version: ConfigVersion) -> SignedConfig {
        let replicated = &self.disk.applied.state.signed_config;
        SignedConfig::clone(if replicated.version() == version {
            replicated
        } else {
            &self.disk.config
        })
    }

    fn apply_log(&mut self) {
        self.disk.applied = self.disk.last.clone();
        let replicated = &self.disk.applied.state.signed_config;
        if replicated.includes(&self.disk.config) {
            self.disk.config = replicated.clone();
        }
    }

    fn start_epoch(&mut self, grant: SignedGrant) {
        let last = &mut self.disk.last;
        for member in last.voters.clone() {
            last.set_role(member, MembershipRole::Learner);
        }
        last.set_role(self.id, MembershipRole::Voter);
        last.epoch = grant.epoch;
        last.index = 1;
        self.disk.grant = Some(grant);
        self.leader = None;
        self.apply_log();
    }

    /// Does what an agent does with the gateway's statement of the voters, and with a grant.
    fn update_trust(&mut self, voters: Option<Signed<VoterStatement>>, grant: Option<SignedGrant>) {
        let position = |voters: &Option<Signed<VoterStatement>>| {
            voters.as_ref().map(|signed| signed.set.position())
        };
        if position(&voters) > position(&self.disk.known_voters) {
            self.disk.known_voters = voters;
        }
        let known_epoch = position(&self.disk.known_voters).map_or(0, |(epoch, _)| epoch);
        let is_needed =
            |grant: &SignedGrant| grant.reason != GrantReason::QuorumLost || self.leader.is_none();
        if let Some(grant) = grant
            .filter(|grant| grant.epoch > self.disk.last.epoch.max(known_epoch) && is_needed(grant))
        {
            self.start_epoch(grant);
        } else if known_epoch > self.disk.last.epoch && self.disk.last.epoch > 0 {
            self.disk = Disk {
                config: self.disk.config.clone(),
                known_voters: self.disk.known_voters.take(),
                ..Disk::default()
            };
            self.leader = None;
        }
    }
}

impl World {
    pub(crate) fn bootstrap(&mut self) {
        let gateway = self.gateway_ref(0);
        let now = self.clock(gateway);
        let controller = &mut self.gateways[0].controller;
        controller.on_loaded(self.store.row.clone());
        let write = controller
            .grant(self.agents[0].id, GrantReason::Bootstrap, now)
            .unwrap();
        self.commit_site(&write);
        self.agents[0].start_epoch(write.grant.unwrap());
        for index in 0..self.gateways.len() {
            self.run_sync_loop(self.gateway_ref(index));
        }
        (0..self.size).for_each(|process| self.choose_uplinks(process));
        self.run_site();
    }

    /// Connects a process to one or two gateways.
    pub(crate) fn choose_uplinks(&mut self, process: usize) {
        self.agents[process].uplinks = [0; 2]
            .map(|_| self.rng.random_range(0..self.gateways.len()))
            .into();
    }

    pub(crate) fn receive_update(
        &mut self,
        process: usize,
        update: ConfigUpdate,
        is_catch_up: bool,
    ) -> InstallResult {
        let result = if is_catch_up {
            self.catch_up(process, &update)
        } else {
            self.propose(process, update)
        };
        self.send_reports();
        result
    }

    pub(crate) fn send_trust_updates(&mut self, gateway: GatewayRef) {
        let own = &self.gateways[gateway.index];
        let open = own
            .tunnels
            .values()
            .filter(|tunnel| tunnel.silent_since_ms.is_none());
        for process in open.filter_map(|tunnel| tunnel.process).collect::<Vec<_>>() {
            let decision = &self.gateways[gateway.index].decision;
            let voters = decision.signed_voters.clone();
            let grant = decision
                .grant
                .clone()
                .filter(|grant| grant.seed == self.agents[process].id);
            self.after(1..40, move |world| {
                if let Some(agent) = world
                    .agents
                    .get_mut(process)
                    .filter(|agent| agent.is_running)
                {
                    agent.update_trust(voters, grant);
                }
            });
        }
    }

    /// Ends the tunnels of a process. If it does so silently, the gateways notice only later.
    pub(crate) fn close_tunnels(&mut self, process: usize, is_silent: bool) {
        let id = self.agents[process].id;
        for index in 0..self.gateways.len() {
            let gateway = self.gateway_ref(index);
            let tunnels = &mut self.gateways[index].tunnels;
            let Some(tunnel) = tunnels
                .get_mut(&id)
                .filter(|tunnel| tunnel.process == Some(process))
            else {
                continue;
            };
            tunnel.silent_since_ms.get_or_insert(self.now);
            if !is_silent {
                tunnels.remove(&id);
            }
            for delay_ms in [0, SUSPECT_TIMEOUT_MS, DEAD_TIMEOUT_MS] {
                self.respond(gateway, delay_ms..delay_ms + 1, move |world| {
                    world.update(gateway, |_, _| ())
                });
            }
        }
    }

    fn run_site(&mut self) {
        for process in 0..self.agents.len() {
            if self.agents[process].is_running {
                self.run_raft(process);
                self.dial(process);
            }
        }
        self.send_reports();
        self.at(self.now + TICK_MS, Self::run_site);
    }

    fn run_raft(&mut self, process: usize) {
        // Random timeouts only keep voters apart. A lone one that waited for seconds would look lost.
        let agent = &self.agents[process];
        let is_only_voter = agent.disk.last.voters.iter().eq([&agent.id]);

        match self.agents[process].leader {
            Some((leader, _)) if leader == process => self.lead(process),
            Some((leader, _))
                if self.is_leader(leader) && self.followers_of(leader).contains(&process) => {}
            Some(_) => self.agents[process].leader = None,
            None if is_only_voter || self.rng.random_bool(0.3) => self.campaign(process),
            None => {}
        }
    }

    fn campaign(&mut self, candidate: usize) {
        let own = &self.agents[candidate].disk.last;
        let is_willing = |process: &usize| {
            let Agent {
                disk: Disk { last, .. },
                leader,
                ..
            } = &self.agents[*process];
            leader.is_none()
                && last.epoch == own.epoch
                && (last.term, last.index) <= (own.term, own.index)
        };
        let willing: Vec<_> = self
            .reachable_from(candidate)
            .into_iter()
            .filter(is_willing)
            .collect();
        if !own.voters.contains(&self.agents[candidate].id)
            || !self.is_majority(candidate, &willing)
        {
            return;
        }
        let term = willing
            .iter()
            .map(|process| self.agents[*process].disk.term)
            .max()
            .unwrap()
            + 1;
        let agent = &mut self.agents[candidate];
        agent.disk.term = term;
        agent.leader = Some((candidate, agent.id));
        self.record(
            "election",
            format_args!("process {candidate} in term {term}"),
        );
        self.append(candidate, |_| ());
    }

    /// Adds or promotes one member, and tells the followers what is committed.
    fn lead(&mut self, leader: usize) {
        if !self.has_quorum(leader) {
            self.agents[leader].leader = None;
            return;
        }
        let followers = self.followers_of(leader);
        let last = &self.agents[leader].disk.last;
        let newcomer = followers
            .iter()
            .map(|process| self.agents[*process].id)
            .find(|id| !last.voters.contains(id));
        if let Some(id) = newcomer {
            let role = if last.members.contains_key(&id) {
                MembershipRole::Voter
            } else {
                MembershipRole::Learner
            };
            self.append(leader, |log| log.set_role(id, role));
        }
        self.replicate(leader);
        for follower in followers {
            if self.rng.random_bool(0.8) {
                self.agents[follower].apply_log();
            }
        }
    }

    fn propose(&mut self, process: usize, update: ConfigUpdate) -> InstallResult {
        let leader = self.agents[process].leader.map(|(leader, _)| leader);
        let leader = leader.filter(|leader| self.is_leader(*leader) && self.has_quorum(*leader));
        let Some(leader) = leader.filter(|leader| self.followers_of(*leader).contains(&process))
        else {
            return InstallResult::Failed;
        };
        let proposal = Proposal {
            request: RequestId(self.rng.random()),
            at_ms: 0,
            command: GroupCommand::Install { update },
        };
        let result = self.append(leader, |log| Arc::make_mut(&mut log.state).apply(&proposal));
        self.oracle
            .on_replicated(&self.agents[leader].disk.last.state.signed_config);
        result.map_or_else(
            |rejection| InstallResult::Rejected(rejection.to_string()),
            InstallResult::Applied,
        )
    }

    fn catch_up(&mut self, process: usize, update: &ConfigUpdate) -> InstallResult {
        self.check(
            self.oracle
                .check_replicated(update.head.version, "sent around the group"),
        );
        let config = &mut self.agents[process].disk.config;
        let previous_revision = config.revision();
        match config.with_update(update) {
            Ok(updated) => *config = Arc::new(updated),
            Err(mismatch) => return InstallResult::Rejected(mismatch.to_string()),
        }
        InstallResult::Applied(AppliedProposal {
            config: config.version(),
            previous_revision,
        })
    }

    /// Commits an entry. The leader must have a quorum.
    fn append<T>(&mut self, leader: usize, entry: impl FnOnce(&mut LogPosition) -> T) -> T {
        let disk = &mut self.agents[leader].disk;
        disk.last.term = disk.term;
        disk.last.index += 1;
        let result = entry(&mut disk.last);
        self.replicate(leader);
        self.agents[leader].apply_log();
        result
    }

    fn replicate(&mut self, leader: usize) {
        let Agent {
            id,
            disk: Disk { term, last, .. },
            ..
        } = &self.agents[leader];
        let following = Some((leader, *id));
        let term = *term;
        let last = last.clone();
        for follower in self.followers_of(leader) {
            let agent = &mut self.agents[follower];
            agent.leader = following;
            agent.disk.term = term;
            agent.disk.last.clone_from(&last);
        }
    }

    fn is_leader(&self, process: usize) -> bool {
        self.agents
            .get(process)
            .is_some_and(|agent| agent.is_running && agent.leader == Some((process, agent.id)))
    }

    /// A leader steps down when it meets a later term.
    fn has_quorum(&self, leader: usize) -> bool {
        let own = &self.agents[leader].disk;
        let is_later = |process: &usize| {
            let other = &self.agents[*process].disk;
            other.last.epoch == own.last.epoch && other.term > own.term
        };
        !self.reachable_from(leader).iter().any(is_later)
            && self.is_majority(leader, &self.followers_of(leader))
    }

    /// Returns the processes that accept the entries of `leader`, which include itself.
    fn followers_of(&self, leader: usize) -> Vec<usize> {
        let own = &self.agents[leader].disk;
        let mut followers = self.reachable_from(leader);
        followers.retain(|process| {
            let Disk {
                term,
                last,
                known_voters,
                ..
            } = &self.agents[*process].disk;
            let may_join = last.epoch == 0
                && known_voters
                    .as_ref()
                    .is_none_or(|known| known.set.epoch <= own.last.epoch);
            may_join || last.epoch == own.last.epoch && *term <= own.term
        });
        followers
    }

    /// Returns one running process of each agent in the same partition.
    fn reachable_from(&self, process: usize) -> Vec<usize> {
        let mut ids = BTreeSet::new();
        let partition = self.agents[process].partition;
        let all = [process].into_iter().chain(0..self.agents.len());
        all.filter(|other| {
            let agent = &self.agents[*other];
            agent.is_running && agent.partition == partition && ids.insert(agent.id)
        })
        .collect()
    }

    fn is_majority(&self, process: usize, others: &[usize]) -> bool {
        let voters = &self.agents[process].disk.last.voters;
        others
            .iter()
            .filter(|other| voters.contains(&self.agents[**other].id))
            .count()
            * 2
            > voters.len()
    }

    /// Opens the missing tunnels. A clone replaces its original at a gateway.
    fn dial(&mut self, process: usize) {
        let id = self.agents[process].id;
        for index in self.agents[process].uplinks.clone() {
            let gateway = self.gateway_ref(index);
            let is_open = |tunnel: &Tunnel| {
                tunnel.silent_since_ms.is_none() && tunnel.process >= Some(process)
            };
            if !self.is_running(gateway)
                || self.gateways[index].access.is_isolated
                || self.gateways[index].tunnels.get(&id).is_some_and(is_open)
                || self.rng.random_bool(0.7)
            {
                continue;
            }
            let first_config = self.agents[process].disk.config.clone();
            let tunnel = Tunnel {
                process: Some(process),
                opened_ms: self.now,
                silent_since_ms: None,
                report: None,
                first_config,
            };
            self.gateways[index].tunnels.insert(id, tunnel);
            self.agents[process].sent.0 = AgentReport::default();
            self.update(gateway, |_, _| ());
            self.send_trust_updates(gateway);
        }
    }

    fn send_reports(&mut self) {
        for process in 0..self.agents.len() {
            let agent = &mut self.agents[process];
            let report = agent.report();
            if !agent.is_running || report == agent.sent.0 {
                continue;
            }
            // A tunnel keeps its messages in order.
            let arrival_ms = agent.sent.1.max(self.now + self.rng.random_range(1..60));
            agent.sent = (report.clone(), arrival_ms);
            let id = agent.id;
            let sent_ms = self.now;
            self.at(arrival_ms, move |world| {
                for index in 0..world.gateways.len() {
                    let is_own = |tunnel: &&mut Tunnel| {
                        tunnel.process == Some(process)
                            && tunnel.opened_ms <= sent_ms
                            && tunnel.silent_since_ms.is_none()
                    };
                    if let Some(tunnel) = world.gateways[index].tunnels.get_mut(&id).filter(is_own)
                    {
                        tunnel.report = Some(report.clone());
                        world.update(world.gateway_ref(index), |_, _| ());
                    }
                }
            });
        }
    }
}
