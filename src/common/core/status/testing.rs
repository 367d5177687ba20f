//! Test fixtures for members in common situations.

use super::{MemberObservations, PeerReachability};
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
