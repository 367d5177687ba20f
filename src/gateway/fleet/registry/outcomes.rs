//! Collects the session outcomes of a group's resources, from this gateway and from its peers.
//!
//! A session counts at the gateway that its caller connected to. Gateways publish a resource's
//! outcomes only while its state is in question, so healthy traffic causes no writes to the store.

use std::{collections::BTreeMap, net::SocketAddr, time::Instant};

use warren_balance::caller_key;
use warren_core::{
    group::state::Revision,
    id::Name,
    status::{OutcomeSummary, OutcomeWindow},
};

use super::RoutingTable;

/// The recent sessions of the resources that have any.
pub type ResourceOutcomes = BTreeMap<Name, OutcomeSummary>;

#[derive(Debug)]
pub(super) struct GroupOutcomes {
    pub(crate) created: Instant,
    /// With the revision of the resource, because an old target says nothing about a new one.
    pub(crate) own: BTreeMap<Name, (Revision, Box<OutcomeWindow>)>,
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
