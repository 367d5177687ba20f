//! Evaluates all groups once per second, and combines the result with what the peer gateways
//! observe.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    task::yield_now,
    time::{MissedTickBehavior, interval},
};
use tracing::debug;
use warren_core::id::{GatewayId, GroupId};
use warren_proxy::registry::{
    PortErrors, RemoteAgent, RemoteAgents, RoutingTable, UsageByGroup, describe_local_agents,
};
use warren_store::{StoreError, clock::now_ms};

use crate::{
    Alert, EventTask,
    evaluate::{AlertEvaluator, GroupEvaluation, ObservedAlerts, intersect_alerts},
    event_task::TICK,
    lifecycle::observation::{ClusterObservation, GatewayReport, GroupReport},
    notifier::{GroupAlerts, is_store_outage},
    warn_once,
};

/// Number of groups to evaluate before yielding to other tasks.
const GROUPS_PER_YIELD: usize = 16;

/// What all live gateways observe at one time.
#[derive(Default)]
pub(crate) struct Observation {
    pub lifecycle: ClusterObservation,
    /// The alerts of every group, and of the gateways.
    pub alerts: Vec<GroupAlerts>,
    pub peer_has_receivers: bool,
}

struct Observer<'a> {
    task: &'a EventTask,
    evaluator: AlertEvaluator,
    /// The report last read from each peer gateway, with its publication time in Unix milliseconds.
    peer_reports: BTreeMap<GatewayId, (u64, PublishedReport)>,
    /// When this observer was created, in Unix milliseconds.
    started_ms: u64,
    /// The JSON that this gateway last published for its peers.
    published: String,
}

/// What one gateway observes. Published in the store for its peers.
#[derive(Default, Serialize, Deserialize)]
struct PublishedReport {
    #[serde(flatten)]
    alerts: ObservedAlerts,
    #[serde(default)]
    lifecycle: GatewayReport,
    #[serde(default)]
    agents: RemoteAgents,
    #[serde(default)]
    usage: UsageByGroup,
    #[serde(default)]
    has_receivers: bool,
}

/// The result of one evaluation on this gateway. Only `observed` is shared with peer gateways.
#[derive(Default)]
struct LocalEvaluation {
    observed: PublishedReport,
    /// The lifecycle reports of the groups that have no tunnel to this gateway.
    offline: BTreeMap<GroupId, GroupReport>,
    disconnected: BTreeMap<GroupId, Vec<Alert>>,
    labels: BTreeMap<GroupId, String>,
    snapshots: BTreeMap<GroupId, Arc<RoutingTable>>,
}

/// Publishes an observation every second, unless a peer's report is missing. Never returns.
pub(crate) async fn run(task: &EventTask, observations: &watch::Sender<Arc<Observation>>) {
    let mut observer = Observer {
        task,
        evaluator: AlertEvaluator::new(now_ms()),
        peer_reports: BTreeMap::new(),
        started_ms: now_ms(),
        published: String::new(),
    };
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut has_failed = false;
    loop {
        ticks.tick().await;
        let result = observer.observe(observations, now_ms()).await;
        warn_once(
            &mut has_failed,
            result,
            "store unavailable, notifications paused",
        );
    }
}

