//! Keeps each group's config checkpoint in the store up to date.
//!
//! ```text
//! a majority agrees ─▶ read the config from one agent ─▶ check its digest ─▶ sign ─▶ store ─▶ agents
//! an agent holds a checkpoint that the store has lost ─▶ check signature and digests ─▶ store, with its ports
//! ```

use std::{error::Error, time::Duration};

use bytes::Bytes;
use futures_util::future::select_ok;
use prost::Message;
use thiserror::Error;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::{debug, info, warn};
use warren_api::{
    convert::{DecodedCheckpoint, Snapshot},
    v1,
};
use warren_core::{
    config_checkpoint::{ConfigCheckpoint, ContentDigest},
    id::{AgentId, GroupId},
    state::{PortableConfig, PortableConfigError, RequestId, Revision},
};
use warren_identity::checkpoint_signing::content_digest;
use warren_store::{CheckpointRecord, Store, StoreError, audit_writer, clock::now_ms};

use crate::{
    metrics::{count_checkpoint_failure, count_config_restore},
    registry::{CheckpointStatus, Registry, decode_listeners, encode_listeners},
    view_store,
};

/// How long a committed change waits for its checkpoint. A silent tunnel is noticed sooner.
const SAVE_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a change waits for the agents at peer gateways to confirm it, if this gateway has no majority.
const PEER_CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a change waits for the connected members to save its checkpoint.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The same for a member that has not reported the change. It may be frozen, and must not slow down a failover.
const LAGGING_MEMBER_TIMEOUT: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How many agents are asked for a config in one attempt.
const MAX_SOURCES: u32 = 3;
/// Delay before the next agent is asked too.
const HEDGE_DELAY: Duration = Duration::from_millis(100);

/// Why a checkpoint could not be saved or read.
#[derive(Debug, Error)]
pub enum CheckpointError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Decode(#[from] PortableConfigError),
    #[error("failed to read the config from agent {agent}: {}", status.message())]
    Export { agent: AgentId, status: Box<tonic::Status> },
    #[error("agent {0} sent a config that does not match its digest")]
    WrongDigest(AgentId),
    #[error("no connected agent has the agreed config")]
    NoSource,
    #[error("another gateway replaced the checkpoint at the same time")]
    Conflict,
}

/// The content that a checkpoint's digests refer to.
struct CheckpointContent {
    config: Vec<u8>,
    listeners: Vec<u8>,
}

/// Loads the checkpoints that differ from the registry's.
///
/// # Errors
///
/// Fails if the store cannot be read.
pub async fn load_into_registry(registry: &Registry, store: &Store) -> Result<(), StoreError> {
    let times = store.checkpoints().list_issue_times().await?;
    for group in registry.stored_group_ids() {
        let known = registry.stored_checkpoint(group).map(|known| known.checkpoint.issued_at_ms);
        if known != times.get(&group).copied() {
            load(registry, store, group).await?;
        }
    }
    Ok(())
}

/// Reads a group's checkpoint into the registry. An unreadable one counts as missing.
///
/// # Errors
///
/// Fails if the store cannot be read.
pub async fn load(registry: &Registry, store: &Store, group: GroupId) -> Result<(), StoreError> {
    let signed = store.checkpoints().get_signed(group).await?;
    let signed = signed.and_then(|bytes| v1::SignedCheckpoint::decode(bytes.as_slice()).ok());
    registry.set_stored_checkpoint(group, signed.and_then(|signed| DecodedCheckpoint::decode(&signed).ok()));
    Ok(())
}

/// Returns whether [`update`] has anything to do.
pub fn is_update_due(group: GroupId, status: &CheckpointStatus) -> bool {
    status.missing_from_store.is_some() || status.next_checkpoint(group, 0).is_some()
}

/// Takes over a checkpoint that the store has lost, and then saves the group's agreed config if it is newer.
///
/// # Errors
///
/// Fails if the store is unavailable, no agent supplies the config, or another gateway was faster.
pub async fn update(registry: &Registry, store: &Store, group: GroupId) -> Result<(), CheckpointError> {
    let _lock = registry.lock_checkpoint(group).await;
    let update = async {
        load(registry, store, group).await?;
        let status = registry.checkpoint_status(group);
        if let Some((agent, held)) = &status.missing_from_store {
            adopt(registry, store, &status, *agent, held).await?;
        }
        save_agreed_config(registry, store, group).await
    };
    let result = update.await;
    if result.as_ref().is_err_and(|error| !matches!(error, CheckpointError::Conflict)) {
        count_checkpoint_failure("save");
    }
    result
}

