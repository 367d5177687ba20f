//! Deletes old events with their deliveries, and reports how many deliveries are pending.

use std::{error::Error, time::Duration};

use tokio::time::sleep;
use tracing::{debug, warn};
use warren_store::{
    Destination, Result, Store, clock::now_ms, log_purge, repository::BATCH_PAUSE,
    retention::clock::read_retention_time,
};

use crate::{EventContext, metrics};

const RETENTION_MS: u64 = 7 * 86_400_000;
/// Maximum number of events of one customer. The groups without a customer count as one.
const MAX_EVENTS_PER_CUSTOMER: u32 = 50_000;
const PRUNE_INTERVAL: Duration = Duration::from_secs(300);

/// Runs until it is dropped.
pub(crate) async fn run(context: &EventContext) {
    tokio::join!(
        prune_periodically(&context.store),
        report_pending_periodically(context)
    );
}

async fn prune_periodically(store: &Store) {
    loop {
        if let Err(error) = prune(store).await {
            warn!(
                error = &error as &dyn Error,
                "failed to delete old lifecycle events"
            );
        }
        sleep(PRUNE_INTERVAL).await;
    }
}

async fn prune(store: &Store) -> Result<()> {
    let trusted_ms = read_retention_time(store).await?.trusted_s * 1_000;
    let before_ms = trusted_ms.saturating_sub(RETENTION_MS);

    loop {
        let deleted = store
            .lifecycle_events()
            .prune(before_ms, MAX_EVENTS_PER_CUSTOMER, now_ms())
            .await?;
        if deleted.events == 0 {
            return Ok(());
        }

        log_purge("old lifecycle events", deleted.events);
        if deleted.pending_deliveries > 0 {
            metrics::count_abandoned_deliveries("evicted", deleted.pending_deliveries);
            warn!(
                deliveries = deleted.pending_deliveries,
                "undelivered lifecycle events evicted"
            );
        }

        sleep(BATCH_PAUSE).await;
    }
}

async fn report_pending_periodically(context: &EventContext) {
    loop {
        match context.store.deliveries().count_pending().await {
            Ok(mut counts) => {
                for name in context.receivers.names() {
                    let count = counts.remove(&Destination::Receiver(name.clone()));
                    metrics::set_pending_notifications(name, count.unwrap_or_default());
                }
                metrics::set_pending_deliveries(counts.into_values().fold(0, u32::saturating_add))
            }
            Err(error) => debug!(
                error = &error as &dyn Error,
                "failed to count pending webhook deliveries"
            ),
        }

        sleep(context.timeouts.gauge_interval).await;
    }
}
