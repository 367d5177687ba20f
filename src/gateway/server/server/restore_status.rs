//! Names what waits after a restore of the store.

use warren_core::{condition::ConditionKind, message_formatting::display_duration};
use warren_store::{
    QUARANTINE_S, Records,
    clock::{format_timestamp, now_s},
};

use super::GatewayComponents;

/// Maximum number of groups that the condition names. Each has a condition of its own.
const MAX_NAMED: usize = 5;

pub(super) fn update_conditions(components: &GatewayComponents) {
    let doubt = components.state.store.view().read(Records::restore_doubt);
    let directory = components.registry.directory();

    let mut waits = Vec::new();
    if let Some(doubt) = &doubt
        && !doubt.unreported.is_empty()
    {
        let mut names: Vec<_> = doubt
            .unreported
            .iter()
            .take(MAX_NAMED)
            .map(|id| directory.group_label(*id).to_string())
            .collect();
        if doubt.unreported.len() > MAX_NAMED {
            names.push(format!("and {} more", doubt.unreported.len() - MAX_NAMED));
        }
        waits.push(format!(
            "new ports come from a reserve until these groups report: {}",
            names.join(", ")
        ));
    }

    if let Some(time) = components.ingress.remaining_suspension() {
        let time = display_duration(std::time::Duration::from_secs(
            time.as_secs().next_multiple_of(60),
        ));
        waits.push(format!(
            "earlier dedicated ports stay closed for up to {time}"
        ));
    }

    // Once every group has reported, only time has to pass.
    let reserve = match doubt {
        Some(doubt) if doubt.unreported.is_empty() && doubt.affects_listen_ports(now_s()) => {
            Some(format!(
                "until {}",
                format_timestamp(doubt.restored_s + QUARANTINE_S)
            ))
        }
        _ => None,
    };

    let conditions = components.registry.health().gateway_conditions();
    let waits = (!waits.is_empty()).then(|| waits.join("; "));
    conditions.set(ConditionKind::RestoreUnconfirmed, waits.as_deref());
    conditions.set(ConditionKind::PortsFromReserve, reserve.as_deref());
}