/// Waits until the store's checkpoint has the change by which `request` produced `revision`, after version
/// number `after`. Returns `false` if it is not there in time, in which case the change may have been lost.
///
/// A commit is not proof enough, because a clone of a voter lets Raft form two quorums. Each checkpoint
/// includes the previous one, so only one of their histories is acknowledged. If the store is not writable, or
/// no majority responds to the gateways, the report of a majority or of one member has to do.
pub async fn wait_until_saved(
    registry: &Registry,
    store: &Store,
    group: GroupId,
    request: RequestId,
    revision: Revision,
    after: u64,
) -> bool {
    let (started, mut changes) = (Instant::now(), registry.watch_group(group));
    let deadline = started + SAVE_TIMEOUT;
    let is_saved = || {
        let stored = registry.stored_checkpoint(group);
        stored.is_some_and(|stored| stored.checkpoint.lineage.includes_request(request, revision, after))
    };
    while !is_saved() {
        let status = registry.checkpoint_status(group);
        let has_change = |view: &Snapshot| {
            view.config.lineage.includes_request(request, revision, after) && status.is_up_to_date(view)
        };
        if status.agreed.as_deref().is_some_and(has_change) {
            match timeout_at(deadline, update(registry, store, group)).await {
                Ok(Ok(())) if is_saved() => break,
                Ok(Ok(())) | Err(_) => {}
                Ok(Err(CheckpointError::Store(error))) => {
                    warn!(%group, error = &error as &dyn Error, "acknowledging a change without a checkpoint");
                    break;
                }
                Ok(Err(error)) => debug!(%group, error = &error as &dyn Error, "failed to save a checkpoint"),
            }
        } else if !registry.is_majority_responding(group)
            && status.member_reports().any(|own| has_change(own))
        {
            if !registry.has_member_at_peer(group)
                || !registry.is_majority_responding_across_gateways(group)
                || started.elapsed() >= PEER_CONFIRMATION_TIMEOUT
            {
                warn!(%group, reason = "no majority responds", "acknowledging a change without a checkpoint");
                break;
            }
            // A peer gateway with a majority saves the checkpoint. A failure only prolongs the wait.
            let _ = timeout_at(started + PEER_CONFIRMATION_TIMEOUT, load(registry, store, group)).await;
        }
        if Instant::now() >= deadline {
            count_checkpoint_failure("confirm");
            warn!(%group, "change not acknowledged because it is in no checkpoint");
            return false;
        }
        tokio::select! {
            Ok(()) = changes.changed() => {}
            () = sleep(RETRY_INTERVAL) => {}
        }
    }
    true
}

/// Waits up to a second until the members that are connected to this gateway have saved the stored checkpoint.
///
/// A member's Raft log does not prove that a change was acknowledged. If the store and a majority are
/// restored, only the checkpoint on a remaining member brings the change back.
pub async fn wait_until_delivered(registry: &Registry, group: GroupId) {
    let Some(stored) = registry.stored_checkpoint(group) else { return };
    let ConfigCheckpoint { issued_at_ms, revision, .. } = stored.checkpoint;
    let (started, mut changes) = (Instant::now(), registry.watch_group(group));
    loop {
        let mut next_deadline = None;
        for (agent, has_config) in registry.members_awaiting_checkpoint(group, &stored.checkpoint) {
            let deadline = started + if has_config { DELIVERY_TIMEOUT } else { LAGGING_MEMBER_TIMEOUT };
            if Instant::now() < deadline {
                next_deadline = Some(next_deadline.map_or(deadline, |next| deadline.min(next)));
            } else {
                registry.record_checkpoint_missed(group, agent, issued_at_ms);
                info!(%group, %agent, revision, "agent did not save the config checkpoint in time");
            }
        }
        let Some(deadline) = next_deadline else { return };
        if let Ok(Err(_)) = timeout_at(deadline, changes.changed()).await {
            return;
        }
    }
}

/// Saves a checkpoint with the group's current listen addresses. A failure is no error, because the addresses
/// are in the store, and a background task retries the checkpoint and logs the cause.
pub async fn save_listeners(registry: &Registry, store: &Store, group: GroupId) {
    if !matches!(timeout(DELIVERY_TIMEOUT, update(registry, store, group)).await, Ok(Ok(()))) {
        info!(%group, "listen addresses were not added to the checkpoint in time");
    }
}

