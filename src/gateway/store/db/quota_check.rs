//! Measures what a tenant has in the store, and keeps its requests within its quotas.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use warren_core::{
    id::Tenant,
    limits::quota::{Quota, QuotaExceeded},
};

use crate::{
    Result,
    clock::now_s,
    db::{SqlExecutor, Transaction, sql},
};

/// Selects the IDs of the tenant's groups.
const GROUPS: &str = "SELECT id FROM groups WHERE coalesce(customer, '') = $1 AND deleted_s IS NULL \
                      UNION ALL SELECT id FROM groups WHERE id = $1";
const SECONDS_PER_DAY: u64 = 86_400;

/// The tenant that a request acts for. Clones share their limits.
#[derive(Debug, Clone)]
pub(crate) struct TenantAccount {
    pub(crate) tenant: Tenant,
    /// The limits that the request's transactions must keep.
    limits: Arc<Mutex<BTreeMap<Quota, u64>>>,
}

/// Keeps one transaction from taking a tenant beyond a quota. It must have the tenant's lock.
#[derive(Debug)]
pub(crate) struct QuotaCheck {
    pub(crate) tenant: Tenant,
    quota: Quota,
    limit: u64,
    used_before: u64,
}

impl TenantAccount {
    pub(crate) fn new(tenant: Tenant) -> Self {
        Self {
            tenant,
            limits: Arc::default(),
        }
    }

    pub(crate) fn enforce(&self, quota: Quota, limit: u64) {
        self.limits.lock().insert(quota, limit);
    }

    /// Returns the checks that a transaction of the request needs.
    pub(crate) fn checks(&self) -> Vec<QuotaCheck> {
        let limits = self.limits.lock();
        let checks = limits.iter().map(|(&quota, &limit)| QuotaCheck {
            tenant: self.tenant,
            quota,
            limit,
            used_before: 0,
        });
        checks.collect()
    }
}

impl QuotaCheck {
    pub(crate) async fn start(&mut self, tx: &mut Transaction) -> Result<()> {
        self.used_before = measure(tx, self.tenant, self.quota).await?;
        Ok(())
    }

    /// A tenant that is beyond its quota already, because that was lowered, may still use less.
    pub(crate) async fn finish(self, tx: &mut Transaction) -> Result<()> {
        let Self {
            tenant,
            quota,
            limit,
            used_before,
        } = self;
        if measure(tx, tenant, quota).await? > limit.max(used_before) {
            return Err(QuotaExceeded { quota, limit }.into());
        }
        Ok(())
    }
}

/// Returns how much of `quota` the tenant uses in the store, which is 0 for a quota on something
/// else.
pub(crate) async fn measure(
    executor: impl Into<SqlExecutor<'_>>,
    tenant: Tenant,
    quota: Quota,
) -> Result<u64> {
    let Some(usage) = usage_sql(quota, now_s()) else {
        return Ok(0);
    };

    let text = format!("SELECT CAST(({usage}) AS BIGINT) AS used");
    let used = sql("measure a quota", text)
        .bind(tenant.to_string())
        .fetch_optional(executor, |row| row.number("used"))
        .await?;
    Ok(used.unwrap_or_default())
}

/// Returns the query for the usage of the tenant `$1`, or `None` if the store does not have it.
fn usage_sql(quota: Quota, now_s: u64) -> Option<String> {
    let owned = format!("coalesce(group_id, customer, '') IN (SELECT $1 UNION ALL {GROUPS})");
    let query = match quota {
        Quota::Groups => format!("SELECT count(*) FROM ({GROUPS}) AS own"),
        Quota::Resources => format!(
            "SELECT coalesce(sum(resources), 0) FROM group_states WHERE group_id IN ({GROUPS})"
        ),
        Quota::Agents => {
            format!(
                "SELECT count(*) FROM agents WHERE group_id IN ({GROUPS}) AND revoked_s IS NULL"
            )
        }
        Quota::EnrollmentsPerDay => {
            format!(
                "SELECT count(*) FROM agents WHERE group_id IN ({GROUPS}) AND enrolled_s > {now_s} - {SECONDS_PER_DAY}"
            )
        }
        Quota::Users => format!("SELECT count(*) FROM users WHERE {owned}"),
        // The callers that global users create for a customer, such as leases, are not the
        // customer's doing. Only the names of other users start with a scope. Their own rows
        // may be gone, as after signing out of SSO.
        Quota::Callers => format!(
            "SELECT count(*) FROM callers WHERE {owned} AND (expires_s IS NULL OR expires_s > {now_s}) \
                 AND creator_name LIKE '%/%'"
        ),
        Quota::Tokens => format!(
            "SELECT count(*) FROM tokens t JOIN groups g ON g.id = t.group_id WHERE t.group_id IN ({GROUPS}) \
             AND t.revoked_s IS NULL AND t.expires_s > {now_s} AND t.generation = g.generation \
             AND (t.max_uses IS NULL OR t.uses < t.max_uses)"
        ),
        Quota::ConfigBytes => format!(
            "SELECT (SELECT coalesce(sum(octet_length(entry)), 0) FROM config_entries WHERE group_id IN ({GROUPS})) \
             + (SELECT coalesce(sum(size), 0) FROM config_history WHERE group_id IN ({GROUPS}))"
        ),
        Quota::Locks => "SELECT count(*) FROM locks WHERE tenant = $1".to_owned(),
        Quota::Revocations => format!(
            "SELECT count(*) FROM revoked_credentials WHERE tenant = $1 AND (expires_s IS NULL OR expires_s > {now_s})"
        ),
        Quota::Sessions
        | Quota::Tunnels
        | Quota::Ports
        | Quota::DedicatedPorts
        | Quota::ReportBytes
        | Quota::AuditBytesPerDay
        | Quota::ApiRequestsPerSecond
        | Quota::ApiCpuMsPerSecond
        | Quota::ApiConcurrentRequests => return None,
    };
    Some(query)
}
