//! The rows of `FAULTS.md` that are measured here. The table names the tests of the other rows.

use warren_testkit::requirements::Requirement;

use super::{
    FaultCase, Recorder, clocks, disks, group, identities, members, partitions, targets, tunnels,
};

/// These cases run in their own network namespace.
pub(super) const NEEDS_NFTABLES: &[Requirement] = &[
    Requirement::Root,
    Requirement::Namespaces,
    Requirement::Program("nft"),
];
const NEEDS_MOUNTS: &[Requirement] = &[Requirement::Root, Requirement::Namespaces];
const NEEDS_STRACE: &[Requirement] = &[Requirement::Root, Requirement::Program("strace")];
const NEEDS_FAKETIME: &[Requirement] = &[Requirement::FakeTime];

/// All fault cases, ordered by number.
pub const FAULT_CASES: &[FaultCase] = &[
    case(1, &[], group::leader_killed),
    case(2, &[], group::leader_killed_during_membership_change),
    case(3, NEEDS_NFTABLES, partitions::leader_cannot_send),
    case(4, NEEDS_NFTABLES, partitions::follower_isolated),
    case(5, NEEDS_NFTABLES, partitions::all_members_isolated),
    case(6, &[], group::quorum_lost),
    case(7, &[], group::leader_paused),
    case(8, NEEDS_FAKETIME, clocks::clock_jumps_on_one_member),
    case(9, NEEDS_MOUNTS, disks::disk_fills_up),
    case(10, NEEDS_STRACE, disks::fsync_is_slow_then_fails),
    case(11, &[], disks::log_is_corrupted),
    case(13, &[], disks::data_dir_is_wiped),
    case(14, &[], group::member_restarts_at_same_address),
    case(15, &[], group::leader_killed_during_snapshot_transfer),
    case(16, &[], group::members_swap_addresses),
    case(17, &[], tunnels::blackhole_both_directions),
    case(18, &[], tunnels::blackhole_one_direction),
    case(19, &[], tunnels::idle_tunnels_send_keepalives),
    case(22, &[], tunnels::gateway_killed),
    case(23, &[], members::agent_killed),
    case(28, NEEDS_NFTABLES, tunnels::packet_loss),
    case(29, &[], targets::target_refuses_connections),
    case(30, &[], targets::target_does_not_respond),
    case(
        31,
        NEEDS_NFTABLES,
        members::target_unreachable_from_one_agent,
    ),
    case(32, &[], members::agent_is_slow),
    case(33, &[], targets::all_agents_report_target_down),
    case(36, &[], identities::certificate_expires),
    case(37, &[], identities::agent_revoked),
    case(39, &[], identities::duplicate_identity),
    case(41, &[], members::rapid_rolling_restart),
    case(42, &[], members::group_grows_and_shrinks),
];

const fn case(number: u8, needs: &'static [Requirement], test: fn(&mut Recorder)) -> FaultCase {
    FaultCase {
        number,
        needs,
        test,
    }
}
