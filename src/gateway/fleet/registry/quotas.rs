//! The quotas of all tenants, as last read from the store.

use std::collections::BTreeMap;

use parking_lot::RwLock;
use warren_core::{
    id::{CustomerId, Tenant},
    limits::quota::{Quota, Quotas},
};
use warren_store::{CustomerRecord, Keys};

/// Returned by [`Registry::quotas`](super::Registry::quotas).
#[derive(Debug, Default)]
pub struct QuotaTable {
    defaults: RwLock<Quotas>,
    by_customer: RwLock<BTreeMap<CustomerId, Quotas>>,
}

impl QuotaTable {
    /// Sets the limits from the gateway's config. Unless that has one for sessions, it is a quarter
    /// of `max_sessions`.
    pub fn set_defaults(&self, mut defaults: Quotas, max_sessions: usize) {
        defaults
            .0
            .entry(Quota::Sessions)
            .or_insert(max_sessions.div_ceil(4) as u64);
        *self.defaults.write() = defaults;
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
        self.defaults.read().clone()
    }

    pub fn limit(&self, tenant: Tenant, quota: Quota) -> u64 {
        let by_customer = self.by_customer.read();
        let own = match tenant {
            Tenant::Customer(id) => by_customer.get(&id),
            Tenant::Group(_) => None,
        };
        own.unwrap_or(&Quotas::default())
            .limit(quota, &self.defaults.read())
    }
}
