//! Decides whose events are recorded next. Performs no I/O.
//!
//! Tenants take turns by work: the next group is that of the tenant that will then have had the
//! fewest events since its backlog began. One event therefore waits for at most one transaction,
//! however many others have queued.

use std::collections::{BTreeMap, VecDeque};

use tokio::time::Instant;
use warren_core::id::{GroupId, Tenant};

/// A transaction takes no further group once it has this many events, or this many groups. It blocks
/// other writers of events, and the renewal of the lease.
const EVENTS_PER_BATCH: usize = 400;
const GROUPS_PER_BATCH: usize = 100;

/// The groups whose changes have yet to be recorded, each with its events of type `E`.
#[derive(Debug)]
pub(crate) struct Backlog<E> {
    tenants: BTreeMap<Tenant, TenantQueue>,
    groups: BTreeMap<GroupId, (Instant, Vec<E>)>,
}

#[derive(Debug, Default)]
struct TenantQueue {
    groups: VecDeque<GroupId>,
    /// The work that it has had since the queue was last empty.
    served: usize,
}

impl TenantQueue {
    /// Returns the work that it will have had after its next group.
    fn served_after_next<E>(&self, groups: &BTreeMap<GroupId, (Instant, Vec<E>)>) -> usize {
        let (_, events) = &groups[&self.groups[0]];
        self.served + 1 + events.len()
    }
}

impl<E> Backlog<E> {
    pub(crate) const fn new() -> Self {
        Self {
            tenants: BTreeMap::new(),
            groups: BTreeMap::new(),
        }
    }

    /// Adds events after those that the group has waiting. A change without any still saves the
    /// group's state.
    pub(crate) fn push(&mut self, tenant: Tenant, group: GroupId, events: Vec<E>, now: Instant) {
        if let Some((_, waiting)) = self.groups.get_mut(&group) {
            return waiting.extend(events);
        }

        self.groups.insert(group, (now, events));
        self.tenants
            .entry(tenant)
            .or_default()
            .groups
            .push_back(group);
    }

    pub(crate) fn contains(&self, group: GroupId) -> bool {
        self.groups.contains_key(&group)
    }

    /// Returns since when the oldest change has waited, or `None` if there is none.
    pub(crate) fn waiting_since(&self) -> Option<Instant> {
        self.groups.values().map(|(since, _)| *since).min()
    }

    /// Takes the groups for one transaction.
    pub(crate) fn take_batch(&mut self) -> Vec<(GroupId, Vec<E>)> {
        let mut batch = Vec::new();
        let mut count = 0;
        while count < EVENTS_PER_BATCH
            && batch.len() < GROUPS_PER_BATCH
            && let Some((group, events)) = self.take_next()
        {
            count += events.len();
            batch.push((group, events));
        }
        batch
    }

    fn take_next(&mut self) -> Option<(GroupId, Vec<E>)> {
        let (&tenant, queue) = self
            .tenants
            .iter_mut()
            .min_by_key(|(_, queue)| queue.served_after_next(&self.groups))?;

        queue.served = queue.served_after_next(&self.groups);
        let group = queue.groups.pop_front()?;
        if queue.groups.is_empty() {
            self.tenants.remove(&tenant);
        }

        self.groups
            .remove(&group)
            .map(|(_, events)| (group, events))
    }
}

#[cfg(test)]
mod tests {
    use warren_core::id::CustomerId;

    use super::*;

    fn push(backlog: &mut Backlog<()>, customer: u64, group: u64, events: usize) {
        let tenant = Tenant::Customer(CustomerId::from_random(customer));
        backlog.push(
            tenant,
            GroupId::from_random(group),
            vec![(); events],
            Instant::now(),
        );
    }

    #[test]
    fn quiet_customer_goes_before_any_backlog() {
        for events_per_group in [1, 200] {
            let mut backlog = Backlog::new();
            for group in 0..1_000 {
                push(&mut backlog, group % 10, group, events_per_group);
            }
            backlog.take_batch();

            push(&mut backlog, 99, 5_000, 3);
            let batch = backlog.take_batch();
            assert_eq!(batch[0].0, GroupId::from_random(5_000));
        }
    }

    #[test]
    fn batches_are_bounded_by_events_and_leave_nothing_behind() {
        let mut backlog = Backlog::new();
        for group in 0..16 {
            push(&mut backlog, 1, group, 200);
        }
        push(&mut backlog, 1, 15, 1);

        let mut sizes = Vec::new();
        while backlog.waiting_since().is_some() {
            sizes.push(
                backlog
                    .take_batch()
                    .iter()
                    .map(|(_, events)| events.len())
                    .sum::<usize>(),
            );
        }
        assert_eq!(sizes, [400, 400, 400, 400, 400, 400, 400, 401]);
    }
}
