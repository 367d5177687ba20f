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

use super::{IngressError, IngressInner, ResourceKey};

/// How long a resource must be missing before its port is released. A lagging agent may not know the resource
/// yet.
const MISSING_RESOURCE_TIMEOUT: Duration = Duration::from_secs(10);
const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a group without any agents keeps its ports.
const ABANDONED_GROUP_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
/// Delay that batches a burst of changes.
const DEBOUNCE: Duration = Duration::from_millis(20);
/// Maximum number of new listeners per group and pass. Each is a store write that other groups wait for.
const MAX_NEW_PER_PASS: usize = 20;

pub(super) async fn run(ingress: &Arc<IngressInner>) {
    let mut changes = ingress.registry.watch_all();
    let mut ticks = interval(RECONCILE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut reconciler = ListenerReconciler::default();
    let mut more = false;
    loop {
        let all = tokio::select! {
            () = sleep(DEBOUNCE), if more => true,
            () = ingress.stop.cancelled() => return,
            _ = ticks.tick() => true,
            changed = changes.changed() => {
                if changed.is_err() {
                    return;
                }
                sleep(DEBOUNCE).await;
                changes.mark_unchanged();
                false
            }
        };
        more = reconciler.reconcile(ingress, all, Instant::now()).await;
    }
}

#[derive(Default)]
pub(super) struct ListenerReconciler {
    /// The groups' views at the last pass.
    seen: BTreeMap<GroupId, Arc<Snapshot>>,
    /// Listeners whose resource is missing from its group, and since when.
    missing: BTreeMap<ResourceKey, Instant>,
    /// Resources that could not get a port. Each failure is logged only once.
    failed: BTreeSet<ResourceKey>,
    /// Groups with ports but without agents, and since when.
    abandoned: BTreeMap<GroupId, Instant>,
}

impl ListenerReconciler {
    /// Assigns ports to new resources and releases those of deleted ones, in each group whose view has
    /// changed, or in every group if `all` is set. Returns whether some resources had to be left for another
    /// pass.
    pub(super) async fn reconcile(&mut self, ingress: &Arc<IngressInner>, all: bool, now: Instant) -> bool {
        // A view outlives the tunnels that delivered it. Leave groups without local tunnels to the gateways
        // that have some.
        let mut views = ingress.registry.views();
        views.retain(|(group, _)| ingress.registry.can_serve_locally(*group));
        self.missing.retain(|key, _| ingress.registry.can_serve_locally(key.group));
        let is_new = |(group, view): &(GroupId, Arc<Snapshot>)| {
            all || self.seen.get(group).is_none_or(|seen| !Arc::ptr_eq(seen, view))
        };
        let new: Vec<_> = views.iter().filter(|known| is_new(known)).cloned().collect();
        self.seen = views.into_iter().collect();
        let mut more = false;
        for (group, view) in new {
            more |= self.reconcile_group(ingress, group, &view, now).await;
        }
        let gone =
            self.missing.iter().filter(|(_, since)| now.duration_since(**since) >= MISSING_RESOURCE_TIMEOUT);
        let must_keep = |key: &ResourceKey| {
            is_reserved(ingress, key)
                || ingress.registry.checkpoint_status(key.group).may_be_restored()
                || !ingress.registry.can_serve_locally(key.group)
        };
        let gone: Vec<_> = gone.map(|(key, _)| key.clone()).filter(|key| !must_keep(key)).collect();
        for key in gone {
            self.missing.remove(&key);
            ingress.release_ports_of_resources(key.group, std::slice::from_ref(&key.resource)).await;
            ingress.close_unless_reserved(&key).await;
        }
        if all {
            self.release_abandoned_groups(ingress, now).await;
        }
        more
    }

    async fn release_abandoned_groups(&mut self, ingress: &Arc<IngressInner>, now: Instant) {
        let groups: BTreeSet<GroupId> = ingress.listeners.lock().keys().map(|key| key.group).collect();
        let groups: BTreeSet<_> =
            groups.into_iter().filter(|group| !ingress.registry.has_agents(*group)).collect();
        self.abandoned.retain(|group, _| groups.contains(group));
        for group in groups {
            let since = *self.abandoned.entry(group).or_insert(now);
            if now.duration_since(since) >= ABANDONED_GROUP_TIMEOUT {
                for key in ingress.listener_keys_of_group(group) {
                    ingress.close_unless_reserved(&key).await;
                }
            }
        }
    }

    async fn reconcile_group(
        &mut self,
        ingress: &Arc<IngressInner>,
        group: GroupId,
        view: &Snapshot,
        now: Instant,
    ) -> bool {
        let of_group = |key: &&ResourceKey| key.group == group;
        if ingress.listeners.lock().keys().filter(of_group).map(|key| &key.resource).eq(view.resources.keys())
        {
            self.missing.retain(|key, _| key.group != group);
            return false;
        }
        // A checkpoint may bring back both resources and their earlier ports.
        if ingress.registry.checkpoint_status(group).may_be_restored() {
            self.missing.retain(|key, _| key.group != group);
            return false;
        }
        let listening: BTreeSet<ResourceKey> = ingress.listener_keys_of_group(group).into_iter().collect();
        let keys = view.resources.keys().map(|resource| ResourceKey { group, resource: resource.clone() });
        let new: Vec<_> =
            keys.filter(|key| !listening.contains(key) && !ingress.is_being_removed(key)).collect();
        // Resources that failed before go last, so that they do not block the others.
        let (again, first): (Vec<_>, Vec<_>) = new.into_iter().partition(|key| self.failed.contains(key));
        let more = first.len() > MAX_NEW_PER_PASS;
        for key in first.into_iter().chain(again).take(MAX_NEW_PER_PASS) {
            assign_port(ingress, key, &mut self.failed).await;
        }
        // Without a majority, the view may be stale, and a create request that timed out may still be applied. No
        // single agent may cause a port to close.
        let is_authoritative = view.quorum
            && ingress.registry.is_view_agreed(group)
            && ingress.registry.is_majority_responding_across_gateways(group);
        self.missing.retain(|key, _| {
            key.group != group
                || (is_authoritative
                    && listening.contains(key)
                    && !view.resources.contains_key(&key.resource))
        });
        for key in listening {
            if is_authoritative && !view.resources.contains_key(&key.resource) {
                self.missing.entry(key).or_insert(now);
            }
        }
        more
    }
}

/// Starts a listener for a resource that was not created through this gateway. Logs only the first failure.
async fn assign_port(ingress: &Arc<IngressInner>, key: ResourceKey, failed: &mut BTreeSet<ResourceKey>) {
    let opened = async {
        if ingress.ports.lock().is_exhausted(ingress.host, std::time::Instant::now()) {
            return Err(ingress.no_free_port_error());
        }
        let mut reservation = ingress.clone().reserve_new(key.clone())?;
        reservation.bind(None, &ingress.quota_for(key.group))?;
        reservation.commit().await
    };
    match opened.await {
        Ok(_) => drop(failed.remove(&key)),
        // The resource is being created through this gateway, or the gateway is stopping.
        Err(IngressError::AlreadyListening { .. } | IngressError::Stopping) => {}
        Err(error) => {
            ingress.set_port_error(&key, Some(error.describe_for_status()));
            if failed.insert(key.clone()) {
                warn!(group = %key.group, resource = %key.resource, error = &error as &dyn Error, "failed to assign a listen address to resource");
            }
        }
    }
}

fn is_reserved(ingress: &IngressInner, key: &ResourceKey) -> bool {
    ingress.listeners.lock().get(key).is_some_and(|entry| entry.reserved)
}
