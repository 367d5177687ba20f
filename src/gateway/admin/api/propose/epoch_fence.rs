//! Acknowledges a change only if the epoch that made it is still the group's, so that a group never has two
//! writers. The store decides, because this gateway's copy of the grants may be stale.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic::Code;
use tracing::warn;
use warren_core::id::GroupId;
use warren_proxy::registry::Registry;
use warren_store::Store;

use crate::error::Problem;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the epoch to propose a change in. Waits until `deadline` while a grant is pending.
pub(super) async fn writable_epoch(
    registry: &Registry,
    store: &Store,
    group: GroupId,
    deadline: Instant,
) -> Result<u64, Problem> {
    loop {
        let grants = store.epoch_grants().ledger(group).await?;
        registry.set_grants(group, grants);
        if grants.pending.is_none() {
            return Ok(registry.known_epoch(group));
        }
        if Instant::now() >= deadline {
            let message = "the group is being recovered after losing quorum; try again shortly, and check the group's status if this persists";
            return Err(Problem::new(Code::Unavailable, "recovering", message));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Checks that the change that the group has made in `epoch` may be acknowledged.
pub(super) async fn acknowledge(
    store: &Store,
    group: GroupId,
    epoch: u64,
    revision: u64,
) -> Result<(), Problem> {
    let is_current = match store.epoch_grants().acknowledge(group, epoch, revision).await {
        // No grant can be issued in a store that is read-only.
        Err(_) => store.epoch_grants().ledger(group).await.map(|grants| grants.is_writable(epoch)),
        recorded => recorded,
    };
    let problem = match is_current {
        Ok(true) => return Ok(()),
        Ok(false) => {
            warn!(%group, epoch, revision, "change not acknowledged because a later epoch was granted");
            let message = "the group was recovered while the change was being made";
            Problem::new(Code::Unavailable, "epoch_changed", message)
        }
        Err(error) => Problem::from(error),
    };
    Err(problem.after_possible_change())
}
