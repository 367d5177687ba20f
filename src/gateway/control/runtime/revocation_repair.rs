//! Applies the revocations again that a store has lost in a restore or a failover.

use std::error::Error;

use futures_util::future::BoxFuture;
use tracing::warn;
use warren_core::status::ConditionKind;
use warren_net::sampled;
use warren_proxy::{registry::Registry, tunnels::clone_detection::IdentityEvent};
use warren_store::{
    Changes, Follower, Result, Store, audit_writer, repository::revocations::ReappliedRevocations,
};

/// The view's repair step, which compares the store with this gateway's revocation journal.
#[derive(Debug)]
pub struct RevocationRepair(pub Registry);

impl Follower for RevocationRepair {
    fn apply<'a>(&'a self, store: &'a Store, changes: &'a Changes) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            // A store that is read-only must not hold up the view, which consults the journal too.
            if let Err(error) = self.reapply(store, changes).await {
                let error = &error as &dyn Error;
                sampled!(warn, error, "failed to apply lost revocations, retrying");
            }
            Ok(())
        })
    }
}

impl RevocationRepair {
    async fn reapply(&self, store: &Store, changes: &Changes) -> Result<()> {
        let detail = "revoking credentials again, because the store has forgotten their revocation";
        let read_at = changes.read_at();
        let mut is_first_batch = true;
        loop {
            let ReappliedRevocations { count, changes } =
                store.revocations().reapply_missing(read_at).await?;
            if count == 0 {
                return Ok(());
            }
            IdentityEvent::RevocationRelearned.count(count as u64);
            if is_first_batch {
                warn!("{detail}");
                let conditions = self.0.health().gateway_conditions();
                conditions.raise(ConditionKind::StoreRolledBack, detail);
            }
            if is_first_batch || !changes.is_empty() {
                let action = "revocations.reapply";
                audit_writer::write_entry_with_changes(
                    store, "gateway", action, "store", "ok", changes,
                )
                .await;
            }
            is_first_batch = false;
        }
    }
}
