//! Makes a resource's port refuse connections while no agent can serve it.
//!
//! Health checks and clients with a list of hosts treat an accepted connection as success, so a later reset
//! comes too late for them. A port therefore refuses connections, as the target's own port would, while every
//! agent reports the target as down or no agent has been connected for longer than callers wait. A resource
//! can opt out with `when_down`. Ports whose protocol the gateway terminates stay open, so that callers get
//! an error message.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::{
    task::yield_now,
    time::{MissedTickBehavior, interval, sleep},
};
use warren_core::{config::WhenDown, id::GroupId};

use super::{Shared, Wanted};
use crate::{
    metrics,
    registry::{Group, Outlook},
};

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Number of ports checked between yields. One group may have a thousand.
const TURN: usize = 50;
/// Delay that batches a burst of changes.
const SETTLE: Duration = Duration::from_millis(100);

pub(super) async fn run(shared: &Arc<Shared>) {
    let mut changes = shared.registry.changes();
    let mut looks = interval(LOOK_EVERY);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut looked = BTreeMap::new();
    loop {
        let all = tokio::select! {
            () = shared.stop.cancelled() => return,
            _ = looks.tick() => true,
            Ok(()) = changes.changed() => {
                sleep(SETTLE).await;
                false
            }
        };
        changes.mark_unchanged();
        looked = look(shared, looked, all).await;
        metrics::refusing(looked.values().map(|looked| looked.refusing).sum());
    }
}

/// The result of the last check of a group's ports.
struct Looked {
    /// The group's change counter and number of ports at the time of the check.
    at: (u64, usize),
    refusing: u32,
    /// Since when the group has had no available agent on this gateway.
    nobody: Option<Instant>,
}

/// Checks the groups that have changed, or `all` of them, so that a small group's updates do not trigger a
/// scan of a large one.
async fn look(
    shared: &Shared,
    mut before: BTreeMap<GroupId, Looked>,
    all: bool,
) -> BTreeMap<GroupId, Looked> {
    let keys: Vec<Wanted> = shared.entries.lock().keys().cloned().collect();
    let (mut after, mut checked) = (BTreeMap::new(), 0);
    for keys in keys.chunk_by(|one, next| one.group == next.group) {
        let id = keys[0].group;
        let group = shared.registry.entry(id);
        let at = (*group.changes().borrow(), keys.len());
        let mut last = before.remove(&id);
        if let Some(same) = last.take_if(|last| !all && last.at == at) {
            after.insert(id, same);
            continue;
        }
        let since = last.and_then(|last| last.nobody).unwrap_or_else(Instant::now);
        let mut looked = Looked { at, refusing: 0, nobody: None };
        for key in keys {
            checked += 1;
            if checked % TURN == 0 {
                yield_now().await;
            }
            looked.check(shared, &group, key, since);
        }
        after.insert(id, looked);
    }
    after
}

impl Looked {
    /// Pauses or resumes one listener. `since` is when the group lost its last local agent, if it has none.
    fn check(&mut self, shared: &Shared, group: &Group, key: &Wanted, since: Instant) {
        let outlook = group.outlook(&key.resource);
        let hopeless = match outlook {
            Outlook::Good => false,
            // A peer gateway may have agents that reach the target.
            Outlook::Down { everywhere } => shared.dispatcher.is_alone() || everywhere,
            Outlook::Nobody => {
                self.nobody = Some(since);
                shared.dispatcher.is_alone() && since.elapsed() > shared.dispatcher.patience()
            }
        };
        let view = group.view();
        let resource = view.as_ref().and_then(|view| view.resources.get(&key.resource));
        let when_down = resource.map(|known| known.resource.when_down).unwrap_or_default();
        let is_closed = resource.is_some_and(|known| known.resource.has_no_port());
        // These callers get an error in their own protocol instead.
        let answers = resource.is_some_and(|known| known.resource.speaks().is_some());
        let open = !is_closed && (!hopeless || answers || when_down == WhenDown::Accept);
        self.refusing += u32::from(!open);
        let changed = shared
            .entries
            .lock()
            .get(key)
            .is_some_and(|entry| entry.open.send_if_modified(|was| std::mem::replace(was, open) != open));
        // The kernel refuses these connections, so one record has to stand for all of them.
        if changed && !open && !is_closed && cfg!(target_os = "linux") {
            let detail = "no agent can reach the target, so the resource's port started refusing connections; \
                          those connections are not listed individually";
            shared.dispatcher.sessions().reject(Some(key), ([0; 4], 0).into(), "port_closed", detail);
        }
    }
}
