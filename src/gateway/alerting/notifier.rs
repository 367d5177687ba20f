//! The notifier task: evaluates all groups once per second and sends notifications for alert changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    sync::Arc,
    time::Duration,
};

use rand::Rng;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    task::{JoinSet, yield_now},
    time::{Instant, MissedTickBehavior, interval, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};
use warren_core::id::{GatewayId, GroupId, Name};
use warren_proxy::registry::RoutingTable;
use warren_proxy::{
    peering::PeerGateways,
    registry::{PortErrors, Registry, RemoteAgent, RemoteAgents, UsageByGroup, describe_local_agents},
};
use warren_store::{LeasedTask, Store, StoreError, clock::now_ms};

use crate::{
    Alert, GATEWAYS_LABEL, LEASE_RELEASE_TIMEOUT, LEASE_RENEW_INTERVAL, LEASE_TTL_S, Receivers,
    alert_tracker::AlertTracker,
    evaluate::{AlertEvaluator, GroupEvaluation, ObservedAlerts, determine_resolution, intersect_alerts},
    lifecycle::observation::{ClusterObservation, GatewayReport, GroupReport},
    metrics,
    outbox::{DeliveryOutcome, DeliveryStatus, GroupChanges, Outbox},
    receivers::{DELIVERY_TIMEOUT, new_notification_id, outbox_key, parse_outboxes},
};

const EVALUATION_INTERVAL: Duration = Duration::from_secs(1);
const GROUP_KEY_PREFIX: &str = "group/";
/// Number of groups to evaluate before yielding to other tasks.
const GROUPS_PER_YIELD: usize = 16;

/// Returns the alerts about this gateway itself, such as an expiring certificate.
pub(crate) type GatewayAlertSource = Box<dyn Fn() -> Vec<Alert> + Send + Sync>;

/// Evaluates alerts on one gateway, and sends notifications while that gateway holds the notifier lease.
#[allow(missing_debug_implementations, reason = "holds a closure")]
pub struct Notifier {
    registry: Registry,
    store: Store,
    gateway: GatewayId,
    receivers: Receivers,
    gateway_alerts: GatewayAlertSource,
    evaluator: AlertEvaluator,
    /// The report last read from each peer gateway, with its publication time in Unix milliseconds.
    peer_reports: BTreeMap<GatewayId, (u64, PublishedReport)>,
    peers: PeerGateways,
    /// When this notifier was created, in Unix milliseconds.
    started_ms: u64,
    observations: watch::Sender<Arc<ClusterObservation>>,
    /// The JSON that this gateway last published for its peers.
    published: String,
    lease: Option<LeaseState>,
    deliveries: JoinSet<(Name, DeliveryOutcome)>,
    /// See [`Self::without_store`].
    uses_store: bool,
}

/// State that only the holder of the notifier lease has.
#[derive(Default)]
struct LeaseState {
    renewed_at: Option<Instant>,
    trackers: BTreeMap<String, AlertTracker>,
    outboxes: BTreeMap<Name, Outbox>,
    /// Receivers with a delivery in progress.
    delivering: BTreeSet<Name>,
    /// Changes that are not yet saved in the store. `None` deletes the key.
    unsaved: BTreeMap<String, Option<String>>,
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

impl Notifier {
    /// Creates a notifier.
    pub fn new(
        registry: Registry,
        store: Store,
        gateway: GatewayId,
        peers: PeerGateways,
        receivers: Receivers,
        gateway_alerts: GatewayAlertSource,
    ) -> Self {
        Self {
            registry,
            store,
            gateway,
            receivers,
            gateway_alerts,
            evaluator: AlertEvaluator::new(now_ms()),
            peer_reports: BTreeMap::new(),
            peers,
            started_ms: now_ms(),
            observations: watch::Sender::default(),
            published: String::new(),
            lease: None,
            deliveries: JoinSet::new(),
            uses_store: true,
        }
    }

    /// Returns the input of the [`LifecycleTask`](crate::lifecycle::LifecycleTask).
    pub fn observations(&self) -> watch::Receiver<Arc<ClusterObservation>> {
        self.observations.subscribe()
    }

