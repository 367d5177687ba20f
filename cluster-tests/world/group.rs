//! Simulates the group: peer connectivity, leader election, replication and health reports.

use std::collections::BTreeMap;

use warren_core::group::{
    signed_config::{Setting, testing},
    state::{GroupCommand, HealthChange, HealthState, ProposalResult},
};

use super::{
    active_faults::FaultScope,
    agent::SimAgent,
    event::SimEvent,
    faults::Fault,
    invariants,
    net::Node,
    queue::Ms,
    simulation::{GROUP_TICK_INTERVAL, Simulation},
    tunnel::{Side, SimSnapshot, TunnelMessage},
};

/// A member is marked as down after it has been unreachable for this long.
const PEER_TIMEOUT: Ms = 4_000;
/// Members report to gateways at least this often, even if nothing has changed.
const SNAPSHOT_INTERVAL: Ms = 5_000;
/// Minimum interval between the leader's proposals of health changes.
const HEALTH_REPORT_INTERVAL: Ms = 1_000;

#[derive(Debug, Default)]
pub(crate) struct PeerContacts {
    /// When the leader last reached each member, and when any member did.
    last_contact: BTreeMap<usize, (Ms, Ms)>,
    last_health_report: Ms,
    last_snapshot: Ms,
}

impl Simulation {
    /// Whether both run and can reach each other.
    pub(crate) fn can_communicate(&self, one: usize, two: usize) -> bool {
        let near = Node::Agent(one);
        let far = Node::Agent(two);
        let up = |agent: &SimAgent| agent.is_up(self.now);
        one == two && up(&self.agents[one])
            || up(&self.agents[one])
                && up(&self.agents[two])
                && self.net.is_open(near, far)
                && self.net.is_open(far, near)
    }

    pub(crate) fn has_majority(&self, agent: usize) -> bool {
        let reachable = (0..self.agents.len()).filter(|other| self.can_communicate(agent, *other));
        reachable.count() * 2 > self.agents.len()
    }

    /// Whether the agent is in touch with a leader that has a majority.
    pub(crate) fn in_quorum(&self, agent: usize) -> bool {
        self.raft
            .leader
            .is_some_and(|leader| self.has_majority(leader) && self.can_communicate(agent, leader))
    }

    /// Adds an entry to the log; the leader applies it at once.
    pub(crate) fn append(&mut self, command: GroupCommand) -> ProposalResult {
        self.last_request += 1;
        let request = self.last_request;
        self.append_as(request, command)
    }

    fn append_as(&mut self, request: u128, command: GroupCommand) -> ProposalResult {
        let leader = self.raft.leader.unwrap();
        if matches!(command, GroupCommand::Install { .. }) {
            self.run_log.config_changed = self.now;
        }
        let at_ms =
            (1_800_000_000_000 + self.now as i64 + self.agents[leader].clock_ms).unsigned_abs();
        let answer = self.raft.append(request, at_ms, command);
        self.catch_up(leader);
        answer
    }

    /// Requests a change through a member. Sometimes the answer is lost, and the same request is
    /// sent again.
    pub(crate) fn propose(&mut self, by: usize, command: GroupCommand) -> Option<ProposalResult> {
        let reached = self.agents[by].is_up(self.now) && self.in_quorum(by);
        if !reached {
            self.run_log.edits_refused += 1;
            return None;
        }
        let before = self.raft.latest_state();
        let answer = self.append(command.clone());
        if self.rng.with_probability_percent(20) {
            let once = self.raft.latest_state();
            let request = self.last_request;
            let again = self.append_as(request, command);
            let twice = self.raft.latest_state();
            self.check(|_| {
                invariants::replicas_agree::check_applied_once(&answer, &again, &once, &twice)
            });
        }
        let after = self.raft.latest_state();
        self.check(|_| invariants::replicas_agree::check_revision_is_monotonic(&before, &after));
        self.trace_event(|| format!("group: {answer:?}"));
        Some(answer)
    }

