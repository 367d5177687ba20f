//! Conversions of the state of managed updates.

use warren_core::release::rollout::{AttemptReport, UpdateState};

use crate::v1;

pub const fn update_state_to_proto(state: UpdateState) -> v1::UpdateState {
    match state {
        UpdateState::InProgress => v1::UpdateState::InProgress,
        UpdateState::Installed => v1::UpdateState::Installed,
        UpdateState::Interrupted => v1::UpdateState::Interrupted,
        UpdateState::Refused => v1::UpdateState::Refused,
        UpdateState::RolledBack => v1::UpdateState::RolledBack,
    }
}

/// Decodes what an agent says about its latest attempt. An unknown state counts as in progress.
pub fn attempt_report_from_proto(report: &v1::UpdateReport) -> AttemptReport {
    let state = match report.state() {
        v1::UpdateState::Unspecified | v1::UpdateState::InProgress => UpdateState::InProgress,
        v1::UpdateState::Installed => UpdateState::Installed,
        v1::UpdateState::Interrupted => UpdateState::Interrupted,
        v1::UpdateState::Refused => UpdateState::Refused,
        v1::UpdateState::RolledBack => UpdateState::RolledBack,
    };
    AttemptReport {
        id: report.attempt,
        state,
        reason: report.reason.clone(),
    }
}
