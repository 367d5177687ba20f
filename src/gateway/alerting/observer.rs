//! Combines what this gateway and its peers observe of a group.
//!
//! Nothing here visits all groups. The recorder and the notifier subscribe to the registry, where a
//! change in a peer's report marks its group like a local change, and ask for those groups only.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::{Mutex, RwLock};
use tokio::{
    sync::watch,
    task::yield_now,
    time::{MissedTickBehavior, interval},
};
use warren_core::id::{GatewayId, GroupId};
use warren_proxy::registry::{GroupHealthReport, GroupObservation, describe_local_agents};
use warren_store::clock::now_ms;

use crate::{
    EventTask,
    evaluate::{AlertEvaluator, GroupEvaluation, intersect_alerts},
    event_task::TICK,
    lifecycle::observation::{GroupReport, ObservedGroup},
    notifier::{GroupAlerts, is_store_outage},
    warn_once,
};
use exchange::{Exchange, PeerReports, PublishedGateway, PublishedGroup};

mod exchange;
#[cfg(test)]
mod tests;

/// Number of groups to evaluate before yielding to other tasks.
const GROUPS_PER_YIELD: usize = 16;

/// What all live gateways observe.
pub(crate) struct Observer {
    task: Arc<EventTask>,
    /// When this observer was created, in Unix milliseconds.
    started_ms: u64,
    evaluator: Mutex<AlertEvaluator>,
    peers: RwLock<BTreeMap<GatewayId, PeerReports>>,
    rounds: watch::Sender<()>,
}

/// Lets other tasks run now and then, in a loop that has reached the group with this index.
pub(crate) async fn yield_periodically(index: usize) {
    if (index + 1).is_multiple_of(GROUPS_PER_YIELD) {
        yield_now().await;
    }
}

impl Observer {
    pub(crate) fn new(task: Arc<EventTask>, now_ms: u64) -> Self {
        Self {
            task,
            started_ms: now_ms,
            evaluator: Mutex::new(AlertEvaluator::new(now_ms)),
            peers: RwLock::default(),
            rounds: watch::Sender::new(()),
        }
    }

    /// Exchanges reports with the peer gateways every second. Never returns.
    pub(crate) async fn run(&self) {
        let mut exchange = self.task.store.is_shared().then(|| Exchange::new(self));
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut has_failed = false;
        loop {
            ticks.tick().await;
            let is_complete = match &mut exchange {
                Some(exchange) => exchange.run_round(now_ms()).await,
                None => Ok(true),
            };
            if matches!(is_complete, Ok(true)) {
                self.rounds.send_replace(());
            }
            let result = is_complete.map(drop);
            warn_once(
                &mut has_failed,
                result,
                "store unavailable, notifications paused",
            );
        }
    }

