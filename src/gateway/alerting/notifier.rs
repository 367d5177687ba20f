//! Tracks the active alerts, and queues a notification for each receiver when they change.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;
use tracing::info;
use warren_core::{
    id::{GroupId, Name},
    status::ConditionKind,
};
use warren_proxy::registry::RoutingTable;
use warren_store::{DeliveryRecord, Destination, Result, StoreError, clock::now_ms};

use crate::{
    Alert, EventTask, GATEWAYS_LABEL,
    alert_tracker::AlertTracker,
    deliverer::deliver_from_memory,
    evaluate::determine_resolution,
    event_task::TICK,
    metrics,
    observer::{Observer, yield_periodically},
    outbox::{GroupChanges, Outbox, count_groups_in_flight},
    warn_once,
};

const GROUP_KEY_PREFIX: &str = "group/";

/// The active alerts of one group, or of the gateways.
pub(crate) struct GroupAlerts {
    /// As in [`GroupChanges`].
    pub id: String,
    pub label: String,
    /// `None` while the group's state is unknown, such as shortly after startup.
    pub active: Option<Vec<Alert>>,
    pub table: Option<Arc<RoutingTable>>,
}

#[derive(Default)]
struct Notifier {
    /// By [`GroupAlerts::id`].
    trackers: BTreeMap<String, AlertTracker>,
    outboxes: BTreeMap<Name, Outbox>,
    /// What the store has. `None` if that is unknown, and the state must be loaded.
    saved: Option<BTreeMap<String, String>>,
    /// The keys whose value may differ from `saved`, apart from those of the outboxes.
    unsaved: BTreeSet<String>,
    /// Whether the last change could not be saved because the disk is full or read-only.
    is_disk_full: bool,
    /// The deliveries that are not in the store.
    unstored: BTreeMap<Destination, AbortOnDropHandle<()>>,
}

impl GroupAlerts {
    pub(crate) fn of_gateways(active: Vec<Alert>) -> Self {
        Self {
            id: String::new(),
            label: GATEWAYS_LABEL.to_owned(),
            active: Some(active),
            table: None,
        }
    }
}

pub(crate) fn is_store_outage(alert: &Alert) -> bool {
    let kind = ConditionKind::from_code(&alert.condition);
    matches!(
        kind,
        Some(ConditionKind::StoreUnreachable | ConditionKind::StoreReadOnly)
    )
}

/// Queues notifications in the store until it is dropped. Notifies `recorded` of each change.
pub(crate) async fn run(task: &Arc<EventTask>, observer: &Observer, recorded: &Notify) {
    let mut notifier = Notifier::default();
    let mut has_failed = false;
    let mut rounds = observer.subscribe();
    let mut changed = None;
    loop {
        // Batches also become due while there are no observations.
        let is_observed = timeout(2 * TICK, rounds.changed()).await.is_ok();
        if has_failed || notifier.saved.is_none() {
            // The trackers have missed changes, or are about to go back to the store's state.
            changed = None;
        }
        let mut alerts = Vec::new();
        if is_observed {
            alerts.push(observer.gateway_alerts());
            let changed = changed.get_or_insert_with(|| task.registry.subscribe());
            for (index, group) in changed.take(now_ms()).into_iter().enumerate() {
                yield_periodically(index).await;
                match observer.group_alerts(group, now_ms()) {
                    Some(observed) => alerts.push(observed),
                    None => notifier.forget(group),
                }
            }
        }
        let result = notifier.tick(task, &alerts, recorded, now_ms()).await;
        warn_once(&mut has_failed, result, "failed to record alerts, retrying");
    }
}

/// Sends this gateway's alerts about the store itself, which can depend on neither the lease nor
/// the store.
pub(crate) async fn report_store_outages(task: &Arc<EventTask>) {
    let mut notifier = Notifier::default();
    while !task.receivers.is_empty() {
        let active = (task.gateway_alerts)()
            .into_iter()
            .filter(is_store_outage)
            .collect();
        notifier.track(task, &[GroupAlerts::of_gateways(active)], now_ms());
        let batches = task
            .receivers
            .names()
            .filter_map(|name| notifier.take_batch(name, now_ms()))
            .collect();
        notifier.send_unstored(task, batches);
        sleep(TICK).await;
    }
}

