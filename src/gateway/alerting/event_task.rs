//! Runs everything in this crate, under one lease.

use std::{error::Error, sync::Arc, time::Duration};

use tokio::{
    sync::Notify,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};
use warren_core::{
    id::GatewayId,
    status::{Condition, ConditionKind, Severity},
};
use warren_proxy::{peering::PeerGateways, registry::Registry};
use warren_store::{Store, clock::now_ms};

use crate::{
    Receivers, deliverer,
    lifecycle::{
        EVENT_TYPES, EventCondition, EventData, WebhookSender, observation::KeyedConditions,
        recorder, store_outage,
    },
    metrics,
    observer::Observer,
    retention,
};

/// Interval between evaluations of changed groups, polls for due deliveries, and attempts to acquire
/// the lease.
pub(crate) const TICK: Duration = Duration::from_secs(1);
/// Another gateway takes over if the lease is not renewed within this time.
const LEASE_TTL: Duration = Duration::from_secs(12);

/// Observes the groups on one gateway. While that gateway holds the lease, also records and
/// delivers lifecycle events.
#[derive(Debug)]
pub struct EventTask {
    pub registry: Registry,
    pub store: Store,
    pub gateway: GatewayId,
    pub peers: PeerGateways,
    pub receivers: Receivers,
    pub sender: WebhookSender,
}

impl EventTask {
    /// Runs until `stop` is canceled, then releases the lease so that another gateway can take
    /// over.
    pub async fn run(self, stop: CancellationToken) {
        // Prometheus cannot compute a rate from a counter's first sample.
        EVENT_TYPES
            .into_iter()
            .for_each(|kind| metrics::count_lifecycle_event(kind, 0));
        metrics::count_webhook_attempts("delivered", 0);
        ["failed", "evicted"]
            .into_iter()
            .for_each(|reason| metrics::count_abandoned_deliveries(reason, 0));
        let task = Arc::new(self);
        let observer = Observer::new(task.clone(), now_ms());
        let mut outage_reporters = JoinSet::new();
        for receiver in task.receivers.subscribed_to(&EventData::default()) {
            outage_reporters.spawn(store_outage::report(task.clone(), receiver));
        }
        let work = async {
            tokio::join!(
                Box::pin(observer.run()),
                Box::pin(task.run_while_leased(&observer)),
            )
        };
        stop.run_until_cancelled(work).await;
        if task.store.is_shared() {
            drop(timeout(TICK, task.store.lease().release(task.gateway)).await);
        }
    }

    /// Returns those of this gateway's warning and critical conditions that `filter` accepts. Their
    /// key omits this gateway, so a condition that several gateways raise is one problem.
    pub(crate) fn own_conditions(&self, filter: impl Fn(ConditionKind) -> bool) -> KeyedConditions {
        let id = self.gateway.to_string();
        let all = self.registry.health().gateway_conditions().current();
        let describe = |one: &Condition| EventCondition::new(&id, &format!("gateway {id}"), one);
        let mut keyed = KeyedConditions::new();
        for one in all
            .iter()
            .filter(|one| one.kind.severity() > Severity::Info && filter(one.kind))
        {
            if one.kind == ConditionKind::PeerGatewayOffline {
                // Each gateway in the list is an outage of its own.
                for peer in one.detail.split(", ") {
                    keyed.insert(peer.to_owned(), describe(&Condition::new(one.kind, peer)));
                }
            } else {
                keyed.insert(one.kind.code().to_owned(), describe(one));
            }
        }
        keyed
    }

    /// Returns whether a condition of this gateway prevents it from recording events.
    pub(crate) fn is_store_outage(&self, kind: ConditionKind) -> bool {
        match kind {
            ConditionKind::StoreUnreachable
            | ConditionKind::StoreStalled
            | ConditionKind::StoreReadOnly => true,
            ConditionKind::GatewayDiskUnwritable => !self.store.is_shared(),
            _ => false,
        }
    }

    async fn run_while_leased(self: &Arc<Self>, observer: &Observer) {
        loop {
            metrics::set_pending_deliveries(0);
            if self.acquire_lease(observer).await == Some(true) {
                if self.store.is_shared() {
                    info!("event lease acquired; this gateway now sends lifecycle events");
                }
                let recorded = Notify::new();
                tokio::select! {
                    () = self.renew_lease_until_lost(observer) => {}
                    () = Box::pin(recorder::run(self, observer, &recorded)) => {}
                    () = Box::pin(deliverer::run(self, &recorded)) => {}
                    () = Box::pin(retention::run(self)) => {}
                }
                self.receivers
                    .names()
                    .for_each(metrics::clear_pending_notifications);
                info!("event lease lost; this gateway no longer sends lifecycle events");
            }
            sleep(TICK).await;
        }
    }

    async fn renew_lease_until_lost(&self, observer: &Observer) {
        let mut renewed_at = Instant::now();
        loop {
            sleep(LEASE_TTL / 4).await;
            let started = Instant::now();
            let acquired = self.acquire_lease(observer).await;
            // Even if this renewal succeeded, another gateway may have held the lease since it
            // expired.
            if acquired == Some(false)
                || self.store.is_shared() && renewed_at.elapsed() >= LEASE_TTL
            {
                return;
            }
            if acquired.is_some() {
                renewed_at = started;
            }
        }
    }

    /// Returns `None` if the store is unavailable, which the store's monitor reports.
    async fn acquire_lease(&self, observer: &Observer) -> Option<bool> {
        // Nobody would notify operators while a gateway without receivers held the lease.
        if self.receivers.is_empty() && observer.peer_has_receivers() {
            return Some(false);
        }
        let acquired = self
            .store
            .lease()
            .acquire(self.gateway, LEASE_TTL.as_secs())
            .await;
        acquired
            .inspect_err(|error| {
                debug!(
                    error = error as &dyn Error,
                    "failed to acquire the event lease"
                )
            })
            .ok()
    }
}
