//! Applies the revocations again that a store has lost in a restore or a failover.

use std::error::Error;

use futures_util::future::BoxFuture;
use warren_core::condition::ConditionKind;
use warren_fleet::{registry::Registry, tunnels::identity_event::IdentityEvent};
use warren_net::sampled;
use warren_store::{Changes, Follower, Result, Store, audit_writer};

/// The view's repair step, which compares the store with this gateway's revocation journal.
///
/// Every change waits for the view, so each update repairs one batch. The view consults the journal
/// meanwhile.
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
        let entry = audit_writer::new_entry("gateway", "revocations.reapply", "store", "ok");
        let store = store.audited(entry);
        let reapply = store.revocations().reapply_missing(changes.read_at());
        let count = reapply.await?.count;
        if count == 0 {
            return Ok(());
        }

        let detail = "revoking credentials again, because the store has forgotten their revocation";
        IdentityEvent::RevocationRelearned.count(count as u64);
        sampled!(warn, count, "{detail}");
        let conditions = self.0.health().gateway_conditions();
        conditions.raise(ConditionKind::StoreRolledBack, detail);
        Ok(())
    }
}