impl Notifier {
    async fn tick(
        &mut self,
        task: &Arc<EventTask>,
        alerts: &[GroupAlerts],
        recorded: &Notify,
        now_ms: u64,
    ) -> Result<()> {
        let mut in_flight = Vec::new();
        for name in task.receivers.names() {
            in_flight.push((
                name,
                default_if_disk_full(task, count_groups_in_flight(&task.store, name).await)?,
            ));
        }
        // From here on, the state runs ahead of the store. It is loaded again unless `self.saved`
        // is put back.
        let mut saved = match self.saved.take() {
            Some(saved) => saved,
            None => self.load(task).await?,
        };
        self.track(task, alerts, now_ms);
        let mut batches = Vec::new();
        for (name, groups) in in_flight {
            metrics::set_pending_groups(
                name,
                groups + self.outboxes.get(name).map_or(0, Outbox::group_count),
            );
            // A delivery in the store cannot end while its result cannot be saved.
            if groups == 0 || self.is_disk_full {
                batches.extend(self.take_batch(name, now_ms));
            }
        }
        let state = self.snapshot();
        let before: BTreeMap<_, _> = (self.unsaved.iter().chain(state.keys()))
            .filter_map(|key| Some((key.clone(), saved.get(key)?.clone())))
            .collect();
        if state == before && batches.is_empty() {
            self.unsaved.clear();
            self.saved = Some(saved);
            return Ok(());
        }
        let result = task
            .store
            .notifier()
            .save_state(task.gateway, &before, &state, &batches)
            .await;
        self.is_disk_full = result
            .as_ref()
            .is_err_and(|error| is_disk_full(task, error));
        if self.is_disk_full {
            // No other gateway can take over, so this only risks a duplicate after a restart.
            self.send_unstored(task, batches);
            self.saved = Some(saved);
            return Ok(());
        }
        // Nothing is saved if another gateway has taken over. The next tick then reloads the state.
        let is_saved = result?;
        if is_saved {
            for key in std::mem::take(&mut self.unsaved) {
                saved.remove(&key);
            }
            saved.extend(state);
            self.saved = Some(saved);
            recorded.notify_one();
        }
        Ok(())
    }

    /// Replaces the state with the store's, and returns that.
    async fn load(&mut self, task: &EventTask) -> Result<BTreeMap<String, String>> {
        let saved = default_if_disk_full(task, task.store.notifier().load_state().await)?;
        // Alerts that have not fired yet are not saved, and keep their start time.
        self.trackers
            .values_mut()
            .for_each(|tracker| tracker.restore(Vec::new()));
        self.unsaved.extend(saved.keys().cloned());
        let is_deleted = |id: &str| {
            id.parse()
                .is_ok_and(|group| !task.registry.directory().is_stored(group))
        };
        self.trackers.retain(|id, _| !is_deleted(id));
        for (key, value) in &saved {
            if let Some(id) = key.strip_prefix(GROUP_KEY_PREFIX)
                && !is_deleted(id)
                && let Ok(fired) = serde_json::from_str(value)
            {
                self.trackers
                    .entry(id.to_owned())
                    .or_default()
                    .restore(fired);
            }
        }
        self.outboxes = task
            .receivers
            .names()
            .map(|name| (name.clone(), Outbox::load(&saved, name)))
            .collect();
        Ok(saved)
    }

    /// Drops the alerts of a deleted group.
    fn forget(&mut self, group: GroupId) {
        self.trackers.remove(&group.to_string());
        self.unsaved.insert(format!("{GROUP_KEY_PREFIX}{group}"));
    }

    /// Returns the state of the unsaved trackers and of all outboxes.
    fn snapshot(&self) -> BTreeMap<String, String> {
        let trackers = self.unsaved.iter().filter_map(|key| {
            let tracker = self.trackers.get(key.strip_prefix(GROUP_KEY_PREFIX)?)?;
            let fired = Some(tracker.snapshot()).filter(|fired| !fired.is_empty())?;
            Some((key.clone(), serde_json::to_string(&fired).ok()?))
        });
        trackers
            .chain(
                self.outboxes
                    .iter()
                    .filter_map(|(name, outbox)| outbox.to_entry(name)),
            )
            .collect()
    }

    /// Updates the alerts of `groups`, and adds the changes to the outboxes of the subscribed
    /// receivers.
    fn track(&mut self, task: &EventTask, groups: &[GroupAlerts], now_ms: u64) {
        for GroupAlerts {
            id,
            label,
            active,
            table,
        } in groups
        {
            let Some(active) = active else { continue };
            let tracker = self.trackers.entry(id.clone()).or_default();
            let changes = tracker.update(active, now_ms);
            if let (Ok(group), Some(at_ms)) = (id.parse(), tracker.next_update_ms(now_ms)) {
                task.registry.mark_group_at(group, at_ms);
            }
            if tracker.is_idle() {
                self.trackers.remove(id);
            }
            self.unsaved.insert(format!("{GROUP_KEY_PREFIX}{id}"));
            let Some(mut changes) = changes else {
                continue;
            };
            if let Some(table) = table {
                for fired in &mut changes.resolved {
                    fired.resolution = determine_resolution(&fired.alert, table, |id| {
                        task.registry.is_revoked(id)
                    });
                }
            }
            info!(
                group = label,
                firing = changes.firing.len(),
                resolved = changes.resolved.len(),
                "alert state changed"
            );
            let group = GroupChanges {
                id: id.clone(),
                label: label.clone(),
                changes,
            };
            for name in task.receivers.subscribed_to(&group) {
                self.outboxes
                    .entry(name.clone())
                    .or_default()
                    .enqueue(group.clone(), now_ms);
            }
        }
    }

