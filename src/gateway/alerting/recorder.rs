//! Feeds observations to each group's tracker, and records the resulting events in the store.

use std::collections::{BTreeMap, BTreeSet};

use tokio::{
    sync::{Notify, watch},
    time::Instant,
};
use tracing::debug;
use warren_core::{
    group::timing::Timing,
    id::{GatewayId, GroupId, Name},
    metadata::Metadata,
};
use warren_fleet::registry::ChangedGroups;
use warren_store::{
    EventSubject, GroupSubjects, Keys, LifecycleChange, NewEvent, Result, Subscription, Table,
    clock::now_ms,
};

use crate::{
    EventContext,
    backlog::Backlog,
    lifecycle::{
        event::{EventData, GATEWAYS_SUBJECT, RESOURCE_DELETED},
        tracker::{EventTracker, ReportedState, Subject, TrackerClock, Transition},
    },
    metrics,
    observer::{Observer, yield_periodically},
    progress::Progress,
    warn_once,
};

/// After a longer gap between two observations, the gateway or its store was stalled and may have
/// lost tunnels.
const MAX_OBSERVATION_GAP_MS: u64 = 5_000;

/// The trackers of all groups. They run ahead of the store, so they are reloaded after any failure.
struct Recorder<'a> {
    context: &'a EventContext,
    progress: &'a Progress,
    groups: BTreeMap<GroupId, VersionedTracker>,
    gateway_conditions: VersionedTracker,
    changed: ChangedGroups,
    /// A group is not observed again until its transitions are recorded.
    backlog: Backlog<Transition>,
    /// The deleted groups whose last event was recorded, while they are still observed.
    finished: BTreeSet<GroupId>,
    gateways: BTreeMap<GatewayId, u64>,
    started: Instant,
    clock: TrackerClock,
    store_changes: Subscription,
}

#[derive(Default)]
struct VersionedTracker {
    tracker: EventTracker,
    version: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SaveOutcome {
    Saved,
    /// The store has a different state, or the lease was lost. The recorder must be loaded again.
    Superseded,
}

impl VersionedTracker {
    /// Returns the change that saves the tracker's state with `events`, and advances the version.
    fn next_change(&mut self, group: Option<GroupId>, events: Vec<NewEvent>) -> LifecycleChange {
        let state = serde_json::to_string(&self.tracker.reported)
            .expect("the reported state serializes to JSON");
        let change = LifecycleChange {
            group,
            version: self.version,
            state: Some(state),
            events,
        };
        self.version += 1;
        change
    }
}

/// Records events until it is dropped. Notifies `recorded` after each transaction.
pub(crate) async fn run(
    context: &EventContext,
    observer: &Observer,
    recorded: &Notify,
    progress: &Progress,
) {
    let mut recorder = None;
    let mut has_failed = false;
    let mut rounds = observer.subscribe();
    while rounds.changed().await.is_ok() {
        let result = async {
            let mut current = match recorder.take() {
                Some(current) => current,
                None => Recorder::load(context, progress).await?,
            };
            if current.record(observer, &rounds, recorded).await? == SaveOutcome::Saved {
                progress.complete_round(current.backlog.waiting_since());
                recorder = Some(current);
            }
            Ok(())
        };
        warn_once(
            &mut has_failed,
            result.await,
            "failed to record lifecycle events, retrying",
        );
    }
}

impl<'a> Recorder<'a> {
    async fn load(context: &'a EventContext, progress: &'a Progress) -> Result<Self> {
        let mut groups = BTreeMap::new();
        let mut gateway_conditions = VersionedTracker::default();
        for (group, saved) in context.store.lifecycle_events().load_states().await? {
            let loaded = match group {
                Some(id) => groups.entry(id).or_default(),
                None => &mut gateway_conditions,
            };
            loaded.tracker.reported = serde_json::from_str(&saved.state).unwrap_or_else(|error| {
                // Starting over repeats some events, which is better than recording none.
                tracing::warn!(group = group.map(tracing::field::display), %error, "ignoring invalid saved lifecycle state");
                Default::default()
            });
            loaded.version = saved.version;
        }

        let store_changes = context
            .store
            .changes()
            .subscribe(&[Table::Groups, Table::ResourceMetadata]);
        Ok(Self {
            context,
            progress,
            groups,
            gateway_conditions,
            changed: context.registry.subscribe(),
            backlog: Backlog::new(),
            finished: BTreeSet::new(),
            gateways: BTreeMap::new(),
            started: Instant::now(),
            clock: TrackerClock {
                now_ms: 0,
                disrupted_ms: 0,
            },
            store_changes,
        })
    }

