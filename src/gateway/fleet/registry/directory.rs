//! The names and customers of the groups, as last read from the store.

use std::sync::Arc;

use warren_core::id::{CustomerId, GroupId, Tenant};
use warren_store::GroupRecord;

use super::{Registry, locks::apply_locks};

/// Returned by [`Registry::directory`].
#[derive(Debug, Clone, Copy)]
pub struct GroupDirectory<'a> {
    pub(super) registry: &'a Registry,
}

impl GroupDirectory<'_> {
    /// Records a group's label, customer and expected number of agents.
    pub fn set_group_record(self, group: &GroupRecord) {
        let customer = group.customer.as_ref().map(|customer| customer.id);
        let entry = self.registry.get_or_create_group(group.id);
        entry.set_label_and_customer(&group.label(), customer);
        apply_locks(self.registry, &entry);
        entry.set_expected_agents(group.expected_agents);
    }

    /// Returns the IDs of the groups that have been loaded from the store.
    pub fn stored_group_ids(self) -> Vec<GroupId> {
        let groups = self.registry.inner.groups.read();
        groups
            .values()
            .filter(|group| group.exists_in_store())
            .map(|group| group.id)
            .collect()
    }

    /// Returns the ID and qualified name of each group that has been loaded from the store.
    pub fn stored_group_labels(self) -> Vec<(GroupId, Arc<str>)> {
        let groups = self.registry.all_groups();
        let stored = groups.iter().filter(|group| group.exists_in_store());
        stored.map(|group| (group.id, group.label())).collect()
    }

    /// Returns whether the group has been loaded from the store.
    pub fn is_stored(self, group: GroupId) -> bool {
        self.registry
            .get_group(group)
            .is_some_and(|group| group.exists_in_store())
    }

    pub fn group_label(self, group: GroupId) -> Arc<str> {
        self.registry.get_or_create_group(group).label()
    }

    pub fn tenant(self, group: GroupId) -> Tenant {
        Tenant::of_group(group, self.customer(group))
    }

    pub fn customer(self, group: GroupId) -> Option<CustomerId> {
        self.registry.get_group(group)?.customer()
    }

    /// Returns whether the groups belong to more than one customer. Groups without a customer count
    /// as one.
    pub fn has_multiple_customers(self) -> bool {
        let groups = self.registry.inner.groups.read();
        let mut customers = groups
            .values()
            .filter(|group| group.exists_in_store())
            .map(|group| group.customer());
        customers
            .next()
            .is_some_and(|first| customers.any(|other| other != first))
    }
}
