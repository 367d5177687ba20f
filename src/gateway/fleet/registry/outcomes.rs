//! Collects what happens to the sessions of a group's resources, here and at peer gateways.
//!
//! A session counts at the gateway that its caller connected to. Gateways publish a resource's
//! outcomes only while its state is in question, so healthy traffic causes no writes to the store.

use std::collections::BTreeMap;

use strum::VariantArray;
use warren_core::{
    group::state::Revision,
    id::Name,
    status::{ResponseClass, SessionEvent, SessionOutcomes},
};

use super::{RoutingTable, session_meters::IDLE_TIMEOUT};

/// The recent sessions of the resources that have any.
pub type ResourceOutcomes = BTreeMap<Name, SessionOutcomes>;

/// How often each [`SessionEvent`] has happened to a resource since it became active.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResourceCounters {
    pub opened: u64,
    pub failed: u64,
    pub abandoned: u64,
    responses: [u64; ResponseClass::VARIANTS.len()],
    /// By the code of the reason.
    pub rejected: BTreeMap<&'static str, u64>,
}

#[derive(Debug, Default)]
pub(super) struct GroupOutcomes {
    own: BTreeMap<Name, Box<ResourceActivity>>,
    /// The sum of the peers' reports.
    pub(super) peers: ResourceOutcomes,
}

/// One resource's sessions at this gateway.
#[derive(Debug, Default)]
struct ResourceActivity {
    /// The settings that `outcomes` is about. An old target says nothing about a new one.
    target_revision: Revision,
    outcomes: SessionOutcomes,
    /// `None` while the resource is idle.
    counters: Option<ResourceCounters>,
    last_event_s: u64,
}

impl ResourceCounters {
    pub const fn responses(&self, class: ResponseClass) -> u64 {
        self.responses[class as usize]
    }

    fn count(&mut self, event: SessionEvent<'_>) {
        match event {
            SessionEvent::Rejected(reason) => *self.rejected.entry(reason).or_default() += 1,
            SessionEvent::Abandoned => self.abandoned += 1,
            SessionEvent::OpenFailed(_) => self.failed += 1,
            SessionEvent::Opened => self.opened += 1,
            SessionEvent::Responded(class, _) => self.responses[class as usize] += 1,
            SessionEvent::Delivered | SessionEvent::Continued => {}
        }
    }
}

impl GroupOutcomes {
    /// Does nothing if `table` has no such resource, so that a client cannot add series by naming
    /// one.
    pub(super) fn record(
        &mut self,
        table: &RoutingTable,
        resource: &Name,
        event: SessionEvent<'_>,
        now_s: u64,
    ) {
        let Some(activity) = self.activity(table, resource, now_s) else {
            return;
        };

        activity.outcomes.record(event, now_s);
        activity.counters.get_or_insert_default().count(event);
        activity.last_event_s = now_s;
    }

    /// Forgets the resources that were deleted, and the outcomes of those that have another target.
    pub(super) fn apply_config(&mut self, table: &RoutingTable) {
        self.own.retain(|name, activity| {
            let Some(known) = table.resources.get(name) else {
                return false;
            };
            if activity.target_revision != known.target_revision {
                activity.target_revision = known.target_revision;
                activity.outcomes = SessionOutcomes::default();
            }
            true
        });
    }

    /// Returns this gateway's outcomes, and adds those of its peers if `includes_peers`.
    pub(super) fn summarize(&mut self, includes_peers: bool, now_s: u64) -> ResourceOutcomes {
        self.expire(now_s);

        let own = self.own.iter();
        let mut all: ResourceOutcomes = own
            .map(|(name, activity)| (name.clone(), activity.outcomes.clone()))
            .collect();
        if !includes_peers {
            return all;
        }

        for (name, theirs) in &self.peers {
            // A peer's report changes only with its sessions, so it can be old.
            let mut theirs = theirs.clone();
            theirs.expire(now_s);
            all.entry(name.clone()).or_default().merge(&theirs);
            if let Some(activity) = self.own.get_mut(name) {
                activity.outcomes.learn_from(&theirs);
            }
        }
        all
    }

    /// Stops counting a resource's failures up to `time_s`. The peers follow once they have read
    /// this gateway's report.
    pub(super) fn forget_failures_until(
        &mut self,
        table: &RoutingTable,
        resource: &Name,
        time_s: u64,
        now_s: u64,
    ) {
        if let Some(activity) = self.activity(table, resource, now_s) {
            activity.outcomes.forget_failures_until(time_s);
        }
    }

    pub(super) fn has_succeeded(&self, resource: &Name) -> bool {
        let activity = self.own.get(resource);
        activity.is_some_and(|activity| activity.outcomes.last_success_s().is_some())
    }

    /// Returns the counters of the resources that were active at the last [`Self::summarize`].
    pub(super) fn counters(&self) -> Vec<(Name, ResourceCounters)> {
        let own = self.own.iter();
        own.filter_map(|(name, activity)| Some((name.clone(), activity.counters.clone()?)))
            .collect()
    }

    fn activity(
        &mut self,
        table: &RoutingTable,
        resource: &Name,
        now_s: u64,
    ) -> Option<&mut ResourceActivity> {
        let known = table.resources.get(resource)?;
        let activity = self.own.entry(resource.clone()).or_insert_with(|| {
            Box::new(ResourceActivity {
                target_revision: known.target_revision,
                last_event_s: now_s,
                ..ResourceActivity::default()
            })
        });
        Some(activity)
    }

    fn expire(&mut self, now_s: u64) {
        self.own.retain(|_, activity| {
            activity.outcomes.expire(now_s);
            if now_s.saturating_sub(activity.last_event_s) < IDLE_TIMEOUT.as_secs() {
                return true;
            }

            // The failures of an hourly job must add up.
            activity.counters = None;
            activity.outcomes.has_failures()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{group_at, name};

    #[test]
    fn idle_resource_loses_its_counters_but_not_its_failures() {
        let table = group_at(1, &[1], &["db"]).table();
        let db = name("db");
        let mut outcomes = GroupOutcomes::default();
        outcomes.record(&table, &db, SessionEvent::OpenFailed("refused"), 100);

        // As each evaluation does.
        let idle_s = 100 + IDLE_TIMEOUT.as_secs();
        outcomes.forget_failures_until(&table, &db, 0, idle_s - 1);

        assert!(outcomes.summarize(false, idle_s)[&db].has_failures());
        assert_eq!(outcomes.counters(), []);
    }
}