    /// Observes the groups, and records their events until the next of `rounds` is due.
    async fn record(
        &mut self,
        observer: &Observer,
        rounds: &watch::Receiver<()>,
        recorded: &Notify,
    ) -> Result<SaveOutcome> {
        self.advance_clock(observer.gateway_start_times());
        if let Some(change) = self.update_gateways(observer)
            && self.save(&[change], recorded).await? == SaveOutcome::Superseded
        {
            return Ok(SaveOutcome::Superseded);
        }

        self.follow_store().await?;
        self.observe_groups(observer).await;
        if self.backlog.waiting_since().is_none() {
            return Ok(SaveOutcome::Saved);
        }

        // The events get their names and labels from the view.
        self.context.store.view().try_refresh().await;
        loop {
            let mut changes = Vec::new();
            for (id, transitions) in self.backlog.take_batch() {
                changes.push(self.build_change(id, &transitions).await?);
            }
            if self.save(&changes, recorded).await? == SaveOutcome::Superseded {
                return Ok(SaveOutcome::Superseded);
            }

            // A backlog must not keep other customers' outages from being noticed.
            if self.backlog.waiting_since().is_none() || matches!(rounds.has_changed(), Ok(true)) {
                return Ok(SaveOutcome::Saved);
            }
        }
    }

    /// Queues the groups that were deleted, or whose resources have new metadata.
    async fn follow_store(&mut self) -> Result<()> {
        let context = self.context;
        let in_store = self.store_changes.take();
        let groups = in_store.keys(Table::ResourceMetadata);
        let metadata = context
            .store
            .resource_metadata()
            .list_changed(&groups)
            .await?;
        let groups = in_store.keys(Table::Groups);
        let deleted = context
            .store
            .lifecycle_events()
            .list_deleted_groups(&groups)
            .await?;
        in_store.finish();

        for (id, current) in metadata {
            let Some(group) = self.groups.get_mut(&id) else {
                continue;
            };

            let has_changed = remember_metadata(&mut group.tracker.reported, &current);
            if has_changed {
                self.queue(id, Vec::new());
            }
        }

        self.finished
            .retain(|id| context.registry.directory().is_stored(*id) || self.backlog.contains(*id));
        for id in deleted {
            if self.finished.insert(id) {
                let transitions = self.groups.entry(id).or_default().tracker.finish();
                self.queue(id, transitions);
            }
        }
        Ok(())
    }

    async fn observe_groups(&mut self, observer: &Observer) {
        let registry = &self.context.registry;
        for (index, id) in self.changed.take(now_ms()).into_iter().enumerate() {
            if self.finished.contains(&id) {
                continue;
            }
            if self.backlog.contains(id) {
                registry.mark_group(id);
                continue;
            }

            yield_periodically(index).await;
            let Some(observed) = observer.group_lifecycle(id, now_ms()) else {
                continue;
            };
            let tracker = &mut self.groups.entry(id).or_default().tracker;
            let conditions = tracker.reported.conditions.len();
            let transitions =
                tracker.update(&observed, |agent| registry.is_revoked(agent), self.clock);
            if tracker.has_pending_changes() {
                registry.mark_group(id);
            }

            // A condition that had no event of its own also ends without one.
            if !transitions.is_empty() || tracker.reported.conditions.len() != conditions {
                self.queue(id, transitions);
            }
        }
    }

    fn queue(&mut self, group: GroupId, transitions: Vec<Transition>) {
        let tenant = self.context.registry.directory().tenant(group);
        self.backlog
            .push(tenant, group, transitions, Instant::now());
    }

    async fn save(&self, changes: &[LifecycleChange], recorded: &Notify) -> Result<SaveOutcome> {
        let context = self.context;
        let events = context.store.lifecycle_events();
        self.progress.begin_save();
        let saving = events.record(context.gateway, context.sender.source(), changes, now_ms());
        if !saving.await? {
            debug!("lifecycle state changed in the store, reloading");
            return Ok(SaveOutcome::Superseded);
        }
        self.progress.complete_save();

        for NewEvent { kind, subject, .. } in changes.iter().flat_map(|change| &change.events) {
            debug!(kind, subject, "lifecycle event recorded");
            metrics::count_lifecycle_event(kind, 1);
        }
        recorded.notify_one();
        Ok(SaveOutcome::Saved)
    }

