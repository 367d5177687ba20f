//! The conditions that follow from an agent's version.

use jiff::{Timestamp, tz::TimeZone};
use warren_api::v1::UpdateReport;
use warren_core::{
    condition::{ConditionKind, ConditionSet},
    id::AgentId,
    release::{RELEASES, Support, Version, own_version},
};

use super::GroupFacts;

/// Sets these conditions for the agent `id`, which runs `version`. `report` is `None` unless the
/// agent is connected to this gateway.
pub(super) fn set_version_conditions(
    conditions: &mut ConditionSet,
    facts: &GroupFacts,
    id: AgentId,
    version: &str,
    report: Option<&UpdateReport>,
) {
    let Ok(version) = version.parse::<Version>() else {
        return;
    };

    let gateway = own_version();
    let now = Timestamp::from_second(facts.now_s.cast_signed()).unwrap_or_default();
    let today = TimeZone::UTC.to_datetime(now).date();
    match Support::judge(RELEASES, &version, &gateway, today) {
        Support::Supported => {}
        Support::Ending(date) => {
            let detail =
                format!("gateways that are released after {date} do not support {version}");
            conditions.raise(ConditionKind::VersionTooOld, &detail);
        }
        Support::Unsupported => {
            let detail = format!("the agent runs {version}, and the gateway {gateway}");
            conditions.raise(ConditionKind::VersionTooOld, &detail);
        }
    }

    let wanted = facts.wanted_version.as_deref().unwrap_or(&gateway);
    if version < *wanted {
        let mut detail = format!("{wanted}, and the agent runs {version}");
        if let Some(report) = report
            && !report.disabled_reason.is_empty()
        {
            detail += &format!("; it takes no updates, because {}", report.disabled_reason);
        }
        conditions.raise(ConditionKind::Outdated, &detail);
    }

    if let Some(failed) = facts.failed_update.as_deref()
        && failed.agent == id
        && version < failed.version
    {
        let detail = format!("{}: {}", failed.version, failed.reason);
        conditions.raise(ConditionKind::UpdateFailed, &detail);
    }
}
