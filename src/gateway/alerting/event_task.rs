//! Runs everything in this crate, under one lease.

use std::{error::Error, sync::Arc, time::Duration};

use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};
use warren_core::id::GatewayId;
use warren_proxy::{peering::PeerGateways, registry::Registry};
use warren_store::{Store, clock::now_ms};

use crate::{
    Alert, Receivers, deliverer,
    lifecycle::{EVENT_TYPES, WebhookSender, recorder},
    metrics, notifier,
    observer::Observer,
    retention,
};

/// Interval between evaluations of changed groups, polls for due deliveries, and attempts to acquire
/// the lease.
pub(crate) const TICK: Duration = Duration::from_secs(1);
/// Another gateway takes over if the lease is not renewed within this time.
const LEASE_TTL: Duration = Duration::from_secs(12);

/// Observes the groups on one gateway. While that gateway holds the lease, also records and
/// delivers alerts and lifecycle events.
#[allow(missing_debug_implementations, reason = "holds a closure")]
pub struct EventTask {
    pub registry: Registry,
    pub store: Store,
    pub gateway: GatewayId,
    pub peers: PeerGateways,
    pub receivers: Receivers,
    pub sender: WebhookSender,
    /// Returns the alerts about this gateway itself, such as an expiring certificate.
    pub gateway_alerts: Box<dyn Fn() -> Vec<Alert> + Send + Sync>,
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
        let work = async {
            tokio::join!(
                Box::pin(observer.run()),
                Box::pin(notifier::report_store_outages(&task)),
                Box::pin(task.run_while_leased(&observer)),
            )
        };
        stop.run_until_cancelled(work).await;
        if task.store.is_shared() {
            drop(timeout(TICK, task.store.lease().release(task.gateway)).await);
        }
    }

    async fn run_while_leased(self: &Arc<Self>, observer: &Observer) {
        loop {
            metrics::set_pending_deliveries(0);
            if self.acquire_lease(observer).await == Some(true) {
                if self.store.is_shared() {
                    info!(
                        "event lease acquired; this gateway now sends alerts and lifecycle events"
                    );
                }
                let recorded = Notify::new();
                tokio::select! {
                    () = self.renew_lease_until_lost(observer) => {}
                    () = Box::pin(recorder::run(self, observer, &recorded)) => {}
                    () = Box::pin(notifier::run(self, observer, &recorded)), if !self.receivers.is_empty() => {}
                    () = Box::pin(deliverer::run(self, &recorded)) => {}
                    () = Box::pin(retention::run(&self.store)) => {}
                }
                self.receivers
                    .names()
                    .for_each(metrics::clear_pending_groups);
                info!("event lease lost; this gateway no longer sends alerts and lifecycle events");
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
        // Nobody would send alerts while a gateway without receivers held the lease.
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
