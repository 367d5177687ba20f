//! Checks the quotas on what a tenant keeps in the store.
//!
//! They limit the tenant's own users. Requests that are in progress together can each pass a check,
//! so a tenant can exceed a quota by as many objects as it may have concurrent requests.

use warren_core::{
    group::signed_config::{Setting, SignedConfig},
    limits::quota::{Quota, QuotaExceeded},
};

use super::ScopedApi;
use crate::error::Problem;

impl ScopedApi {
    /// Fails if adding `amount` would take the user's tenant beyond `quota`.
    pub(crate) async fn check_quota(&self, quota: Quota, amount: u64) -> Result<(), Problem> {
        let scope = self.store.scope();
        let Some(tenant) = scope.tenant().filter(|_| amount > 0) else {
            return Ok(());
        };
        let limit = self.context.registry.quotas().limit(tenant, quota);
        let used = self
            .store
            .checked_for_scope(scope)?
            .usage()
            .measure(tenant, quota)
            .await?;
        if used + amount > limit {
            Err(QuotaExceeded { quota, limit }.into())
        } else {
            Ok(())
        }
    }

    /// Fails if `settings` make the config larger, and the user's tenant has no room for that.
    pub(crate) async fn check_config_quota(
        &self,
        base: &SignedConfig,
        settings: &[Setting],
    ) -> Result<(), Problem> {
        if self.store.scope().tenant().is_none() {
            return Ok(());
        }
        let size =
            |setting: &Setting| serde_json::to_vec(setting).map_or(0, |text| text.len() as u64);
        let new: u64 = settings.iter().map(size).sum();
        let old: u64 = settings
            .iter()
            .map(|setting| size(&base.setting(&setting.key())))
            .sum();
        // The history has a copy of each change.
        self.check_quota(Quota::ConfigBytes, 2 * new.saturating_sub(old))
            .await
    }
}
