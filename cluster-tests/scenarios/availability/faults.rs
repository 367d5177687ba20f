//! Runs the short cases in the fault catalog that no other test covers. See `FAULTS.md`.

use warren_cluster_tests::faults;
use warren_testkit::load;

/// Defines one test for each `name = row number` pair. A weight may follow the name.
macro_rules! rows {
    ($($(#[$attribute:meta])* $name:ident $(($weight:ident))? = $number:literal,)*) => {
        $(#[test $(($weight))?]
        $(#[$attribute])*
        fn $name() {
            let case = faults::find_case($number).unwrap();
            case.run(load::seed_from_env($number), 1).outcome.expect("the case passes");
        })*
    };
}

rows! {
    #[ignore = "needs root, iproute2 and nftables"]
    leader_can_receive_but_not_send = 3,
    #[ignore = "needs root, iproute2 and nftables"]
    follower_is_isolated = 4,
    #[ignore = "needs root, iproute2 and nftables"]
    all_three_members_are_partitioned = 5,
    leader_is_paused = 7,
    // This allows no election, and other scenarios can stall the leader for long enough to cause one.
    #[ignore = "needs libfaketime"]
    clock_jumps(alone) = 8,
    #[ignore = "needs root and iproute2"]
    disk_is_full = 9,
    #[ignore = "needs root and strace"]
    every_fsync_takes_two_seconds = 10,
    member_restarts_at_same_address = 14,
    members_swap_addresses = 16,
    #[ignore = "needs root, iproute2 and nftables"]
    target_is_unreachable_from_one_agent(heavy) = 31,
    agent_is_revoked = 37,
    members_restart_in_quick_succession = 41,
    group_grows_to_five_and_shrinks_to_three(heavy) = 42,
}
