//! Persists each group's agreed view in the store, so that a restarted or peer gateway does not trust an
//! agent that contradicts it.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    time::Duration,
};

use prost::Message;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};
use warren_api::{convert, v1::GroupSnapshot};
use warren_core::{
    id::{AgentId, GroupId},
    quorum_view::VoterSet,
};
use warren_store::{Result, SnapshotRecord, SnapshotSummary, Store};

use crate::{
    registry::{AgreedView, Registry},
    replacement::{last_members, may_replace},
};

/// Delay that batches a burst of changes into one store write.
const DEBOUNCE: Duration = Duration::from_millis(200);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum time between two store writes of a group's view, multiplied by the number of resources in the
/// view. For the largest view, that comes to two seconds.
const WRITE_INTERVAL_PER_RESOURCE: Duration = Duration::from_millis(2);

/// The last saved view of a group.
struct SavedView {
    content: u64,
    electorate: VoterSet,
    next_write_at: Instant,
}

impl SavedView {
    fn new(agreed: AgreedView, now: Instant) -> Self {
        let next_write_at = now + WRITE_INTERVAL_PER_RESOURCE * agreed.view.resources.len() as u32;
        Self { content: agreed.content_hash, electorate: agreed.electorate, next_write_at }
    }

    /// Returns whether saving a newer view can be postponed. A change of epoch or voters must be saved
    /// immediately, because it determines which agents a restarted gateway trusts.
    fn can_defer_save(&self, newer: &VoterSet, now: Instant) -> bool {
        now < self.next_write_at
            && (newer.epoch, &newer.voters) == (self.electorate.epoch, &self.electorate.voters)
    }
}

/// Saves each group's view whenever it changes. Runs for as long as the registry exists.
pub async fn save_on_change(registry: Registry, store: Store) {
    let mut changes = registry.watch_all();
    let mut saved: BTreeMap<GroupId, SavedView> = BTreeMap::new();
    let mut has_warned = false;
    loop {
        let agreed: BTreeMap<_, _> = registry.agreed_views().into_iter().collect();
        saved.retain(|group, _| agreed.contains_key(group));
        let mut has_deferred = false;
        for (group, agreed) in agreed {
            match saved.get(&group) {
                Some(last) if last.content == agreed.content_hash => continue,
                Some(last) if last.can_defer_save(&agreed.electorate, Instant::now()) => {
                    has_deferred = true;
                    continue;
                }
                _ => {}
            }
            match store.snapshots().save(&to_store_record(group, &agreed)).await {
                Ok(was_written) => {
                    has_warned = false;
                    if was_written && !saved.contains_key(&group) {
                        info!(%group, voters = agreed.electorate.voters.len(), "saved the group's initial state");
                    }
                    saved.insert(group, SavedView::new(agreed, Instant::now()));
                }
                Err(error) => {
                    if !std::mem::replace(&mut has_warned, true) {
                        warn!(%group, error = &error as &dyn Error, "failed to store group state, retrying");
                    }
                }
            }
        }
        if !has_deferred && changes.changed().await.is_err() {
            return;
        }
        sleep(DEBOUNCE).await;
        changes.mark_unchanged();
    }
}

/// Saves the group's view immediately. Call this before acknowledging a change, so that [`wait_for_stored_version`] on other
/// gateways waits for it.
///
/// # Errors
///
/// Fails if the store cannot be written.
pub async fn save_now(registry: &Registry, store: &Store, group: GroupId) -> Result<()> {
    if let Some((_, agreed)) = registry.agreed_views().into_iter().find(|(known, _)| *known == group) {
        store.snapshots().save(&to_store_record(group, &agreed)).await?;
    }
    Ok(())
}

/// Waits until this gateway's view of the group is as new as the stored one, which gives clients
/// read-your-writes consistency across gateways. Gives up after a second, because the local agents may be
/// lagging.
///
/// # Errors
///
/// Fails if the store cannot be read.
pub async fn wait_for_stored_version(registry: &Registry, store: &Store, group: GroupId) -> Result<()> {
    let (stored_version, mut changes) =
        (store.snapshots().version(group).await?, registry.watch_group(group));
    let caught_up = async {
        loop {
            let VoterSet { epoch, applied, .. } = registry.electorate(group);
            if (epoch, applied) >= stored_version || changes.changed().await.is_err() {
                return;
            }
        }
    };
    // On timeout, serve the older view.
    let _ = timeout(CATCH_UP_TIMEOUT, caught_up).await;
    Ok(())
}

fn to_store_record(group: GroupId, agreed: &AgreedView) -> SnapshotRecord {
    let VoterSet { epoch, applied, .. } = agreed.electorate;
    let snapshot = convert::persistent_snapshot(&agreed.view).encode_to_vec();
    SnapshotRecord { group, epoch, applied, snapshot }
}

/// Loads each group's epoch grants into the registry, and its voters and view if the stored ones are newer.
///
/// # Errors
///
/// Fails if the store cannot be read.
pub async fn load_into_registry(registry: &Registry, store: &Store) -> Result<()> {
    registry.set_all_grants(&store.epoch_grants().ledgers().await?);
    for SnapshotSummary { group, bootstrap_agent, bootstrapped, epoch, applied } in
        store.snapshots().list_summaries().await?
    {
        let known = registry.electorate(group);
        if !known.voters.is_empty() && (known.epoch, known.applied) >= (epoch, applied) {
            continue;
        }
        let (voters, view) = match store.snapshots().get(group).await? {
            Some(view) => {
                let snapshot = GroupSnapshot::decode(view.snapshot.as_slice()).ok();
                let Some(snapshot) = snapshot.and_then(|wire| convert::snapshot_from_proto(&wire).ok())
                else {
                    warn!(%group, "stored group state is unreadable, so the gateway trusts only the group's bootstrap agent");
                    continue;
                };
                (snapshot.voters(), Some(snapshot))
            }
            None => match bootstrap_agent.filter(|agent| !registry.is_revoked(*agent)) {
                // No view was saved and the bootstrap agent is revoked, so a majority of the other agents
                // decides.
                None if bootstrapped => (enrolled_agents(registry, store, group).await?, None),
                agent => (agent.into_iter().collect(), None),
            },
        };
        registry.restore_view(group, VoterSet { epoch, applied, voters }, view);
    }
    Ok(())
}

async fn enrolled_agents(registry: &Registry, store: &Store, group: GroupId) -> Result<BTreeSet<AgentId>> {
    let agents = store.agents().list_in_group(group).await?;
    let members = last_members(registry, group);
    let trusted = agents.iter().filter(|agent| agent.is_admitted() && may_replace(agent, &agents, &members));
    Ok(trusted.map(|agent| agent.id).collect())
}

#[cfg(test)]
mod tests;
