//! The quotas of all tenants, as last read from the store.

use std::collections::BTreeMap;

use parking_lot::RwLock;
use warren_core::{
    id::{CustomerId, Tenant},
    limits::quota::{Quota, Quotas, default_share},
};
use warren_store::{CustomerRecord, Keys};

/// Returned by [`Registry::quotas`](super::Registry::quotas).
#[derive(Debug, Default)]
pub struct QuotaTable {
    defaults: Quotas,
    /// The size of each pool that a quota divides.
    pools: BTreeMap<Quota, usize>,
    by_customer: RwLock<BTreeMap<CustomerId, Quotas>>,
}

impl QuotaTable {
    /// Takes the limits from the gateway's config. One that it lacks for any of the `pools` is a share
    /// of that pool's size.
    pub fn new(mut defaults: Quotas, pools: &[(Quota, usize)]) -> Self {
        for &(quota, size) in pools {
            defaults.0.entry(quota).or_insert(default_share(size));
        }

        Self {
            defaults,
            pools: pools.iter().copied().collect(),
            by_customer: RwLock::default(),
        }
    }

    /// Replaces the limits that `customers` have of their own.
    pub(crate) fn replace_customers(
        &self,
        customers: &Keys<CustomerId>,
        stored: &[CustomerRecord],
    ) {
        let mut by_customer = self.by_customer.write();
        customers.remove_from(&mut by_customer);
        for customer in stored {
            if customer.quotas != Quotas::default() {
                by_customer.insert(customer.id, customer.quotas.clone());
            }
        }
    }

    pub fn defaults(&self) -> Quotas {
        self.defaults.clone()
    }

    /// Returns a customer's limit for a quota on a pool. A group without a customer has none, and is
    /// only kept from taking all that is free.
    pub fn pool_limit(&self, tenant: Tenant, quota: Quota) -> Option<u64> {
        match tenant {
            Tenant::Customer(_) => Some(self.limit(tenant, quota)),
            Tenant::Group(_) => None,
        }
    }

    /// Returns how much of `capacity` the tenant may have: the same fraction as of the pool of
    /// `quota`. Raising one quota then raises all that goes with it, such as connections with
    /// sessions.
    pub fn share_of(&self, capacity: usize, tenant: Tenant, quota: Quota) -> usize {
        let pool = self.pools.get(&quota).copied();
        let (Some(limit), Some(pool @ 1..)) = (self.pool_limit(tenant, quota), pool) else {
            return capacity;
        };

        let share = (capacity as u128 * u128::from(limit)).div_ceil(pool as u128);
        usize::try_from(share).unwrap_or(usize::MAX)
    }

    pub fn limit(&self, tenant: Tenant, quota: Quota) -> u64 {
        let by_customer = self.by_customer.read();
        let own = match tenant {
            Tenant::Customer(id) => by_customer.get(&id),
            Tenant::Group(_) => None,
        };
        own.unwrap_or(&Quotas::default())
            .limit(quota, &self.defaults)
    }
}

#[cfg(test)]
mod tests {
    use warren_core::id::GroupId;

    use super::*;

    #[test]
    fn ten_full_customers_leave_half_of_each_pool() {
        let pools = [(Quota::Sessions, 100_000), (Quota::Ports, 200)];
        let table = QuotaTable::new(Quotas::default(), &pools);
        let customer = Tenant::Customer(CustomerId::from_random(1));
        assert_eq!(table.pool_limit(customer, Quota::Ports), Some(10));
        assert_eq!(table.share_of(50_000, customer, Quota::Sessions), 2_500);

        let group = Tenant::Group(GroupId::from_random(1));
        assert_eq!(table.pool_limit(group, Quota::Ports), None);
        assert_eq!(table.share_of(50_000, group, Quota::Sessions), 50_000);

        let table = QuotaTable::new(Quotas([(Quota::Sessions, 20_000)].into()), &pools);
        assert_eq!(table.share_of(50_000, customer, Quota::Sessions), 10_000);
    }
}