    /// Makes the notifier send only its gateway's alerts, without the lease and with its state in memory.
    /// This is for alerts about the store itself.
    #[must_use]
    pub fn without_store(self) -> Self {
        Self { uses_store: false, lease: Some(LeaseState::default()), ..self }
    }

    /// Runs until `stop` is canceled, then releases the lease so that another gateway can take over.
    pub async fn run(mut self, stop: CancellationToken) {
        if self.receivers.is_empty() && !self.uses_store {
            return;
        }
        let mut ticks = interval(EVALUATION_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut failed = false;
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                Some(sent) = self.deliveries.join_next() => {
                    if let Ok((name, outcome)) = sent {
                        self.record_delivery(&name, outcome);
                    }
                }
                _ = ticks.tick() => {}
            }
            let result = self.tick(now_ms()).await;
            if let Some(error) = result.as_ref().err().filter(|_| !failed) {
                warn!(error = error as &dyn Error, "store unavailable, notifications paused");
            }
            failed = result.is_err();
        }
        if self.uses_store && self.lease.is_some() && self.store.is_shared() {
            drop(
                timeout(LEASE_RELEASE_TIMEOUT, self.store.lease(LeasedTask::Alerts).release(self.gateway))
                    .await,
            );
        }
    }

    async fn tick(&mut self, now_ms: u64) -> Result<(), StoreError> {
        if !self.uses_store {
            let mut evaluation = LocalEvaluation::default();
            evaluation.observed.alerts.gateway = (self.gateway_alerts)();
            self.enqueue_alert_changes(evaluation, now_ms);
            self.batch_queued_alerts(now_ms);
            self.start_deliveries(now_ms);
            return Ok(());
        }
        let evaluation = self.evaluate_groups(now_ms).await;
        let is_shared = self.store.is_shared();
        if is_shared {
            self.publish_report(&evaluation.observed, now_ms).await?;
        }
        let is_complete = !is_shared || self.load_peer_reports().await?;
        if is_complete {
            self.share_observation(&evaluation);
        }
        if self.receivers.is_empty() || !self.ensure_lease().await? {
            return Ok(());
        }
        if is_complete {
            self.enqueue_alert_changes(evaluation, now_ms);
        }
        self.batch_queued_alerts(now_ms);
        match self.save_state().await {
            Ok(false) => {}
            Ok(true) => self.start_deliveries(now_ms),
            // No other gateway can take over, so a full disk only risks a duplicate after a restart.
            Err(error) if !is_shared && error.is_read_only() => self.start_deliveries(now_ms),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn evaluate_groups(&mut self, now_ms: u64) -> LocalEvaluation {
        let mut evaluation = LocalEvaluation::default();
        evaluation.observed.lifecycle.started_ms = self.started_ms;
        // Lifecycle events are recorded even without a webhook, because they can be listed later. Alerts are only
        // for receivers, which a peer gateway may have.
        let needs_alerts = !self.receivers.is_empty() || self.store.is_shared();
        for (number, group) in (1..).zip(self.registry.directory().stored_groups()) {
            if number % GROUPS_PER_YIELD == 0 {
                yield_now().await;
            }
            let status = self.registry.health().evaluate_health(group.group, now_ms);
            let report = GroupReport::new(&group, &status.evaluation);
            match report.has_tunnels() {
                true => evaluation.observed.lifecycle.groups.insert(group.group, report),
                false => evaluation.offline.insert(group.group, report),
            };
            if self.store.is_shared() {
                let agents = describe_local_agents(&group, &status.evaluation);
                evaluation.observed.agents.extend((!agents.is_empty()).then_some((group.group, agents)));
                let usage = self.registry.own_usage(group.group);
                evaluation.observed.usage.extend((!usage.is_empty()).then_some((group.group, usage)));
            }
            evaluation.snapshots.extend(group.view.clone().map(|snapshot| (group.group, snapshot)));
            if !needs_alerts {
                continue;
            }
            let names = self.registry.health().agent_names(group.group);
            let is_revoked = |id| self.registry.is_revoked(id);
            match self.evaluator.evaluate(&group, &status, &names, is_revoked, now_ms) {
                GroupEvaluation::Unknown => {}
                GroupEvaluation::Connected(alerts) => {
                    drop(evaluation.observed.alerts.groups.insert(group.group, alerts))
                }
                GroupEvaluation::Disconnected(alerts) => {
                    drop(evaluation.disconnected.insert(group.group, alerts))
                }
            }
            evaluation.labels.insert(group.group, group.label.to_string());
        }
        evaluation.observed.alerts.port_errors = self.registry.health().port_errors();
        evaluation.observed.alerts.gateway = (self.gateway_alerts)();
        evaluation
    }

    /// Passes what all gateways observe to the lifecycle task.
    fn share_observation(&self, evaluation: &LocalEvaluation) {
        let peers = self.peer_reports.iter().map(|(id, (_, report))| (*id, &report.lifecycle));
        let reports = peers.chain([(self.gateway, &evaluation.observed.lifecycle)]).collect();
        let merged = ClusterObservation::merge(&reports, &evaluation.offline, &evaluation.snapshots);
        self.observations.send_replace(Arc::new(merged));
    }

    /// Publishes this gateway's report for its peers if it has changed.
    async fn publish_report(&mut self, observed: &PublishedReport, now_ms: u64) -> Result<(), StoreError> {
        let text = serde_json::to_string(observed).unwrap_or_default();
        if text != self.published {
            self.store.observations().save(self.gateway, now_ms, &text).await?;
            self.published = text;
        }
        Ok(())
    }

    /// Acquires or renews the notifier lease. Returns `false` if another gateway holds it.
    async fn ensure_lease(&mut self) -> Result<bool, StoreError> {
        let is_fresh =
            |lease: &LeaseState| lease.renewed_at.is_some_and(|at| at.elapsed() < LEASE_RENEW_INTERVAL);
        if self.lease.as_ref().is_some_and(is_fresh) {
            return Ok(true);
        }
        // Another gateway may have held the lease since it expired, so the state must be reloaded.
        let is_expired = |lease: &LeaseState| {
            lease.renewed_at.is_some_and(|at| at.elapsed() >= Duration::from_secs(LEASE_TTL_S))
        };
        if self.store.is_shared() && self.lease.as_ref().is_some_and(is_expired) {
            self.discard_lost_lease();
        }
        let before = Instant::now();
        if !self.store.lease(LeasedTask::Alerts).acquire(self.gateway, LEASE_TTL_S).await? {
            self.discard_lost_lease();
            return Ok(false);
        }
        if self.lease.is_none() {
            let saved = match self.store.notifier().load_state().await {
                // SQLite cannot open its file on a full or read-only disk.
                Err(error) if error.is_read_only() => BTreeMap::new(),
                saved => saved?,
            };
            info!("notifier lease acquired; this gateway now sends notifications");
            self.lease = Some(LeaseState::restore(&saved, &self.receivers));
        }
        if let Some(lease) = &mut self.lease {
            lease.renewed_at = Some(before);
        }
        Ok(true)
    }

    fn discard_lost_lease(&mut self) {
        if self.lease.take().is_some() {
            info!("notifier lease lost; this gateway no longer sends notifications");
            self.deliveries.abort_all();
        }
    }

    /// Reads the reports of peer gateways. Returns `false` if a peer's report is missing or unreadable,
    /// because an agent that appears to be down may be connected to that peer.
    async fn load_peer_reports(&mut self) -> Result<bool, StoreError> {
        let reports = self.store.observations().list().await?;
        self.peer_reports.retain(|id, _| reports.iter().any(|report| report.gateway == *id));
        let mut is_complete = true;
        for report in reports.into_iter().filter(|report| report.gateway != self.gateway) {
            let Some(created_ms) = report.created_ms else {
                debug!(gateway = %report.gateway, "waiting for health report from peer gateway");
                is_complete = false;
                continue;
            };
            if self.peer_reports.get(&report.gateway).is_some_and(|(known, _)| *known == created_ms) {
                continue;
            }
            let text = self.store.observations().get(report.gateway).await?.unwrap_or_default();
            match serde_json::from_str(&text) {
                Ok(observed) => drop(self.peer_reports.insert(report.gateway, (created_ms, observed))),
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
        self.registry.health().set_peer_port_errors(port_errors);
        self.registry.set_remote_agents(self.agents_at_available_peers());
        let with_agents = self.peer_reports.iter().filter(|(_, (_, report))| !report.agents.is_empty());
        self.peers.set_peers_with_agents(with_agents.map(|(id, _)| *id).collect());
        self.registry.set_peer_usage(self.usage_at_peers());
        Ok(is_complete)
    }

    fn agents_at_available_peers(&self) -> RemoteAgents {
        let mut all = RemoteAgents::new();
        for peer in self.peers.available() {
            let Some((_, report)) = self.peer_reports.get(&peer.gateway) else { continue };
            for (group, agents) in &report.agents {
                let at_peer =
                    |agent: &RemoteAgent| RemoteAgent { gateway: Some(peer.gateway), ..agent.clone() };
                all.entry(*group).or_default().extend(agents.iter().map(|(id, agent)| (*id, at_peer(agent))));
            }
        }
        all
    }

    fn usage_at_peers(&self) -> UsageByGroup {
        let mut all = UsageByGroup::new();
        for (group, agents) in self.peer_reports.values().flat_map(|(_, report)| &report.usage) {
            for (id, usage) in agents {
                all.entry(*group).or_default().entry(*id).or_default().merge(usage);
            }
        }
        all
    }

    /// Updates the state of every alert and adds the changes to the outboxes of the matching receivers.
    fn enqueue_alert_changes(&mut self, evaluation: LocalEvaluation, now_ms: u64) {
        let LocalEvaluation { observed, mut disconnected, labels, snapshots, .. } = evaluation;
        let Some(lease) = &mut self.lease else { return };
        let reports = || self.peer_reports.values().map(|(_, other)| &other.alerts).chain([&observed.alerts]);
        let mut changes = Vec::new();
        for (group, label) in &labels {
            let agreed_alerts = intersect_alerts(reports().filter_map(|report| report.groups.get(group)));
            // No gateway has a tunnel to this group. Its state is unknown shortly after startup.
            let Some(alerts) = agreed_alerts.or_else(|| disconnected.remove(group)) else { continue };
            let Some(mut update) = lease.update_group_alerts(group.to_string(), label, &alerts, now_ms)
            else {
                continue;
            };
            if let Some(snapshot) = snapshots.get(group) {
                for alert in &mut update.changes.resolved {
                    alert.resolution =
                        determine_resolution(&alert.alert, snapshot, |id| self.registry.is_revoked(id));
                }
            }
            changes.push(update);
        }
        let gateway_alerts: BTreeMap<String, Alert> =
            reports().flat_map(|report| &report.gateway).map(|alert| (alert.key(), alert.clone())).collect();
        let gateway_alerts: Vec<Alert> = gateway_alerts.into_values().collect();
        changes.extend(lease.update_group_alerts(String::new(), GATEWAYS_LABEL, &gateway_alerts, now_ms));
        lease.evict_deleted_groups(&labels);
        for group in changes {
            info!(
                group = group.label,
                firing = group.changes.firing.len(),
                resolved = group.changes.resolved.len(),
                "alert state changed"
            );
            for receiver in self.receivers.subscribed_to(&group) {
                lease.outboxes.entry(receiver.clone()).or_default().enqueue(group.clone(), now_ms);
                lease.mark_outbox_unsaved(receiver);
            }
        }
    }

    fn batch_queued_alerts(&mut self, now_ms: u64) {
        let Some(lease) = &mut self.lease else { return };
        for name in self.receivers.names() {
            let outbox = lease.outboxes.entry(name.clone()).or_default();
            if self.uses_store {
                metrics::set_pending_groups(name.as_str(), outbox.pending_group_count());
            }
            if outbox.start_batch_if_due(now_ms, new_notification_id) {
                lease.mark_outbox_unsaved(name);
            }
        }
    }

    /// Saves pending changes. Returns `false` if the lease was lost.
    ///
    /// State is saved before anything is sent. Otherwise a crash could duplicate or lose a notification.
    async fn save_state(&mut self) -> Result<bool, StoreError> {
        let Some(lease) = &mut self.lease else { return Ok(false) };
        if lease.unsaved.is_empty() {
            return Ok(true);
        }
        let changes: Vec<_> = lease.unsaved.clone().into_iter().collect();
        if self.store.notifier().save_state(self.gateway, &changes).await? {
            lease.unsaved.clear();
            return Ok(true);
        }
        self.discard_lost_lease();
        Ok(false)
    }

    fn start_deliveries(&mut self, now_ms: u64) {
        let Some(lease) = &mut self.lease else { return };
        for (name, outbox) in &lease.outboxes {
            let Some((notification, remaining)) = outbox.due_notification(now_ms) else { continue };
            if !lease.delivering.insert(name.clone()) {
                continue;
            }
            let (receivers, name) = (self.receivers.clone(), name.clone());
            let (notification, remaining) = (notification.clone(), remaining.to_vec());
            self.deliveries.spawn(async move {
                let outcome = receivers.deliver(&name, &notification, &remaining, DELIVERY_TIMEOUT).await;
                (name, outcome)
            });
        }
    }

    fn record_delivery(&mut self, name: &Name, outcome: DeliveryOutcome) {
        let Some(lease) = &mut self.lease else { return };
        lease.delivering.remove(name);
        let Some(outbox) = lease.outboxes.get_mut(name) else { return };
        let status = outbox.record_attempt(outcome, now_ms(), rand::rng().random());
        let error = outbox.last_error.as_str();
        match status {
            DeliveryStatus::Sent if error.is_empty() => debug!(receiver = %name, "notification sent"),
            DeliveryStatus::Sent => {
                warn!(receiver = %name, error, "notification rejected for some recipients")
            }
            DeliveryStatus::Retrying => warn!(receiver = %name, error, "notification failed, retrying"),
            DeliveryStatus::Dropped => {
                warn!(receiver = %name, error, "notification failed, giving up")
            }
        }
        metrics::record_attempt(name.as_str(), status);
        lease.mark_outbox_unsaved(name);
    }
}

impl LeaseState {
    fn restore(saved: &BTreeMap<String, String>, receivers: &Receivers) -> Self {
        let trackers = saved.iter().filter_map(|(key, value)| {
            let fired = serde_json::from_str(value).ok()?;
            Some((key.strip_prefix(GROUP_KEY_PREFIX)?.to_owned(), AlertTracker::restore(fired)))
        });
        let mut outboxes = parse_outboxes(saved);
        let known =
            receivers.names().filter_map(|name| Some((name.clone(), outboxes.remove(name.as_str())?)));
        let configured_outboxes = known.collect();
        // Delete the outboxes of receivers that are no longer configured.
        let unsaved = outboxes.keys().map(|name| (outbox_key(name), None)).collect();
        Self { trackers: trackers.collect(), outboxes: configured_outboxes, unsaved, ..Self::default() }
    }

    fn update_group_alerts(
        &mut self,
        id: String,
        label: &str,
        alerts: &[Alert],
        now_ms: u64,
    ) -> Option<GroupChanges> {
        if alerts.is_empty() && !self.trackers.contains_key(&id) {
            return None;
        }
        let tracker = self.trackers.entry(id.clone()).or_default();
        let changes = tracker.update(alerts, now_ms);
        if changes.is_some() {
            self.unsaved
                .insert(format!("{GROUP_KEY_PREFIX}{id}"), serde_json::to_string(&tracker.snapshot()).ok());
        }
        if tracker.is_idle() {
            self.trackers.remove(&id);
            self.unsaved.insert(format!("{GROUP_KEY_PREFIX}{id}"), None);
        }
        Some(GroupChanges { id, label: label.to_owned(), changes: changes? })
    }

    /// Drops the alert state of groups that no longer exist.
    fn evict_deleted_groups(&mut self, groups: &BTreeMap<GroupId, String>) {
        let known: BTreeSet<String> = groups.keys().map(ToString::to_string).collect();
        let unsaved = &mut self.unsaved;
        self.trackers.retain(|id, _| {
            let exists = id.is_empty() || known.contains(id);
            if !exists {
                unsaved.insert(format!("{GROUP_KEY_PREFIX}{id}"), None);
            }
            exists
        });
    }

    fn mark_outbox_unsaved(&mut self, receiver: &Name) {
        let text = self.outboxes.get(receiver).and_then(|outbox| serde_json::to_string(outbox).ok());
        self.unsaved.insert(outbox_key(receiver.as_str()), text);
    }
}
