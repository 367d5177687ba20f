//! What all gateways together know about an agent from routing sessions to it: how many it has, and
//! whether it is ejected or slow.
//!
//! A session counts at the gateway that chose its agent. Each gateway publishes only its own part.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use warren_balance::MemberFindings;
use warren_core::id::{AgentId, Name};

use super::{group::GroupEntryState, remote_agents::PeerReportClock};

/// The age from which a session counts in the balancing of peer gateways. If they reacted to
/// shorter ones, which have ended by the time they hear of them, they would all swing between
/// agents together.
const SETTLED_AGE: Duration = Duration::from_secs(3);
/// Maximum number of resources that are named for one agent, in a report that all tenants share.
const MAX_NAMED_RESOURCES: usize = 16;

/// What one or more gateways have seen of an agent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AgentUsage {
    /// The open sessions, including those that are being opened.
    pub sessions: u32,
    /// Those of them that have been open for a few seconds.
    pub settled_sessions: u32,
    /// The agent is ejected for all resources.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub fails_to_open: bool,
    /// The evidence, for each resource for which the agent is ejected or slow.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub ejected: BTreeMap<Name, String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub slow: BTreeMap<Name, String>,
}

impl AgentUsage {
    /// Adds another gateway's part.
    pub fn merge(&mut self, other: &Self) {
        self.sessions = self.sessions.saturating_add(other.sessions);
        self.settled_sessions = self.settled_sessions.saturating_add(other.settled_sessions);
        self.fails_to_open |= other.fails_to_open;
        self.ejected.extend(other.ejected.clone());
        self.slow.extend(other.slow.clone());
    }

    /// Returns whether a gateway has ejected the agent from load balancing for `resource`.
    pub fn is_ejected(&self, resource: &Name) -> bool {
        self.fails_to_open || self.ejected.contains_key(resource)
    }

    /// Returns the detail of the agent's `ejected` condition, if it has one.
    pub(super) fn describe_ejection(&self) -> Option<String> {
        if self.fails_to_open {
            return Some("it has failed to open several sessions in a row".to_owned());
        }
        describe_resources(&self.ejected)
    }

    pub(super) fn describe_slowness(&self) -> Option<String> {
        describe_resources(&self.slow)
    }

    fn set_findings(&mut self, findings: &MemberFindings) {
        self.fails_to_open = findings.fails_to_open;
        self.ejected = to_text(&findings.ejected);
        self.slow = to_text(&findings.slow);
    }
}

fn to_text(evidence: &BTreeMap<Name, impl ToString>) -> BTreeMap<Name, String> {
    evidence
        .iter()
        .take(MAX_NAMED_RESOURCES)
        .map(|(resource, one)| (resource.clone(), one.to_string()))
        .collect()
}

fn describe_resources(evidence: &BTreeMap<Name, String>) -> Option<String> {
    let described: Vec<_> = evidence
        .iter()
        .map(|(resource, one)| format!("for `{resource}`, {one}"))
        .collect();
    (!described.is_empty()).then(|| described.join("; "))
}

/// The sessions that this gateway has routed to a group's agents, and what its peers have reported.
#[derive(Debug)]
pub(super) struct GroupUsage {
    created: Instant,
    own: BTreeMap<AgentId, Arc<Mutex<SessionCounts>>>,
    /// The sessions that peers have routed over this gateway's tunnels. They are known here before
    /// they are reported.
    carried: BTreeMap<AgentId, Arc<Mutex<SessionCounts>>>,
    /// The sum of the peers' reports.
    pub(super) peers: BTreeMap<AgentId, AgentUsage>,
    peer_reports: Arc<PeerReportClock>,
}

#[derive(Debug, Default)]
struct SessionCounts {
    total: u32,
    /// The open sessions by the second in which they began, counted from [`GroupUsage::created`].
    by_second: BTreeMap<u64, u32>,
}

/// Counts a session against its agent until it is dropped.
#[derive(Debug)]
pub struct CountedSession {
    counts: Arc<Mutex<SessionCounts>>,
    second: u64,
}

