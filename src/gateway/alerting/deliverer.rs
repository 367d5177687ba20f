//! Sends the deliveries that are due, to webhooks and receivers alike, and saves the result
//! of each attempt.
//!
//! A delivery stays due in the store until its result is saved. After a crash it is therefore sent
//! again.

use std::{error::Error, sync::Arc, time::Duration};

use tokio::{sync::Notify, task::JoinSet, time::sleep};
use tracing::{debug, warn};
use warren_core::{group::timing::millis, id::Name, limits::backoff::Backoff};
use warren_net::sampled;
use warren_store::{
    AttemptRecord, DeliveryRecord, DeliveryState, Destination, EventRecord, Result, clock::now_ms,
    retention::clock::read_retention_time,
};

use crate::{
    EventContext,
    email::Recipients,
    in_flight::{InFlight, MAX_PER_WEBHOOK_AND_CUSTOMER},
    lifecycle::event::sanitize_line,
    metrics,
    outcome::{Accepted, DeliveryError, internal, with_timeout},
    warn_once,
};

const MAX_DUE_PER_POLL: u32 = 2_048;
const BACKOFF: Backoff = Backoff::from_millis(0, 2_000, 900_000);

#[derive(Default)]
struct Deliverer {
    in_flight: InFlight,
    requests: JoinSet<AttemptRecord>,
    unsaved: Vec<AttemptRecord>,
}

/// Delivers events until it is dropped, which aborts the requests in flight.
pub(crate) async fn run(context: &Arc<EventContext>, recorded: &Notify) {
    let mut deliverer = Deliverer::default();
    let mut has_failed = false;

    loop {
        let result = deliverer.save_and_start(context).await;
        warn_once(
            &mut has_failed,
            result,
            "store unavailable, deliveries paused",
        );

        tokio::select! {
            Some(first) = deliverer.requests.join_next() => {
                let mut ended = vec![first];
                ended.extend(std::iter::from_fn(|| deliverer.requests.try_join_next()));
                match ended.into_iter().collect::<Result<Vec<_>, _>>() {
                    Ok(attempts) => deliverer.unsaved.extend(attempts),
                    // A request has panicked. Everything that was in flight is still due in the
                    // store.
                    Err(_) => {
                        deliverer = Deliverer::default();
                        sleep(context.timeouts.tick_interval).await;
                    }
                }
            }
            () = recorded.notified() => {}
            () = sleep(context.timeouts.tick_interval) => {}
        }
    }
}

/// Delivers an event that the store could not take, with the usual retries.
pub(crate) async fn deliver_from_memory(
    context: &Arc<EventContext>,
    receiver: &Name,
    event: EventRecord,
) {
    let destination = Destination::Receiver(receiver.clone());
    let mut delivery = DeliveryRecord {
        retry_until_ms: event.created_ms + DeliveryRecord::RETRY_PERIOD_MS,
        event,
        ..DeliveryRecord::default()
    };
    loop {
        let result = attempt(context.clone(), destination.clone(), delivery.clone()).await;
        let Some(next_ms) = result.next_attempt_ms else {
            return;
        };
        delivery.attempts += 1;
        delivery.remaining = result.remaining;
        sleep(Duration::from_millis(next_ms - result.ended_ms)).await;
    }
}

impl Deliverer {
    async fn save_and_start(&mut self, context: &Arc<EventContext>) -> Result<()> {
        let deliveries = context.store.deliveries();
        if !self.unsaved.is_empty() {
            let saving = deliveries.record_attempts(context.gateway, &self.unsaved);
            if !saving.await? {
                return Ok(());
            }
        }
        for attempt in self.unsaved.drain(..) {
            self.in_flight.finish(attempt.destination, attempt.event);
        }

        let mut all_due = deliveries
            .list_due(now_ms(), MAX_PER_WEBHOOK_AND_CUSTOMER, MAX_DUE_PER_POLL)
            .await?;
        self.in_flight.sort_by_turn(&mut all_due);
        for due in all_due {
            // A gateway without receivers leaves their deliveries for one that has them.
            if matches!(due.destination, Destination::Receiver(_)) && context.receivers.is_empty() {
                continue;
            }

            if self.in_flight.may_start(&due)
                && let Some(delivery) = deliveries.get(&due.destination, due.event).await?
            {
                self.requests
                    .spawn(attempt(context.clone(), due.destination.clone(), delivery));
                self.in_flight.start(due);
            }
        }
        Ok(())
    }
}

