//! Saves the customers' daily usage.
//!
//! The counts come from the same samples as the traffic history. A gateway adds them to the store
//! once a minute and when it stops.

use std::{error::Error, time::Duration};

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::warn;
use warren_records::SessionLog;
use warren_store::{Store, clock::now_s, repository::daily_usage::UnsavedUsage};

/// Saves what has been sampled, periodically and once more after `stop`. While the store is
/// unavailable, it keeps one entry for each day and each group with traffic.
pub(super) async fn save_usage(
    sessions: SessionLog,
    store: Store,
    stop: CancellationToken,
    interval: Duration,
) {
    let mut unsaved = UnsavedUsage::new();
    let mut is_stopping = false;
    while !is_stopping {
        is_stopping = stop.run_until_cancelled(sleep(interval)).await.is_none();

        // The traffic since the last sample would otherwise be lost.
        if is_stopping {
            sessions.sample_traffic(now_s(), |_| true);
        }

        for (key, usage) in sessions.take_usage() {
            *unsaved.entry(key).or_default() += usage;
        }
        if let Err(error) = store.daily_usage().add(&mut unsaved).await {
            warn!(
                error = &error as &dyn Error,
                retrying = !is_stopping,
                "failed to save usage"
            );
        }
    }
}