    /// Installs a setting through a member. Returns `None` without quorum, or if the setting
    /// changes nothing.
    pub(crate) fn edit(&mut self, by: usize, setting: Setting) -> Option<ProposalResult> {
        let update = testing::update(&self.raft.latest_state().signed_config, vec![setting])?;
        self.propose(by, GroupCommand::Install { update })
    }

    /// Applies the entries that the agent has not applied yet, one by one, and informs the
    /// gateways.
    pub(crate) fn catch_up(&mut self, agent: usize) {
        let applied = self.agents[agent].applied;
        let end = self.raft.log.len();
        if applied == end {
            return;
        }
        let mut state = self.agents[agent].state.as_ref().clone();
        self.raft.log[applied..end]
            .iter()
            .for_each(|proposal| drop(state.apply(proposal)));
        let replica = &state;
        let expected = self.raft.state_at(end);
        let agrees = invariants::replicas_agree::check_replica_matches(replica, &expected);
        let boot = self.agents[agent].boot;
        // The same `Arc`, so that readers can tell that nothing changed.
        for resource in self.agents[agent].apply_state(end, expected) {
            self.queue.schedule(
                self.now,
                SimEvent::Probe {
                    agent,
                    boot,
                    resource,
                },
            );
        }
        self.check(|_| agrees);
        self.send_snapshots(agent);
        self.schedule_health_report(agent);
    }

    pub(crate) fn send_snapshots(&mut self, agent: usize) {
        for tunnel in self.agents[agent]
            .tunnels
            .values()
            .map(|(tunnel, _)| *tunnel)
            .collect::<Vec<_>>()
        {
            let snapshot = self.snapshot_of(agent);
            self.send(
                tunnel,
                Side::Gateway,
                TunnelMessage::Snapshot(Box::new(snapshot)),
            );
        }
    }

    pub(crate) fn snapshot_of(&self, agent: usize) -> SimSnapshot {
        let SimAgent { state, usage, .. } = &self.agents[agent];
        SimSnapshot {
            state: state.clone(),
            usage: *usage,
        }
    }

    pub(crate) fn on_group_tick(&mut self) {
        self.queue
            .schedule(self.now + GROUP_TICK_INTERVAL, SimEvent::GroupTick);
        let able: Vec<_> = (0..self.agents.len())
            .filter(|agent| self.agents[*agent].is_up(self.now) && self.has_majority(*agent))
            .collect();
        if self.raft.elect(&able, self.now) {
            let leader = self.raft.leader;
            let term = self.raft.term;
            self.trace_event(|| format!("group: {leader:?} leads in term {term}"));
            able.iter()
                .for_each(|agent| _ = self.peers.last_contact.insert(*agent, (self.now, self.now)));
            self.catch_up(leader.unwrap());
        }
        let repeats = self.now >= self.peers.last_snapshot + SNAPSHOT_INTERVAL;
        for agent in 0..self.agents.len() {
            if !self.agents[agent].is_up(self.now) {
                continue;
            }
            if self.in_quorum(agent) && self.rng.with_probability_percent(80) {
                self.catch_up(agent);
            }
            if repeats {
                self.send_snapshots(agent);
            }
        }
        if repeats {
            self.peers.last_snapshot = self.now;
        }
        self.update_peer_health();
    }

