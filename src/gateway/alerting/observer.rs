//! Combines what this gateway and its peers observe of a group.
//!
//! Nothing here visits all groups. The recorder subscribes to the registry, where a change in a
//! peer's report marks its group like a local change, and asks for those groups only.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::RwLock;
use tokio::{
    sync::watch,
    task::yield_now,
    time::{MissedTickBehavior, interval, sleep},
};
use warren_core::id::{GatewayId, GroupId};
use warren_fleet::registry::describe_local_agents;
use warren_store::clock::now_ms;

use crate::{
    EventContext,
    lifecycle::observation::{GroupReport, KeyedConditions, ObservedGroup},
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
    context: Arc<EventContext>,
    /// When this observer was created, in Unix milliseconds.
    started_ms: u64,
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
    pub(crate) fn new(context: Arc<EventContext>, now_ms: u64) -> Self {
        Self {
            context,
            started_ms: now_ms,
            peers: RwLock::default(),
            rounds: watch::Sender::new(()),
        }
    }

    /// Exchanges reports with the peer gateways every second, and saves the history of resources.
    /// Never returns.
    pub(crate) async fn run(&self) {
        // One customer may have thousands of resources to save, and all events wait for the reports.
        tokio::join!(self.exchange_reports(), self.save_history());
    }

    async fn exchange_reports(&self) {
        let mut exchange = self.context.store.is_shared().then(|| Exchange::new(self));
        let mut ticks = interval(self.context.timeouts.tick_interval);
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
                "store unavailable, lifecycle events paused",
            );
        }
    }

    async fn save_history(&self) {
        let mut has_failed = false;
        loop {
            sleep(self.context.timeouts.tick_interval).await;
            let health = self.context.registry.health();
            warn_once(
                &mut has_failed,
                health.save_history(&self.context.store).await,
                "failed to save the history of resources, retrying",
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
            .chain([(self.context.gateway, self.started_ms)])
            .collect()
    }

    /// Returns the conditions of all live gateways.
    pub(crate) fn gateway_conditions(&self) -> KeyedConditions {
        let mut all = self.describe_gateway().conditions;
        for peer in self.peers.read().values() {
            all.extend(peer.gateway.conditions.clone());
        }
        all
    }

    /// Returns what lifecycle events are derived from, or `None` if the group does not exist.
    pub(crate) fn group_lifecycle(&self, id: GroupId, now_ms: u64) -> Option<ObservedGroup> {
        let registry = &self.context.registry;
        let (group, health) = registry.health().evaluate_stored_group(id, now_ms)?;
        let names = registry.health().agent_names(id);
        let own = GroupReport::new(&group, &health.evaluation, &names);
        let peers = self.peers.read();
        // In the order of the gateways, so that the result is the same whichever holds the lease.
        let mut reports = BTreeMap::from([(self.context.gateway, &own)]);
        reports.extend(peers.iter().filter_map(|(gateway, peer)| {
            Some((*gateway, peer.groups.get(&id)?.lifecycle.as_ref()?))
        }));
        let reports = reports.into_values().collect();
        Some(ObservedGroup::merge(reports, group.view.as_deref()))
    }

    fn describe_gateway(&self) -> PublishedGateway {
        let conditions = self
            .context
            .own_conditions(|kind| !self.context.is_store_outage(kind));
        PublishedGateway {
            started_ms: self.started_ms,
            has_receivers: !self.context.receivers.is_empty(),
            conditions,
            port_errors: self.context.registry.health().port_errors(),
        }
    }

    /// Returns `None` if this gateway has neither tunnels nor sessions of the group.
    fn describe_group(&self, id: GroupId, now_ms: u64) -> Option<PublishedGroup> {
        let registry = &self.context.registry;
        let (group, health) = registry.health().evaluate_stored_group(id, now_ms)?;
        let names = registry.health().agent_names(id);
        let lifecycle = GroupReport::new(&group, &health.evaluation, &names);
        let published = PublishedGroup {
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
