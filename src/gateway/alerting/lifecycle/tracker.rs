//! The state machine that turns observations of one group, or of the gateways, into events.
//!
//! A change becomes an event once it has lasted for its delay, so a tunnel that is only being
//! replaced causes none. When a gateway starts or disappears, agents get a longer grace period to
//! reconnect.
//!
//! Events copy their state and severity from the health evaluation. The tracker decides only when a
//! change has lasted long enough, and whether it also goes to the operators' receivers.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};
use warren_core::{
    condition::{ConditionKind, Severity},
    group::timing::{Timing, millis},
    id::{AgentId, Name},
    metadata::Metadata,
    status::{ServiceState, StateReason},
};

use super::{
    event::{
        AGENT_CONNECTED, AGENT_DISCONNECTED, CONDITION_CLEARED, CONDITION_RAISED, EventCondition,
        EventData, GROUP_DELETED, GROUP_STATE_CHANGED, RESOURCE_DELETED, RESOURCE_DOWN,
        RESOURCE_UP,
    },
    observation::{KeyedConditions, ObservedGroup, ObservedStatus, condition_key},
};
use crate::timeouts::DebounceTimeouts;

/// What the events so far have said about a group. Saved in the store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ReportedState {
    status: ObservedStatus,
    /// Whether each agent is connected.
    agents: BTreeMap<AgentId, bool>,
    pub resources: BTreeMap<Name, ObservedStatus>,
    /// The last known metadata of resources, which is gone from the store when their deletion is
    /// reported.
    pub resource_metadata: BTreeMap<Name, Metadata>,
    /// By the key in [`KeyedConditions`]. `None` for a condition that a notification about the
    /// group's state has named, which gets no events of its own.
    pub conditions: BTreeMap<String, Option<EventCondition>>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    Agent(AgentId),
    Resource(Name),
    Group,
}

/// A change that is to be recorded as an event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Transition {
    pub kind: &'static str,
    pub subject: Subject,
    /// Lacks the customer, group, agent and resource, which are read from the store.
    pub data: EventData,
}

/// An update reports no further resource once it has this many transitions. The others stay pending,
/// which bounds the transaction that records it.
const MAX_DUE: usize = 200;

const STATE_CONNECTED: &str = "connected";
const STATE_DISCONNECTED: &str = "disconnected";

/// Times in milliseconds on a monotonic clock.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TrackerClock {
    pub now_ms: u64,
    /// When a gateway last started or disappeared, or observations resumed after a gap.
    pub disrupted_ms: u64,
}

#[derive(Debug, Default)]
pub(crate) struct EventTracker {
    pub reported: ReportedState,
    timers: Debouncer,
    due: Vec<Transition>,
    timeouts: DebounceTimeouts,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum PendingChange {
    Gone(Subject),
    Status(Subject, Severity),
    Condition(String),
}

#[derive(Debug, Clone, Copy)]
enum ConditionChange {
    Raised,
    Cleared,
}

/// When each unreported change was first observed. One that an update does not observe again is
/// forgotten.
#[derive(Debug, Default)]
struct Debouncer {
    now_ms: u64,
    is_in_maintenance: bool,
    before: BTreeMap<PendingChange, u64>,
    pending: BTreeMap<PendingChange, u64>,
}

impl EventTracker {
    /// Returns the changes of a group that are due, causes first, and counts them as reported.
    pub(crate) fn update(
        &mut self,
        observed: &ObservedGroup,
        is_revoked: impl Fn(AgentId) -> bool,
        clock: TrackerClock,
    ) -> Vec<Transition> {
        self.timers
            .advance(clock.now_ms, observed.is_in_maintenance);
        let is_in_grace = self.update_agents(observed, is_revoked, clock);
        if let Some(resources) = &observed.resources {
            self.report_deleted_resources(resources);
            self.report_changed_resources(resources, &observed.conditions, is_in_grace);
        }

        let state = observed.status.state;
        if !is_in_grace && state != ServiceState::Unknown {
            self.update_status(observed);
            // A group that serves nothing shows only some of its conditions.
            let is_closed = state.is_intended() && state != ServiceState::AwaitingSetup;
            if !is_closed && state != ServiceState::Down {
                self.update_conditions(&observed.conditions, Timing::current().condition_delay);
            }
        }
        std::mem::take(&mut self.due)
    }

    /// Like [`Self::update`], for the gateways, which have only conditions.
    pub(crate) fn update_gateways(
        &mut self,
        observed: &KeyedConditions,
        delay: Duration,
        now_ms: u64,
    ) -> Vec<Transition> {
        self.timers.advance(now_ms, false);
        self.update_conditions(observed, delay);
        std::mem::take(&mut self.due)
    }

