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

use super::{
    event::{GATEWAYS_SUBJECT, unrecorded_event},
    tracker::EventTracker,
};
use crate::{EventTask, deliverer::deliver_from_memory, event_task::TICK};

/// How many events may wait for a receiver that is down.
const MAX_QUEUED_EVENTS: usize = 32;

/// Sends one receiver an event when this gateway loses its store, and one when it is back. Runs
/// until it is dropped.
pub(crate) async fn report(task: Arc<EventTask>, receiver: Name) {
    let (events, mut queue) = mpsc::channel(MAX_QUEUED_EVENTS);
    let deliver = async {
        while let Some(event) = queue.recv().await {
            deliver_from_memory(&task, &receiver, event).await;
        }
    };
    tokio::join!(watch_store(&task, events), deliver);
}

async fn watch_store(task: &EventTask, events: mpsc::Sender<EventRecord>) {
    let mut tracker = EventTracker::default();
    let started = Instant::now();
    let delay = Timing::current().settle_delay;
    loop {
        // With one key, an outage whose symptom changes stays one outage.
        let conditions = task.own_conditions(|kind| task.is_store_outage(kind));
        let outage = conditions.into_values().map(|one| (String::new(), one));
        let now_ms = millis(started.elapsed());
        let changes = tracker.update_gateways(&outage.collect(), delay, now_ms);
        for change in changes {
            let source = task.sender.source();
            let event = unrecorded_event(change.kind, GATEWAYS_SUBJECT, source, &change.data);
            events.send(event).await.ok();
        }
        sleep(TICK).await;
    }
}
