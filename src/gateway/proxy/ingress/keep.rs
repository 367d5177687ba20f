//! Reconciles listeners with the groups' configs: new resources get a port, and deleted ones release theirs.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    sync::Arc,
    time::Duration,
};

use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tracing::warn;
use warren_api::convert::Snapshot;
use warren_core::id::GroupId;

use super::{IngressError, Shared, Wanted};

/// How long a resource must be missing before its port is released. A lagging agent may not know the resource
/// yet.
const GONE_AFTER: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long a group without any agents keeps its ports.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3_600);
/// Delay that batches a burst of changes.
const SETTLE: Duration = Duration::from_millis(20);
/// Maximum number of new listeners per group and pass. Each is a store write that other groups wait for.
const AT_ONCE: usize = 20;

pub(super) async fn run(shared: &Arc<Shared>) {
    let mut changes = shared.registry.changes();
    let mut looks = interval(LOOK_EVERY);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut keeper = Keeper::default();
    let mut more = false;
    loop {
        let all = tokio::select! {
            () = sleep(SETTLE), if more => true,
            () = shared.stop.cancelled() => return,
            _ = looks.tick() => true,
            changed = changes.changed() => {
                if changed.is_err() {
                    return;
                }
                sleep(SETTLE).await;
                changes.mark_unchanged();
                false
            }
        };
        more = keeper.look(shared, all, Instant::now()).await;
    }
}

#[derive(Default)]
pub(super) struct Keeper {
    /// The groups' views at the last pass.
    seen: BTreeMap<GroupId, Arc<Snapshot>>,
    /// Listeners whose resource is missing from its group, and since when.
    missing: BTreeMap<Wanted, Instant>,
    /// Resources that could not get a port. Each failure is logged only once.
    refused: BTreeSet<Wanted>,
    /// Groups with ports but without agents, and since when.
    abandoned: BTreeMap<GroupId, Instant>,
}

impl Keeper {
    /// Reconciles the groups whose view has changed, or `all` of them. Returns whether some resources had to
    /// be left for another pass.
    pub(super) async fn look(&mut self, shared: &Arc<Shared>, all: bool, now: Instant) -> bool {
        // A view outlives the tunnels that delivered it. Leave groups without local tunnels to the gateways
        // that have some.
        let mut views = shared.registry.views();
        views.retain(|(group, _)| shared.registry.has_tunnels(*group));
        let is_new = |(group, view): &(GroupId, Arc<Snapshot>)| {
            all || self.seen.get(group).is_none_or(|seen| !Arc::ptr_eq(seen, view))
        };
        let new: Vec<_> = views.iter().filter(|known| is_new(known)).cloned().collect();
        self.seen = views.into_iter().collect();
        let mut more = false;
        for (group, view) in new {
            more |= self.follow(shared, group, &view, now).await;
        }
        let gone = self.missing.iter().filter(|(_, since)| now.duration_since(**since) >= GONE_AFTER);
        let unheard = |key: &Wanted| {
            let heir = shared.registry.keeps_ports_of(key.group);
            is_reserved(shared, key) || heir || !shared.registry.has_tunnels(key.group)
        };
        let gone: Vec<_> = gone.map(|(key, _)| key.clone()).filter(|key| !unheard(key)).collect();
        for key in gone {
            self.missing.remove(&key);
            shared.close_unless_reserved(&key).await;
        }
        if all {
            self.give_up_abandoned(shared, now).await;
        }
        more
    }

    async fn give_up_abandoned(&mut self, shared: &Arc<Shared>, now: Instant) {
        let groups: BTreeSet<GroupId> = shared.entries.lock().keys().map(|key| key.group).collect();
        let groups: BTreeSet<_> =
            groups.into_iter().filter(|group| !shared.registry.has_agents(*group)).collect();
        self.abandoned.retain(|group, _| groups.contains(group));
        for group in groups {
            let since = *self.abandoned.entry(group).or_insert(now);
            if now.duration_since(since) >= ABANDONED_AFTER {
                let keys: Vec<_> =
                    shared.entries.lock().keys().filter(|key| key.group == group).cloned().collect();
                for key in keys {
                    shared.close_unless_reserved(&key).await;
                }
            }
        }
    }

    async fn follow(&mut self, shared: &Arc<Shared>, group: GroupId, view: &Snapshot, now: Instant) -> bool {
        let of_group = |key: &&Wanted| key.group == group;
        if shared.entries.lock().keys().filter(of_group).map(|key| &key.resource).eq(view.resources.keys()) {
            self.missing.retain(|key, _| key.group != group);
            return false;
        }
        let listening: BTreeSet<Wanted> = shared.entries.lock().keys().filter(of_group).cloned().collect();
        let keys = view.resources.keys().map(|resource| Wanted { group, resource: resource.clone() });
        let new: Vec<_> = keys.filter(|key| !listening.contains(key) && !shared.is_let_go(key)).collect();
        // Resources that failed before go last, so that they do not block the others.
        let (again, first): (Vec<_>, Vec<_>) = new.into_iter().partition(|key| self.refused.contains(key));
        let more = first.len() > AT_ONCE;
        for key in first.into_iter().chain(again).take(AT_ONCE) {
            open(shared, key, &mut self.refused).await;
        }
        self.missing.retain(|key, _| {
            key.group != group || (listening.contains(key) && !view.resources.contains_key(&key.resource))
        });
        // Without a majority, the view may be stale. No single agent may cause a port to close.
        let sure = view.quorum && shared.registry.is_settled(group);
        for key in listening.into_iter().filter(|key| sure && !view.resources.contains_key(&key.resource)) {
            self.missing.entry(key).or_insert(now);
        }
        more
    }
}

/// Starts a listener for a resource that was not created through this gateway. Logs only the first failure.
async fn open(shared: &Arc<Shared>, key: Wanted, refused: &mut BTreeSet<Wanted>) {
    let opened = async {
        if shared.ports.lock().is_full(shared.host, std::time::Instant::now()) {
            return Err(shared.no_port());
        }
        let mut reservation = shared.clone().claim(key.clone())?;
        reservation.bind(None, &shared.share_of(key.group))?;
        reservation.commit().await
    };
    match opened.await {
        Ok(_) => drop(refused.remove(&key)),
        // The resource is being created through this gateway, or the gateway is stopping.
        Err(IngressError::Listening { .. } | IngressError::Stopping) => {}
        Err(error) => {
            if refused.insert(key.clone()) {
                warn!(group = %key.group, resource = %key.resource, error = &error as &dyn Error, "failed to assign a listen address to resource");
            }
        }
    }
}

fn is_reserved(shared: &Shared, key: &Wanted) -> bool {
    shared.entries.lock().get(key).is_some_and(|entry| entry.reserved)
}