    /// Returns whether a change is waiting for its delay, so that time alone may make it due.
    pub(crate) fn has_pending_changes(&self) -> bool {
        !self.timers.pending.is_empty()
    }

    /// Returns the last events of a group that was deleted.
    pub(crate) fn finish(&self) -> Vec<Transition> {
        let reported = &self.reported;
        let agents = reported
            .agents
            .iter()
            .filter(|(_, is_connected)| **is_connected);
        let agents = agents.map(|(id, _)| disconnection(*id, ConditionKind::Revoked));
        let resources = reported.resources.iter().map(|(name, status)| {
            deletion(RESOURCE_DELETED, Subject::Resource(name.clone()), status)
        });
        let group = deletion(GROUP_DELETED, Subject::Group, &reported.status);
        agents.chain(resources).chain([group]).collect()
    }

    /// Returns whether an agent is in its grace period, during which the group only appears to be
    /// unhealthy.
    fn update_agents(
        &mut self,
        observed: &ObservedGroup,
        is_revoked: impl Fn(AgentId) -> bool,
        clock: TrackerClock,
    ) -> bool {
        let mut is_in_grace = false;
        let mut revoked = Vec::new();
        for (id, is_connected) in &mut self.reported.agents {
            if is_revoked(*id) {
                if *is_connected {
                    self.due.push(disconnection(*id, ConditionKind::Revoked));
                }
                revoked.push(*id);
                continue;
            }
            if !*is_connected || observed.agents.contains_key(id) {
                continue;
            }

            let since_ms = self
                .timers
                .observe(PendingChange::Gone(Subject::Agent(*id)));
            let has_grace = since_ms <= clock.disrupted_ms;
            let delay = if has_grace {
                Timing::current().reconnect_grace
            } else {
                self.timeouts.outage_delay
            };

            if clock.now_ms >= since_ms + millis(delay) {
                *is_connected = false;
                self.due.push(disconnection(*id, ConditionKind::NoTunnel));
            } else {
                is_in_grace |= has_grace;
            }
        }
        for id in revoked {
            self.reported.agents.remove(&id);
        }

        for (id, has_joined) in &observed.agents {
            if !*has_joined || is_revoked(*id) {
                continue;
            }

            match self.reported.agents.insert(*id, true) {
                None => self.due.push(connection(*id)),
                Some(false) => self.due.push(reconnection(*id)),
                Some(true) => {}
            }
        }

        is_in_grace
    }

    fn report_deleted_resources(&mut self, resources: &BTreeMap<Name, ObservedStatus>) {
        let missing: Vec<_> = self
            .reported
            .resources
            .keys()
            .filter(|name| !resources.contains_key(*name))
            .cloned()
            .collect();

        for name in missing {
            let subject = Subject::Resource(name.clone());
            let pending = PendingChange::Gone(subject.clone());
            if !self
                .timers
                .has_lasted(pending, self.timeouts.deletion_delay)
            {
                continue;
            }

            if self.due.len() >= MAX_DUE {
                self.timers.observe(PendingChange::Gone(subject));
            } else if let Some(status) = self.reported.resources.remove(&name) {
                self.due.push(deletion(RESOURCE_DELETED, subject, &status));
            }
        }
    }

    fn report_changed_resources(
        &mut self,
        resources: &BTreeMap<Name, ObservedStatus>,
        conditions: &KeyedConditions,
        is_in_grace: bool,
    ) {
        for (name, status) in resources {
            if !self.is_resource_due(name, status, is_in_grace) {
                continue;
            }

            let subject = Subject::Resource(name.clone());
            if self.due.len() >= MAX_DUE {
                self.timers
                    .observe(PendingChange::Status(subject, status.severity));
                continue;
            }

            let kind = if is_up(status) {
                RESOURCE_UP
            } else {
                RESOURCE_DOWN
            };
            let previous = self.reported.resources.get(name);
            let mut change = status_change(kind, subject, previous, status);
            change.data.conditions = conditions
                .values()
                .filter(|condition| condition.subject == name.as_str())
                .cloned()
                .collect();
            self.due.push(change);
            self.reported.resources.insert(name.clone(), status.clone());
        }
    }

