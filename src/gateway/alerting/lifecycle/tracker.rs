//! The state machine that turns observations of one group into events.
//!
//! A change becomes an event once it has lasted for its delay, so a tunnel that is only being
//! replaced causes none. When a gateway starts or disappears, agents get a longer grace period to
//! reconnect.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use warren_core::{
    group::timing::{Timing, millis},
    id::{AgentId, Name},
    metadata::Metadata,
    status::ServiceState,
};

use super::{
    event::{
        AGENT_CONNECTED, AGENT_DISCONNECTED, GROUP_DELETED, GROUP_STATE_CHANGED, RESOURCE_DELETED,
        RESOURCE_DOWN, RESOURCE_UP,
    },
    observation::{Cause, ObservedGroup, ResourceHealth},
};

/// How long an agent must be disconnected, a resource down, or a group in another state.
const OUTAGE_DELAY_MS: u64 = 5_000;
/// A new resource's metadata is saved just after the resource itself.
const UP_DELAY_MS: u64 = 500;
/// A gateway that has just taken over may not have the latest config yet.
const DELETION_DELAY_MS: u64 = 2_500;

/// What the events so far have said about a group. Saved in the store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ReportedState {
    /// `None` until the first state change.
    state: Option<String>,
    /// Whether each agent is connected.
    agents: BTreeMap<AgentId, bool>,
    /// Whether each resource is up.
    pub resources: BTreeMap<Name, bool>,
    /// The last known metadata of resources, which is gone from the store when their deletion is
    /// reported.
    pub resource_metadata: BTreeMap<Name, Metadata>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Agent(AgentId),
    Resource(Name),
    Group,
}

/// A change that is to be recorded as an event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Transition {
    pub kind: &'static str,
    pub subject: Subject,
    pub state: String,
    pub previous_state: String,
    pub cause: Cause,
}

/// Times in milliseconds on a monotonic clock.
#[derive(Debug, Clone, Copy)]
pub(super) struct TrackerClock {
    pub now_ms: u64,
    /// When a gateway last started or disappeared, or observations resumed after a gap.
    pub disrupted_ms: u64,
}

#[derive(Debug, Default)]
pub(super) struct GroupTracker {
    pub reported: ReportedState,
    /// When each change that is not yet reported was first observed, by subject and event type.
    pending: BTreeMap<(Subject, &'static str), u64>,
}

/// One update of a tracker. A pending change that it does not observe again is forgotten.
struct Debouncer<'a> {
    now_ms: u64,
    before: BTreeMap<(Subject, &'static str), u64>,
    pending: &'a mut BTreeMap<(Subject, &'static str), u64>,
    due: Vec<Transition>,
}

impl GroupTracker {
    pub(super) fn new(reported: ReportedState) -> Self {
        Self {
            reported,
            pending: BTreeMap::new(),
        }
    }

    /// Returns the changes that are due, causes first, and counts them as reported.
    pub(super) fn update(
        &mut self,
        observed: &ObservedGroup,
        is_revoked: impl Fn(AgentId) -> bool,
        clock: TrackerClock,
    ) -> Vec<Transition> {
        let before = std::mem::take(&mut self.pending);
        let mut changes = Debouncer {
            now_ms: clock.now_ms,
            before,
            pending: &mut self.pending,
            due: Vec::new(),
        };
        let is_in_grace = self
            .reported
            .update_agents(observed, is_revoked, clock, &mut changes);
        if let Some(resources) = &observed.resources {
            self.reported
                .update_resources(resources, is_in_grace, &mut changes);
        }
        let previous = self.reported.group_state();
        if !is_in_grace && observed.state != previous {
            let change = Transition {
                kind: GROUP_STATE_CHANGED,
                subject: Subject::Group,
                state: observed.state.clone(),
                previous_state: previous.to_owned(),
                cause: observed.cause.clone(),
            };
            if changes.observe(change, OUTAGE_DELAY_MS) {
                self.reported.state = Some(observed.state.clone());
            }
        }
        changes.due
    }

    /// Returns whether a change is waiting for its delay, so that time alone may make it due.
    pub(super) fn has_pending_changes(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Returns the last events of a group that was deleted.
    pub(super) fn finish(&self) -> Vec<Transition> {
        let reported = &self.reported;
        let agents = reported
            .agents
            .iter()
            .filter(|(_, is_connected)| **is_connected);
        let agents = agents.map(|(id, _)| agent_change(*id, Some(true), false, revoked()));
        let resources = reported
            .resources
            .iter()
            .map(|(name, is_up)| resource_change(name, Some(*is_up), None));
        let group = Transition {
            kind: GROUP_DELETED,
            subject: Subject::Group,
            state: "deleted".to_owned(),
            previous_state: reported.group_state().to_owned(),
            cause: Cause::default(),
        };
        agents.chain(resources).chain([group]).collect()
    }
}

impl ReportedState {
    fn group_state(&self) -> &str {
        self.state
            .as_deref()
            .unwrap_or(ServiceState::AwaitingSetup.into_str())
    }

