//! Renders the metrics of groups from the registry when they are scraped.
//!
//! They bypass the process's recorder, which would keep a second copy of every series, and cannot
//! remove one. A series that would only say "none" or "not this state" is left out, so that an idle
//! group has few.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    sync::Arc,
    time::Instant,
};

use parking_lot::Mutex;
use strum::VariantArray;
use warren_core::{
    condition::{ConditionKind, ConditionSet, Severity},
    group::view::MembershipRole,
    id::{AgentId, GroupId, Name},
    metric_description::MetricKind,
    status::{MemberStatus, ResponseClass, StateReason},
};
use warren_fleet::{
    metrics::{
        AGENT_CONDITION, AGENT_SESSIONS, AGENT_STATUS, BUCKETS_SECONDS, CATALOG, CONDITION_INFO,
        CONFIG_REVISION, CONSOLE_INFO, GATEWAY_CONDITION, GROUP_CONDITION, GROUP_QUORUM,
        GROUP_STATE, PEER_SESSIONS, READY, RESOURCE_CONDITION, RESOURCE_REJECTED_TOTAL,
        RESOURCE_RESPONSES_TOTAL, RESOURCE_SESSIONS_TOTAL, RESOURCE_STATE, RESOURCES,
        SESSION_BYTES_TOTAL, SESSION_OPEN_DURATION, SESSIONS, SESSIONS_TOTAL, TOKEN_EXPIRY,
        TUNNELS,
    },
    registry::{
        AlertLabels, ChosenLabels, GroupObservation, HealthEvaluation, Registry, ResourceCounters,
        ResourceStatus, session_meters::SessionTotals,
    },
};
use warren_store::{ExpiringToken, clock::now_ms};
use warren_tunnel::Liveness;

use crate::{OpenSessions, SessionLog, SessionOutcome};
use details::StableDetails;

mod details;

/// Maximum number of agents per group that get their own time series.
const MAX_AGENT_SERIES: usize = 256;
/// The labels that remain if metrics describe all groups together.
const SUMMARY_LABELS: [&str; 13] = [
    "alerts",
    "class",
    "condition",
    "direction",
    "le",
    "outcome",
    "reason",
    "result",
    "role",
    "severity",
    "site",
    "state",
    "status",
];

/// Label names and values. One with an empty value is left out. Names, IDs and codes need no
/// escaping, and any other value must have gone through [`escape`].
type Labels<'a> = [(&'a str, &'a str)];

/// Which labels of a series are written.
#[derive(Debug, Clone, Copy)]
enum LabelSet {
    All,
    /// Only the [`SUMMARY_LABELS`].
    Summary,
}

impl LabelSet {
    fn includes(self, name: &str) -> bool {
        match self {
            Self::All => true,
            Self::Summary => SUMMARY_LABELS.contains(&name),
        }
    }
}

/// The source of a gateway's group metrics. Cheap to clone.
#[derive(Debug, Clone)]
pub struct GroupMetrics {
    registry: Registry,
    sessions: SessionLog,
    console_url: String,
    details: Arc<Mutex<StableDetails>>,
}

/// What alerts about a group and its resources are routed by.
#[derive(Debug)]
struct Routing<'a> {
    id: GroupId,
    /// `GROUP` or `CUSTOMER/GROUP`.
    group: &'a str,
    chosen: ChosenLabels,
    all: &'a AlertLabels,
}

impl GroupMetrics {
    /// `gateway_url` is where operators reach this gateway.
    pub fn new(registry: Registry, sessions: SessionLog, gateway_url: &str) -> Self {
        Self {
            registry,
            sessions,
            console_url: format!("{}/console/", gateway_url.trim_end_matches('/')),
            details: Arc::default(),
        }
    }

