//! Alert rules: derives the active alerts of each group from a gateway's view of it.
//!
//! An agent may be connected to a different gateway, so an alert counts only if every gateway with
//! a tunnel to the group observes it. A group that has no tunnel to any gateway is down.

use std::collections::{BTreeMap, BTreeSet};

use warren_core::{
    group::{
        state::MemberAdminState,
        timing::{Timing, millis},
    },
    id::{AgentId, Name},
    message_formatting::truncate,
    status::{Condition, ConditionKind, MemberAssessment, MemberStatus, Severity},
};
use warren_proxy::registry::RoutingTable;
use warren_proxy::registry::{GroupHealthReport, GroupObservation};

use crate::{Alert, AlertKind, alert::AlertResolution};

const MAX_REASON_BYTES: usize = 200;

/// Evaluates the alert rules on one gateway.
#[derive(Debug)]
pub(crate) struct AlertEvaluator {
    started_ms: u64,
    /// Agents that have connected since the gateway started.
    seen_agents: BTreeSet<AgentId>,
}

/// The result of evaluating one group on one gateway.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum GroupEvaluation {
    /// The group's agents may still be reconnecting, or none has enrolled.
    Unknown,
    Connected(Vec<Alert>),
    /// No agent of the group is connected to this gateway. The contained alerts apply only if no
    /// other gateway has a connected agent either.
    Disconnected(Vec<Alert>),
}

impl AlertEvaluator {
    pub(crate) const fn new(now_ms: u64) -> Self {
        Self {
            started_ms: now_ms,
            seen_agents: BTreeSet::new(),
        }
    }

    /// Returns until when agents may still be reconnecting after the start, in Unix milliseconds.
    pub(crate) fn grace_end_ms(&self) -> u64 {
        self.started_ms + millis(Timing::current().reconnect_grace)
    }

    pub(crate) fn evaluate(
        &mut self,
        group: &GroupObservation,
        report: &GroupHealthReport,
        names: &BTreeMap<AgentId, Name>,
        is_revoked: impl Fn(AgentId) -> bool,
        now_ms: u64,
    ) -> GroupEvaluation {
        let has_tunnel = |id: &AgentId| group.is_connected(id);
        self.seen_agents
            .extend(group.members.keys().filter(|id| has_tunnel(id)));
        self.seen_agents
            .extend(report.evaluation.remote_agents.keys());
        let members = || {
            group
                .view
                .iter()
                .flat_map(|view| &view.members)
                .filter(|(id, _)| !is_revoked(**id))
        };
        let mut enabled =
            members().filter(|(_, member)| member.admin_state == MemberAdminState::Enabled);
        let in_grace_period =
            now_ms < self.grace_end_ms() && !enabled.all(|(id, _)| self.seen_agents.contains(id));
        let is_connected = group.members.keys().any(has_tunnel);
        if in_grace_period || members().next().is_none() && !is_connected {
            return GroupEvaluation::Unknown;
        }
        let rules = GroupRules {
            group,
            report,
            names,
        };
        let agents = report
            .evaluation
            .members
            .iter()
            .filter(|(id, _)| !is_revoked(**id));
        let mut alerts: Vec<Alert> = agents
            .flat_map(|(id, member)| rules.agent_alerts(*id, member))
            .collect();
        alerts.extend(rules.group_alerts(&alerts));
        alerts.extend(rules.resource_alerts());
        if is_connected {
            GroupEvaluation::Connected(alerts)
        } else {
            GroupEvaluation::Disconnected(alerts)
        }
    }
}

/// Turns the conditions of one group and its parts into alerts.
struct GroupRules<'a> {
    group: &'a GroupObservation,
    report: &'a GroupHealthReport,
    names: &'a BTreeMap<AgentId, Name>,
}

