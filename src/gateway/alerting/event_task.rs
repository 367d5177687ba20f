//! Runs everything in this crate, under one lease.

use std::{error::Error, sync::Arc};

use tokio::{
    sync::Notify,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};
use warren_store::clock::now_ms;

use crate::{
    context::EventContext,
    deliverer,
    lifecycle::{EVENT_TYPES, EventData},
    metrics,
    observer::Observer,
    progress::Progress,
    recorder, retention, store_outage,
};

/// Observes the groups on one gateway. While that gateway holds the lease, also records and
/// delivers lifecycle events. Once `stop` is canceled, releases the lease for another gateway.
pub async fn run_events(context: EventContext, stop: CancellationToken) {
    // Prometheus cannot compute a rate from a counter's first sample.
    for kind in EVENT_TYPES {
        metrics::count_lifecycle_event(kind, 0);
    }
    metrics::count_webhook_attempts("delivered", 0);
    for reason in ["failed", "evicted"] {
        metrics::count_abandoned_deliveries(reason, 0);
    }

    let context = Arc::new(context);
    let observer = Observer::new(context.clone(), now_ms());
    let mut outage_reporters = JoinSet::new();
    for receiver in context.receivers.subscribed_to(&EventData::default()) {
        outage_reporters.spawn(store_outage::report(context.clone(), receiver));
    }

    let progress = Progress::default();
    let work = async {
        tokio::join!(
            Box::pin(observer.run()),
            Box::pin(run_while_leased(&context, &observer, &progress)),
            progress.watch(&context),
        )
    };
    stop.run_until_cancelled(work).await;

    if context.store.is_shared() {
        // If the release fails, the lease expires by itself.
        let _ = timeout(
            context.timeouts.tick_interval,
            context.store.lease().release(context.gateway),
        )
        .await;
    }
}

async fn run_while_leased(context: &Arc<EventContext>, observer: &Observer, progress: &Progress) {
    let mut held_at = Instant::now();
    loop {
        metrics::set_pending_deliveries(0);
        let lease = acquire_lease(context, observer).await;
        // A gateway that is stuck as well would have lost the lease again by now.
        if lease == LeaseState::NotHeld && held_at.elapsed() > context.timeouts.lease_ttl * 3 {
            progress.hand_over();
        }

        if lease == LeaseState::Held {
            progress.take_over();
            if context.store.is_shared() {
                info!("event lease acquired; this gateway now sends lifecycle events");
            }

            let recorded = Notify::new();
            tokio::select! {
                () = renew_lease_until_lost(context, observer) => {}
                () = Box::pin(recorder::run(context, observer, &recorded, progress)) => {}
                () = Box::pin(deliverer::run(context, &recorded)) => {}
                () = Box::pin(retention::run(context)) => {}
            }

            context
                .receivers
                .names()
                .for_each(metrics::clear_pending_notifications);
            held_at = Instant::now();
            info!("event lease lost; this gateway no longer sends lifecycle events");
        }

        sleep(context.timeouts.tick_interval).await;
    }
}

async fn renew_lease_until_lost(context: &EventContext, observer: &Observer) {
    let mut renewed_at = Instant::now();
    loop {
        sleep(context.timeouts.lease_ttl / 4).await;
        let started = Instant::now();
        let lease = acquire_lease(context, observer).await;

        // Even if this renewal succeeded, another gateway may have held the lease since it
        // expired.
        if lease == LeaseState::NotHeld
            || context.store.is_shared() && renewed_at.elapsed() >= context.timeouts.lease_ttl
        {
            return;
        }
        if lease == LeaseState::Held {
            renewed_at = started;
        }
    }
}

/// Whether this gateway holds the lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LeaseState {
    Held,
    NotHeld,
    /// The store is unavailable, which the store's monitor reports.
    Unknown,
}

async fn acquire_lease(context: &EventContext, observer: &Observer) -> LeaseState {
    // Nobody would notify operators while a gateway without receivers held the lease.
    if context.receivers.is_empty() && observer.peer_has_receivers() {
        return LeaseState::NotHeld;
    }

    let ttl_s = context.timeouts.lease_ttl.as_secs();
    match context.store.lease().acquire(context.gateway, ttl_s).await {
        Ok(true) => LeaseState::Held,
        Ok(false) => LeaseState::NotHeld,
        Err(error) => {
            debug!(
                error = &error as &dyn Error,
                "failed to acquire the event lease"
            );
            LeaseState::Unknown
        }
    }
}
