//! Test fixtures for members and resources in common situations.

use std::ops::Range;

use super::{
    MemberObservations, PeerReachability, ResourceObservations, SessionEvent, SessionOutcomes,
};
use crate::group::state::MemberAdminState;

pub(super) fn serving_member() -> MemberObservations {
    MemberObservations {
        admin_state: Some(MemberAdminState::Enabled),
        tunnels_serving: 2,
        tunnels: 2,
        voter: true,
        ..Default::default()
    }
}

pub(super) fn disconnected_member() -> MemberObservations {
    MemberObservations {
        tunnels_serving: 0,
        tunnels: 0,
        ..serving_member()
    }
}

pub(super) fn reachability(reachable_from: u32, peers_reporting: u32) -> PeerReachability {
    PeerReachability {
        reachable_from,
        peers_reporting,
        exit_reports: 0,
    }
}

/// A resource whose health checks pass on both of its agents.
pub(super) fn healthy_resource() -> ResourceObservations {
    ResourceObservations {
        has_health_checks: true,
        has_passed_check: true,
        needs_failover: true,
        selected: 2,
        enabled: 2,
        serving: 2,
        passing: 2,
        usable: 2,
        ..Default::default()
    }
}

/// Records `event` once in each of `seconds`.
pub(super) fn sessions_with(event: SessionEvent<'_>, seconds: Range<u64>) -> SessionOutcomes {
    let mut sessions = SessionOutcomes::default();
    for now_s in seconds {
        sessions.record(event, now_s);
    }
    sessions
}