async fn attempt(
    context: Arc<EventContext>,
    destination: Destination,
    mut delivery: DeliveryRecord,
) -> AttemptRecord {
    let result = with_timeout(
        context.timeouts.attempt,
        Box::pin(send(&context, &destination, &delivery)),
    )
    .await;

    let now_ms = now_ms();
    // A jump of the clock ends every retry period. It can also cause the failure, by making the
    // receiver's certificate look expired.
    if result.is_err()
        && now_ms >= delivery.retry_until_ms
        && let Ok(time) = read_retention_time(&context.store).await
    {
        delivery.retry_until_ms += now_ms.saturating_sub(time.trusted_s * 1_000);
    }

    let attempt = decide_outcome(destination, &delivery, &result, now_ms, rand::random());
    report_attempt(&attempt, result.as_ref().err());
    attempt
}

async fn send(
    context: &EventContext,
    destination: &Destination,
    delivery: &DeliveryRecord,
) -> Result<Accepted, DeliveryError> {
    match destination {
        // An API user has chosen this URL, so the sender applies the egress policy for webhooks.
        Destination::Webhook(id) => {
            match context.store.webhooks().get(*id).await.map_err(internal)? {
                Some(webhook) => context.sender.send(&webhook, &delivery.event).await,
                None => Err(DeliveryError::Rejected(
                    "the webhook was deleted".to_owned(),
                )),
            }
        }
        Destination::Receiver(name) => {
            context
                .receivers
                .send(name, &delivery.event, Recipients::of(delivery))
                .await
        }
    }
}

fn decide_outcome(
    destination: Destination,
    delivery: &DeliveryRecord,
    result: &Result<Accepted, DeliveryError>,
    now_ms: u64,
    random: u64,
) -> AttemptRecord {
    let state = match result {
        Ok(_) => DeliveryState::Delivered,
        Err(DeliveryError::Rejected(_)) => DeliveryState::Failed,
        Err(_) if now_ms >= delivery.retry_until_ms => DeliveryState::Failed,
        Err(_) => DeliveryState::Pending,
    };

    let (status, retry_after) = match result {
        Ok(accepted) => (accepted.status, None),
        Err(DeliveryError::Status {
            status,
            retry_after,
            ..
        }) => (Some(*status), *retry_after),
        Err(_) => (None, None),
    };
    let error = match (result, &destination) {
        (Ok(accepted), _) => accepted.warning.clone(),
        (Err(error), Destination::Webhook(_)) => sanitize_line(&error.to_string()),
        (Err(error), Destination::Receiver(_)) => error.to_string(),
    };
    let remaining = match result {
        Err(DeliveryError::Email { remaining, .. }) => remaining,
        _ => &delivery.remaining,
    };

    let delay_ms = retry_delay_ms(delivery.attempts, retry_after, random);

    AttemptRecord {
        destination,
        event: delivery.event.id,
        state,
        ended_ms: now_ms,
        next_attempt_ms: (state == DeliveryState::Pending).then_some(now_ms + delay_ms),
        status,
        error,
        remaining: remaining.clone(),
    }
}

/// Returns the backoff after `attempts` earlier ones, or the `retry_after` that the destination has
/// asked for if that is longer.
fn retry_delay_ms(attempts: u32, retry_after: Option<Duration>, random: u64) -> u64 {
    // Equal jitter: wait at least half of the backoff, so that retries are never immediate.
    let half_ms = millis(BACKOFF.ceiling(attempts)) / 2;
    let backoff_ms = half_ms + random % (half_ms + 1);

    match retry_after {
        Some(requested) => backoff_ms.max(millis(requested.min(BACKOFF.cap))),
        None => backoff_ms,
    }
}

fn report_attempt(attempt: &AttemptRecord, error: Option<&DeliveryError>) {
    match &attempt.destination {
        Destination::Receiver(receiver) => report_notification(receiver, attempt),
        Destination::Webhook(_) => report_webhook_attempt(attempt, error),
    }
}

fn report_notification(receiver: &Name, attempt: &AttemptRecord) {
    let result = match attempt.state {
        DeliveryState::Delivered => "sent",
        DeliveryState::Pending => "failed",
        DeliveryState::Failed => "dropped",
    };
    metrics::count_notification(receiver, result);

    // An email that was delivered has an error too if some recipients were rejected.
    match attempt.error.as_str() {
        "" => debug!(%receiver, "notification sent"),
        error => warn!(%receiver, result, error, "notification did not reach all recipients"),
    }
}

