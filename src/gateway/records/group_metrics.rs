//! Renders the metrics of groups from the registry when they are scraped.
//!
//! They bypass the process's recorder, which would keep a second copy of every series, and cannot
//! remove one. A series that would only say "none" or "not this state" is left out, so that an idle
//! group has few.

use std::{collections::BTreeMap, fmt::Write, time::Instant};

use warren_core::{
    condition::{ConditionKind, ConditionSet, Severity},
    group::view::MembershipRole,
    id::{AgentId, GroupId, Name},
    metric_description::MetricKind,
    status::{MemberStatus, StateReason},
};
use warren_fleet::{
    metrics::{
        AGENT_CONDITION, AGENT_SESSIONS, AGENT_STATUS, BUCKETS_SECONDS, CATALOG, CONFIG_REVISION,
        GROUP_CONDITION, GROUP_QUORUM, GROUP_STATE, PEER_SESSIONS, READY, RESOURCE_CONDITION,
        RESOURCE_STATE, RESOURCES, SESSION_BYTES_TOTAL, SESSION_OPEN_DURATION, SESSIONS,
        SESSIONS_TOTAL, TUNNELS,
    },
    registry::{GroupObservation, HealthEvaluation, Registry, session_meters::SessionTotals},
};
use warren_store::clock::now_ms;
use warren_tunnel::Liveness;

use crate::{OpenSessions, SessionLog, SessionOutcome};

/// Maximum number of agents per group that get their own time series.
const MAX_AGENT_SERIES: usize = 256;
/// The labels that identify a group or a part of one.
const GROUP_LABELS: [&str; 4] = ["group", "agent", "id", "resource"];

/// Label names and values. The values are names, IDs and codes, which need no escaping.
type Labels<'a> = [(&'static str, &'a str)];

/// The source of a gateway's group metrics. Cheap to clone.
#[derive(Debug, Clone)]
pub struct GroupMetrics {
    pub registry: Registry,
    pub sessions: SessionLog,
}

impl GroupMetrics {
    /// Returns the metrics in the Prometheus text format.
    ///
    /// This visits every group, so call it on a thread that may block. It locks one group at a
    /// time.
    pub fn render(&self) -> String {
        let now = Instant::now();
        let shared = self.registry.shared_session_counters();
        let conditions = self.registry.health().gateway_conditions().current();
        let mut scrape = Scrape {
            has_group_labels: shared.is_none(),
            ..Scrape::default()
        };
        scrape.add_gauge(READY, &[], conditions.is_ready().into());
        let open = self.sessions.open_sessions_by_group();
        for group in self.registry.directory().stored_group_ids() {
            self.add_group(&mut scrape, group, open.get(&group).copied(), now);
        }
        if let Some(totals) = shared.and_then(|counters| counters.scrape(true, now)) {
            scrape.add_session_totals("", &totals);
            scrape.add_open_sessions("", OpenSessions::default());
            for open in open.into_values() {
                scrape.add_open_sessions("", open);
            }
        }
        scrape.into_text()
    }

    fn add_group(
        &self,
        scrape: &mut Scrape,
        group: GroupId,
        open: Option<OpenSessions>,
        now: Instant,
    ) {
        let health = self.registry.health();
        let Some((observed, report)) = health.evaluate_stored_group(group, now_ms()) else {
            return;
        };
        let Some(entry) = self.registry.get_group(group) else {
            return;
        };
        let evaluation = &report.evaluation;
        // Without group labels, sums need every series.
        let mut is_idle =
            scrape.has_group_labels && evaluation.usage.values().all(|usage| usage.sessions == 0);
        if scrape.has_group_labels
            && let Some(totals) = entry.session_counters.scrape(open.is_some(), now)
        {
            scrape.add_session_totals(&observed.label, &totals);
            scrape.add_open_sessions(&observed.label, open.unwrap_or_default());
            is_idle = false;
        }
        // That peer reports the group's health, as it does in the API.
        if !entry.can_serve_locally() && self.registry.has_member_at_peer(group) {
            return;
        }
        scrape.add_tunnels(&observed);
        scrape.add_group(&observed, evaluation, is_idle);
        if evaluation.group != StateReason::AgentsElsewhere {
            scrape.add_agents(&observed, evaluation, &health.agent_names(group), is_idle);
        }
    }
}

