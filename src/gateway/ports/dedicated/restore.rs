//! Keeps the leases in a restored store from receiving another customer's connections.
//!
//! After the backup, a port may have been released and leased to another customer, whose client
//! still uses it. A running gateway knows that from its own copy of the table. One that starts
//! later sees only that no gateway has used the table for a while, as after a long shutdown. It
//! then keeps the earlier leases closed for one quarantine period.

use std::time::{Duration, Instant};

use tokio::time::sleep;
use tracing::warn;
use warren_core::settings::config_reader::format_duration;
use warren_store::{
    Changes, PortActivity, PortRecord, Records, RestoreSign, StoreError, StoreHealth,
};

use super::report_store_error;
use crate::Ingress;

/// How often the store is marked as in use within one quarantine period.
const MARKS_PER_QUARANTINE: u32 = 10;

/// The leases that must stay closed for now.
#[derive(Debug, Clone, Copy)]
pub(super) struct LeaseSuspension {
    through_version: u64,
    until: Instant,
    /// Decided from the outage file. The store may yet come back from a backup.
    is_provisional: bool,
}

impl LeaseSuspension {
    fn new(activity: PortActivity, quarantine: Duration, now: Instant) -> Self {
        let elapsed = Duration::from_secs(activity.active_s.saturating_sub(activity.resumed_s));
        Self {
            through_version: activity.version_before_gap,
            until: now + quarantine.saturating_sub(elapsed),
            is_provisional: false,
        }
    }

    pub(super) fn applies_to(self, version: Option<u64>, now: Instant) -> bool {
        now < self.until && version <= Some(self.through_version)
    }
}

/// Decides which leases are suspended, after the gateway starts and when an operator accepts a
/// restore. No stored lease is served before.
pub(super) async fn load_suspension(
    ingress: &Ingress,
    changes: &Changes,
) -> Result<(), StoreError> {
    let current = *ingress.dedicated.suspension.lock();
    let is_accepted =
        changes.has_handled_restore() && ingress.store.view().read(Records::restored_s).is_none();
    if current.is_some_and(|current| !current.is_provisional) && !is_accepted {
        return Ok(());
    }

    let activity = mark_activity(ingress).await?.unwrap_or_default();
    let now = Instant::now();
    let suspension = LeaseSuspension::new(activity, ingress.dedicated.quarantine, now);
    if activity.resumed_s > 0 && now < suspension.until {
        warn!(
            duration = %format_duration(suspension.until - now),
            "suspending earlier dedicated ports, because the store may have been restored from a backup"
        );
    }

    *ingress.dedicated.suspension.lock() = Some(LeaseSuspension {
        is_provisional: ingress.store.changes().read_at().is_none(),
        ..suspension
    });
    Ok(())
}

impl Ingress {
    /// Returns for how much longer dedicated ports from before a possible restore stay closed, if any
    /// do.
    pub fn remaining_suspension(&self) -> Option<Duration> {
        let suspension = (*self.dedicated.suspension.lock())?;
        let now = Instant::now();
        let state = self.dedicated.state.lock();
        let mut closed = state
            .leased
            .iter()
            .filter(|(_, leased)| leased.listening.is_none());
        let is_any_suspended =
            closed.any(|(port, _)| suspension.applies_to(state.version(*port), now));
        is_any_suspended.then(|| suspension.until - now)
    }
}

/// Records a restore if the store has lost leases, so that their quarantine outlives this process.
pub(super) async fn record_lost_leases(ingress: &Ingress) {
    let Some(version) = ingress.dedicated.state.lock().unrecorded_loss else {
        return;
    };

    let made_ms = version / PortRecord::VERSIONS_PER_SECOND * 1_000;
    let sign = RestoreSign::LostLease { made_ms };
    match ingress.store.restores().report(sign).await {
        Ok(()) => ingress.dedicated.state.lock().unrecorded_loss = None,
        Err(error) => report_store_error(&error),
    }
}

/// Marks the table as in use, from the first lease on. Never returns.
pub(super) async fn mark_activity_periodically(ingress: &Ingress) {
    loop {
        let is_used = !ingress.dedicated.state.lock().versions.is_empty();
        let is_marked = is_used
            && ingress.store.health() == StoreHealth::Available
            && mark_activity(ingress)
                .await
                .inspect_err(report_store_error)
                .is_ok();
        sleep(if is_marked {
            ingress.dedicated.quarantine / MARKS_PER_QUARANTINE
        } else {
            ingress.timeouts.check_interval
        })
        .await;
    }
}

/// Fails only if the store cannot be read, because ports are also served from a read-only
/// store.
async fn mark_activity(ingress: &Ingress) -> Result<Option<PortActivity>, StoreError> {
    let ports = ingress.store.dedicated_ports();
    let quarantine_s = ingress.dedicated.quarantine.as_secs();
    let activity = ports.read_activity(quarantine_s).await;
    let view = ingress.store.view();
    let activity = view.or_cached(activity, |records| {
        Some(records.port_activity(quarantine_s))
    })?;

    if let Some(activity) = activity {
        let saved = ports.save_activity(activity).await;
        let required = ports.require_quarantine(quarantine_s).await;
        if let Err(error) = saved.and(required) {
            report_store_error(&error);
        }
    }
    Ok(activity)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_earlier_leases_are_suspended_for_the_rest_of_the_quarantine() {
        let now = Instant::now();
        let quarantine = Duration::from_secs(600);
        let activity = PortActivity {
            active_s: 1_100,
            resumed_s: 1_000,
            version_before_gap: 7,
        };
        let applies = |activity, version, after_s| {
            let suspension = LeaseSuspension::new(activity, quarantine, now);
            suspension.applies_to(Some(version), now + Duration::from_secs(after_s))
        };
        assert!(
            applies(activity, 7, 499) && !applies(activity, 7, 500) && !applies(activity, 8, 0)
        );
        assert!(!applies(
            PortActivity {
                active_s: 9_000,
                ..activity
            },
            7,
            0
        ));
    }
}
