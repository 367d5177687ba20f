//! Checks the quotas on what a tenant keeps in the store. They limit the tenant's own users.

use warren_core::{
    group::signed_config::{Setting, SignedConfig},
    limits::quota::{Quota, QuotaExceeded},
};
use warren_problem::Problem;

use super::ScopedApi;

impl ScopedApi {
    /// Fails if adding `amount` would take the user's tenant beyond `quota`. Concurrent requests can
    /// each pass this check, so the store repeats it in the request's transactions.
    pub(crate) async fn check_quota(&self, quota: Quota, amount: u64) -> Result<(), Problem> {
        let scope = self.store.scope();
        let Some(tenant) = scope.tenant() else {
            return Ok(());
        };
        if amount == 0 {
            return Ok(());
        }

        let limit = self.context.registry.quotas().limit(tenant, quota);
        let usage = self.store.checked_for_scope(scope)?.usage();
        usage.enforce(quota, limit);
        let used = usage.measure(tenant, quota).await?;
        if used + amount > limit {
            Err(QuotaExceeded { quota, limit }.into())
        } else {
            Ok(())
        }
    }

    /// Makes the request's later transactions fail if they take the user's tenant beyond `quota`.
    /// This is for a change to an existing record, which may start to count.
    pub(crate) fn enforce_quota(&self, quota: Quota) -> Result<(), Problem> {
        let scope = self.store.scope();
        if let Some(tenant) = scope.tenant() {
            let limit = self.context.registry.quotas().limit(tenant, quota);
            let usage = self.store.checked_for_scope(scope)?.usage();
            usage.enforce(quota, limit);
        }
        Ok(())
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

        let mut added = 0_u64;
        let mut deleted = 0;
        for setting in settings {
            match setting {
                Setting::Resource(name, Some(_)) if base.resource(name).is_none() => added += 1,
                Setting::Resource(name, None) if base.resource(name).is_some() => deleted += 1,
                _ => {}
            }
        }
        self.check_quota(Quota::Resources, added.saturating_sub(deleted))
            .await?;

        let new: u64 = settings.iter().map(encoded_size).sum();
        let old: u64 = settings
            .iter()
            .map(|setting| encoded_size(&base.setting(&setting.key())))
            .sum();

        // The history has a copy of each change.
        self.check_quota(Quota::ConfigBytes, 2 * new.saturating_sub(old))
            .await
    }
}

/// Returns the size of `setting` as JSON, in bytes.
fn encoded_size(setting: &Setting) -> u64 {
    let text = serde_json::to_vec(setting).expect("a setting serializes to JSON");
    text.len() as u64
}