    /// Returns a receiver that is notified every second, unless a peer's report is missing. Groups
    /// should be observed only then.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.rounds.subscribe()
    }

    pub(crate) fn peer_has_receivers(&self) -> bool {
        self.peers
            .read()
            .values()
            .any(|peer| peer.gateway.has_receivers)
    }

    /// Returns the start time of each live gateway, in Unix milliseconds.
    pub(crate) fn gateway_start_times(&self) -> BTreeMap<GatewayId, u64> {
        let peers = self.peers.read();
        let peers = peers
            .iter()
            .map(|(id, peer)| (*id, peer.gateway.started_ms));
        peers
            .chain([(self.task.gateway, self.started_ms)])
            .collect()
    }

    /// Returns the alerts about all gateways.
    pub(crate) fn gateway_alerts(&self) -> GroupAlerts {
        let own = self.describe_gateway().alerts;
        let peers = self.peers.read();
        let reports = self.sort_reports(&peers, Some(&own), |peer| Some(&peer.gateway.alerts));
        let by_key: BTreeMap<_, _> = reports
            .into_iter()
            .flatten()
            .map(|alert| (alert.key(), alert.clone()))
            .collect();
        GroupAlerts::of_gateways(by_key.into_values().collect())
    }

    /// Returns the alerts that the gateways agree on, or `None` if the group does not exist.
    pub(crate) fn group_alerts(&self, id: GroupId, now_ms: u64) -> Option<GroupAlerts> {
        let (group, health) = self
            .task
            .registry
            .health()
            .evaluate_stored_group(id, now_ms)?;
        let evaluation = self.evaluate_alerts(&group, &health, now_ms);
        let own = match &evaluation {
            GroupEvaluation::Connected(alerts) => Some(alerts),
            GroupEvaluation::Disconnected(_) | GroupEvaluation::Unknown => None,
        };
        let peers = self.peers.read();
        let reports = self.sort_reports(&peers, own, |peer| peer.groups.get(&id)?.alerts.as_ref());
        let active = match (intersect_alerts(reports.into_iter()), evaluation) {
            (None, GroupEvaluation::Disconnected(alerts)) => Some(alerts),
            (agreed, _) => agreed,
        };
        Some(GroupAlerts {
            id: id.to_string(),
            label: group.label.to_string(),
            active,
            table: group.view,
        })
    }

    /// Returns what lifecycle events are derived from, or `None` if the group does not exist.
    pub(crate) fn group_lifecycle(&self, id: GroupId, now_ms: u64) -> Option<ObservedGroup> {
        let (group, health) = self
            .task
            .registry
            .health()
            .evaluate_stored_group(id, now_ms)?;
        let own = GroupReport::new(&group, &health.evaluation);
        let peers = self.peers.read();
        let mut reports = self.sort_reports(&peers, own.has_tunnels().then_some(&own), |peer| {
            peer.groups.get(&id)?.lifecycle.as_ref()
        });
        if reports.is_empty() {
            reports.push(&own);
        }
        Some(ObservedGroup::merge(&reports, group.view.as_deref()))
    }

    /// Orders the reports by gateway, so that the result is the same whichever holds the lease.
    fn sort_reports<'a, T>(
        &self,
        peers: &'a BTreeMap<GatewayId, PeerReports>,
        own: Option<&'a T>,
        select: impl Fn(&'a PeerReports) -> Option<&'a T>,
    ) -> Vec<&'a T> {
        let of_peers = peers.iter().map(|(id, peer)| (*id, select(peer)));
        let all: BTreeMap<_, _> = of_peers.chain([(self.task.gateway, own)]).collect();
        all.into_values().flatten().collect()
    }

    fn evaluate_alerts(
        &self,
        group: &GroupObservation,
        health: &GroupHealthReport,
        now_ms: u64,
    ) -> GroupEvaluation {
        let registry = &self.task.registry;
        let names = registry.health().agent_names(group.group);
        let is_revoked = |id| registry.is_revoked(id);
        let mut evaluator = self.evaluator.lock();
        let evaluation = evaluator.evaluate(group, health, &names, is_revoked, now_ms);
        if evaluation == GroupEvaluation::Unknown && now_ms < evaluator.grace_end_ms() {
            registry.mark_group_at(group.group, evaluator.grace_end_ms());
        }
        evaluation
    }

    fn describe_gateway(&self) -> PublishedGateway {
        let mut alerts = (self.task.gateway_alerts)();
        alerts.retain(|alert| !is_store_outage(alert));
        PublishedGateway {
            started_ms: self.started_ms,
            has_receivers: !self.task.receivers.is_empty(),
            alerts,
            port_errors: self.task.registry.health().port_errors(),
        }
    }

    /// Returns `None` if this gateway has neither tunnels nor sessions of the group.
    fn describe_group(&self, id: GroupId, now_ms: u64) -> Option<PublishedGroup> {
        let registry = &self.task.registry;
        let (group, health) = registry.health().evaluate_stored_group(id, now_ms)?;
        let alerts = match self.evaluate_alerts(&group, &health, now_ms) {
            GroupEvaluation::Connected(alerts) => Some(alerts),
            GroupEvaluation::Disconnected(_) | GroupEvaluation::Unknown => None,
        };
        let lifecycle = GroupReport::new(&group, &health.evaluation);
        let published = PublishedGroup {
            alerts,
            lifecycle: lifecycle.has_tunnels().then_some(lifecycle),
            agents: describe_local_agents(&group, &health.evaluation),
            usage: registry.own_usage(id),
            outcomes: registry.own_outcomes(id),
        };
        (published.lifecycle.is_some()
            || !published.usage.is_empty()
            || !published.outcomes.is_empty())
        .then_some(published)
    }
}