/// Prepares the store for restoring a group's config, and returns the encoded config of its checkpoint.
///
/// # Errors
///
/// Fails if the store cannot be read.
pub async fn prepare_restore(
    registry: &Registry,
    store: &Store,
    group: GroupId,
) -> Result<Option<Vec<u8>>, StoreError> {
    let Some(record) = store.checkpoints().get(group).await? else { return Ok(None) };
    let revision = registry.stored_checkpoint(group).map_or(0, |stored| stored.checkpoint.revision);
    let prepare = async {
        restore_listeners(store, group, &record.listeners, false).await?;
        skip_audit_through(registry, store, group, revision).await
    };
    // A read-only store must not keep the config from being restored.
    if let Err(error) = prepare.await {
        warn!(%group, error = &error as &dyn Error, "failed to restore the group's listen addresses");
    }
    Ok(Some(record.config))
}

async fn save_agreed_config(
    registry: &Registry,
    store: &Store,
    group: GroupId,
) -> Result<(), CheckpointError> {
    let listeners = encode_listeners(&store.listeners().list_in_group(group).await?);
    registry.set_listeners(group, &listeners);
    let status = registry.checkpoint_status(group);
    let Some(next) = status.next_checkpoint(group, now_ms()) else { return Ok(()) };
    let next = ConfigCheckpoint { listeners_digest: content_digest(&listeners), ..next };
    let sources = status.reports.iter().filter(|(_, report)| report.config.lineage.includes(next.version()));
    let mut sources: Vec<_> = sources.map(|(id, _)| *id).collect();
    // Voters come first, in random order, so that the load is spread.
    sources.sort_by_cached_key(|id| (!status.known.voters.contains(id), rand::random::<u32>()));
    if sources.is_empty() {
        return Err(CheckpointError::NoSource);
    }
    // A request to an agent that has just died stays open for as long as its tunnel may resume.
    let digest = next.config_digest;
    let reads = (0..MAX_SOURCES).zip(sources).map(|(position, agent)| {
        Box::pin(async move {
            if position > 0 {
                sleep(HEDGE_DELAY * position).await;
            }
            read_config(registry, group, agent, Bytes::copy_from_slice(&digest), &digest).await
        })
    });
    let config = select_ok(reads).await?.0.config.into();
    replace(registry, store, &status, registry.sign_checkpoint(next), CheckpointContent { config, listeners })
        .await
}

/// Brings a checkpoint that `agent` holds back into the store.
async fn adopt(
    registry: &Registry,
    store: &Store,
    status: &CheckpointStatus,
    agent: AgentId,
    held: &DecodedCheckpoint,
) -> Result<(), CheckpointError> {
    let ConfigCheckpoint { group, revision, ref voter_set, .. } = held.checkpoint;
    let started = Instant::now().into_std();
    let export = read_config(registry, group, agent, Bytes::new(), &held.checkpoint.config_digest).await;
    let export = export.and_then(|export| {
        let is_genuine = content_digest(&export.listeners) == held.checkpoint.listeners_digest;
        if is_genuine { Ok(export) } else { Err(CheckpointError::WrongDigest(agent)) }
    });
    let export = export.inspect_err(|_| registry.record_checkpoint_read_failure(group, agent, started))?;
    let is_successor = status.stored().is_none_or(|stored| held.checkpoint.supersedes(stored));
    restore_listeners(store, group, &export.listeners, is_successor).await?;
    let (checkpoint, content) = match status.stored().filter(|_| !is_successor) {
        None => (
            held.clone(),
            CheckpointContent { config: export.config.into(), listeners: export.listeners.into() },
        ),
        Some(stored) => {
            let (merged, content) = merge(store, stored, &held.checkpoint, &export.config).await?;
            (registry.sign_checkpoint(merged), content)
        }
    };
    replace(registry, store, status, checkpoint, content).await?;
    if is_successor && (voter_set.epoch, &voter_set.voters) != (status.known.epoch, &status.known.voters) {
        // The voters in the store may all be gone by now.
        registry.restore_view(group, voter_set.clone(), None);
    }
    warn!(%group, %agent, revision, "restored the store's config checkpoint from an agent");
    count_config_restore("store");
    let subject = format!("{group} revision {revision} from {agent}");
    audit_writer::write(store, "gateway", "config.recover_checkpoint", &subject, "ok").await;
    Ok(skip_audit_through(registry, store, group, revision).await?)
}

