//! Makes a resource's port refuse connections while no agent can serve it.
//!
//! Health checks and clients with a list of hosts treat an accepted connection as success, so a
//! later reset comes too late for them. A port therefore refuses connections, as the target's own
//! port would, while every agent reports the target as down or no agent has been connected for
//! longer than callers wait. A resource can opt out with `when_down`. Ports whose protocol the
//! gateway terminates stay open, so that callers get an error message.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::{
    task::yield_now,
    time::{MissedTickBehavior, interval, sleep},
};
use warren_core::{
    config::WhenDown,
    id::{GroupId, Name},
};

use super::{IngressInner, ResourceKey};
use crate::{
    metrics,
    registry::{GroupEntry, ResourceAvailability},
};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of ports checked between yields. One group may have a thousand.
const PORTS_PER_YIELD: usize = 50;
/// Delay that batches a burst of changes.
const DEBOUNCE: Duration = Duration::from_millis(100);

pub(super) async fn run(ingress: &Arc<IngressInner>) {
    let mut changes = ingress.registry.watch_all();
    let mut ticks = interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut checks = BTreeMap::new();
    loop {
        let all = tokio::select! {
            () = ingress.stop.cancelled() => return,
            _ = ticks.tick() => true,
            Ok(()) = changes.changed() => {
                sleep(DEBOUNCE).await;
                false
            }
        };
        changes.mark_unchanged();
        if all {
            ingress.publish_port_errors();
        }
        checks = check_groups(ingress, checks, all).await;
        metrics::set_unavailable_listeners(checks.values().map(|checks| checks.refusing).sum());
    }
}

/// The result of the last check of a group's ports.
struct GroupPortCheck {
    /// The group's change counter and number of ports at the time of the check.
    version: (u64, usize),
    refusing: u32,
    /// Since when each resource has had no available agent on this gateway.
    no_agent_since: BTreeMap<Name, Instant>,
}

/// Pauses or resumes the listeners of each group that has changed since the checks in `before`, or
/// of every group if `all` is set. Returns the new checks. Skipping unchanged groups keeps a small
/// group's updates from triggering a scan of a large group.
async fn check_groups(
    ingress: &IngressInner,
    mut before: BTreeMap<GroupId, GroupPortCheck>,
    all: bool,
) -> BTreeMap<GroupId, GroupPortCheck> {
    let keys: Vec<ResourceKey> = ingress.listeners.lock().keys().cloned().collect();
    let mut after = BTreeMap::new();
    let mut checked = 0;
    for keys in keys.chunk_by(|one, next| one.group == next.group) {
        let id = keys[0].group;
        let group = ingress.registry.get_or_create_group(id);
        let version = (*group.watch().borrow(), keys.len());
        let mut last = before.remove(&id);
        if let Some(same) = last.take_if(|last| !all && last.version == version) {
            after.insert(id, same);
            continue;
        }
        let no_agent_since = last.map(|last| last.no_agent_since).unwrap_or_default();
        let mut checks = GroupPortCheck {
            version,
            refusing: 0,
            no_agent_since: BTreeMap::new(),
        };
        for key in keys {
            checked += 1;
            if checked % PORTS_PER_YIELD == 0 {
                yield_now().await;
            }
            let since = no_agent_since
                .get(&key.resource)
                .copied()
                .unwrap_or_else(Instant::now);
            checks.update_listener(ingress, &group, key, since);
        }
        after.insert(id, checks);
    }
    after
}

impl GroupPortCheck {
    /// Pauses or resumes one listener, depending on whether its resource is available. If it has no
    /// agent on this gateway, `since` is when it lost the last one.
    fn update_listener(
        &mut self,
        ingress: &IngressInner,
        group: &GroupEntry,
        key: &ResourceKey,
        since: Instant,
    ) {
        let availability = group.resource_availability(&key.resource);
        let is_unavailable = match availability {
            ResourceAvailability::Available => false,
            // A peer gateway may have agents that reach the target.
            ResourceAvailability::Down { everywhere } => {
                ingress.dispatcher.is_standalone() || everywhere
            }
            ResourceAvailability::NoAgent => {
                self.no_agent_since.insert(key.resource.clone(), since);
                ingress.dispatcher.is_standalone()
                    && since.elapsed() > ingress.dispatcher.agent_wait_timeout()
            }
        };
        let view = group.view();
        let resource = view
            .as_ref()
            .and_then(|view| view.resources.get(&key.resource));
        let when_down = resource
            .map(|known| known.resource.when_down)
            .unwrap_or_default();
        let listen = ingress.listeners.lock().get(key).map(|entry| entry.address);
        let is_closed = resource.is_some_and(|known| {
            known.resource.is_port_closed()
                || listen.is_some_and(|listen| known.resource.needs_access_choice(listen.ip()))
        });
        // These callers get an error in their own protocol instead.
        let reports_errors = resource.is_some_and(|known| known.resource.protocol().is_some());
        let open =
            !is_closed && (!is_unavailable || reports_errors || when_down == WhenDown::Accept);
        self.refusing += u32::from(!open);
        let changed = ingress.listeners.lock().get(key).is_some_and(|entry| {
            entry
                .accepting
                .send_if_modified(|was| std::mem::replace(was, open) != open)
        });
        // The kernel refuses these connections, so one record has to stand for all of them.
        if changed && !open && !is_closed && cfg!(target_os = "linux") {
            let detail = "no agent can reach the target, so the resource's port started refusing connections; \
                          those connections are not listed individually";
            let nobody = ([0; 4], 0).into();
            ingress.dispatcher.sessions().record_rejection(
                Some(key),
                nobody,
                "port_closed",
                detail,
            );
        }
    }
}
