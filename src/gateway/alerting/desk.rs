//! The notifier task: evaluates all groups once per second and sends notifications for alert changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    sync::Arc,
    time::Duration,
};

use rand::Rng;
use tokio::{
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};
use warren_api::convert::Snapshot;
use warren_core::id::{GatewayId, GroupId, Name};
use warren_proxy::registry::Registry;
use warren_store::{Store, StoreError, clock::now_ms};

use crate::{
    GATEWAYS, Receivers, Trouble, metrics,
    outbox::{GroupNews, Message, Outbox, Outcome, Then},
    receivers::{key, message_id, outboxes},
    sight::{Eyes, Seen, Sight, agreed, resolution},
    watch::Watch,
};

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Lifetime of the notifier lease, in seconds. Another gateway takes over if it is not renewed in time.
const TURN_S: u64 = 12;
const TURN_AGAIN: Duration = Duration::from_secs(3);
const STOP_WITHIN: Duration = Duration::from_secs(1);
const GROUP: &str = "group/";

/// Returns the alerts about this gateway itself, such as an expiring certificate.
pub(crate) type OwnTroubles = Box<dyn Fn() -> Vec<Trouble> + Send + Sync>;

/// Evaluates alerts on one gateway, and sends notifications while that gateway holds the notifier lease.
#[allow(missing_debug_implementations, reason = "holds a closure")]
pub struct Desk {
    registry: Registry,
    store: Store,
    gateway: GatewayId,
    receivers: Receivers,
    own: OwnTroubles,
    eyes: Eyes,
    /// The alerts last read from each peer gateway, with their publication time in Unix milliseconds.
    others: BTreeMap<GatewayId, (u64, Sight)>,
    /// The JSON that this gateway last published for its peers.
    shown: String,
    turn: Option<Turn>,
    sends: JoinSet<(Name, Outcome)>,
}

/// State that only the holder of the notifier lease has.
#[derive(Default)]
struct Turn {
    taken: Option<Instant>,
    watches: BTreeMap<String, Watch>,
    outboxes: BTreeMap<Name, Outbox>,
    /// Receivers with a delivery in progress.
    busy: BTreeSet<Name>,
    /// Changes that are not yet saved in the store. `None` deletes the key.
    unkept: BTreeMap<String, Option<String>>,
}

/// The result of one evaluation on this gateway. Only `observed` is shared with peer gateways.
#[derive(Default)]
struct Look {
    sight: Sight,
    not_here: BTreeMap<GroupId, Vec<Trouble>>,
    labels: BTreeMap<GroupId, String>,
    views: BTreeMap<GroupId, Arc<Snapshot>>,
}

impl Desk {
    /// Creates a notifier. `certificate_lifetime` is the lifetime of agent certificates.
    pub fn new(
        registry: Registry,
        store: Store,
        gateway: GatewayId,
        receivers: Receivers,
        certificate_lifetime: Duration,
        own: OwnTroubles,
    ) -> Self {
        Self {
            registry,
            store,
            gateway,
            receivers,
            own,
            eyes: Eyes::new(now_ms(), certificate_lifetime.as_secs()),
            others: BTreeMap::new(),
            shown: String::new(),
            turn: None,
            sends: JoinSet::new(),
        }
    }

