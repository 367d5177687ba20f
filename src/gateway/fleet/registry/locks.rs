//! Distributes the store's locks to the groups that they can affect.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use parking_lot::Mutex;
use warren_core::id::{CustomerId, GroupId, Name, Tenant};
use warren_store::{LockRecord, LockTarget};

use super::{GroupEntry, Registry};

type LockSet = Arc<BTreeSet<LockTarget>>;

/// The locks as last read from the store.
#[derive(Debug, Default)]
pub(super) struct LockTable {
    /// The key is `None` for the locks of callers with global scope.
    by_tenant: Mutex<BTreeMap<Option<Tenant>, LockSet>>,
}

/// The locks that can affect one group. Only a change to these wakes the group's sessions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupLocks {
    of_tenant: LockSet,
    of_global_callers: LockSet,
}

impl GroupLocks {
    pub fn contains(&self, target: &LockTarget) -> bool {
        self.of_tenant.contains(target) || self.of_global_callers.contains(target)
    }

    /// Returns the locked customer or group that covers all of `group`, if there is one.
    pub(crate) fn covering(
        &self,
        group: GroupId,
        customer: Option<CustomerId>,
    ) -> Option<LockTarget> {
        let targets = [
            customer.map(LockTarget::Customer),
            Some(LockTarget::Group(group)),
        ];
        targets
            .into_iter()
            .flatten()
            .find(|target| self.contains(target))
    }

    pub(crate) fn resources_of(&self, group: GroupId) -> impl Iterator<Item = &Name> {
        self.of_tenant
            .iter()
            .filter_map(move |target| match target {
                LockTarget::Resource(own, name) if *own == group => Some(name),
                _ => None,
            })
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn of(target: LockTarget) -> Self {
        Self {
            of_tenant: Arc::new([target].into()),
            ..Self::default()
        }
    }
}

/// Replaces the locks, and applies them to new and open sessions.
pub(crate) fn set_locks(registry: &Registry, locks: Vec<LockRecord>) {
    let table = &registry.inner.locks;

    let mut by_tenant = BTreeMap::<_, LockSet>::new();
    for lock in locks {
        Arc::make_mut(by_tenant.entry(lock.tenant()).or_default()).insert(lock.target);
    }
    if *table.by_tenant.lock() != by_tenant {
        *table.by_tenant.lock() = by_tenant;
        registry
            .all_groups()
            .iter()
            .for_each(|group| apply_locks(registry, group));
    }
}

/// Call this whenever the group's customer may have changed.
pub(super) fn apply_locks(registry: &Registry, group: &GroupEntry) {
    let by_tenant = registry.inner.locks.by_tenant.lock();
    let tenant = Tenant::of_group(group.id, group.customer());
    let locks = GroupLocks {
        of_tenant: by_tenant.get(&Some(tenant)).cloned().unwrap_or_default(),
        of_global_callers: by_tenant.get(&None).cloned().unwrap_or_default(),
    };

    if group.policy().locks != locks {
        group.update_policy(|policy| policy.locks = locks);
        group.notify_changed();
    }
}