    /// Returns whether a resource's `status` differs from the reported one, and has for long enough.
    fn is_resource_due(&mut self, name: &Name, status: &ObservedStatus, is_in_grace: bool) -> bool {
        let previous = self.reported.resources.get(name);
        let comes_up = is_up(status) && !previous.is_some_and(is_up);
        // Without health checks, an idle resource would never be reported as up.
        let is_known =
            status.state != ServiceState::Unknown || (comes_up && has_no_health_checks(status));
        if !is_known {
            return false;
        }

        let subject = Subject::Resource(name.clone());
        let pending = PendingChange::Status(subject.clone(), status.severity);
        if comes_up {
            return self.timers.has_lasted(pending, self.timeouts.up_delay);
        }
        if is_in_grace {
            return false;
        }

        match previous {
            Some(previous) => self
                .timers
                .has_settled(&subject, previous, status, self.timeouts),
            None => self.timers.has_lasted(pending, self.timeouts.outage_delay),
        }
    }

    fn update_status(&mut self, observed: &ObservedGroup) {
        let previous = &self.reported.status;
        let status = &observed.status;
        if !self
            .timers
            .has_settled(&Subject::Group, previous, status, self.timeouts)
        {
            return;
        }

        let mut change = status_change(GROUP_STATE_CHANGED, Subject::Group, Some(previous), status);
        change.data.conditions = observed.conditions.values().cloned().collect();
        if change.notifies_operators() {
            // This notification names the conditions, so new ones get no events of their own.
            for key in observed.conditions.keys() {
                self.reported.conditions.entry(key.clone()).or_insert(None);
            }
        }

        self.due.push(change);
        self.reported.status = status.clone();
    }

    /// Reports the conditions that no notification has named yet, and later their end.
    fn update_conditions(&mut self, observed: &KeyedConditions, delay: Duration) {
        let cleared = self.take_cleared_conditions(observed, delay);

        let mut raised = Vec::new();
        for (key, condition) in observed {
            let delay = match condition.severity {
                // The group's state change comes first, and names the condition.
                Severity::Warning if self.timers.is_in_maintenance => {
                    self.timeouts.maintenance_delay + delay
                }
                _ => delay,
            };

            if !self.reported.conditions.contains_key(key)
                && self
                    .timers
                    .has_lasted(PendingChange::Condition(key.clone()), delay)
            {
                self.reported
                    .conditions
                    .insert(key.clone(), Some(condition.clone()));
                raised.push(condition.clone());
            }
        }

        self.due
            .extend(condition_change(ConditionChange::Cleared, cleared));
        self.due
            .extend(condition_change(ConditionChange::Raised, raised));
    }

    /// Forgets the conditions that have been absent for `delay`, and returns those that had an event.
    fn take_cleared_conditions(
        &mut self,
        observed: &KeyedConditions,
        delay: Duration,
    ) -> Vec<EventCondition> {
        let mut ended = Vec::new();
        for (key, reported) in &self.reported.conditions {
            // An offline agent's other conditions are unknown.
            let is_hidden = reported.as_ref().is_some_and(|condition| {
                observed.contains_key(&condition_key(&condition.subject, ConditionKind::NoTunnel))
            });
            if observed.contains_key(key) || is_hidden {
                continue;
            }

            if self
                .timers
                .has_lasted(PendingChange::Condition(key.clone()), delay)
            {
                ended.push(key.clone());
            }
        }

        ended
            .iter()
            .filter_map(|key| self.reported.conditions.remove(key).flatten())
            .collect()
    }
}

impl Transition {
    /// Returns whether the event also goes to the configured receivers. Those of agents and
    /// resources do not, because the group's event covers them.
    pub(crate) fn notifies_operators(&self) -> bool {
        let severity = self.data.severity;
        self.subject == Subject::Group
            && (severity != self.data.previous_severity || severity == Severity::Critical)
    }
}

impl Debouncer {
    fn advance(&mut self, now_ms: u64, is_in_maintenance: bool) {
        self.before = std::mem::take(&mut self.pending);
        if self.is_in_maintenance && !is_in_maintenance {
            // An agent that has just returned needs a moment to rejoin its group.
            self.before
                .retain(|change, _| matches!(change, PendingChange::Gone(_)));
        }
        self.now_ms = now_ms;
        self.is_in_maintenance = is_in_maintenance;
    }

    /// Returns since when the change has been observed.
    fn observe(&mut self, change: PendingChange) -> u64 {
        let since_ms = self.before.get(&change).copied().unwrap_or(self.now_ms);
        self.pending.insert(change, since_ms);
        since_ms
    }

    fn has_lasted(&mut self, change: PendingChange, delay: Duration) -> bool {
        let since_ms = self.before.get(&change).copied().unwrap_or(self.now_ms);
        let is_due = self.now_ms >= since_ms + millis(delay);
        if !is_due {
            self.observe(change);
        }
        is_due
    }

