//! A simulated agent process: its uplink, its health checks and its replica of the group's state.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use warren_agent_reconnect::Uplink;
use warren_core::{
    group::state::{GroupState, HealthChange, HealthState, Revision},
    id::{AgentId, Name},
    limits::backoff::Backoff,
    status::{
        host_usage::HostUsage,
        target_health::{CheckResult, HealthTracker},
    },
};

use super::{net::Node, queue::Ms, tunnel::TunnelId};

/// The health check interval. Checks run five times as often while a status is in transition.
const PROBE_INTERVAL: Ms = 10_000;
pub(crate) const SLOTS: usize = 2;

#[derive(Debug)]
pub(crate) struct SimAgent {
    pub(crate) id: AgentId,
    pub(crate) number: usize,
    pub(crate) is_alive: bool,
    pub(crate) frozen_until: Ms,
    /// The number of the current process. Events planned for an earlier one are ignored.
    pub(crate) boot: u32,
    pub(crate) uplink: Uplink,
    /// When the uplink's next timeout is scheduled, to avoid scheduling it twice.
    pub(crate) uplink_due: Option<Ms>,
    /// Connections that are being made, by epoch.
    pub(crate) dialing: BTreeSet<u64>,
    /// Connections, by epoch, with the time of the last message.
    pub(crate) tunnels: BTreeMap<u64, (TunnelId, Ms)>,
    /// Entries of the log that it has applied.
    pub(crate) applied: usize,
    pub(crate) state: Arc<GroupState>,
    pub(crate) probes: BTreeMap<Name, ProbeState>,
    pub(crate) report_backoff: Backoff,
    pub(crate) is_reporting: bool,
    pub(crate) usage: HostUsage,
    /// The number of active faults of each kind. Faults can overlap.
    pub(crate) drains: u32,
    pub(crate) fails: u32,
    pub(crate) slow: u32,
    pub(crate) exhausted: u32,
    pub(crate) clock_ms: i64,
}

#[derive(Debug)]
pub(crate) struct ProbeState {
    revision: Revision,
    pub(crate) tracker: HealthTracker,
    pub(crate) has_result: bool,
}

impl SimAgent {
    pub(crate) fn new(number: usize, uplink: Uplink) -> Self {
        Self {
            id: AgentId::from_random(number as u64 + 1),
            number,
            is_alive: true,
            frozen_until: 0,
            boot: 1,
            uplink,
            uplink_due: None,
            dialing: BTreeSet::new(),
            tunnels: BTreeMap::new(),
            applied: 0,
            state: Arc::default(),
            probes: BTreeMap::new(),
            report_backoff: Backoff::STANDARD,
            is_reporting: false,
            usage: HostUsage::default(),
            drains: 0,
            fails: 0,
            slow: 0,
            exhausted: 0,
            clock_ms: 0,
        }
    }

    pub(crate) fn node(&self) -> Node {
        Node::Agent(self.number)
    }

    /// Whether it runs and answers.
    pub(crate) fn is_up(&self, now: Ms) -> bool {
        self.is_alive && self.frozen_until <= now
    }

    /// Installs a new group state. Returns the resources that need a first health check.
    pub(crate) fn apply_state(&mut self, applied: usize, state: Arc<GroupState>) -> Vec<Name> {
        self.applied = applied;
        self.state = state;
        let revision_of = |name| (name, crate::gateway::target_revision(&self.state, name));
        let revisions: BTreeMap<_, _> = self
            .state
            .config
            .resources
            .keys()
            .map(revision_of)
            .collect();
        self.probes
            .retain(|name, probe| revisions.get(name) == Some(&probe.revision));
        let mut added = Vec::new();
        for (name, revision) in revisions {
            if self.probes.contains_key(name) {
                continue;
            }
            let tracker = HealthTracker::from_status(self.state.resource_status(self.id, name));
            self.probes.insert(
                name.clone(),
                ProbeState {
                    revision,
                    tracker,
                    has_result: false,
                },
            );
            added.push(name.clone());
        }
        added
    }

    /// Records a health check result. Returns the jittered delay until the next check.
    pub(crate) fn record_probe(
        &mut self,
        name: &Name,
        result: CheckResult,
        random: u64,
    ) -> Option<Ms> {
        let probe = self.probes.get_mut(name)?;
        probe.tracker.record_check(result);
        probe.has_result = true;
        let interval = if probe.tracker.may_change_on_next_check() {
            PROBE_INTERVAL / 5
        } else {
            PROBE_INTERVAL
        };
        Some(interval * (80 + random % 41) / 100)
    }

    /// Returns the health changes that are not yet in this agent's replica of the state.
    pub(crate) fn unreported_health_changes(&self) -> Vec<HealthChange> {
        if !self.state.members.contains_key(&self.id) {
            return Vec::new();
        }
        let differs = |(name, probe): &(&Name, &ProbeState)| {
            probe.has_result && self.state.resource_status(self.id, name) != probe.tracker.status()
        };
        let change = |(name, probe): (&Name, &ProbeState)| HealthChange {
            member: self.id,
            resource: Some(name.clone()),
            status: probe.tracker.status(),
            detail: "refused".to_owned(),
        };
        self.probes.iter().filter(differs).map(change).collect()
    }

    pub(crate) fn resource_status(&self, name: &Name) -> HealthState {
        self.probes
            .get(name)
            .map_or(HealthState::Up, |probe| probe.tracker.status())
    }
}