    /// Returns the receiver's next notification, if it is due and no unstored one is in flight.
    fn take_batch(&mut self, name: &Name, now_ms: u64) -> Option<(Destination, DeliveryRecord)> {
        let destination = Destination::Receiver(name.clone());
        if self
            .unstored
            .get(&destination)
            .is_some_and(|delivery| !delivery.is_finished())
        {
            return None;
        }
        let notification = self.outboxes.get_mut(name)?.take_batch_if_due(now_ms)?;
        Some((destination, notification.to_delivery()))
    }

    fn send_unstored(
        &mut self,
        task: &Arc<EventTask>,
        batches: Vec<(Destination, DeliveryRecord)>,
    ) {
        for (destination, delivery) in batches {
            let sending = tokio::spawn(deliver_from_memory(
                task.clone(),
                destination.clone(),
                delivery,
            ));
            self.unstored
                .insert(destination, AbortOnDropHandle::new(sending));
        }
    }
}

pub(crate) fn is_disk_full(task: &EventTask, error: &StoreError) -> bool {
    !task.store.is_shared() && error.is_read_only()
}

/// On a full or read-only disk, SQLite may not even open its file for reading.
fn default_if_disk_full<T: Default>(task: &EventTask, result: Result<T>) -> Result<T> {
    match result {
        Err(error) if is_disk_full(task, &error) => Ok(T::default()),
        result => result,
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::ops::Range;

    use warren_core::id::GatewayId;
    use warren_gateway_config::config::notify::{
        ReceiverConfig, ReceiverTransport, WebhookConfig, WebhookFormat, WebhookUrlSource,
    };
    use warren_identity::TokenKey;
    use warren_store::{
        AttemptRecord, DeliveryState,
        testing::{name, open_test_store},
    };

    use super::*;
    use crate::{AlertKind, Receivers, lifecycle::WebhookSender};

    pub(crate) async fn event_task(dir: &tempfile::TempDir) -> Arc<EventTask> {
        let url = WebhookUrlSource::File("unused".into());
        let transport = ReceiverTransport::Webhook(WebhookConfig {
            url,
            secret_file: None,
            format: WebhookFormat::Slack,
        });
        let receiver = ReceiverConfig {
            name: name("ops"),
            transport,
            groups: Vec::new(),
            customers: Vec::new(),
            ca: None,
        };
        Arc::new(EventTask {
            registry: Default::default(),
            store: open_test_store(dir).await,
            gateway: GatewayId::from_random(1),
            peers: Default::default(),
            receivers: Receivers::new(vec![receiver], ""),
            sender: WebhookSender::new(Default::default(), &TokenKey::generate().unwrap(), ""),
            gateway_alerts: Box::new(Vec::new),
        })
    }

    /// Runs a newly started notifier while the groups in `down` are down. Returns all deliveries,
    /// newest first.
    pub(crate) async fn run_for(
        task: &Arc<EventTask>,
        seconds: Range<u64>,
        down: &[&str],
    ) -> Vec<DeliveryRecord> {
        let alert = Alert {
            kind: AlertKind::GroupDown,
            id: String::new(),
            name: String::new(),
            reason: String::new(),
            condition: String::new(),
            expected: false,
        };
        let group = |id: &&str| GroupAlerts {
            id: (*id).to_owned(),
            ..GroupAlerts::of_gateways(vec![alert.clone()])
        };
        let alerts: Vec<_> = down.iter().map(group).collect();
        let mut notifier = Notifier::default();
        for second in seconds {
            notifier
                .tick(task, &alerts, &Notify::new(), second * 1_000)
                .await
                .unwrap();
        }
        task.store
            .deliveries()
            .list(&Destination::Receiver(name("ops")), None, None, 9)
            .await
            .unwrap()
    }

    #[tokio::test]
    async fn later_alerts_wait_for_the_notification_in_flight_across_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let task = event_task(&dir).await;
        let first = run_for(&task, 0..20, &["a"]).await;
        assert_eq!(first.len(), 1);
        assert_eq!(
            run_for(&task, 20..40, &["a", "b", "c"]).await,
            first,
            "only one is in flight"
        );
        assert_eq!(
            task.receivers.list_status(&task.store).await.unwrap()[0].pending_groups,
            3
        );

        let dropped = AttemptRecord {
            destination: Destination::Receiver(name("ops")),
            event: first[0].event.id,
            state: DeliveryState::Failed,
            ended_ms: 40_000,
            next_attempt_ms: None,
            status: 500,
            error: "status 500".to_owned(),
            remaining: Vec::new(),
        };
        task.store
            .deliveries()
            .record_attempts(task.gateway, &[dropped])
            .await
            .unwrap();
        assert_eq!(
            run_for(&task, 40..60, &["a", "b", "c"]).await.len(),
            2,
            "the queued changes are sent next"
        );
        let status = task
            .receivers
            .list_status(&task.store)
            .await
            .unwrap()
            .remove(0);
        assert_eq!(
            (status.pending_groups, status.last_error.as_str()),
            (2, "status 500")
        );
    }
}