impl GroupRules<'_> {
    fn agent_alerts(&self, id: AgentId, member: &MemberAssessment) -> Vec<Alert> {
        let in_group = self
            .group
            .view
            .as_ref()
            .and_then(|view| view.members.get(&id));
        if in_group.is_some_and(|member| member.admin_state != MemberAdminState::Enabled) {
            return Vec::new();
        }
        let name = self
            .names
            .get(&id)
            .map(Name::as_str)
            .or(in_group.map(|member| member.name.as_str()));
        let alert = |kind, cause: &Condition, reason: &str| {
            new_alert(
                kind,
                id.to_string(),
                name.unwrap_or_default(),
                cause,
                reason,
            )
        };
        let expiring = member.conditions.get(ConditionKind::CertificateExpiring);
        let expiring =
            expiring.map(|cause| alert(AlertKind::CertificateExpiring, cause, &cause.detail));
        let needs_repair = |condition: &&Condition| {
            condition.kind.severity() > Severity::Info
                && condition.kind != ConditionKind::CertificateExpiring
        };
        let health = match member.status {
            // A member that was removed from its group has no part in the group's availability.
            MemberStatus::NoResponse if in_group.is_some() => {
                member.conditions.worst().map(|cause| {
                    let expected = self.group.members.get(&id).is_some_and(|seen| seen.stopped);
                    Alert {
                        expected,
                        ..alert(AlertKind::AgentNotResponding, cause, &member.reason)
                    }
                })
            }
            MemberStatus::Degraded => {
                let cause = member.conditions.iter().find(needs_repair);
                cause.map(|cause| alert(AlertKind::AgentDegraded, cause, &member.reason))
            }
            MemberStatus::AwaitingSetup => {
                let cause = member
                    .conditions
                    .worst()
                    .filter(|_| !member.conditions.contains(ConditionKind::NoTunnel));
                cause.map(|cause| alert(AlertKind::AgentDegraded, cause, &member.reason))
            }
            _ => None,
        };
        health.into_iter().chain(expiring).collect()
    }

    /// Returns the alert for one condition of the group, if it needs one.
    fn group_alert(&self, cause: &Condition, agents: &[Alert]) -> Option<Alert> {
        let with = |kind, reason: &str| {
            new_alert(
                kind,
                self.group.group.to_string(),
                &self.group.label,
                cause,
                reason,
            )
        };
        match (cause.kind, cause.kind.severity()) {
            (ConditionKind::NoAgentsServing, _) => {
                let mut unresponsive = agents
                    .iter()
                    .filter(|alert| alert.kind == AlertKind::AgentNotResponding);
                Some(Alert {
                    expected: unresponsive.all(|alert| alert.expected),
                    ..with(AlertKind::GroupDown, "")
                })
            }
            // The first agent is about to join. If it does not, it has an alert of its own.
            (ConditionKind::NoAgents, _) | (_, Severity::Info) => None,
            (ConditionKind::NoQuorum, _) => Some(with(AlertKind::NoQuorum, &cause.detail)),
            // Allow time to install the other agents, or to restart one. A crash has its own
            // alert.
            (ConditionKind::FewerAgentsThanExpected, _) => Some(Alert {
                expected: true,
                ..with(AlertKind::GroupDegraded, &cause.to_string())
            }),
            (_, Severity::Critical) => Some(with(AlertKind::GroupDown, &cause.to_string())),
            (_, Severity::Warning) => Some(with(AlertKind::GroupDegraded, &cause.to_string())),
        }
    }

    /// Returns the alerts about the group as a whole. `agents` holds the alerts of its agents.
    fn group_alerts(&self, agents: &[Alert]) -> Vec<Alert> {
        let mut alerts: Vec<Alert> = self
            .report
            .evaluation
            .conditions
            .iter()
            .filter_map(|cause| self.group_alert(cause, agents))
            .collect();
        alerts.dedup_by_key(|alert| alert.kind);
        alerts
    }

    fn resource_alerts(&self) -> impl Iterator<Item = Alert> {
        self.report
            .evaluation
            .resources
            .iter()
            .filter_map(|(resource, status)| {
                let cause = status
                    .conditions
                    .worst()
                    .filter(|_| status.reason.severity() == Severity::Critical)?;
                let reason = if cause.kind == ConditionKind::TargetDown {
                    cause.detail.clone()
                } else {
                    cause.to_string()
                };
                Some(new_alert(
                    AlertKind::ResourceDown,
                    resource.to_string(),
                    resource.as_str(),
                    cause,
                    &reason,
                ))
            })
    }
}

fn new_alert(kind: AlertKind, id: String, name: &str, cause: &Condition, reason: &str) -> Alert {
    let name = sanitize_line(name);
    let reason = sanitize_line(reason);
    let condition = cause.kind.code().to_owned();
    Alert {
        kind,
        id,
        name,
        reason,
        condition,
        expected: false,
    }
}

/// Determines why `alert` stopped firing. An alert also ends when its resource or agent is no
/// longer monitored, which must not be reported as a recovery.
pub(crate) fn determine_resolution(
    alert: &Alert,
    view: &RoutingTable,
    is_revoked: impl Fn(AgentId) -> bool,
) -> AlertResolution {
    match alert.kind {
        AlertKind::GroupDown
        | AlertKind::NoQuorum
        | AlertKind::GroupDegraded
        | AlertKind::GatewayDegraded => AlertResolution::Recovered,
        AlertKind::ResourceDown => {
            let exists = view.resources.keys().any(|name| name.as_str() == alert.id);
            if exists {
                AlertResolution::Recovered
            } else {
                AlertResolution::Deleted
            }
        }
        AlertKind::AgentNotResponding
        | AlertKind::AgentDegraded
        | AlertKind::CertificateExpiring => {
            let id = alert
                .id
                .parse::<AgentId>()
                .ok()
                .filter(|id| !is_revoked(*id));
            match id.and_then(|id| view.members.get(&id)) {
                None => AlertResolution::Removed,
                Some(agent) if agent.admin_state == MemberAdminState::Enabled => {
                    AlertResolution::Recovered
                }
                Some(_) => AlertResolution::OutOfService,
            }
        }
    }
}

/// Truncates `text` and replaces control characters. It comes from agents and may end up in email
/// headers.
pub(crate) fn sanitize_line(text: &str) -> String {
    truncate(text, MAX_REASON_BYTES).replace(char::is_control, " ")
}

/// Returns the alerts of one group that are in every gateway's report, or `None` if there is no
/// report.
pub(crate) fn intersect_alerts<'a>(
    mut reports: impl Iterator<Item = &'a Vec<Alert>>,
) -> Option<Vec<Alert>> {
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