impl Drop for CountedSession {
    fn drop(&mut self) {
        let mut counts = self.counts.lock();
        counts.total -= 1;
        let left = counts.by_second.entry(self.second).or_insert(1);
        *left -= 1;
        if *left == 0 {
            counts.by_second.remove(&self.second);
        }
    }
}

impl GroupUsage {
    pub(super) const fn new(peer_reports: Arc<PeerReportClock>, now: Instant) -> Self {
        Self {
            created: now,
            own: BTreeMap::new(),
            carried: BTreeMap::new(),
            peers: BTreeMap::new(),
            peer_reports,
        }
    }

    /// Counts a session that this gateway has routed, or one that a peer has if `is_for_peer`.
    pub(super) fn count_session(
        &mut self,
        agent: AgentId,
        is_for_peer: bool,
        now: Instant,
    ) -> CountedSession {
        let second = now.saturating_duration_since(self.created).as_secs();
        let all = if is_for_peer {
            &mut self.carried
        } else {
            &mut self.own
        };
        let shared = all.entry(agent).or_default();
        let mut counts = shared.lock();
        counts.total += 1;
        *counts.by_second.entry(second).or_default() += 1;
        CountedSession {
            counts: shared.clone(),
            second,
        }
    }

    pub(super) fn own_sessions(&self, agent: AgentId) -> u32 {
        self.own.get(&agent).map_or(0, |counts| counts.lock().total)
    }

    /// Returns this gateway's sessions on the agent, and the settled ones of its peers.
    pub(super) fn sessions_for_balancing(&self, agent: AgentId, now: Instant) -> u32 {
        let at_peers = self
            .recent_peer_usage(now)
            .and_then(|usage| usage.get(&agent));
        self.own_sessions(agent)
            .saturating_add(at_peers.map_or(0, |usage| usage.settled_sessions))
    }

    /// Forgets the agents that have no session.
    pub(super) fn shrink(&mut self) {
        self.own.retain(|_, counts| counts.lock().total > 0);
        self.carried.retain(|_, counts| counts.lock().total > 0);
    }

    fn recent_peer_usage(&self, now: Instant) -> Option<&BTreeMap<AgentId, AgentUsage>> {
        self.peer_reports.is_recent(now).then_some(&self.peers)
    }

    fn own_usage(&self, now: Instant) -> BTreeMap<AgentId, AgentUsage> {
        let first_young = now
            .saturating_duration_since(self.created)
            .saturating_sub(SETTLED_AGE)
            .as_secs();

        let mut usage = BTreeMap::new();
        for (id, counts) in &self.own {
            let counts = counts.lock();
            if counts.total == 0 {
                continue;
            }

            let young: u32 = counts
                .by_second
                .range(first_young..)
                .map(|(_, count)| count)
                .sum();
            let agent_usage = AgentUsage {
                sessions: counts.total,
                settled_sessions: counts.total - young,
                ..AgentUsage::default()
            };
            usage.insert(*id, agent_usage);
        }
        usage
    }
}

pub(crate) fn own_usage(state: &GroupEntryState, now: Instant) -> BTreeMap<AgentId, AgentUsage> {
    let mut usage = state.usage.own_usage(now);
    for (id, findings) in state.balancer.findings(now) {
        usage.entry(id).or_default().set_findings(&findings);
    }
    usage
}

/// Returns whether this gateway has sessions or findings, both of which end without marking the
/// group.
pub(super) fn has_local_usage(state: &GroupEntryState, now: Instant) -> bool {
    let mut carried = state.usage.carried.values();
    carried.any(|counts| counts.lock().total > 0) || !own_usage(state, now).is_empty()
}

/// Returns the usage of the group's agents through all gateways.
pub(super) fn total_usage(state: &GroupEntryState, now: Instant) -> BTreeMap<AgentId, AgentUsage> {
    let mut usage = state
        .usage
        .recent_peer_usage(now)
        .cloned()
        .unwrap_or_default();
    for (id, carried) in &state.usage.carried {
        let at_peers = usage.entry(*id).or_default();
        at_peers.sessions = at_peers.sessions.max(carried.lock().total);
    }
    for (id, own) in own_usage(state, now) {
        usage.entry(id).or_default().merge(&own);
    }
    usage
}
