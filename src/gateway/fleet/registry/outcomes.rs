//! Collects the session outcomes of a group's resources, from this gateway and from its peers.
//!
//! A session counts at the gateway that its caller connected to. Gateways publish a resource's
//! outcomes only while its state is in question, so healthy traffic causes no writes to the store.

use std::{collections::BTreeMap, net::SocketAddr, time::Instant};

use warren_balance::caller_key;
use warren_core::{
    group::state::Revision,
    id::{GroupId, Name},
    status::{CallerOutcome, OutcomeSummary, OutcomeWindow},
};

use super::{GroupEntry, Registry, RoutingTable};

/// The recent sessions of the resources that have any.
pub type ResourceOutcomes = BTreeMap<Name, OutcomeSummary>;

#[derive(Debug)]
pub(super) struct GroupOutcomes {
    created: Instant,
    /// With the revision of the resource, because an old target says nothing about a new one.
    own: BTreeMap<Name, (Revision, Box<OutcomeWindow>)>,
    /// The sum of the peers' reports.
    pub(super) peers: ResourceOutcomes,
}

impl GroupOutcomes {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            created: now,
            own: BTreeMap::new(),
            peers: BTreeMap::new(),
        }
    }

    /// Forgets the resources that were changed or deleted.
    pub(super) fn apply_config(&mut self, table: &RoutingTable) {
        self.own.retain(|name, (revision, _)| {
            table
                .resources
                .get(name)
                .is_some_and(|known| known.revision == *revision)
        });
    }

    /// Returns this gateway's outcomes, and adds those of its peers if `includes_peers`.
    pub(super) fn summarize(&mut self, includes_peers: bool) -> ResourceOutcomes {
        let now_s = self.created.elapsed().as_secs();
        let mut all = ResourceOutcomes::new();
        for (name, (_, window)) in &mut self.own {
            all.extend(window.summarize(now_s).map(|own| (name.clone(), own)));
        }
        for (name, theirs) in self.peers.iter().filter(|_| includes_peers) {
            all.entry(name.clone()).or_default().merge(theirs);
        }
        all
    }
}

/// Identifies a caller by its name or, without one, by its IP address.
pub fn identify_caller(name: &str, from: SocketAddr) -> u64 {
    match name {
        "" => caller_key(from.ip().to_canonical().to_string().as_bytes()),
        _ => caller_key(name.as_bytes()),
    }
}

impl GroupEntry {
    /// Records what a caller has experienced. `caller` comes from [`identify_caller`].
    pub fn record_outcome(&self, resource: &Name, caller: u64, outcome: CallerOutcome) {
        let state = &mut *self.state.lock();
        let Some(known) = state.table.resources.get(resource) else {
            return;
        };
        let entry = state.outcomes.own.entry(resource.clone());
        let (_, window) = entry.or_insert_with(|| (known.revision, Box::default()));
        window.record(caller, outcome, state.outcomes.created.elapsed().as_secs());
        self.mark_changed();
    }
}

impl Registry {
    /// Returns the outcomes that this gateway's peers need, as of the group's last evaluation.
    pub fn own_outcomes(&self, group: GroupId) -> ResourceOutcomes {
        let Some(entry) = self.get_group(group) else {
            return ResourceOutcomes::new();
        };
        let mut own = entry.state.lock().outcomes.summarize(false);
        entry.with_health_tracker(|tracker| {
            own.retain(|name, _| tracker.facts.is_in_question(name))
        });
        own
    }
}
