//! A model of the shared store: one row with compare-and-swap, behind a slow and unreliable
//! connection.

use std::collections::BTreeMap;

use rand::RngExt;
use warren_control::{CommitResult, ConfigWrite, Contacts, SiteWrite, StoredState};

use crate::{gateway::GatewayRef, world::World};

/// How long a gateway counts as running after its last heartbeat, in milliseconds.
pub(crate) const REGISTRATION_LIFETIME_MS: u64 = 10_000;
/// How long the contacts that it has published count.
pub(crate) const CONTACTS_LIFETIME_MS: u64 = 4_000;

#[derive(Default)]
pub(crate) struct Store {
    pub(crate) row: StoredState,
    /// Different after every write and every restore.
    pub(crate) change_id: u64,
    pub(crate) backup: StoredState,
    pub(crate) is_down: bool,
    /// Requests take seconds, and some responses are lost.
    pub(crate) is_slow: bool,
    /// Reads work, but commits do not complete, as without a synchronous standby.
    pub(crate) is_stalled: bool,
    pub(crate) heartbeats: BTreeMap<usize, Heartbeat>,
}

/// What a gateway has last told its peers.
#[derive(Clone)]
pub(crate) struct Heartbeat {
    pub(crate) at_ms: u64,
    pub(crate) is_inquiry: bool,
    pub(crate) contacts: Option<Contacts>,
}

impl World {
    /// Runs `request` in the store, and then `on_response` in the gateway unless that has crashed.
    /// A request without a response may have run.
    pub(crate) fn call_store<T: 'static>(
        &mut self,
        from: GatewayRef,
        request: impl FnOnce(&mut Self) -> T + 'static,
        on_response: impl FnOnce(&mut Self, Option<T>) + 'static,
    ) {
        let latency = if self.store.is_slow { 1..1_500 } else { 1..6 };
        self.after(latency.clone(), move |world| {
            let is_reachable = !world.store.is_down && !world.gateways[from.index].is_cut_off;
            let is_lost = world.store.is_slow && world.rng.random_bool(0.1);

            // A request takes effect even if its response is lost.
            let response = is_reachable.then(|| request(world));
            let response = if is_lost { None } else { response };
            world.respond(from, latency, move |world| on_response(world, response));
        });
    }

    /// Like [`Self::call_store`]. A stalled write times out, and may take effect before or after.
    pub(crate) fn write_store<T: 'static>(
        &mut self,
        from: GatewayRef,
        request: impl FnOnce(&mut Self) -> T + 'static,
        on_response: impl FnOnce(&mut Self, Option<T>) + 'static,
    ) {
        if !self.store.is_stalled {
            return self.call_store(from, request, on_response);
        }
        self.record("stalled commit", format_args!("gateway {}", from.index));
        self.respond(from, 1..5_000, |world| on_response(world, None));
        self.after(1..10_000, move |world| {
            if world.has_faults && world.rng.random_bool(0.5) {
                world.call_store(from, request, |_, _| ());
            }
        });
    }

    pub(crate) fn commit_config(&mut self, write: &ConfigWrite) -> CommitResult {
        if self.store.row.config.version() != write.base.version() {
            return CommitResult::Conflict;
        }
        if write.next.last_merge() != write.base.last_merge() {
            self.record("merge", format_args!("{:?}", write.next.version()));
        }
        for conflict in &write.conflicts {
            self.record("conflict", format_args!("{}", conflict.kept.key()));
        }
        self.record(
            "commit",
            format_args!(
                "{:?} after {:?}",
                write.next.version(),
                write.base.version()
            ),
        );
        let result = self.oracle.on_commit(write);
        self.check(result);
        self.store.row.config = write.next.clone();
        self.on_store_changed();
        CommitResult::Committed
    }

    pub(crate) fn commit_site(&mut self, write: &SiteWrite) -> bool {
        if self.store.row.site_version != write.version {
            return false;
        }
        if let Some(grant) = &write.grant {
            self.record(grant.reason.into_str(), format_args!("{grant:?}"));
            self.check(self.oracle.check_grant(grant, self.size));
        }
        self.store.row.site = write.site.clone();
        self.store.row.site_version += 1;
        self.store.row.awaits_report = write.awaits_report;
        self.on_store_changed();
        true
    }

    pub(crate) fn on_store_changed(&mut self) {
        self.store.change_id += 1;
        for index in 0..self.gateways.len() {
            // A notification may be lost.
            if self.rng.random_bool(0.9) {
                self.follow_store(self.gateway_ref(index));
            }
        }
    }
}
