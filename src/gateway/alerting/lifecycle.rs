//! Lifecycle events: records when agents, groups and resources change state, and delivers that to webhooks.
//!
//! ```text
//! all gateways' reports ─▶ observation ─▶ tracker ─▶ recorder ─▶ store ─┬─▶ deliverer ─▶ sender ─▶ webhooks
//!                                                                       └─▶ list, event stream
//! ```
//! An event is the difference between what the gateways observe and what the earlier events have said. The
//! latter is in the store, so a change that happens while no gateway runs is reported afterward, and a restart
//! alone reports nothing. Only the holder of the lifecycle lease records and delivers.

use std::{error::Error, sync::Arc, time::Duration};

use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};
use warren_core::id::GatewayId;
use warren_proxy::registry::Registry;
use warren_store::{LeasedTask, Store};

use crate::{LEASE_RELEASE_TIMEOUT, LEASE_RENEW_INTERVAL, LEASE_TTL_S, metrics};

mod deliverer;
mod event;
mod in_flight;
pub(crate) mod observation;
mod recorder;
mod retention;
mod sender;
mod tracker;

pub use event::{EVENT_TYPES, EventData, EventObject, ObjectMetadata, SPEC_VERSION};
pub use observation::ClusterObservation;
pub use sender::{DeliveryError, SigningSecret, WebhookSender, WebhookUrlError};

const ACQUIRE_INTERVAL: Duration = Duration::from_secs(1);

/// Records and delivers lifecycle events while its gateway holds the lifecycle lease.
#[derive(Debug)]
pub struct LifecycleTask {
    pub registry: Registry,
    pub store: Store,
    pub gateway: GatewayId,
    pub sender: WebhookSender,
    /// From [`Notifier::observations`](crate::Notifier::observations).
    pub observations: watch::Receiver<Arc<ClusterObservation>>,
}

impl LifecycleTask {
    /// Runs until `stop` is canceled, then releases the lease so that another gateway can take over.
    pub async fn run(self, stop: CancellationToken) {
        // Prometheus cannot compute a rate from a counter's first sample.
        EVENT_TYPES.into_iter().for_each(|kind| metrics::count_lifecycle_event(kind, 0));
        metrics::count_webhook_attempts("delivered", 0);
        ["failed", "evicted"].into_iter().for_each(|reason| metrics::count_abandoned_deliveries(reason, 0));
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = Box::pin(self.run_while_leased()) => {}
        }
        if self.store.is_shared() {
            drop(
                timeout(LEASE_RELEASE_TIMEOUT, self.store.lease(LeasedTask::Lifecycle).release(self.gateway))
                    .await,
            );
        }
    }

    async fn run_while_leased(&self) {
        loop {
            metrics::set_pending_deliveries(0);
            if self.acquire_lease().await == Some(true) {
                if self.store.is_shared() {
                    info!("lifecycle lease acquired; this gateway now records and delivers events");
                }
                let recorded = Notify::new();
                tokio::select! {
                    () = self.renew_lease_until_lost() => {}
                    () = Box::pin(recorder::run(self, &recorded)) => {}
                    () = Box::pin(deliverer::run(self, &recorded)) => {}
                    () = Box::pin(retention::run(&self.store)) => {}
                }
                info!("lifecycle lease lost; this gateway no longer records or delivers events");
            }
            sleep(ACQUIRE_INTERVAL).await;
        }
    }

    async fn renew_lease_until_lost(&self) {
        let mut renewed_at = Instant::now();
        loop {
            sleep(LEASE_RENEW_INTERVAL).await;
            match self.acquire_lease().await {
                Some(true) => renewed_at = Instant::now(),
                None if renewed_at.elapsed() < Duration::from_secs(LEASE_TTL_S) => {}
                Some(false) | None => return,
            }
        }
    }

    /// Returns `None` if the store is unavailable, which the store's monitor reports.
    async fn acquire_lease(&self) -> Option<bool> {
        let acquired = self.store.lease(LeasedTask::Lifecycle).acquire(self.gateway, LEASE_TTL_S).await;
        acquired
            .inspect_err(|error| debug!(error = error as &dyn Error, "failed to acquire the lifecycle lease"))
            .ok()
    }
}
