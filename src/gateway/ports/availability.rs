//! Makes a resource's port refuse connections while no agent can serve it.
//!
//! Health checks and clients with a list of hosts treat an accepted connection as success, so a
//! later reset comes too late for them. A port therefore refuses connections, as the target's own
//! port would, while every agent reports the target as down or no agent has been connected for
//! longer than callers wait. A resource can opt out with `when_down`. Ports whose protocol the
//! gateway terminates stay open, so that callers get an error message.
//!
//! `findings/libpq-hosts-reset.sh` shows a client that needs the refusal.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Instant,
};

use tokio::{
    task::yield_now,
    time::{MissedTickBehavior, interval, sleep},
};
use warren_core::{
    config::WhenDown,
    id::{GroupId, Name},
};
use warren_fleet::{
    metrics,
    registry::{GroupEntry, ResourceAvailability},
};
use warren_records::REASON_PORT_CLOSED;
use warren_store::clock::now_ms;

use super::{Ingress, ResourceKey};

/// Number of ports checked between yields. One group may have a thousand.
const PORTS_PER_YIELD: usize = 50;
/// The caller's address in a record that stands for many callers.
const NO_CALLER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// Whether a port accepts connections, and if not, why.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PortState {
    Open,
    /// The resource's config lets no caller use the port.
    Closed,
    /// No agent can serve the resource.
    Unavailable,
}

pub(super) async fn run(ingress: &Ingress) {
    let mut changes = ingress.registry.watch_all();
    let mut changed = ingress.registry.subscribe();
    let mut ticks = interval(ingress.timeouts.check_interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut checker = PortChecker::default();

    loop {
        let is_tick = tokio::select! {
            () = ingress.stop.cancelled() => return,
            _ = ticks.tick() => true,
            Ok(()) = changes.changed() => {
                sleep(ingress.timeouts.debounce_delay).await;
                false
            }
        };
        changes.mark_unchanged();

        if is_tick {
            ingress.publish_port_errors();
        }

        checker.due.extend(changed.take(now_ms()));
        for group in std::mem::take(&mut checker.due) {
            checker.check_group(ingress, group, is_tick).await;
        }
        metrics::set_unavailable_listeners(checker.refusing);
    }
}

#[derive(Default)]
struct PortChecker {
    /// The last check of each group that has ports.
    checks: BTreeMap<GroupId, GroupPortCheck>,
    /// The groups to check at the next tick.
    due: BTreeSet<GroupId>,
    /// Number of ports that refuse connections, in all groups.
    refusing: u32,
}

/// The result of the last check of a group's ports.
#[derive(Default)]
struct GroupPortCheck {
    /// The group's change counter at the time of the check.
    version: u64,
    refusing: u32,
    /// Since when each resource has had no available agent on this gateway.
    no_agent_since: BTreeMap<Name, Instant>,
    /// Whether a resource will become unavailable unless an agent connects soon.
    is_waiting: bool,
}

impl PortChecker {
    /// Pauses or resumes the group's listeners.
    async fn check_group(&mut self, ingress: &Ingress, id: GroupId, is_tick: bool) {
        let group = ingress.registry.get_group(id);
        let version = group.as_ref().map_or(0, |group| *group.watch().borrow());
        // Sessions mark their group too. Another group's updates must not cause a scan of its ports.
        if !is_tick
            && self
                .checks
                .get(&id)
                .is_some_and(|last| last.version == version)
        {
            self.due.insert(id);
            return;
        }

        let last = self.checks.remove(&id).unwrap_or_default();
        self.refusing -= last.refusing;

        let keys: Vec<ResourceKey> = ingress
            .listeners
            .lock()
            .range(ResourceKey::range_of_group(id))
            .map(|(key, _)| key.clone())
            .collect();
        if keys.is_empty() {
            return;
        }
        let Some(group) = group else {
            return;
        };

        let mut check = GroupPortCheck {
            version,
            ..GroupPortCheck::default()
        };
        for keys in keys.chunks(PORTS_PER_YIELD) {
            yield_now().await;
            for key in keys {
                let since = last.no_agent_since.get(&key.resource).copied();
                check.update_listener(ingress, &group, key, since.unwrap_or_else(Instant::now));
            }
        }

        self.refusing += check.refusing;
        if check.is_waiting {
            self.due.insert(id);
        }
        self.checks.insert(id, check);
    }
}

impl GroupPortCheck {
    /// Pauses or resumes one listener, depending on whether its resource is available. If it has no
    /// agent on this gateway, `since` is when it lost the last one.
    fn update_listener(
        &mut self,
        ingress: &Ingress,
        group: &GroupEntry,
        key: &ResourceKey,
        since: Instant,
    ) {
        let is_unavailable = self.check_unavailable(ingress, group, key, since);
        let state = port_state(ingress, group, key, is_unavailable);
        let open = state == PortState::Open;
        self.refusing += u32::from(!open);

        let changed = ingress.listeners.lock().get(key).is_some_and(|entry| {
            entry
                .accepting
                .send_if_modified(|was| std::mem::replace(was, open) != open)
        });

        // The kernel refuses these connections, so one record has to stand for all of them.
        if changed && state == PortState::Unavailable && cfg!(target_os = "linux") {
            let detail = "no agent can reach the target, so the resource's port started refusing connections; \
                          those connections are not listed individually";
            ingress
                .sessions
                .record_rejection(Some(key), NO_CALLER, REASON_PORT_CLOSED, detail);
        }
    }

    /// Returns whether no agent can serve the resource, and records whether it is waiting for one.
    fn check_unavailable(
        &mut self,
        ingress: &Ingress,
        group: &GroupEntry,
        key: &ResourceKey,
        since: Instant,
    ) -> bool {
        match group.resource_availability(&key.resource) {
            ResourceAvailability::Available => false,
            // A peer gateway may have agents that reach the target.
            ResourceAvailability::Down { everywhere } => {
                ingress.peers.is_standalone() || everywhere
            }
            ResourceAvailability::NoAgent => {
                self.no_agent_since.insert(key.resource.clone(), since);
                let is_standalone = ingress.peers.is_standalone();
                let is_overdue = since.elapsed() > ingress.agent_wait_timeout;
                self.is_waiting |= is_standalone && !is_overdue;
                is_standalone && is_overdue
            }
        }
    }
}

fn port_state(
    ingress: &Ingress,
    group: &GroupEntry,
    key: &ResourceKey,
    is_unavailable: bool,
) -> PortState {
    let view = group.view();
    let known = view
        .as_ref()
        .and_then(|view| view.resources.get(&key.resource));
    let resource = known.map(|known| &known.resource);

    let listen = ingress.listeners.lock().get(key).map(|entry| entry.address);
    let is_closed = resource.is_some_and(|resource| {
        resource.is_port_closed()
            || listen.is_some_and(|listen| resource.needs_access_choice(listen.ip()))
    });
    if is_closed {
        return PortState::Closed;
    }

    // These callers get an error in their own protocol instead.
    let reports_errors = resource.is_some_and(|resource| resource.protocol().is_some());
    let when_down = resource
        .map(|resource| resource.when_down)
        .unwrap_or_default();
    if is_unavailable && !reports_errors && when_down != WhenDown::Accept {
        PortState::Unavailable
    } else {
        PortState::Open
    }
}