    /// Returns whether the state or the severity has changed, and has done so for long enough.
    fn has_settled(
        &mut self,
        subject: &Subject,
        from: &ObservedStatus,
        to: &ObservedStatus,
        timeouts: DebounceTimeouts,
    ) -> bool {
        use Severity::{Critical, Info, Warning};

        // A group whose resources are all down can still lose its agents, which someone else repairs.
        let is_same_party = *subject != Subject::Group || is_site_down(from) == is_site_down(to);
        if from.state == to.state && from.severity == to.severity && is_same_party {
            return false;
        }

        let delay = match (from.severity, to.severity) {
            (Info, Info) => timeouts.outage_delay,
            (Info, Warning) if self.is_in_maintenance => timeouts.maintenance_delay,
            (Info | Warning, Critical) if !self.is_in_maintenance => timeouts.outage_delay,
            _ => Timing::current().settle_delay,
        };

        let is_due = self.has_lasted(PendingChange::Status(subject.clone(), to.severity), delay);
        if !is_due && from.severity == Info && to.severity == Critical {
            // Alternating between warning and critical must not restart both delays forever.
            self.observe(PendingChange::Status(subject.clone(), Warning));
        }
        is_due
    }
}

fn is_up(status: &ObservedStatus) -> bool {
    status.state != ServiceState::Down && !status.state.is_intended()
}

fn has_no_health_checks(status: &ObservedStatus) -> bool {
    status.reason == StateReason::HealthChecksOff.as_str()
}

fn is_site_down(status: &ObservedStatus) -> bool {
    // A reason's name does not depend on its fields.
    status.reason == StateReason::NoAgentsServing { members: 0 }.as_str()
}

fn connection(id: AgentId) -> Transition {
    let data = EventData {
        state: STATE_CONNECTED.to_owned(),
        ..EventData::default()
    };
    Transition {
        kind: AGENT_CONNECTED,
        subject: Subject::Agent(id),
        data,
    }
}

fn reconnection(id: AgentId) -> Transition {
    let mut transition = connection(id);
    transition.data.previous_state = STATE_DISCONNECTED.to_owned();
    transition.data.previous_severity = ConditionKind::NoTunnel.severity();
    transition
}

fn disconnection(id: AgentId, cause: ConditionKind) -> Transition {
    let data = EventData {
        state: STATE_DISCONNECTED.to_owned(),
        previous_state: STATE_CONNECTED.to_owned(),
        severity: cause.severity(),
        reason: cause.code().to_owned(),
        message: cause.summary().to_owned(),
        ..EventData::default()
    };
    Transition {
        kind: AGENT_DISCONNECTED,
        subject: Subject::Agent(id),
        data,
    }
}

fn status_change(
    kind: &'static str,
    subject: Subject,
    previous: Option<&ObservedStatus>,
    status: &ObservedStatus,
) -> Transition {
    let data = EventData {
        state: status.state.into_str().to_owned(),
        previous_state: previous.map_or("", |old| old.state.into_str()).to_owned(),
        severity: status.severity,
        previous_severity: previous.map(|old| old.severity).unwrap_or_default(),
        reason: status.reason.clone(),
        message: status.message.clone(),
        ..EventData::default()
    };
    Transition {
        kind,
        subject,
        data,
    }
}

fn deletion(kind: &'static str, subject: Subject, previous: &ObservedStatus) -> Transition {
    let data = EventData {
        state: "deleted".to_owned(),
        previous_state: previous.state.into_str().to_owned(),
        previous_severity: previous.severity,
        ..EventData::default()
    };
    Transition {
        kind,
        subject,
        data,
    }
}

/// Returns `None` if there are no `conditions`.
fn condition_change(
    change: ConditionChange,
    conditions: Vec<EventCondition>,
) -> Option<Transition> {
    let worst = conditions.iter().max_by_key(|one| one.severity)?.clone();
    let mut data = EventData {
        reason: worst.code,
        message: format!("{}: {}", worst.name, worst.message),
        conditions,
        ..EventData::default()
    };

    let kind = match change {
        ConditionChange::Raised => {
            data.severity = worst.severity;
            CONDITION_RAISED
        }
        ConditionChange::Cleared => {
            data.previous_severity = worst.severity;
            CONDITION_CLEARED
        }
    };
    Some(Transition {
        kind,
        subject: Subject::Group,
        data,
    })
}

#[cfg(test)]
mod tests;