    /// Updates the leader's view of its peers' health. A member that another peer can reach is only
    /// suspect.
    fn update_peer_health(&mut self) {
        let Some(leader) = self.raft.leader.filter(|leader| self.in_quorum(*leader)) else {
            return;
        };
        let others = 0..self.agents.len();
        let mut changes = Vec::new();
        for agent in others.clone() {
            let by_leader = self.can_communicate(leader, agent);
            let by_any = others
                .clone()
                .any(|other| other != agent && self.can_communicate(other, agent));
            let (near, any) = self
                .peers
                .last_contact
                .entry(agent)
                .or_insert((self.now, self.now));
            *near = if by_leader { self.now } else { *near };
            *any = if by_any { self.now } else { *any };
            let silent = |since: Ms| self.now >= since + PEER_TIMEOUT;
            let status = match (silent(*near), silent(*any)) {
                (false, _) => HealthState::Up,
                (true, false) => HealthState::Suspect,
                (true, true) => HealthState::Down,
            };
            let member = self.ids[agent];
            let known = self.agents[leader].state.members.get(&member);
            if known.is_some_and(|known| known.health.status != status) {
                changes.push(HealthChange {
                    member,
                    resource: None,
                    status,
                    detail: String::new(),
                });
            }
        }
        if !changes.is_empty() && self.now >= self.peers.last_health_report + HEALTH_REPORT_INTERVAL
        {
            self.peers.last_health_report = self.now;
            self.propose(leader, GroupCommand::Health { changes });
        }
    }

    /// Checks a resource, and plans the next check.
    pub(crate) fn run_probe(&mut self, agent: usize, resource: &warren_core::id::Name) {
        let Some(number) = self.resources.iter().position(|name| name == resource) else {
            return;
        };
        let reached = !self.active_faults.is_active(FaultScope::Target(number))
            && !self
                .active_faults
                .is_active(FaultScope::Path(agent, number));
        let result = match reached {
            true => warren_core::status::target_health::CheckResult::Pass,
            false => warren_core::status::target_health::CheckResult::Fail,
        };
        let before = self.agents[agent].resource_status(resource);
        let random = self.rng.next_u64();
        let Some(next) = self.agents[agent].record_probe(resource, result, random) else {
            return;
        };
        let after = self.agents[agent].resource_status(resource);
        if before != after {
            self.trace_event(|| format!("a{agent}: {resource} is {}", after.into_str()));
            *self
                .run_log
                .health_changes
                .entry((agent, number))
                .or_default() += 1;
        }
        let boot = self.agents[agent].boot;
        self.queue.schedule(
            self.now + next,
            SimEvent::Probe {
                agent,
                boot,
                resource: resource.clone(),
            },
        );
        self.schedule_health_report(agent);
    }

    /// Schedules a health report after a short delay, so that changes are batched.
    pub(crate) fn schedule_health_report(&mut self, agent: usize) {
        if self.agents[agent].is_reporting
            || self.agents[agent].unreported_health_changes().is_empty()
        {
            return;
        }
        self.agents[agent].is_reporting = true;
        let boot = self.agents[agent].boot;
        self.queue
            .schedule(self.now + 1_000, SimEvent::ReportHealth { agent, boot });
    }

    pub(crate) fn report_health(&mut self, agent: usize) {
        let changes = self.agents[agent].unreported_health_changes();
        if changes.is_empty() {
            self.agents[agent].is_reporting = false;
            return;
        }
        let wait = match self.propose(agent, GroupCommand::Health { changes }) {
            Some(_) => {
                self.agents[agent].report_backoff = warren_core::limits::backoff::Backoff::STANDARD;
                1_000
            }
            None => {
                let random = self.rng.next_u64();
                let wait = self.agents[agent].report_backoff.next_delay(random);
                u64::try_from(wait.as_millis()).unwrap().max(1)
            }
        };
        let boot = self.agents[agent].boot;
        self.queue
            .schedule(self.now + wait, SimEvent::ReportHealth { agent, boot });
    }

    /// Whether no fault is active, apart from clock skew.
    pub(crate) fn has_no_active_fault(&self) -> bool {
        let clock = |fault: &Fault| matches!(fault, Fault::ClockSkew { .. });
        let on = |scheduled: &super::faults::ScheduledFault| {
            scheduled.at <= self.now
                && self.now < scheduled.at + scheduled.duration
                && !clock(&scheduled.fault)
        };
        !self.faults.iter().any(on)
    }
}