    fn update_gateways(&mut self, observer: &Observer) -> Option<LifecycleChange> {
        let tracker = &mut self.gateway_conditions.tracker;
        let observed = observer.gateway_conditions();
        let delay = Timing::current().condition_delay;
        let transitions = tracker.update_gateways(&observed, delay, self.clock.now_ms);
        if transitions.is_empty() {
            return None;
        }

        let events = transitions
            .iter()
            .map(|change| {
                route_event(
                    self.context,
                    change,
                    GATEWAYS_SUBJECT.to_owned(),
                    &change.data,
                )
            })
            .collect();
        Some(self.gateway_conditions.next_change(None, events))
    }

    fn advance_clock(&mut self, gateways: BTreeMap<GatewayId, u64>) {
        let now_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        if now_ms - self.clock.now_ms > MAX_OBSERVATION_GAP_MS || gateways != self.gateways {
            self.clock.disrupted_ms = now_ms;
            self.gateways = gateways;
        }
        self.clock.now_ms = now_ms;
    }

    async fn build_change(
        &mut self,
        id: GroupId,
        transitions: &[Transition],
    ) -> Result<LifecycleChange> {
        let agents: Vec<_> = transitions
            .iter()
            .filter_map(|change| match change.subject {
                Subject::Agent(agent) => Some(agent),
                Subject::Resource(_) | Subject::Group => None,
            })
            .collect();
        let store = &self.context.store;
        let subjects = match store
            .view()
            .read(|records| records.event_subjects(id, &agents))
        {
            Some(subjects) => subjects,
            None => store.lifecycle_events().read_subjects(id, &agents).await?,
        };

        let group = Keys::Only([id].into());
        let mut resources = store
            .view()
            .read(|records| records.resource_metadata(&group));
        let resources = resources.remove(&id).unwrap_or_default();

        let versioned = self.groups.entry(id).or_default();
        let reported = &mut versioned.tracker.reported;
        let events = transitions
            .iter()
            .map(|change| build_event(self.context, change, &subjects, &resources, reported))
            .collect();

        remember_metadata(reported, &resources);
        reported
            .resource_metadata
            .retain(|name, _| reported.resources.contains_key(name));

        let mut change = versioned.next_change(Some(id), events);
        if self.finished.contains(&id) {
            self.groups.remove(&id);
            change.state = None;
        }
        Ok(change)
    }
}

/// Copies the metadata of the reported resources. Returns whether any has changed.
fn remember_metadata(reported: &mut ReportedState, current: &BTreeMap<Name, Metadata>) -> bool {
    let mut has_changed = false;
    for (name, metadata) in current {
        if !reported.resources.contains_key(name) {
            continue;
        }

        let previous = reported
            .resource_metadata
            .insert(name.clone(), metadata.clone());
        has_changed |= previous.as_ref() != Some(metadata);
    }
    has_changed
}

fn build_event(
    context: &EventContext,
    change: &Transition,
    subjects: &GroupSubjects,
    resources: &BTreeMap<Name, Metadata>,
    reported: &ReportedState,
) -> NewEvent {
    let mut data = EventData {
        customer: subjects.customer.clone(),
        group: Some(subjects.group.clone()),
        ..change.data.clone()
    };

    let subject = match &change.subject {
        Subject::Group => subjects.group.id.clone(),
        Subject::Agent(agent) => {
            let id = agent.to_string();
            let agent = subjects
                .agents
                .iter()
                .find(|agent| agent.id == id)
                .cloned()
                .unwrap_or_default();
            data.agent = Some(EventSubject {
                id: id.clone(),
                ..agent
            });
            id
        }
        Subject::Resource(name) => {
            let id = format!("{}/{name}", subjects.group.id);
            let metadata = match resources.get(name) {
                Some(metadata) => Some(metadata.clone()),
                None if change.kind == RESOURCE_DELETED => {
                    reported.resource_metadata.get(name).cloned()
                }
                None => None,
            };
            data.resource = Some(EventSubject {
                id: id.clone(),
                name: name.to_string(),
                metadata: metadata.unwrap_or_default(),
            });
            id
        }
    };

    route_event(context, change, subject, &data)
}

fn route_event(
    context: &EventContext,
    change: &Transition,
    subject: String,
    data: &EventData,
) -> NewEvent {
    NewEvent {
        kind: change.kind,
        subject,
        data: data.to_json(),
        receivers: if change.notifies_operators() {
            context.receivers.subscribed_to(data)
        } else {
            Vec::new()
        },
    }
}
