//! Alert rules: derives the active alerts of each group from a gateway's view of it.
//!
//! An agent may be connected to a different gateway, so an alert counts only if every gateway with a tunnel
//! to the group observes it. A group that has no tunnel to any gateway is down.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use warren_api::convert::Snapshot;
use warren_core::{
    id::{AgentId, GroupId, Name},
    message_formatting::truncate,
    state::{HealthState, MemberAdminState},
    status::{ExplainedStatus, MemberStatus},
};
use warren_proxy::registry::{GroupHealthReport, GroupObservation};

use crate::{
    Alert, AlertKind,
    alert::{AlertResolution, format_time},
};

/// How long after gateway startup agents have to reconnect before their group is evaluated.
const STARTUP_GRACE_MS: u64 = 60_000;

const MAX_REASON_BYTES: usize = 200;

/// The active alerts that one gateway observes. Published in the store for its peers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ObservedAlerts {
    /// The alerts of each group that has a tunnel to this gateway.
    pub groups: BTreeMap<GroupId, Vec<Alert>>,
    /// Alerts about the gateway itself.
    pub gateway: Vec<Alert>,
}

/// Evaluates the alert rules on one gateway.
#[derive(Debug)]
pub(crate) struct AlertEvaluator {
    started_ms: u64,
    /// Agents that have connected since the gateway started.
    seen_agents: BTreeSet<AgentId>,
    /// An agent certificate with fewer seconds left than this is overdue for renewal.
    expiry_threshold_s: u64,
}

/// The result of evaluating one group on one gateway.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum GroupEvaluation {
    /// The group's agents may still be reconnecting, or it has no enabled agents.
    Unknown,
    Connected(Vec<Alert>),
    /// No agent of the group is connected to this gateway. The contained alerts apply only if no other
    /// gateway has a connected agent either.
    Disconnected(Vec<Alert>),
}

impl AlertEvaluator {
    pub(crate) fn new(now_ms: u64, certificate_lifetime_s: u64) -> Self {
        Self {
            started_ms: now_ms,
            seen_agents: BTreeSet::new(),
            expiry_threshold_s: certificate_lifetime_s / 4,
        }
    }

    pub(crate) fn evaluate(
        &mut self,
        group: &GroupObservation,
        report: &GroupHealthReport,
        names: &BTreeMap<AgentId, Name>,
        is_revoked: impl Fn(AgentId) -> bool,
        now_ms: u64,
    ) -> GroupEvaluation {
        let has_tunnel =
            |id: &AgentId| group.members.get(id).is_some_and(|member| !member.tunnels.is_empty());
        self.seen_agents.extend(group.members.keys().filter(|id| has_tunnel(id)));
        let Some(view) = group.view.as_deref() else { return GroupEvaluation::Unknown };
        let enabled =
            view.members.iter().filter(|(_, member)| member.admin_state == MemberAdminState::Enabled);
        let monitored: Vec<AgentId> = enabled.map(|(id, _)| *id).filter(|id| !is_revoked(*id)).collect();
        let in_grace_period = now_ms.saturating_sub(self.started_ms) < STARTUP_GRACE_MS
            && !monitored.iter().all(|id| self.seen_agents.contains(id));
        if in_grace_period || monitored.is_empty() {
            return GroupEvaluation::Unknown;
        }
        let rules = GroupRules { group, view, report, names };
        let mut alerts: Vec<Alert> =
            monitored.iter().filter_map(|id| rules.agent_health_alert(*id)).collect();
        alerts.extend(rules.group_and_resource_alerts(&alerts));
        if !group.members.keys().any(has_tunnel) {
            return GroupEvaluation::Disconnected(alerts);
        }
        let (threshold_s, now_s) = (self.expiry_threshold_s, now_ms / 1_000);
        alerts.extend(
            monitored.iter().filter_map(|id| rules.certificate_expiry_alert(*id, threshold_s, now_s)),
        );
        GroupEvaluation::Connected(alerts)
    }
}

struct GroupRules<'a> {
    group: &'a GroupObservation,
    view: &'a Snapshot,
    report: &'a GroupHealthReport,
    names: &'a BTreeMap<AgentId, Name>,
}