/// The samples of one scrape.
#[derive(Debug, Default)]
struct Scrape {
    has_group_labels: bool,

    /// The lines of each metric, which the text format requires to be together.
    lines: BTreeMap<&'static str, String>,
    /// Without group labels, the value of each gauge by its name and remaining labels.
    sums: BTreeMap<(&'static str, String), f64>,
}

impl Scrape {
    fn add_tunnels(&mut self, observed: &GroupObservation) {
        let group = ("group", &*observed.label);
        let tunnels = observed.members.values().flat_map(|member| &member.tunnels);
        let alive = tunnels.filter(|tunnel| tunnel.liveness == Liveness::Alive);
        self.add_gauge(TUNNELS, &[group], alive.count() as f64);
    }

    fn add_group(
        &mut self,
        observed: &GroupObservation,
        evaluation: &HealthEvaluation,
        is_idle: bool,
    ) {
        let group = ("group", &*observed.label);
        self.add_state(GROUP_STATE, &[group], evaluation.group);
        self.add_conditions(GROUP_CONDITION, &[group], &evaluation.conditions);
        for (resource, status) in &evaluation.resources {
            let labels = [group, ("resource", resource.as_str())];
            self.add_conditions(RESOURCE_CONDITION, &labels, &status.conditions);
            // The group's own series stands for the resources that only share its state.
            if !is_idle
                || status.reason.severity() > Severity::Info && status.reason != evaluation.group
            {
                self.add_state(RESOURCE_STATE, &labels, status.reason);
            }
        }
        // The sum of these would mean nothing.
        if let Some(view) = &observed.view
            && self.has_group_labels
            && evaluation.online_agents > 0
        {
            self.add_gauge(GROUP_QUORUM, &[group], view.quorum.into());
            self.add_gauge(RESOURCES, &[group], evaluation.resources.len() as f64);
            self.add_gauge(CONFIG_REVISION, &[group], view.revision as f64);
        }
    }

    /// Only the enrolled agents in `names` get series, because a group could report any number of
    /// arbitrary names.
    fn add_agents(
        &mut self,
        observed: &GroupObservation,
        evaluation: &HealthEvaluation,
        names: &BTreeMap<AgentId, Name>,
        is_idle: bool,
    ) {
        let group = &*observed.label;
        for (id, name) in evaluation.awaiting_approval.iter().take(MAX_AGENT_SERIES) {
            let id = id.to_string();
            let labels = [("group", group), ("agent", name.as_str()), ("id", &id)];
            self.add_condition(AGENT_CONDITION, &labels, ConditionKind::AwaitingApproval);
        }
        let enrolled = names
            .iter()
            .filter_map(|(id, name)| Some((id, name, evaluation.members.get(id)?)));
        for (id, name, member) in enrolled.take(MAX_AGENT_SERIES) {
            let role = observed
                .view
                .as_ref()
                .and_then(|view| match view.leader == Some(*id) {
                    true => Some("leader"),
                    false => Some(view.members.get(id)?.role?.into_str()),
                });
            let is_spare = role == Some(MembershipRole::Learner.into_str())
                && member.status == MemberStatus::Active
                && member.conditions.severity() <= Some(Severity::Info);
            // At most five agents vote, so an idle group's series do not grow with its size.
            if is_idle && is_spare {
                continue;
            }
            let sessions = evaluation.usage.get(id).map_or(0, |usage| usage.sessions);
            let id = id.to_string();
            let labels = [
                ("group", group),
                ("agent", name.as_str()),
                ("id", &id),
                ("status", member.status.into_str()),
                ("role", role.unwrap_or("none")),
            ];
            let agent = &labels[..3];
            self.add_gauge(AGENT_STATUS, &labels, 1.0);
            self.add_conditions(AGENT_CONDITION, agent, &member.conditions);
            if !is_idle {
                self.add_gauge(AGENT_SESSIONS, agent, sessions.into());
            }
        }
    }

    fn add_open_sessions(&mut self, group: &str, open: OpenSessions) {
        self.add_gauge(SESSIONS, &[("group", group)], open.local as f64);
        self.add_gauge(PEER_SESSIONS, &[("group", group)], open.forwarded as f64);
    }

