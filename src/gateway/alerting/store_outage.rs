//! Notifies the receivers of a store outage, which can depend on neither the lease nor the store.

use std::sync::Arc;

use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};
use warren_core::{
    group::timing::{Timing, millis},
    id::Name,
};
use warren_store::EventRecord;

use crate::{
    EventContext,
    deliverer::deliver_from_memory,
    lifecycle::{
        event::{GATEWAYS_SUBJECT, unrecorded_event},
        tracker::EventTracker,
    },
};

/// How many events may wait for a receiver that is down.
const MAX_QUEUED_EVENTS: usize = 32;

/// Sends one receiver an event when this gateway loses its store, and one when it is back. Runs
/// until it is dropped.
pub(crate) async fn report(context: Arc<EventContext>, receiver: Name) {
    let (events, mut queue) = mpsc::channel(MAX_QUEUED_EVENTS);
    let deliver = async {
        while let Some(event) = queue.recv().await {
            deliver_from_memory(&context, &receiver, event).await;
        }
    };
    tokio::join!(watch_store(&context, events), deliver);
}

async fn watch_store(context: &EventContext, events: mpsc::Sender<EventRecord>) {
    let mut tracker = EventTracker::default();
    let started = Instant::now();
    let delay = Timing::current().settle_delay;

    loop {
        // With one key, an outage whose symptom changes stays one outage.
        let conditions = context.own_conditions(|kind| context.is_store_outage(kind));
        let outage = conditions
            .into_values()
            .map(|condition| (String::new(), condition));

        let now_ms = millis(started.elapsed());
        let changes = tracker.update_gateways(&outage.collect(), delay, now_ms);
        for change in changes {
            let source = context.sender.source();
            let event = unrecorded_event(change.kind, GATEWAYS_SUBJECT, source, &change.data);
            events.send(event).await.ok();
        }

        sleep(context.timeouts.tick_interval).await;
    }
}