    /// Returns the metrics in the Prometheus text format.
    ///
    /// This visits every group, so call it on a thread that may block. It locks one group at a
    /// time.
    pub fn render(&self) -> String {
        let now = Instant::now();
        let shared = self.registry.shared_session_counters();
        let conditions = self.registry.health().gateway_conditions().current();
        let mut details = self.details.lock();
        let mut scrape = Scrape {
            now,
            label_set: if shared.is_some() {
                LabelSet::Summary
            } else {
                LabelSet::All
            },
            details: &mut details,
            kinds: BTreeSet::new(),
            lines: BTreeMap::new(),
            sums: BTreeMap::new(),
        };
        scrape.add_gateway(&conditions, &self.console_url);
        scrape.add_tokens(&self.registry.health().expiring_tokens());

        let open = self.sessions.open_sessions_by_group();
        for group in self.registry.directory().stored_group_ids() {
            self.add_group(&mut scrape, group, open.get(&group).copied());
        }
        if let Some(totals) = shared.and_then(|counters| counters.scrape(true, now)) {
            scrape.add_session_totals(None, &totals);
            scrape.add_open_sessions(None, OpenSessions::default());
            for open in open.into_values() {
                scrape.add_open_sessions(None, open);
            }
        }
        scrape.into_text()
    }

    fn add_group(&self, scrape: &mut Scrape<'_>, group: GroupId, open: Option<OpenSessions>) {
        let health = self.registry.health();
        let Some((observed, report)) = health.evaluate_stored_group(group, now_ms()) else {
            return;
        };
        let Some(entry) = self.registry.get_group(group) else {
            return;
        };

        let evaluation = &report.evaluation;
        let has_group_labels = scrape.has_group_labels();
        // Without group labels, sums need every series.
        let mut is_idle =
            has_group_labels && evaluation.usage.values().all(|usage| usage.sessions == 0);
        if has_group_labels
            && let Some(totals) = entry.session_counters.scrape(open.is_some(), scrape.now)
        {
            scrape.add_session_totals(Some(&*observed.label), &totals);
            scrape.add_open_sessions(Some(&*observed.label), open.unwrap_or_default());
            is_idle = false;
        }

        let all = self.registry.alert_labels();
        let routing = Routing {
            id: group,
            group: &observed.label,
            chosen: escape_values(all.of_group(group, entry.customer())),
            all,
        };
        // Sums would go down whenever a resource becomes idle.
        if has_group_labels {
            for (resource, counters) in entry.resource_counters() {
                scrape.add_resource_counters(&routing, &resource, &counters);
            }
        }

        // That peer reports the group's health, as it does in the API.
        if !entry.can_serve_locally() && self.registry.has_member_at_peer(group) {
            return;
        }

        scrape.add_tunnels(&observed);
        scrape.add_group(&routing, &observed, evaluation);
        for (name, status) in &evaluation.resources {
            scrape.add_conditions(
                RESOURCE_CONDITION,
                &[("group", routing.group), ("resource", name.as_str())],
                &status.conditions,
            );
            // The group's own series stands for the resources that only share its state. An alert
            // must not take a resource that has not been checked for one that has recovered.
            let has_own_state = status.reason == StateReason::NotChecked
                || status.reason.severity() > Severity::Info && status.reason != evaluation.site;
            if !is_idle || has_own_state {
                scrape.add_resource(&routing, &observed, name, status);
            }
        }

        if evaluation.group != StateReason::AgentsElsewhere {
            scrape.add_agents(&observed, evaluation, &health.agent_names(group), is_idle);
        }
    }
}

impl Routing<'_> {
    /// Returns the labels that identify the group or one of its resources, and the `chosen` ones.
    fn labels<'a>(
        &'a self,
        resource: Option<&'a Name>,
        chosen: &'a ChosenLabels,
    ) -> Vec<(&'a str, &'a str)> {
        let customer = self
            .group
            .split_once('/')
            .map_or("", |(customer, _)| customer);
        let mut labels = vec![
            ("customer", customer),
            ("group", self.group),
            ("resource", resource.map_or("", Name::as_str)),
        ];
        labels.extend(
            chosen
                .iter()
                .map(|(key, value)| (key.as_str(), value.as_str())),
        );
        labels
    }

    fn chosen_for(&self, resource: &Name) -> ChosenLabels {
        let mut chosen = escape_values(self.all.of_resource(self.id, resource));
        chosen.extend(self.chosen.clone());
        chosen
    }
}