impl GroupRules<'_> {
    fn agent_alert(&self, kind: AlertKind, id: AgentId, reason: String) -> Alert {
        let in_group = || self.view.members.get(&id).map(|member| member.name.clone());
        let name = self.names.get(&id).map(ToString::to_string).or_else(in_group).unwrap_or_default();
        Alert {
            kind,
            id: id.to_string(),
            name: sanitize_line(&name),
            reason: sanitize_line(&reason),
            expected: false,
        }
    }

    fn agent_health_alert(&self, id: AgentId) -> Option<Alert> {
        let observed = self.group.members.get(&id);
        let health = self.report.evaluation.members.get(&id);
        let is_connected = observed.is_some_and(|observed| !observed.tunnels.is_empty());
        match health {
            Some(ExplainedStatus { status: MemberStatus::Degraded, reason }) => {
                Some(self.agent_alert(AlertKind::AgentDegraded, id, reason.clone()))
            }
            Some(ExplainedStatus { status: MemberStatus::NoResponse, reason }) => {
                let expected = observed.is_some_and(|observed| observed.stopped || observed.in_drill);
                Some(Alert {
                    expected,
                    ..self.agent_alert(AlertKind::AgentNotResponding, id, reason.clone())
                })
            }
            // The agent has no health status because its group has not connected since startup.
            _ if !is_connected && self.group.members.is_empty() => {
                let reason = "has not connected since the gateway started";
                Some(self.agent_alert(AlertKind::AgentNotResponding, id, reason.to_owned()))
            }
            _ => None,
        }
    }

    /// Returns the group-level and resource alerts. `members` holds the alerts of the group's agents.
    fn group_and_resource_alerts(&self, members: &[Alert]) -> Vec<Alert> {
        let health = &self.report.evaluation.members;
        let serves = |id: &&AgentId| health.get(*id).is_some_and(|health| health.status.is_serving());
        let serving: BTreeSet<AgentId> = self.view.members.keys().filter(serves).copied().collect();
        let id = self.group.group.to_string();
        let group_alert = |kind, expected| Alert {
            kind,
            id: id.clone(),
            name: self.group.label.to_string(),
            reason: String::new(),
            expected,
        };
        if serving.is_empty() {
            // If no agent has failed, operators took all of them out of service, which is not an alert.
            let unresponsive = || members.iter().filter(|alert| alert.kind == AlertKind::AgentNotResponding);
            let expected = unresponsive().all(|alert| alert.expected);
            let alert = unresponsive().next().map(|_| group_alert(AlertKind::GroupDown, expected));
            return alert.into_iter().collect();
        }
        let mut alerts = Vec::new();
        if !self.view.quorum {
            alerts.push(group_alert(AlertKind::NoQuorum, false));
        }
        let mut down: BTreeMap<&Name, (usize, &str)> = BTreeMap::new();
        for ((member, resource), health) in &self.view.resource_health {
            if health.status == HealthState::Down
                && serving.contains(member)
                && self.view.resources.contains_key(resource)
            {
                let (count, detail) = down.entry(resource).or_default();
                (*count, *detail) = (*count + 1, &health.detail);
            }
        }
        let down = down.into_iter().filter(|(_, (count, _))| *count == serving.len());
        alerts.extend(down.map(|(resource, (_, detail))| Alert {
            kind: AlertKind::ResourceDown,
            id: resource.to_string(),
            name: resource.to_string(),
            reason: sanitize_line(detail),
            expected: false,
        }));
        alerts
    }

    fn certificate_expiry_alert(&self, id: AgentId, threshold_s: u64, now_s: u64) -> Option<Alert> {
        let member = self.group.members.get(&id).filter(|member| !member.tunnels.is_empty())?;
        let expires_s = member.snapshot.as_ref()?.self_report.certificate_expires_s;
        let expires_soon = expires_s > 0 && expires_s < now_s + threshold_s;
        let reason = || format!("valid until {}", format_time(expires_s * 1_000));
        expires_soon.then(|| self.agent_alert(AlertKind::CertificateExpiring, id, reason()))
    }
}

/// Determines why `alert` stopped firing. An alert also ends when its resource or agent is no longer
/// monitored, which must not be reported as a recovery.
pub(crate) fn determine_resolution(
    alert: &Alert,
    view: &Snapshot,
    is_revoked: impl Fn(AgentId) -> bool,
) -> AlertResolution {
    match alert.kind {
        AlertKind::GroupDown | AlertKind::NoQuorum => AlertResolution::Recovered,
        AlertKind::ResourceDown => {
            let exists = view.resources.keys().any(|name| name.as_str() == alert.id);
            if exists { AlertResolution::Recovered } else { AlertResolution::Deleted }
        }
        AlertKind::AgentNotResponding | AlertKind::AgentDegraded | AlertKind::CertificateExpiring => {
            let id = alert.id.parse::<AgentId>().ok().filter(|id| !is_revoked(*id));
            match id.and_then(|id| view.members.get(&id)) {
                None => AlertResolution::Removed,
                Some(agent) if agent.admin_state == MemberAdminState::Enabled => AlertResolution::Recovered,
                Some(_) => AlertResolution::OutOfService,
            }
        }
    }
}

/// Truncates `text` and replaces control characters. It comes from agents and may end up in email headers.
fn sanitize_line(text: &str) -> String {
    truncate(text, MAX_REASON_BYTES).replace(char::is_control, " ")
}

/// Returns the alerts of one group that are in every gateway's report, or `None` if there is no report.
pub(crate) fn intersect_alerts<'a>(mut reports: impl Iterator<Item = &'a Vec<Alert>>) -> Option<Vec<Alert>> {
    let mut common = reports.next()?.clone();
    for other in reports {
        common.retain_mut(|alert| {
            let same = other.iter().find(|other| other.key() == alert.key());
            // Only a gateway that the agent was connected to knows that it shut down gracefully.
            alert.expected |= same.is_some_and(|same| same.expected);
            same.is_some()
        });
    }
    Some(common)
}

#[cfg(test)]
mod tests;
