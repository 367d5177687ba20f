//! Sends the deliveries that are due, and saves the result of each attempt.
//!
//! A delivery stays due in the store until its result is saved. After a crash it is therefore sent again.

use std::{error::Error, time::Duration};

use rand::Rng;
use tokio::{sync::Notify, task::JoinSet, time::sleep};
use tracing::{debug, warn};
use warren_core::id::WebhookId;
use warren_net::sampled;
use warren_store::{AttemptRecord, DeliveryRecord, DeliveryState, Result, clock::now_ms};

use super::{
    LifecycleTask,
    in_flight::{InFlight, MAX_PER_WEBHOOK_AND_CUSTOMER},
    sender::DeliveryError,
};
use crate::{evaluate::sanitize_line, metrics, outbox::retry_delay_ms};

/// Maximum delay before a retry, or a change made with the API, is noticed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for one attempt, from DNS resolution to the response's head.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_DUE_PER_POLL: u32 = 2_048;

#[derive(Default)]
struct Deliverer {
    in_flight: InFlight,
    requests: JoinSet<AttemptRecord>,
    unsaved: Vec<AttemptRecord>,
}

/// Delivers events until it is dropped, which aborts the requests in flight.
pub(super) async fn run(task: &LifecycleTask, recorded: &Notify) {
    let (mut deliverer, mut has_failed) = (Deliverer::default(), false);
    loop {
        let error = deliverer.save_and_start(task).await.err();
        if let Some(error) = error.as_ref().filter(|_| !has_failed) {
            warn!(error = error as &dyn Error, "store unavailable, webhook deliveries paused");
        }
        has_failed = error.is_some();
        tokio::select! {
            Some(first) = deliverer.requests.join_next() => {
                let mut ended = vec![first];
                ended.extend(std::iter::from_fn(|| deliverer.requests.try_join_next()));
                match ended.into_iter().collect::<Result<Vec<_>, _>>() {
                    Ok(attempts) => deliverer.unsaved.extend(attempts),
                    // A request has panicked. Everything that was in flight is still due in the store.
                    Err(_) => {
                        deliverer = Deliverer::default();
                        sleep(POLL_INTERVAL).await;
                    }
                }
            }
            () = recorded.notified() => {}
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}

impl Deliverer {
    async fn save_and_start(&mut self, task: &LifecycleTask) -> Result<()> {
        let deliveries = task.store.deliveries();
        if !self.unsaved.is_empty() && !deliveries.record_attempts(task.gateway, &self.unsaved).await? {
            return Ok(());
        }
        for attempt in self.unsaved.drain(..) {
            self.in_flight.finish(attempt.webhook, attempt.event);
        }
        for due in deliveries.list_due(now_ms(), MAX_PER_WEBHOOK_AND_CUSTOMER, MAX_DUE_PER_POLL).await? {
            if !self.in_flight.try_start(due) {
                continue;
            }
            let (webhook, delivery) =
                (task.store.webhooks().get(due.webhook).await, deliveries.get(due.webhook, due.event).await);
            match (webhook, delivery) {
                (Ok(Some(webhook)), Ok(Some(delivery))) => {
                    let sender = task.sender.clone();
                    self.requests.spawn(async move {
                        let result = sender.send(&webhook, &delivery.event, ATTEMPT_TIMEOUT).await;
                        let attempt =
                            decide_outcome(webhook.id, &delivery, &result, now_ms(), rand::rng().random());
                        report_attempt(&attempt, result.as_ref().err());
                        attempt
                    });
                }
                (webhook, delivery) => {
                    self.in_flight.finish(due.webhook, due.event);
                    webhook.and(delivery)?;
                }
            }
        }
        Ok(())
    }
}

fn decide_outcome(
    webhook: WebhookId,
    delivery: &DeliveryRecord,
    result: &Result<u16, DeliveryError>,
    now_ms: u64,
    random: u64,
) -> AttemptRecord {
    let response = result.as_ref().err().and_then(DeliveryError::response);
    let state = match result {
        Ok(_) => DeliveryState::Delivered,
        Err(_) if now_ms >= delivery.retry_until_ms => DeliveryState::Failed,
        Err(_) => DeliveryState::Pending,
    };
    let delay_ms =
        retry_delay_ms(delivery.attempts, response.and_then(|response| response.retry_after), random);
    let status = result.as_ref().ok().copied().or(response.map(|response| response.status));
    AttemptRecord {
        webhook,
        event: delivery.event.id,
        state,
        ended_ms: now_ms,
        next_attempt_ms: (state == DeliveryState::Pending).then_some(now_ms + delay_ms),
        status: status.map_or(0, u32::from),
        error: result.as_ref().err().map(|error| sanitize_line(&error.to_string())).unwrap_or_default(),
    }
}

fn report_attempt(attempt: &AttemptRecord, error: Option<&DeliveryError>) {
    metrics::count_webhook_attempts(error.map_or("delivered", DeliveryError::metric_label), 1);
    let (webhook, event, error) = (attempt.webhook, attempt.event, error.map(|error| error as &dyn Error));
    match attempt.state {
        DeliveryState::Delivered => debug!(%webhook, %event, "webhook delivered"),
        DeliveryState::Pending => {
            sampled!(info, %webhook, %event, error, "webhook delivery failed, retrying")
        }
        DeliveryState::Failed => {
            metrics::count_abandoned_deliveries("failed", 1);
            sampled!(warn, %webhook, %event, error, "webhook delivery failed, giving up");
        }
    }
}

#[cfg(test)]
mod tests {
    use warren_store::{EventId, EventRecord};

    use super::*;

    #[test]
    fn failed_attempt_is_repeated_with_backoff_until_the_retry_period_ends() {
        let (kind, subject, source, data) = Default::default();
        let delivery = DeliveryRecord {
            event: EventRecord { id: EventId::default(), kind, subject, source, created_ms: 0, data },
            state: DeliveryState::Pending,
            attempts: 2,
            next_attempt_ms: Some(0),
            retry_until_ms: 100_000,
            last_attempt_ms: None,
            last_status: 0,
            last_error: String::new(),
        };
        let decide = |result, now_ms| {
            let attempt = decide_outcome(WebhookId::from_random(1), &delivery, &result, now_ms, 0);
            (attempt.state, attempt.next_attempt_ms, attempt.status)
        };
        let failure = || Err(DeliveryError::Timeout(ATTEMPT_TIMEOUT));
        assert_eq!(decide(failure(), 50_000), (DeliveryState::Pending, Some(54_000), 0));
        assert_eq!(decide(failure(), 100_000), (DeliveryState::Failed, None, 0));
        assert_eq!(decide(Ok(204), 100_000), (DeliveryState::Delivered, None, 204));
    }
}