    fn add_session_totals(&mut self, group: &str, totals: &SessionTotals) {
        let group = ("group", group);
        // Every result gets a series up front, because `rate()` misses a new one's first increment.
        let mut results = SessionOutcome::terminal_outcome_codes();
        results.extend(totals.ended.keys());
        for result in results {
            let count = totals.ended.get(result).copied().unwrap_or_default();
            let labels = [group, ("result", result)];
            self.add_sample(SESSIONS_TOTAL, "", &labels, count as f64);
        }
        for (direction, bytes) in [
            ("to_target", totals.bytes_to_target),
            ("to_caller", totals.bytes_to_caller),
        ] {
            let labels = [group, ("direction", direction)];
            self.add_sample(SESSION_BYTES_TOTAL, "", &labels, bytes as f64);
        }
        let bounds = BUCKETS_SECONDS.iter().map(f64::to_string);
        let buckets = bounds.zip(totals.opened_within);
        for (bound, count) in buckets.chain([("+Inf".to_owned(), totals.opened)]) {
            let labels = [group, ("le", &bound)];
            self.add_sample(SESSION_OPEN_DURATION, "_bucket", &labels, count as f64);
        }
        let seconds = totals.open_duration.as_secs_f64();
        self.add_sample(SESSION_OPEN_DURATION, "_sum", &[group], seconds);
        self.add_sample(
            SESSION_OPEN_DURATION,
            "_count",
            &[group],
            totals.opened as f64,
        );
    }

    fn add_conditions(&mut self, name: &'static str, subject: &Labels<'_>, all: &ConditionSet) {
        for condition in all.iter() {
            self.add_condition(name, subject, condition.kind);
        }
    }

    fn add_condition(&mut self, name: &'static str, subject: &Labels<'_>, kind: ConditionKind) {
        let mut labels = subject.to_vec();
        labels.push(("condition", kind.code()));
        labels.push(("severity", kind.severity().into_str()));
        self.add_gauge(name, &labels, 1.0);
    }

    fn add_state(&mut self, name: &'static str, subject: &Labels<'_>, reason: StateReason) {
        let state = [
            ("state", reason.state().into_str()),
            ("severity", reason.severity().into_str()),
            ("reason", reason.as_str()),
        ];
        self.add_gauge(name, &[subject, &state].concat(), 1.0);
    }

    fn add_gauge(&mut self, name: &'static str, labels: &Labels<'_>, value: f64) {
        if self.has_group_labels {
            self.add_sample(name, "", labels, value);
        } else {
            let mut text = String::new();
            write_labels(&mut text, labels, false);
            *self.sums.entry((name, text)).or_default() += value;
        }
    }

    fn add_sample(&mut self, name: &'static str, suffix: &str, labels: &Labels<'_>, value: f64) {
        let text = self.lines.entry(name).or_default();
        text.push_str(name);
        text.push_str(suffix);
        write_labels(text, labels, self.has_group_labels);
        _ = writeln!(text, " {value}");
    }

    fn into_text(mut self) -> String {
        for ((name, labels), value) in self.sums {
            *self.lines.entry(name).or_default() += &format!("{name}{labels} {value}\n");
        }
        let mut text = String::new();
        for metric in CATALOG {
            let name = metric.name;
            let Some(lines) = self.lines.remove(name) else {
                continue;
            };
            let kind = match metric.kind {
                MetricKind::Counter => "counter",
                MetricKind::Gauge => "gauge",
                MetricKind::Histogram => "histogram",
            };
            text += &format!("# HELP {name} {}\n# TYPE {name} {kind}\n", metric.help);
            text.extend([&*lines, "\n"]);
        }
        text
    }
}

fn write_labels(text: &mut String, labels: &Labels<'_>, has_group_labels: bool) {
    let mut separator = '{';
    for &(name, value) in labels {
        if has_group_labels || !GROUP_LABELS.contains(&name) {
            _ = write!(text, "{separator}{name}=\"{value}\"");
            separator = ',';
        }
    }
    if separator == ',' {
        text.push('}');
    }
}

#[cfg(test)]
mod tests;
