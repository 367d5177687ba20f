//! Measures what a tenant has in the store, for its quotas.

use warren_core::{id::Tenant, limits::quota::Quota};

use crate::{
    Result,
    clock::now_s,
    db::{Database, sql},
};

/// Selects the IDs of the tenant's groups.
const GROUPS: &str = "SELECT id FROM groups WHERE coalesce(customer, '') = $1 AND deleted_s IS NULL \
                      UNION ALL SELECT id FROM groups WHERE id = $1";

/// Repository returned by [`Store::usage`](crate::Store::usage).
#[derive(Debug, Clone, Copy)]
pub struct UsageRepository<'a> {
    pub(crate) db: &'a Database,
}

impl UsageRepository<'_> {
    /// Returns how much of a quota the tenant uses, or 0 if the quota is not about stored data.
    pub async fn measure(self, tenant: Tenant, quota: Quota) -> Result<u64> {
        let now_s = now_s();
        let owned = format!("coalesce(group_id, customer, '') IN (SELECT $1 UNION ALL {GROUPS})");
        let used = match quota {
            Quota::Groups => format!("SELECT count(*) FROM ({GROUPS}) AS own"),
            Quota::Agents => {
                format!(
                    "SELECT count(*) FROM agents WHERE group_id IN ({GROUPS}) AND revoked_s IS NULL"
                )
            }
            Quota::EnrollmentsPerDay => {
                format!(
                    "SELECT count(*) FROM agents WHERE group_id IN ({GROUPS}) AND enrolled_s > {now_s} - 86400"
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
            | Quota::ReportBytes
            | Quota::AuditBytesPerDay
            | Quota::ApiRequestsPerSecond
            | Quota::ApiCpuMsPerSecond
            | Quota::ApiConcurrentRequests => return Ok(0),
        };
        let query = sql(
            "measure a quota",
            format!("SELECT CAST(({used}) AS BIGINT) AS used"),
        )
        .bind(tenant.to_string());
        Ok(query
            .fetch_optional(self.db, |row| row.number("used"))
            .await?
            .unwrap_or_default())
    }
}