    /// Runs until `stop` is canceled, then releases the lease so that another gateway can take over.
    pub async fn run(mut self, stop: CancellationToken) {
        if self.receivers.is_empty() && !self.store.is_shared() {
            return;
        }
        let mut looks = interval(LOOK_EVERY);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut failed = false;
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                Some(sent) = self.sends.join_next() => {
                    if let Ok((name, outcome)) = sent {
                        self.sent(&name, outcome);
                    }
                }
                _ = looks.tick() => {}
            }
            let looked = self.look(now_ms()).await;
            if let Some(error) = looked.as_ref().err().filter(|_| !failed) {
                warn!(error = error as &dyn Error, "store unavailable, notifications paused");
            }
            failed = looked.is_err();
        }
        if self.turn.is_some() && self.store.is_shared() {
            drop(timeout(STOP_WITHIN, self.store.notifier().release_lease(self.gateway)).await);
        }
    }

    async fn look(&mut self, now_ms: u64) -> Result<(), StoreError> {
        let look = self.see(now_ms);
        let is_shared = self.store.is_shared();
        if is_shared {
            self.show(&look.sight, now_ms).await?;
        }
        if self.receivers.is_empty() || !self.has_turn().await? {
            return Ok(());
        }
        let is_whole = !is_shared || self.read_others().await?;
        if is_whole {
            self.note(look, now_ms);
        }
        self.advance(now_ms);
        if self.keep().await? {
            self.send(now_ms);
        }
        Ok(())
    }

    fn see(&mut self, now_ms: u64) -> Look {
        let mut look = Look::default();
        for group in self.registry.named_groups() {
            let standing = self.registry.standing(group.group, now_ms);
            let names = self.registry.names(group.group);
            let is_revoked = |id| self.registry.is_revoked(id);
            match self.eyes.look(&group, &standing, &names, is_revoked, now_ms) {
                Seen::Unknown => {}
                Seen::Here(troubles) => drop(look.sight.groups.insert(group.group, troubles)),
                Seen::NotHere(troubles) => drop(look.not_here.insert(group.group, troubles)),
            }
            look.labels.insert(group.group, group.label.to_string());
            look.views.extend(group.view.clone().map(|view| (group.group, view)));
        }
        look.sight.own = (self.own)();
        look
    }

    /// Publishes this gateway's alerts for its peers if they have changed.
    async fn show(&mut self, sight: &Sight, now_ms: u64) -> Result<(), StoreError> {
        let text = serde_json::to_string(sight).unwrap_or_default();
        if text != self.shown {
            self.store.observations().save(self.gateway, now_ms, &text).await?;
            self.shown = text;
        }
        Ok(())
    }

    /// Acquires or renews the notifier lease. Returns `false` if another gateway holds it.
    async fn has_turn(&mut self) -> Result<bool, StoreError> {
        let is_fresh = |turn: &Turn| turn.taken.is_some_and(|taken| taken.elapsed() < TURN_AGAIN);
        if self.turn.as_ref().is_some_and(is_fresh) {
            return Ok(true);
        }
        // Another gateway may have held the lease since it expired, so the state must be reloaded.
        let is_over =
            |turn: &Turn| turn.taken.is_some_and(|taken| taken.elapsed() >= Duration::from_secs(TURN_S));
        if self.store.is_shared() && self.turn.as_ref().is_some_and(is_over) {
            self.lose_turn();
        }
        let before = Instant::now();
        if !self.store.notifier().acquire_lease(self.gateway, TURN_S).await? {
            self.lose_turn();
            return Ok(false);
        }
        if self.turn.is_none() {
            let kept = self.store.notifier().load_state().await?;
            info!("notifier lease acquired; this gateway now sends notifications");
            self.turn = Some(Turn::resume(&kept, &self.receivers));
        }
        if let Some(turn) = &mut self.turn {
            turn.taken = Some(before);
        }
        Ok(true)
    }

    fn lose_turn(&mut self) {
        if self.turn.take().is_some() {
            info!("notifier lease lost; this gateway no longer sends notifications");
            self.sends.abort_all();
        }
    }

    /// Reads the alerts of peer gateways. Returns `false` if a peer's report is missing or unreadable,
    /// because an agent that appears to be down may be connected to that peer.
    async fn read_others(&mut self) -> Result<bool, StoreError> {
        let serving = self.store.observations().list().await?;
        self.others.retain(|id, _| serving.iter().any(|sight| sight.gateway == *id));
        let mut is_whole = true;
        for sight in serving.into_iter().filter(|sight| sight.gateway != self.gateway) {
            let Some(made_ms) = sight.made_ms else {
                debug!(gateway = %sight.gateway, "waiting for health report from peer gateway");
                is_whole = false;
                continue;
            };
            if self.others.get(&sight.gateway).is_some_and(|(known, _)| *known == made_ms) {
                continue;
            }
            let text = self.store.observations().get(sight.gateway).await?.unwrap_or_default();
            match serde_json::from_str(&text) {
                Ok(seen) => drop(self.others.insert(sight.gateway, (made_ms, seen))),
                // A newer version may report alert types that this one cannot parse.
                Err(_) => is_whole = false,
            }
        }
        Ok(is_whole)
    }

    /// Updates the state of every alert and adds the changes to the outboxes of the matching receivers.
    fn note(&mut self, look: Look, now_ms: u64) {
        let Look { sight, mut not_here, labels, views } = look;
        let Some(turn) = &mut self.turn else { return };
        let sights = || self.others.values().map(|(_, other)| other).chain([&sight]);
        let mut news = Vec::new();
        for (group, label) in &labels {
            let here = agreed(sights().filter_map(|sight| sight.groups.get(group)));
            // No gateway has a tunnel to this group. Its state is unknown shortly after startup.
            let Some(troubles) = here.or_else(|| not_here.remove(group)) else { continue };
            let Some(mut update) = turn.look(group.to_string(), label, &troubles, now_ms) else { continue };
            if let Some(view) = views.get(group) {
                for alert in &mut update.news.over {
                    alert.resolution = resolution(&alert.trouble, view, |id| self.registry.is_revoked(id));
                }
            }
            news.push(update);
        }
        let own: BTreeMap<String, Trouble> =
            sights().flat_map(|sight| &sight.own).map(|trouble| (trouble.key(), trouble.clone())).collect();
        let own: Vec<Trouble> = own.into_values().collect();
        news.extend(turn.look(String::new(), GATEWAYS, &own, now_ms));
        turn.forget(&labels);
        for group in news {
            info!(
                group = group.label,
                firing = group.news.new.len(),
                resolved = group.news.over.len(),
                "alert state changed"
            );
            for receiver in self.receivers.of(&group) {
                turn.outboxes.entry(receiver.clone()).or_default().add(group.clone(), now_ms);
                turn.note_outbox(receiver);
            }
        }
    }

    fn advance(&mut self, now_ms: u64) {
        let Some(turn) = &mut self.turn else { return };
        for name in self.receivers.names() {
            let outbox = turn.outboxes.entry(name.clone()).or_default();
            metrics::waiting(name.as_str(), outbox.waits());
            if outbox.advance(now_ms, message_id) {
                turn.note_outbox(name);
            }
        }
    }

    /// Saves pending changes. Returns `false` if the lease was lost.
    ///
    /// State is saved before anything is sent. Otherwise a crash could duplicate or lose a notification.
    async fn keep(&mut self) -> Result<bool, StoreError> {
        let Some(turn) = &mut self.turn else { return Ok(false) };
        if turn.unkept.is_empty() {
            return Ok(true);
        }
        let changes: Vec<_> = turn.unkept.clone().into_iter().collect();
        if self.store.notifier().save_state(self.gateway, &changes).await? {
            turn.unkept.clear();
            return Ok(true);
        }
        self.lose_turn();
        Ok(false)
    }

    fn send(&mut self, now_ms: u64) {
        let Some(turn) = &mut self.turn else { return };
        for (name, outbox) in &turn.outboxes {
            let Some((message, left)) = outbox.due(now_ms) else { continue };
            if !turn.busy.insert(name.clone()) {
                continue;
            }
            let (receivers, name) = (self.receivers.clone(), name.clone());
            let (message, left): (Message, Vec<String>) = (message.clone(), left.to_vec());
            self.sends.spawn(async move {
                let outcome = receivers.deliver(&name, &message, &left).await;
                (name, outcome)
            });
        }
    }

    fn sent(&mut self, name: &Name, outcome: Outcome) {
        let Some(turn) = &mut self.turn else { return };
        turn.busy.remove(name);
        let Some(outbox) = turn.outboxes.get_mut(name) else { return };
        let then = outbox.tried(outcome, now_ms(), rand::rng().random());
        let error = outbox.last_error.as_str();
        match then {
            Then::Done if error.is_empty() => debug!(receiver = %name, "notification sent"),
            Then::Done => warn!(receiver = %name, error, "notification rejected for some recipients"),
            Then::Again => warn!(receiver = %name, error, "notification failed, retrying"),
            Then::GivenUp => {
                warn!(receiver = %name, error, "notification failed, giving up")
            }
        }
        metrics::tried(name.as_str(), then);
        turn.note_outbox(name);
    }
}

