//! Has each group commit its pending config as soon as it can, for example when its first agent joins.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};
use warren_core::{backoff::Backoff, id::GroupId, status::ConditionKind};
use warren_proxy::registry::ConditionSubject;
use warren_store::{GroupRecord, audit_writer::MAYBE_APPLIED_LINE};

use crate::{api::ScopedApi, auth::Actor, context::AdminContext, error::Problem, preauth_limits::ApiState};

/// Interval between checks while nothing is pending. Changes to the store also trigger one.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks of whether a waiting group has quorum, which need no I/O.
const WAITING_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(250), Duration::from_secs(60), Duration::MAX);

struct WaitingGroup {
    record: GroupRecord,
    backoff: Backoff,
    retry_at: Instant,
}

/// Runs until it is dropped.
pub async fn run(context: AdminContext) {
    let (state, mut waiting) = (ApiState::new(context), BTreeMap::new());
    let mut changes = state.context.store.changes().subscribe();
    let (mut counter, mut reload_at) = (0, Instant::now());
    loop {
        if Instant::now() >= reload_at {
            reload_at = Instant::now() + IDLE_INTERVAL;
            if let Err(error) = reload(&state.context, &mut counter, &mut waiting).await {
                debug!(%error, "failed to list pending configs");
            }
        }
        let commits: Vec<_> = waiting.values_mut().map(|group| commit_if_possible(&state, group)).collect();
        if join_all(commits).await.contains(&true) {
            (counter, reload_at) = (0, Instant::now());
        }
        tokio::select! {
            Ok(()) = changes.changed() => reload_at = Instant::now(),
            () = sleep(if waiting.is_empty() { IDLE_INTERVAL } else { WAITING_INTERVAL }) => {}
        }
    }
}

async fn reload(
    context: &AdminContext,
    counter: &mut u64,
    waiting: &mut BTreeMap<GroupId, WaitingGroup>,
) -> Result<(), Problem> {
    let current = context.store.changes().counter_without_snapshots().await?;
    if current == *counter {
        return Ok(());
    }
    let pending: BTreeSet<_> = context.store.groups().list_pending_configs().await?.into_keys().collect();
    for id in waiting.keys().filter(|id| !pending.contains(*id)) {
        set_condition(context, *id, None);
    }
    waiting.retain(|id, _| pending.contains(id));
    let new: Vec<_> = pending.into_iter().filter(|id| !waiting.contains_key(id)).collect();
    for id in new {
        if let Some(record) = context.store.groups().get(id).await? {
            set_condition(context, id, Some(""));
            waiting.insert(id, WaitingGroup { record, backoff: RETRY_BACKOFF, retry_at: Instant::now() });
        }
    }
    *counter = current;
    Ok(())
}

/// Returns whether the group has committed its pending config.
async fn commit_if_possible(state: &ApiState, waiting: &mut WaitingGroup) -> bool {
    let group = &waiting.record;
    if Instant::now() < waiting.retry_at || !state.context.registry.has_tunnels(group.id) {
        return false;
    }
    let actor = Actor::gateway();
    let api = ScopedApi::new(&state.context, &actor);
    let Some(view) = api.writable_snapshot(group) else { return false };
    api.audit.set_scope(group.into());
    let result = Box::pin(api.commit_pending_patch(group, &actor, &view)).await;
    if result.as_ref().is_err_and(|problem| problem.maybe_applied) {
        api.audit.record_line(MAYBE_APPLIED_LINE.to_owned());
    }
    if api.audit.has_provisional_entry() {
        let outcome = result.as_ref().copied().map_err(|problem| problem.message.as_str());
        state.audit_user_action(&actor.0, api.audit.take(), "config.set", &group.label(), outcome).await;
    }
    match &result {
        Ok(()) => info!(group = group.label(), "pending config committed"),
        Err(error) => {
            // A conflict means that an agent or another gateway changed the config at the same moment.
            if error.reason != "revision_conflict" {
                warn!(group = group.label(), %error, "failed to commit pending config, retrying");
                set_condition(&state.context, group.id, Some(&error.message));
            }
            waiting.retry_at = Instant::now() + waiting.backoff.next_delay(rand::random());
        }
    }
    result.is_ok()
}

fn set_condition(context: &AdminContext, group: GroupId, detail: Option<&str>) {
    context.registry.set_condition(group, &ConditionSubject::Group, ConditionKind::ConfigPending, detail);
}
