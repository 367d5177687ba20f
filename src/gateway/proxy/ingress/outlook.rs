//! Ports refuse callers while no member can take them.
//!
//! Health probes, and clients with a list of hosts, take an accepted connection for a working service. For
//! many of them, a reset after that comes too late. So a port refuses connections, as the target's own port
//! would, while every member says that the target is down, or when no member was connected for longer than a
//! caller waits. A resource can turn this off (`when_down`). Callers that log in
//! at the gateway are told the reason in their own protocol, so those ports stay open.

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
/// Ports checked before other tasks get to run: one group may have a thousand.
const TURN: usize = 50;
/// Changes come in bursts.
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

/// What the last look at a group's ports found.
struct Looked {
    /// The counts of the group's changes and of its ports.
    at: (u64, usize),
    refusing: u32,
    /// Since when the group has no member here.
    nobody: Option<Instant>,
}

/// Looks at the groups that have changed, or at `all`. So reports of small groups cost no look at a large one.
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
    /// Opens or closes one port. If the group has no member here, that is so `since` then.
    fn check(&mut self, shared: &Shared, group: &Group, key: &Wanted, since: Instant) {
        let outlook = group.outlook(&key.resource);
        let hopeless = match outlook {
            Outlook::Good => false,
            // Another gateway may have members that reach the target.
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
        // These callers are told the reason instead.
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