impl Observer<'_> {
    async fn observe(
        &mut self,
        observations: &watch::Sender<Arc<Observation>>,
        now_ms: u64,
    ) -> Result<(), StoreError> {
        let evaluation = self.evaluate_groups(now_ms).await;
        if self.task.store.is_shared() {
            self.publish_report(&evaluation.observed, now_ms).await?;
            if !self.load_peer_reports().await? {
                return Ok(());
            }
        }
        observations.send_replace(Arc::new(self.merge_with_peers(evaluation)));
        Ok(())
    }

    async fn evaluate_groups(&mut self, now_ms: u64) -> LocalEvaluation {
        let mut evaluation = LocalEvaluation::default();
        evaluation.observed.lifecycle.started_ms = self.started_ms;
        evaluation.observed.has_receivers = !self.task.receivers.is_empty();
        // Lifecycle events are recorded even without a webhook, because they can be listed later.
        // Alerts are only for receivers, which a peer gateway may have.
        let needs_alerts = evaluation.observed.has_receivers || self.task.store.is_shared();
        for (number, group) in (1..).zip(self.task.registry.directory().stored_groups()) {
            if number % GROUPS_PER_YIELD == 0 {
                yield_now().await;
            }
            let status = self
                .task
                .registry
                .health()
                .evaluate_health(group.group, now_ms);
            let report = GroupReport::new(&group, &status.evaluation);
            match report.has_tunnels() {
                true => evaluation
                    .observed
                    .lifecycle
                    .groups
                    .insert(group.group, report),
                false => evaluation.offline.insert(group.group, report),
            };
            if self.task.store.is_shared() {
                let agents = describe_local_agents(&group, &status.evaluation);
                evaluation
                    .observed
                    .agents
                    .extend((!agents.is_empty()).then_some((group.group, agents)));
                let usage = self.task.registry.own_usage(group.group);
                evaluation
                    .observed
                    .usage
                    .extend((!usage.is_empty()).then_some((group.group, usage)));
            }
            evaluation
                .snapshots
                .extend(group.view.clone().map(|snapshot| (group.group, snapshot)));
            if !needs_alerts {
                continue;
            }
            let names = self.task.registry.health().agent_names(group.group);
            let is_revoked = |id| self.task.registry.is_revoked(id);
            match self
                .evaluator
                .evaluate(&group, &status, &names, is_revoked, now_ms)
            {
                GroupEvaluation::Unknown => {}
                GroupEvaluation::Connected(alerts) => drop(
                    evaluation
                        .observed
                        .alerts
                        .groups
                        .insert(group.group, alerts),
                ),
                GroupEvaluation::Disconnected(alerts) => {
                    drop(evaluation.disconnected.insert(group.group, alerts))
                }
            }
            evaluation
                .labels
                .insert(group.group, group.label.to_string());
        }
        evaluation.observed.alerts.port_errors = self.task.registry.health().port_errors();
        evaluation.observed.alerts.gateway = (self.task.gateway_alerts)();
        evaluation
            .observed
            .alerts
            .gateway
            .retain(|alert| !is_store_outage(alert));
        evaluation
    }

    fn merge_with_peers(&self, evaluation: LocalEvaluation) -> Observation {
        let LocalEvaluation {
            observed,
            offline,
            mut disconnected,
            labels,
            mut snapshots,
        } = evaluation;
        let peers = self
            .peer_reports
            .iter()
            .map(|(id, (_, report))| (*id, report));
        let reports: BTreeMap<_, _> = peers.chain([(self.task.gateway, &observed)]).collect();
        let gateways = reports
            .iter()
            .map(|(id, report)| (*id, &report.lifecycle))
            .collect();
        let lifecycle = ClusterObservation::merge(&gateways, &offline, &snapshots);

        let about_gateways = reports.values().flat_map(|report| &report.alerts.gateway);
        let about_gateways: BTreeMap<_, _> = about_gateways
            .map(|alert| (alert.key(), alert.clone()))
            .collect();
        let mut alerts = vec![GroupAlerts::of_gateways(
            about_gateways.into_values().collect(),
        )];
        for (id, label) in labels {
            let agreed = intersect_alerts(
                reports
                    .values()
                    .filter_map(|report| report.alerts.groups.get(&id)),
            );
            let active = agreed.or_else(|| disconnected.remove(&id));
            alerts.push(GroupAlerts {
                id: id.to_string(),
                label,
                active,
                table: snapshots.remove(&id),
            });
        }
        let peer_has_receivers = self
            .peer_reports
            .values()
            .any(|(_, report)| report.has_receivers);
        Observation {
            lifecycle,
            alerts,
            peer_has_receivers,
        }
    }

    /// Publishes this gateway's report for its peers if it has changed.
    async fn publish_report(
        &mut self,
        observed: &PublishedReport,
        now_ms: u64,
    ) -> Result<(), StoreError> {
        let text = serde_json::to_string(observed).unwrap_or_default();
        if text != self.published {
            self.task
                .store
                .observations()
                .save(self.task.gateway, now_ms, &text)
                .await?;
            self.published = text;
        }
        Ok(())
    }

    /// Reads the reports of peer gateways. Returns `false` if a peer's report is missing or
    /// unreadable, because an agent that appears to be down may be connected to that peer.
    async fn load_peer_reports(&mut self) -> Result<bool, StoreError> {
        let reports = self.task.store.observations().list().await?;
        self.peer_reports
            .retain(|id, _| reports.iter().any(|report| report.gateway == *id));
        let mut is_complete = true;
        for report in reports
            .into_iter()
            .filter(|report| report.gateway != self.task.gateway)
        {
            let Some(created_ms) = report.created_ms else {
                debug!(gateway = %report.gateway, "waiting for health report from peer gateway");
                is_complete = false;
                continue;
            };
            if self
                .peer_reports
                .get(&report.gateway)
                .is_some_and(|(known, _)| *known == created_ms)
            {
                continue;
            }
            let text = self
                .task
                .store
                .observations()
                .get(report.gateway)
                .await?
                .unwrap_or_default();
            match serde_json::from_str(&text) {
                Ok(observed) => drop(
                    self.peer_reports
                        .insert(report.gateway, (created_ms, observed)),
                ),
                // A newer version may report alert types that this one cannot parse.
                Err(_) => {
                    is_complete = false;
                    if let Some((_, outdated)) = self.peer_reports.get_mut(&report.gateway) {
                        outdated.agents.clear();
                        outdated.usage.clear();
                    }
                }
            }
        }
        let mut port_errors = PortErrors::new();
        for (gateway, (_, observed)) in &self.peer_reports {
            for (group, errors) in &observed.alerts.port_errors {
                let errors = errors
                    .iter()
                    .map(|(name, error)| (name.clone(), format!("{error} on gateway {gateway}")));
                port_errors.entry(*group).or_default().extend(errors);
            }
        }
        self.task
            .registry
            .health()
            .set_peer_port_errors(port_errors);
        self.task
            .registry
            .set_remote_agents(self.agents_at_available_peers());
        let with_agents = self
            .peer_reports
            .iter()
            .filter(|(_, (_, report))| !report.agents.is_empty());
        self.task
            .peers
            .set_peers_with_agents(with_agents.map(|(id, _)| *id).collect());
        self.task.registry.set_peer_usage(self.usage_at_peers());
        Ok(is_complete)
    }

    fn agents_at_available_peers(&self) -> RemoteAgents {
        let mut all = RemoteAgents::new();
        for peer in self.task.peers.available() {
            let Some((_, report)) = self.peer_reports.get(&peer.gateway) else {
                continue;
            };
            for (group, agents) in &report.agents {
                let at_peer = |agent: &RemoteAgent| RemoteAgent {
                    gateway: Some(peer.gateway),
                    ..agent.clone()
                };
                all.entry(*group)
                    .or_default()
                    .extend(agents.iter().map(|(id, agent)| (*id, at_peer(agent))));
            }
        }
        all
    }

    fn usage_at_peers(&self) -> UsageByGroup {
        let mut all = UsageByGroup::new();
        for (group, agents) in self
            .peer_reports
            .values()
            .flat_map(|(_, report)| &report.usage)
        {
            for (id, usage) in agents {
                all.entry(*group)
                    .or_default()
                    .entry(*id)
                    .or_default()
                    .merge(usage);
            }
        }
        all
    }
}
