//! Renders the metrics of groups from the registry when they are scraped.
//!
//! They bypass the process's recorder, which would keep a second copy of every series, and cannot
//! remove one. A series that would only say "none" or "not this state" is left out, so that an idle
//! group has few.

use std::{collections::BTreeMap, time::Instant};

use warren_core::{
    id::{AgentId, GroupId, Name},
    metric_description::MetricKind,
    status::{ConditionKind, ConditionSet, MemberStatus},
};
use warren_store::clock::now_ms;
use warren_tunnel::Liveness;

use crate::{
    metrics::{
        AGENT_CONDITION, AGENT_SERVING, AGENTS, BUCKETS_SECONDS, CATALOG, CLONED_AGENTS,
        CONFIG_REVISION, EXPECTED_AGENTS, GROUP_CONDITION, GROUP_STATE, GROUP_STATE_CHANGE,
        PEER_SESSIONS, RESOURCE_CONDITION, SESSION_BYTES_TOTAL, SESSION_OPEN_DURATION, SESSIONS,
        SESSIONS_TOTAL, TUNNELS,
    },
    registry::{GroupHealthReport, GroupObservation, Registry},
    sessions::{OpenSessions, SessionLog, SessionOutcome, SessionTotals},
};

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
            is_store_unreachable: conditions.contains(ConditionKind::StoreUnreachable),
            ..Scrape::default()
        };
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
        if scrape.has_group_labels {
            let totals = self
                .registry
                .get_group(group)
                .and_then(|entry| entry.session_counters.scrape(open.is_some(), now));
            if let Some(totals) = totals {
                scrape.add_session_totals(&observed.label, &totals);
                scrape.add_open_sessions(&observed.label, open.unwrap_or_default());
            }
        } else if !self.registry.has_tunnels(group) && self.registry.has_member_at_peer(group) {
            // The group only appears to be down here, which a query could not tell from a sum.
            return;
        } else if scrape.is_store_unreachable {
            // Peers report through the store, so an agent that is connected to one would look down.
            return scrape.add_tunnels(&observed);
        }
        scrape.add_tunnels(&observed);
        scrape.add_group(&observed, &report);
        scrape.add_agents(&observed.label, &report, &health.agent_names(group));
    }
}

/// The samples of one scrape.
#[derive(Debug, Default)]
struct Scrape {
    has_group_labels: bool,
    is_store_unreachable: bool,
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

    fn add_group(&mut self, observed: &GroupObservation, report: &GroupHealthReport) {
        let evaluation = &report.evaluation;
        let group = ("group", &*observed.label);
        let state = ("state", evaluation.group.status.into_str());
        let reason = ("reason", evaluation.group.reason.as_str());
        self.add_gauge(GROUP_STATE, &[group, state, reason], 1.0);
        for status in MemberStatus::ALL {
            let members = evaluation.members.values();
            let count = members.filter(|member| member.status == status).count();
            self.add_count(AGENTS, &[group, ("status", status.into_str())], count);
        }
        self.add_count(CLONED_AGENTS, &[group], evaluation.cloned_agents);
        self.add_conditions(GROUP_CONDITION, &[group], &evaluation.conditions);
        for (resource, conditions) in &evaluation.resources {
            let labels = [group, ("resource", resource.as_str())];
            self.add_conditions(RESOURCE_CONDITION, &labels, conditions);
        }
        // The sum of these would mean nothing.
        if self.has_group_labels {
            let expected = evaluation.expected_agents as usize;
            self.add_count(EXPECTED_AGENTS, &[group], expected);
            self.add_gauge(GROUP_STATE_CHANGE, &[group], report.since_ms as f64 / 1e3);
            if let Some(view) = &observed.view {
                self.add_gauge(CONFIG_REVISION, &[group], view.revision as f64);
            }
        }
    }

    /// Only the enrolled agents in `names` get series, because a group could report any number of
    /// arbitrary names.
    fn add_agents(
        &mut self,
        group: &str,
        report: &GroupHealthReport,
        names: &BTreeMap<AgentId, Name>,
    ) {
        let evaluation = &report.evaluation;
        for (id, name) in evaluation.awaiting_approval.iter().take(MAX_AGENT_SERIES) {
            let id = id.to_string();
            let labels = [("group", group), ("agent", name.as_str()), ("id", &id)];
            self.add_condition(AGENT_CONDITION, &labels, ConditionKind::AwaitingApproval);
        }
        let enrolled = names
            .iter()
            .filter_map(|(id, name)| Some((id, name, evaluation.members.get(id)?)));
        for (id, name, member) in enrolled.take(MAX_AGENT_SERIES) {
            let id = id.to_string();
            let labels = [("group", group), ("agent", name.as_str()), ("id", &id)];
            self.add_conditions(AGENT_CONDITION, &labels, &member.conditions);
            let is_serving = member.status.is_serving();
            if self.has_group_labels && (is_serving || member.status == MemberStatus::NoResponse) {
                self.add_gauge(AGENT_SERVING, &labels, f64::from(is_serving));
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

    /// Adds a gauge that has no series while it is 0.
    fn add_count(&mut self, name: &'static str, labels: &Labels<'_>, count: usize) {
        if count > 0 {
            self.add_gauge(name, labels, count as f64);
        }
    }

    fn add_gauge(&mut self, name: &'static str, labels: &Labels<'_>, value: f64) {
        if self.has_group_labels {
            self.add_sample(name, "", labels, value);
        } else {
            let labels = self.format_labels(labels);
            *self.sums.entry((name, labels)).or_default() += value;
        }
    }

    fn add_sample(&mut self, name: &'static str, suffix: &str, labels: &Labels<'_>, value: f64) {
        let line = format!("{name}{suffix}{} {value}\n", self.format_labels(labels));
        self.lines.entry(name).or_default().push_str(&line);
    }

    fn format_labels(&self, labels: &Labels<'_>) -> String {
        let mut text = String::new();
        for &(name, value) in labels {
            if self.has_group_labels || !GROUP_LABELS.contains(&name) {
                let separator = if text.is_empty() { "{" } else { "," };
                text.extend([separator, name, "=\"", value, "\""]);
            }
        }
        if !text.is_empty() {
            text.push('}');
        }
        text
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

#[cfg(test)]
mod tests;