fn report_webhook_attempt(attempt: &AttemptRecord, error: Option<&DeliveryError>) {
    let AttemptRecord {
        destination,
        event,
        state,
        ..
    } = attempt;

    metrics::count_webhook_attempts(error.map_or("delivered", DeliveryError::metric_label), 1);
    let error = error.map(|error| error as &dyn Error);
    match state {
        DeliveryState::Delivered => debug!(webhook = %destination, %event, "webhook delivered"),
        DeliveryState::Pending => {
            sampled!(info, webhook = %destination, %event, error, "webhook delivery failed, retrying")
        }
        DeliveryState::Failed => {
            metrics::count_abandoned_deliveries("failed", 1);
            sampled!(warn, webhook = %destination, %event, error, "webhook delivery failed, giving up");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::timeouts::EventTimeouts;
    use crate::{Receivers, testing::event_task};

    async fn queue_notification(context: &EventContext) {
        let event = warren_store::NewEvent {
            kind: "",
            subject: String::new(),
            data: String::new(),
            receivers: context.receivers.names().cloned().collect(),
        };
        let change = warren_store::LifecycleChange {
            group: None,
            version: 0,
            state: Some(String::new()),
            events: vec![event],
        };
        assert!(
            context
                .store
                .lifecycle_events()
                .record(context.gateway, "", &[change], 0)
                .await
                .unwrap()
        );
    }

    const TIMED_OUT: Result<Accepted, DeliveryError> =
        Err(DeliveryError::Timeout(EventTimeouts::DEFAULT.attempt));

    fn decide(
        delivery: &DeliveryRecord,
        result: Result<Accepted, DeliveryError>,
        now_ms: u64,
    ) -> AttemptRecord {
        decide_outcome(
            Destination::Receiver("ops".parse().unwrap()),
            delivery,
            &result,
            now_ms,
            0,
        )
    }

    #[test]
    fn failed_attempt_is_repeated_with_backoff_until_the_retry_period_ends() {
        let delivery = DeliveryRecord {
            attempts: 2,
            retry_until_ms: 100_000,
            ..DeliveryRecord::default()
        };
        let decide = |result, now_ms| {
            let attempt = decide(&delivery, result, now_ms);
            (attempt.state, attempt.next_attempt_ms, attempt.status)
        };
        assert_eq!(
            decide(TIMED_OUT, 50_000),
            (DeliveryState::Pending, Some(54_000), None)
        );
        assert_eq!(
            decide(TIMED_OUT, 100_000),
            (DeliveryState::Failed, None, None)
        );
        let accepted = Accepted {
            status: Some(204),
            ..Accepted::default()
        };
        assert_eq!(
            decide(Ok(accepted), 100_000),
            (DeliveryState::Delivered, None, Some(204))
        );
        let busy = DeliveryError::Status {
            origin: String::new(),
            status: 429,
            retry_after: Some(Duration::MAX),
        };
        assert_eq!(
            decide(Err(busy), 0),
            (DeliveryState::Pending, Some(900_000), Some(429))
        );
        assert_eq!(
            decide(Err(DeliveryError::Rejected(String::new())), 0),
            (DeliveryState::Failed, None, None)
        );
    }

    #[tokio::test]
    async fn gateway_without_receivers_leaves_notifications_pending() {
        let dir = tempfile::tempdir().unwrap();
        let with_receiver = event_task(&dir).await;
        queue_notification(&with_receiver).await;
        let context = Arc::into_inner(with_receiver).unwrap();
        let context = Arc::new(EventContext {
            receivers: Receivers::new(Vec::new(), ""),
            ..context
        });
        let mut deliverer = Deliverer::default();
        deliverer.save_and_start(&context).await.unwrap();
        assert!(deliverer.requests.is_empty());
    }

    #[test]
    fn email_retry_goes_only_to_remaining_recipients() {
        let mut delivery = DeliveryRecord::default();
        let deferred = DeliveryError::Email {
            reason: "greylisted".into(),
            remaining: vec!["b@x".into()],
        };
        delivery.remaining = decide(&delivery, Err(deferred), 0).remaining;
        assert_eq!(decide(&delivery, TIMED_OUT, 0).remaining, ["b@x"]);
    }

    #[tokio::test]
    async fn clock_jump_does_not_end_the_retries() {
        let now_s = now_ms() / 1_000;
        for (trusted_s, state) in [(60, DeliveryState::Pending), (now_s, DeliveryState::Failed)] {
            let dir = tempfile::tempdir().unwrap();
            let context = event_task(&dir).await;
            let delivery = DeliveryRecord {
                retry_until_ms: DeliveryRecord::RETRY_PERIOD_MS,
                ..DeliveryRecord::default()
            };
            warren_store::testing::set_trusted_time(&context.store, trusted_s).await;
            let receiver = Destination::Receiver("ops".parse().unwrap());
            assert_eq!(attempt(context, receiver, delivery).await.state, state);
        }
    }
}
