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
    belief::Electorate,
    id::{AgentId, GroupId},
};
use warren_store::{AgentRecord, Result, Store, ViewRecord, VoterRecord};

use crate::registry::{Registry, Settled};

/// Delay that batches a burst of changes into one store write.
const SETTLE: Duration = Duration::from_millis(200);
const CATCH_UP_WITHIN: Duration = Duration::from_secs(1);
/// Minimum time between two writes of a view, per resource in it. The largest view is written at most every
/// two seconds.
const REST_EACH: Duration = Duration::from_millis(2);

/// The last saved view of a group.
struct Kept {
    content: u64,
    electorate: Electorate,
    rests_until: Instant,
}

impl Kept {
    fn new(settled: Settled, now: Instant) -> Self {
        let rests_until = now + REST_EACH * settled.view.resources.len() as u32;
        Self { content: settled.content, electorate: settled.electorate, rests_until }
    }

    /// Returns whether saving a newer view can wait. A change of epoch or voters cannot, because it
    /// determines which agents a restarted gateway trusts.
    fn delays(&self, newer: &Electorate, now: Instant) -> bool {
        now < self.rests_until
            && (newer.epoch, &newer.voters) == (self.electorate.epoch, &self.electorate.voters)
    }
}

/// Saves each group's view whenever it changes. Runs for as long as the registry exists.
pub async fn keep(registry: Registry, store: Store) {
    let mut changes = registry.changes();
    let mut kept: BTreeMap<GroupId, Kept> = BTreeMap::new();
    loop {
        let settled: BTreeMap<_, _> = registry.settled().into_iter().collect();
        kept.retain(|group, _| settled.contains_key(group));
        let mut some_wait = false;
        for (group, settled) in settled {
            match kept.get(&group) {
                Some(last) if last.content == settled.content => continue,
                Some(last) if last.delays(&settled.electorate, Instant::now()) => {
                    some_wait = true;
                    continue;
                }
                _ => {}
            }
            match store.snapshots().save(&record(group, &settled)).await {
                Ok(news) => {
                    if news && !kept.contains_key(&group) {
                        info!(%group, voters = settled.electorate.voters.len(), "saved the group's initial state");
                    }
                    kept.insert(group, Kept::new(settled, Instant::now()));
                }
                Err(error) => {
                    warn!(%group, error = &error as &dyn Error, "failed to store group state, retrying");
                }
            }
        }
        if !some_wait && changes.changed().await.is_err() {
            return;
        }
        sleep(SETTLE).await;
        changes.mark_unchanged();
    }
}

/// Saves the group's view immediately. Call this before acknowledging a change, so that [`catch_up`] on other
/// gateways waits for it.
///
/// # Errors
///
/// Fails if the store cannot be written.
pub async fn keep_now(registry: &Registry, store: &Store, group: GroupId) -> Result<()> {
    if let Some((_, settled)) = registry.settled().into_iter().find(|(known, _)| *known == group) {
        store.snapshots().save(&record(group, &settled)).await?;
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
pub async fn catch_up(registry: &Registry, store: &Store, group: GroupId) -> Result<()> {
    let (told, mut changes) = (store.snapshots().version(group).await?, registry.changes_of(group));
    let caught_up = async {
        loop {
            let Electorate { epoch, applied, .. } = registry.electorate(group);
            if (epoch, applied) >= told || changes.changed().await.is_err() {
                return;
            }
        }
    };
    // On timeout, serve the older view.
    let _ = timeout(CATCH_UP_WITHIN, caught_up).await;
    Ok(())
}

fn record(group: GroupId, settled: &Settled) -> ViewRecord {
    let Electorate { epoch, applied, .. } = settled.electorate;
    ViewRecord { group, epoch, applied, snapshot: convert::lasting(&settled.view).encode_to_vec() }
}

/// Loads each group's voters and view into the registry, where the stored ones are newer.
///
/// # Errors
///
/// Fails if the store cannot be read.
pub async fn read(registry: &Registry, store: &Store) -> Result<()> {
    for VoterRecord { group, founder, founded, epoch, applied } in store.snapshots().list_summaries().await? {
        let known = registry.electorate(group);
        if !known.voters.is_empty() && (known.epoch, known.applied) >= (epoch, applied) {
            continue;
        }
        let (voters, view) = match store.snapshots().get(group).await? {
            Some(view) => {
                let snapshot = GroupSnapshot::decode(view.snapshot.as_slice()).ok();
                let Some(snapshot) = snapshot.and_then(|wire| convert::read_snapshot(&wire).ok()) else {
                    warn!(%group, "stored group state is unreadable, so the gateway trusts only the group's bootstrap agent");
                    continue;
                };
                (snapshot.voters(), Some(snapshot))
            }
            None => match founder.filter(|founder| !registry.is_revoked(*founder)) {
                // No view was saved and the bootstrap agent is revoked, so a majority of the other agents
                // decides.
                None if founded => (enrolled(store, group).await?, None),
                founder => (founder.into_iter().collect(), None),
            },
        };
        registry.remember(group, Electorate { epoch, applied, voters }, view);
    }
    Ok(())
}

async fn enrolled(store: &Store, group: GroupId) -> Result<BTreeSet<AgentId>> {
    let agents = store.agents().list_in_group(group).await?;
    Ok(agents.into_iter().filter(AgentRecord::is_in).map(|agent| agent.id).collect())
}

#[cfg(test)]
mod tests;
