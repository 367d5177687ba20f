//! A simulated agent process: its uplink, its health checks and its replica of the group's state.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use warren_core::{
    backoff::Backoff,
    id::{AgentId, Name},
    judge::{Evidence, Judge},
    state::{GroupState, Revision, Verdict, VerdictChange},
    uplink::Uplink,
    vitals::Vitals,
};

use super::{net::Node, queue::Ms, tunnel::TunnelId};

/// The health check interval. Checks run five times as often while a status is in transition.
const PROBE_EVERY: Ms = 10_000;
pub(crate) const SLOTS: usize = 2;

#[derive(Debug)]
pub(crate) struct Agent {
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
    pub(crate) dialling: BTreeSet<u64>,
    /// Connections, by epoch, with the time of the last message.
    pub(crate) tunnels: BTreeMap<u64, (TunnelId, Ms)>,
    /// Entries of the log that it has applied.
    pub(crate) applied: usize,
    pub(crate) state: Arc<GroupState>,
    pub(crate) board: BTreeMap<Name, Watched>,
    pub(crate) telling: Backoff,
    pub(crate) is_telling: bool,
    pub(crate) vitals: Vitals,
    /// The number of active faults of each kind. Faults can overlap.
    pub(crate) drains: u32,
    pub(crate) fails: u32,
    pub(crate) slow: u32,
    pub(crate) exhausted: u32,
    pub(crate) clock_ms: i64,
}

#[derive(Debug)]
pub(crate) struct Watched {
    revision: Revision,
    pub(crate) judge: Judge,
    pub(crate) seen: bool,
}

impl Agent {
    pub(crate) fn new(number: usize, uplink: Uplink) -> Self {
        Self {
            id: AgentId::from_random(number as u64 + 1),
            number,
            is_alive: true,
            frozen_until: 0,
            boot: 1,
            uplink,
            uplink_due: None,
            dialling: BTreeSet::new(),
            tunnels: BTreeMap::new(),
            applied: 0,
            state: Arc::default(),
            board: BTreeMap::new(),
            telling: Backoff::new(Duration::from_secs(1), Duration::from_secs(10), Duration::ZERO),
            is_telling: false,
            vitals: Vitals::default(),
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
    pub(crate) fn adopt(&mut self, applied: usize, state: Arc<GroupState>) -> Vec<Name> {
        (self.applied, self.state) = (applied, state);
        let revisions = &self.state.resource_revisions;
        self.board.retain(|name, watched| revisions.get(name) == Some(&watched.revision));
        let mut fresh = Vec::new();
        for (name, revision) in revisions {
            if self.board.contains_key(name) {
                continue;
            }
            let judge = Judge::resume(self.state.resource_verdict(self.id, name));
            self.board.insert(name.clone(), Watched { revision: *revision, judge, seen: false });
            fresh.push(name.clone());
        }
        fresh
    }

    /// Records a health check result. Returns the jittered delay until the next check.
    pub(crate) fn look(&mut self, name: &Name, evidence: Evidence, random: u64) -> Option<Ms> {
        let watched = self.board.get_mut(name)?;
        watched.judge.observe(evidence);
        watched.seen = true;
        let every = if watched.judge.is_undecided() { PROBE_EVERY / 5 } else { PROBE_EVERY };
        Some(every * (80 + random % 41) / 100)
    }

    /// Returns the health changes that are not yet in this agent's replica of the state.
    pub(crate) fn untold(&self) -> Vec<VerdictChange> {
        if !self.state.members.contains_key(&self.id) {
            return Vec::new();
        }
        let differs = |(name, watched): &(&Name, &Watched)| {
            watched.seen && self.state.resource_verdict(self.id, name) != watched.judge.verdict()
        };
        let change = |(name, watched): (&Name, &Watched)| VerdictChange {
            member: self.id,
            resource: Some(name.clone()),
            verdict: watched.judge.verdict(),
            detail: "refused".to_owned(),
        };
        self.board.iter().filter(differs).map(change).collect()
    }

    pub(crate) fn verdict(&self, name: &Name) -> Verdict {
        self.board.get(name).map_or(Verdict::Up, |watched| watched.judge.verdict())
    }
}
