//! Raises and clears the conditions of the gateway's store, clock and data directory.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::time::timeout;
use warren_core::{condition::ConditionKind, message_formatting::display_duration};
use warren_fleet::registry::Registry;
use warren_identity::owner_only_file::check_dir_writable;
use warren_net::{descriptors, offload};
use warren_store::{Store, StoreHealth, clock};

const DISK_PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// An older view counts as an outage, whatever the probes of the database find.
const MAX_VIEW_AGE: Duration = Duration::from_secs(15);

/// Keeps the conditions up to date. Runs until aborted.
pub(super) async fn watch_conditions(registry: Registry, store: Store, data_dir: PathBuf) {
    let mut health = store.watch_health();
    loop {
        update_conditions(&registry, &store, &data_dir).await;
        drop(timeout(DISK_PROBE_INTERVAL, health.changed()).await);
    }
}

pub(super) async fn update_conditions(registry: &Registry, store: &Store, data_dir: &Path) {
    let health = store.health();
    let stalled = (health == StoreHealth::Stalled).then_some("a test write timed out");
    let (read_only, unreachable) = match health {
        StoreHealth::Available | StoreHealth::Stalled => (None, None),
        StoreHealth::ReadOnly { error } => (Some(error), None),
        StoreHealth::Unreachable { error } => (None, Some(error)),
    };
    let is_behind = read_only.is_none()
        && store
            .view()
            .read_at()
            .is_some_and(|at| at.elapsed() > MAX_VIEW_AGE);
    let unreachable = unreachable
        .or_else(|| is_behind.then(|| "its changes cannot be read; see the log".to_owned()));
    let conditions = registry.health().gateway_conditions();
    conditions.set(ConditionKind::StoreStalled, stalled);
    conditions.set(ConditionKind::StoreReadOnly, read_only.as_deref());
    conditions.set(ConditionKind::StoreUnreachable, unreachable.as_deref());
    let offset_ms = clock::offset_ms();
    let skew = Duration::from_millis(offset_ms.unsigned_abs());
    let direction = if offset_ms > 0 { "behind" } else { "ahead" };
    let detail = clock::is_skewed().then(|| format!("{} {direction}", display_duration(skew)));
    conditions.set(ConditionKind::GatewayClockSkew, detail.as_deref());
    let data_dir = data_dir.to_owned();
    let error = match timeout(DISK_PROBE_INTERVAL, offload!(check_dir_writable(&data_dir))).await {
        Ok(Err(error)) if descriptors::is_exhausted(&error) => return,
        Ok(probed) => probed.err().map(|error| error.to_string()),
        Err(_) => Some("the disk does not respond".to_owned()),
    };
    conditions.set(ConditionKind::GatewayDiskUnwritable, error.as_deref());
}