/// Merges two checkpoints that have diverged, because the store and most agents went back in time together.
async fn merge(
    store: &Store,
    stored: &ConfigCheckpoint,
    held: &ConfigCheckpoint,
    held_config: &[u8],
) -> Result<(ConfigCheckpoint, CheckpointContent), CheckpointError> {
    let record = store.checkpoints().get(stored.group).await?.ok_or(CheckpointError::Conflict)?;
    let held_config = PortableConfig::from_bytes(held_config)?;
    let merged = PortableConfig::from_bytes(&record.config)?.merge(&held_config, RequestId(rand::random()));
    let listeners = encode_listeners(&store.listeners().list_in_group(stored.group).await?);
    let config = merged.to_bytes();
    let mut voter_set = stored.voter_set.clone();
    // The agent's log has diverged too, so the group needs an epoch above both.
    voter_set.epoch = voter_set.epoch.max(held.voter_set.epoch);
    let checkpoint = ConfigCheckpoint {
        group: stored.group,
        issued_at_ms: now_ms().max(stored.issued_at_ms.max(held.issued_at_ms) + 1),
        revision: merged.revision,
        lineage: merged.lineage.recent(),
        voter_set,
        config_digest: content_digest(&config),
        listeners_digest: content_digest(&listeners),
    };
    Ok((checkpoint, CheckpointContent { config, listeners }))
}

async fn read_config(
    registry: &Registry,
    group: GroupId,
    agent: AgentId,
    requested: Bytes,
    expected: &ContentDigest,
) -> Result<v1::ExportConfigResponse, CheckpointError> {
    let export = registry.export_config(group, agent, requested).await;
    let export = export.map_err(|status| CheckpointError::Export { agent, status })?;
    if content_digest(&export.config) == *expected {
        Ok(export)
    } else {
        Err(CheckpointError::WrongDigest(agent))
    }
}

/// Replaces the checkpoint that `status` saw in the store.
async fn replace(
    registry: &Registry,
    store: &Store,
    status: &CheckpointStatus,
    next: DecodedCheckpoint,
    content: CheckpointContent,
) -> Result<(), CheckpointError> {
    let ConfigCheckpoint { group, issued_at_ms, revision, .. } = next.checkpoint;
    let CheckpointContent { config, listeners } = content;
    let record =
        CheckpointRecord { group, issued_at_ms, signed: next.signed.encode_to_vec(), config, listeners };
    let replaces_ms = status.stored().map_or(0, |stored| stored.issued_at_ms);
    if !store.checkpoints().replace(replaces_ms, &record).await? {
        return Err(CheckpointError::Conflict);
    }
    debug!(%group, revision, "saved a config checkpoint");
    registry.set_stored_checkpoint(group, Some(next));
    Ok(())
}

/// Gives resources the listen addresses in `encoded`. Those that have an address keep it, unless `overwrite`
/// is set.
async fn restore_listeners(
    store: &Store,
    group: GroupId,
    encoded: &[u8],
    overwrite: bool,
) -> Result<(), StoreError> {
    let (saved, current) = (decode_listeners(group, encoded), store.listeners().list_in_group(group).await?);
    for listener in &current {
        if overwrite && !saved.contains(listener) {
            store.listeners().delete(group, &listener.resource).await?;
        }
    }
    for listener in &saved {
        if current.contains(listener) {
            continue;
        }
        match store.listeners().get_or_insert(listener).await {
            Err(StoreError::AlreadyExists { .. }) => {
                let (resource, address) = (&listener.resource, listener.address);
                warn!(%group, %resource, %address, "another resource has taken the resource's listen address");
            }
            result => drop(result?),
        }
    }
    Ok(())
}

/// Exempts revisions from the comparison of the config history with the audit log. After a restore, one of
/// the two lacks them, which is not an attack.
async fn skip_audit_through(
    registry: &Registry,
    store: &Store,
    group: GroupId,
    revision: Revision,
) -> Result<(), StoreError> {
    // The audited revision is kept with the group's view.
    view_store::save_now(registry, store, group).await?;
    let audited = store.snapshots().audited_revision(group).await?;
    if audited < revision {
        store.snapshots().advance_audited_revision(group, audited, revision).await?;
    }
    Ok(())
}