    /// Returns whether an agent is in its grace period, during which the group only appears to be
    /// unhealthy.
    fn update_agents(
        &mut self,
        observed: &ObservedGroup,
        is_revoked: impl Fn(AgentId) -> bool,
        clock: TrackerClock,
        changes: &mut Debouncer<'_>,
    ) -> bool {
        let mut is_in_grace = false;
        self.agents.retain(|id, is_connected| {
            if is_revoked(*id) {
                changes
                    .due
                    .extend(is_connected.then(|| agent_change(*id, Some(true), false, revoked())));
                return false;
            }
            if *is_connected && !observed.agents.contains_key(id) {
                let cause = Cause::new("no_tunnel", "the agent has no tunnel to any gateway");
                let change = agent_change(*id, Some(true), false, cause);
                let has_grace = changes.since_ms(&change) <= clock.disrupted_ms;
                let delay_ms = if has_grace {
                    millis(Timing::current().reconnect_grace)
                } else {
                    OUTAGE_DELAY_MS
                };
                *is_connected = !changes.observe(change, delay_ms);
                is_in_grace |= has_grace && *is_connected;
            }
            true
        });
        for (id, _) in observed
            .agents
            .iter()
            .filter(|(id, has_joined)| **has_joined && !is_revoked(**id))
        {
            let previous = self.agents.insert(*id, true);
            if previous != Some(true) {
                changes
                    .due
                    .push(agent_change(*id, previous, true, Cause::default()));
            }
        }
        is_in_grace
    }

    fn update_resources(
        &mut self,
        observed: &BTreeMap<Name, ResourceHealth>,
        is_in_grace: bool,
        changes: &mut Debouncer<'_>,
    ) {
        self.resources.retain(|name, is_up| {
            observed.contains_key(name)
                || !changes.observe(resource_change(name, Some(*is_up), None), DELETION_DELAY_MS)
        });
        for (name, health) in observed {
            let (is_up, delay_ms) = match health {
                ResourceHealth::Up => (true, UP_DELAY_MS),
                ResourceHealth::Down(_) if !is_in_grace => (false, OUTAGE_DELAY_MS),
                ResourceHealth::Down(_) | ResourceHealth::Unknown => continue,
            };
            let previous = self.resources.get(name).copied();
            if previous != Some(is_up)
                && changes.observe(resource_change(name, previous, Some(health)), delay_ms)
            {
                self.resources.insert(name.clone(), is_up);
            }
        }
    }
}

impl Debouncer<'_> {
    fn since_ms(&self, change: &Transition) -> u64 {
        self.before
            .get(&(change.subject.clone(), change.kind))
            .copied()
            .unwrap_or(self.now_ms)
    }

    /// Returns whether the change has lasted for `delay_ms` and is now due.
    fn observe(&mut self, change: Transition, delay_ms: u64) -> bool {
        let since_ms = self.since_ms(&change);
        let is_due = self.now_ms >= since_ms + delay_ms;
        if is_due {
            self.due.push(change);
        } else {
            self.pending.insert((change.subject, change.kind), since_ms);
        }
        is_due
    }
}

fn revoked() -> Cause {
    Cause::new("revoked", "the agent was revoked")
}

fn agent_change(
    id: AgentId,
    was_connected: Option<bool>,
    is_connected: bool,
    cause: Cause,
) -> Transition {
    let state = |is_connected| {
        if is_connected {
            "connected"
        } else {
            "disconnected"
        }
        .to_owned()
    };
    Transition {
        kind: if is_connected {
            AGENT_CONNECTED
        } else {
            AGENT_DISCONNECTED
        },
        subject: Subject::Agent(id),
        state: state(is_connected),
        previous_state: was_connected.map(state).unwrap_or_default(),
        cause,
    }
}

/// `health` is `None` for a deleted resource.
fn resource_change(
    name: &Name,
    was_up: Option<bool>,
    health: Option<&ResourceHealth>,
) -> Transition {
    let (kind, state, cause) = match health {
        None => (RESOURCE_DELETED, "deleted", Cause::default()),
        Some(ResourceHealth::Down(cause)) => (RESOURCE_DOWN, "down", cause.clone()),
        Some(_) => (RESOURCE_UP, "up", Cause::default()),
    };
    let previous_state = was_up
        .map_or("", |was_up| if was_up { "up" } else { "down" })
        .to_owned();
    Transition {
        kind,
        subject: Subject::Resource(name.clone()),
        state: state.to_owned(),
        previous_state,
        cause,
    }
}

#[cfg(test)]
mod tests;
