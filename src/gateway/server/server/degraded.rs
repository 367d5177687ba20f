//! Raises and clears the conditions of the gateway's store, leases, clock and data directory.

use std::time::Duration;

use tokio::time::timeout;
use warren_core::{condition::ConditionKind, message_formatting::display_duration};
use warren_identity::owner_only_file::check_dir_writable;
use warren_net::{descriptors, offload};
use warren_store::{StoreHealth, clock};

use super::{GatewayComponents, restore_status};

/// Keeps the conditions up to date. Runs until aborted.
pub(super) async fn watch_conditions(components: GatewayComponents) {
    let mut health = components.state.store.watch_health();
    loop {
        update_conditions(&components).await;
        drop(timeout(components.timeouts.disk_probe_interval, health.changed()).await);
    }
}

pub(super) async fn update_conditions(components: &GatewayComponents) {
    restore_status::update_conditions(components);
    update_store_conditions(components);
    update_clock_condition(components);
    update_disk_condition(components).await;
}

fn update_store_conditions(components: &GatewayComponents) {
    let store = &components.state.store;
    let health = store.health();
    let is_available = health == StoreHealth::Available;
    components
        .registry
        .health()
        .update_lease_condition(is_available);

    let stalled = (health == StoreHealth::Stalled).then_some("a test write timed out");
    let (read_only, mut unreachable) = match health {
        StoreHealth::Available | StoreHealth::Stalled => (None, None),
        StoreHealth::ReadOnly { error } => (Some(error), None),
        // Even a reader needs to write next to a SQLite file.
        StoreHealth::Unreachable { error } if !store.is_shared() => (Some(error), None),
        StoreHealth::Unreachable { error } => (None, Some(error)),
    };
    let is_behind = read_only.is_none()
        && store
            .view()
            .read_at()
            .is_some_and(|at| at.elapsed() > components.timeouts.max_view_age);
    if is_behind && unreachable.is_none() {
        unreachable = Some("its changes cannot be read; see the log".to_owned());
    }

    let conditions = components.registry.health().gateway_conditions();
    conditions.set(ConditionKind::StoreStalled, stalled);
    conditions.set(ConditionKind::StoreReadOnly, read_only.as_deref());
    conditions.set(ConditionKind::StoreUnreachable, unreachable.as_deref());
}

fn update_clock_condition(components: &GatewayComponents) {
    let offset_ms = clock::offset_ms();
    let skew = Duration::from_millis(offset_ms.unsigned_abs());
    let direction = if offset_ms > 0 { "behind" } else { "ahead" };
    let detail = clock::is_skewed().then(|| format!("{} {direction}", display_duration(skew)));

    let conditions = components.registry.health().gateway_conditions();
    conditions.set(ConditionKind::GatewayClockSkew, detail.as_deref());
}

async fn update_disk_condition(components: &GatewayComponents) {
    let data_dir = components.config.data_dir.clone();
    let probe = offload!(check_dir_writable(&data_dir));
    let error = match timeout(components.timeouts.disk_probe_interval, probe).await {
        // Without a file descriptor, the probe says nothing about the disk.
        Ok(Err(error)) if descriptors::is_exhausted(&error) => return,
        Ok(probed) => probed.err().map(|error| error.to_string()),
        Err(_) => Some("the disk does not respond".to_owned()),
    };

    let conditions = components.registry.health().gateway_conditions();
    conditions.set(ConditionKind::GatewayDiskUnwritable, error.as_deref());
}