/// The samples of one scrape.
#[derive(Debug)]
struct Scrape<'a> {
    now: Instant,
    label_set: LabelSet,
    details: &'a mut StableDetails,
    /// The kinds of the conditions so far.
    kinds: BTreeSet<ConditionKind>,
    /// The lines of each metric, which the text format requires to be together.
    lines: BTreeMap<&'static str, String>,
    /// Without group labels, the value of each gauge by its name and remaining labels.
    sums: BTreeMap<(&'static str, String), f64>,
}

impl Scrape<'_> {
    const fn has_group_labels(&self) -> bool {
        matches!(self.label_set, LabelSet::All)
    }

    fn add_gateway(&mut self, conditions: &ConditionSet, console_url: &str) {
        self.add_gauge(READY, &[], conditions.is_ready().into());
        self.add_info(CONSOLE_INFO, &[("url", &escape(console_url))], 1.0);
        for condition in conditions.iter() {
            let detail = self.describe(&[], condition.kind, &condition.detail);
            let labels = condition_labels(condition.kind, &detail);
            self.add_info(GATEWAY_CONDITION, &labels, 1.0);
        }
    }

    fn add_tokens(&mut self, tokens: &[ExpiringToken]) {
        for token in tokens {
            let labels = [
                ("kind", token.kind.into_str()),
                ("name", &escape(&token.name)),
                ("in_use", if token.is_in_use { "true" } else { "false" }),
            ];
            self.add_info(TOKEN_EXPIRY, &labels, token.expires_s as f64);
        }
    }

    fn add_tunnels(&mut self, observed: &GroupObservation) {
        let group = ("group", &*observed.label);
        let tunnels = observed.members.values().flat_map(|member| &member.tunnels);
        let alive = tunnels.filter(|tunnel| tunnel.liveness == Liveness::Alive);
        self.add_gauge(TUNNELS, &[group], alive.count() as f64);
    }

    fn add_group(
        &mut self,
        routing: &Routing<'_>,
        observed: &GroupObservation,
        evaluation: &HealthEvaluation,
    ) {
        let group = ("group", routing.group);
        let mut labels = routing.labels(None, &routing.chosen);
        let is_set_up = !matches!(evaluation.site, StateReason::NoAgentsServingYet { .. });
        if is_set_up && evaluation.site.severity() > Severity::Info {
            labels.push(("site", evaluation.site.state().into_str()));
        }
        self.add_state(GROUP_STATE, labels, evaluation.group);
        self.add_conditions(GROUP_CONDITION, &[group], &evaluation.conditions);

        // The sum of these would mean nothing.
        if let Some(view) = &observed.view
            && self.has_group_labels()
            && evaluation.online_agents > 0
        {
            self.add_gauge(GROUP_QUORUM, &[group], view.quorum.into());
            self.add_gauge(RESOURCES, &[group], evaluation.resources.len() as f64);
            self.add_gauge(CONFIG_REVISION, &[group], view.revision as f64);
        }
    }

    fn add_resource(
        &mut self,
        routing: &Routing<'_>,
        observed: &GroupObservation,
        name: &Name,
        status: &ResourceStatus,
    ) {
        let known = observed
            .view
            .as_ref()
            .and_then(|view| view.resources.get(name));
        let target = known
            .map(|known| escape(&known.targets.join(", ")))
            .unwrap_or_default();

        let chosen = routing.chosen_for(name);
        let mut labels = routing.labels(Some(name), &chosen);
        labels.push(("target", &target));
        self.add_state(RESOURCE_STATE, labels, status.reason);
    }

    fn add_resource_counters(
        &mut self,
        routing: &Routing<'_>,
        name: &Name,
        counters: &ResourceCounters,
    ) {
        let chosen = routing.chosen_for(name);
        for (outcome, count) in [
            ("opened", counters.opened),
            ("failed", counters.failed),
            ("abandoned", counters.abandoned),
        ] {
            let mut labels = routing.labels(Some(name), &chosen);
            labels.push(("outcome", outcome));
            self.add_counter(RESOURCE_SESSIONS_TOTAL, &labels, count as f64);
        }

        let group = ("group", routing.group);
        let resource = ("resource", name.as_str());
        for &class in ResponseClass::VARIANTS {
            let labels = [group, resource, ("class", class.into_str())];
            self.add_counter(
                RESOURCE_RESPONSES_TOTAL,
                &labels,
                counters.responses(class) as f64,
            );
        }
        for (&reason, &count) in &counters.rejected {
            let labels = [group, resource, ("reason", reason)];
            self.add_counter(RESOURCE_REJECTED_TOTAL, &labels, count as f64);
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
            self.add_condition(
                AGENT_CONDITION,
                &labels,
                ConditionKind::AwaitingApproval,
                "",
            );
        }

        let enrolled = names
            .iter()
            .filter_map(|(id, name)| Some((id, name, evaluation.members.get(id)?)));
        for (id, name, member) in enrolled.take(MAX_AGENT_SERIES) {
            let view = observed.view.as_ref();
            let is_leader = view.is_some_and(|view| view.leader == Some(*id));
            let role = view.and_then(|view| view.members.get(id)?.role);
            let is_spare = !is_leader
                && role == Some(MembershipRole::Learner)
                && member.status == MemberStatus::Active
                && member.conditions.severity() <= Some(Severity::Info);
            // At most five agents vote, so an idle group's series do not grow with its size.
            if is_idle && is_spare {
                continue;
            }

            let sessions = evaluation.usage.get(id).map_or(0, |usage| usage.sessions);
            let id = id.to_string();
            let agent = [("group", group), ("agent", name.as_str()), ("id", &id)];
            let role = if is_leader {
                "leader"
            } else {
                role.map_or("none", |role| role.into_str())
            };
            let status = [("status", member.status.into_str()), ("role", role)];
            self.add_gauge(
                AGENT_STATUS,
                &[agent.as_slice(), status.as_slice()].concat(),
                1.0,
            );

            for condition in member.conditions.iter() {
                // Only an agent's peers can say why it is offline.
                let is_unexplained =
                    condition.kind == ConditionKind::NoTunnel && evaluation.online_agents == 0;
                let detail: &str = if is_unexplained {
                    ""
                } else {
                    &condition.detail
                };
                self.add_condition(AGENT_CONDITION, &agent, condition.kind, detail);
            }
            if !is_idle {
                self.add_gauge(AGENT_SESSIONS, &agent, sessions.into());
            }
        }
    }

    /// Adds the open sessions of a `group`, or of all groups together.
    fn add_open_sessions(&mut self, group: Option<&str>, open: OpenSessions) {
        let group = ("group", group.unwrap_or_default());
        self.add_gauge(SESSIONS, &[group], open.local as f64);
        self.add_gauge(PEER_SESSIONS, &[group], open.forwarded as f64);
    }

    /// Adds the session counters of a `group`, or of all groups together.
    fn add_session_totals(&mut self, group: Option<&str>, totals: &SessionTotals) {
        let group = ("group", group.unwrap_or_default());

        // Every result gets a series up front, because `rate()` misses a new one's first increment.
        let mut results = SessionOutcome::final_outcome_codes();
        results.extend(totals.ended.keys());
        for result in results {
            let count = totals.ended.get(result).copied().unwrap_or_default();
            let labels = [group, ("result", result)];
            self.add_counter(SESSIONS_TOTAL, &labels, count as f64);
        }

        for (direction, bytes) in [
            ("to_target", totals.bytes_to_target),
            ("to_caller", totals.bytes_to_caller),
        ] {
            let labels = [group, ("direction", direction)];
            self.add_counter(SESSION_BYTES_TOTAL, &labels, bytes as f64);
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
            self.add_condition(name, subject, condition.kind, &condition.detail);
        }
    }

    fn add_condition(
        &mut self,
        name: &'static str,
        subject: &Labels<'_>,
        kind: ConditionKind,
        detail: &str,
    ) {
        let detail = self.describe(subject, kind, detail);
        let labels = [subject, &condition_labels(kind, &detail)].concat();
        self.add_gauge(name, &labels, 1.0);
    }

    /// Returns the value of a condition's `detail` label, and has its kind explained.
    fn describe(&mut self, subject: &Labels<'_>, kind: ConditionKind, detail: &str) -> String {
        self.kinds.insert(kind);
        if detail.is_empty() {
            return String::new();
        }

        let mut key = kind.code().to_owned();
        write_labels(&mut key, subject, LabelSet::All);
        escape(&self.details.stabilize(key, detail, self.now))
    }

    fn add_state(
        &mut self,
        name: &'static str,
        mut labels: Vec<(&str, &str)>,
        reason: StateReason,
    ) {
        labels.extend([
            ("state", reason.state().into_str()),
            ("severity", reason.severity().into_str()),
            ("reason", reason.as_str()),
        ]);
        self.add_gauge(name, &labels, 1.0);
    }

    /// Adds a gauge that keeps all of its labels.
    fn add_info(&mut self, name: &'static str, labels: &Labels<'_>, value: f64) {
        let text = self.lines.entry(name).or_default();
        text.push_str(name);
        write_labels(text, labels, LabelSet::All);
        write_value(text, value);
    }

    fn add_gauge(&mut self, name: &'static str, labels: &Labels<'_>, value: f64) {
        if self.has_group_labels() {
            self.add_info(name, labels, value);
        } else {
            let mut text = String::new();
            write_labels(&mut text, labels, LabelSet::Summary);
            *self.sums.entry((name, text)).or_default() += value;
        }
    }

    fn add_counter(&mut self, name: &'static str, labels: &Labels<'_>, value: f64) {
        self.add_sample(name, "", labels, value);
    }

    fn add_sample(&mut self, name: &'static str, suffix: &str, labels: &Labels<'_>, value: f64) {
        let text = self.lines.entry(name).or_default();
        text.push_str(name);
        text.push_str(suffix);
        write_labels(text, labels, self.label_set);
        write_value(text, value);
    }

    fn into_text(mut self) -> String {
        self.details.finish_scrape();
        for kind in std::mem::take(&mut self.kinds) {
            let labels = [
                ("condition", kind.code()),
                ("summary", &escape(kind.summary())),
                ("advice", &escape(kind.advice())),
                ("command", kind.command().unwrap_or_default()),
            ];
            self.add_info(CONDITION_INFO, &labels, 1.0);
        }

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

const fn condition_labels(kind: ConditionKind, detail: &str) -> [(&str, &str); 3] {
    [
        ("condition", kind.code()),
        ("severity", kind.severity().into_str()),
        ("detail", detail),
    ]
}

fn write_labels(text: &mut String, labels: &Labels<'_>, label_set: LabelSet) {
    let mut written = labels
        .iter()
        .filter(|(name, value)| !value.is_empty() && label_set.includes(name))
        .peekable();
    if written.peek().is_none() {
        return;
    }

    text.push('{');
    for (index, &(name, value)) in written.enumerate() {
        if index > 0 {
            text.push(',');
        }
        text.extend([name, "=\"", value, "\""]);
    }
    text.push('}');
}

/// Escapes a label's value as the Prometheus text format requires.
fn escape(value: &str) -> String {
    value
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
}

fn escape_values(mut labels: ChosenLabels) -> ChosenLabels {
    for value in labels.values_mut() {
        *value = escape(value);
    }
    labels
}

/// Ends a sample. Most are 1, and formatting a float takes longer than the rest of the line.
fn write_value(text: &mut String, value: f64) {
    if value == 1.0 {
        text.push_str(" 1\n");
    } else {
        _ = writeln!(text, " {value}");
    }
}

#[cfg(test)]
mod tests;