impl Turn {
    fn resume(kept: &BTreeMap<String, String>, receivers: &Receivers) -> Self {
        let watches = kept.iter().filter_map(|(key, value)| {
            let told = serde_json::from_str(value).ok()?;
            Some((key.strip_prefix(GROUP)?.to_owned(), Watch::resume(told)))
        });
        let mut outboxes = outboxes(kept);
        let known =
            receivers.names().filter_map(|name| Some((name.clone(), outboxes.remove(name.as_str())?)));
        let outboxes_known = known.collect();
        // Delete the outboxes of receivers that are no longer configured.
        let unkept = outboxes.keys().map(|name| (key(name), None)).collect();
        Self { watches: watches.collect(), outboxes: outboxes_known, unkept, ..Self::default() }
    }

    fn look(&mut self, id: String, label: &str, troubles: &[Trouble], now_ms: u64) -> Option<GroupNews> {
        if troubles.is_empty() && !self.watches.contains_key(&id) {
            return None;
        }
        let watch = self.watches.entry(id.clone()).or_default();
        let news = watch.look(troubles, now_ms);
        if news.is_some() {
            self.unkept.insert(format!("{GROUP}{id}"), serde_json::to_string(&watch.told()).ok());
        }
        if watch.is_idle() {
            self.watches.remove(&id);
            self.unkept.insert(format!("{GROUP}{id}"), None);
        }
        Some(GroupNews { id, label: label.to_owned(), news: news? })
    }

    /// Drops the alert state of groups that no longer exist.
    fn forget(&mut self, groups: &BTreeMap<GroupId, String>) {
        let known: BTreeSet<String> = groups.keys().map(ToString::to_string).collect();
        let unkept = &mut self.unkept;
        self.watches.retain(|id, _| {
            let stays = id.is_empty() || known.contains(id);
            if !stays {
                unkept.insert(format!("{GROUP}{id}"), None);
            }
            stays
        });
    }

    fn note_outbox(&mut self, receiver: &Name) {
        let text = self.outboxes.get(receiver).and_then(|outbox| serde_json::to_string(outbox).ok());
        self.unkept.insert(key(receiver.as_str()), text);
    }
}
