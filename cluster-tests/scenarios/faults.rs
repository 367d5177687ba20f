//! Runs each short row of the catalogue of faults once; see `faults.rs`.

use warren_cluster_tests::faults;
use warren_testkit::load;

/// One scenario for each row.
macro_rules! rows {
    ($($(#[$attribute:meta])* $name:ident = $number:literal,)*) => {
        $(#[test]
        $(#[$attribute])*
        fn $name() {
            faults::run($number, load::seed($number), 1).judge();
        })*
    };
}

rows! {
    the_leader_dies_while_config_is_written = 1,
    #[ignore = "needs root, iproute2 and nftables"]
    the_leader_is_heard_by_nobody = 3,
    #[ignore = "needs root, iproute2 and nftables"]
    a_follower_is_isolated = 4,
    #[ignore = "needs root, iproute2 and nftables"]
    each_of_three_is_alone = 5,
    the_leader_is_suspended = 7,
    #[ignore = "needs libfaketime"]
    a_clock_is_set = 8,
    #[ignore = "needs root and iproute2"]
    a_disk_is_full = 9,
    #[ignore = "needs root and strace"]
    every_sync_takes_two_seconds = 10,
    a_member_is_started_anew_at_its_address = 14,
    members_take_each_others_addresses = 16,
    an_agent_dies = 23,
    a_target_refuses = 29,
    #[ignore = "needs root, iproute2 and nftables"]
    a_target_is_gone_for_one_member = 31,
    an_agent_is_revoked = 37,
    members_are_started_anew_in_turn = 41,
    three_become_five_become_three = 42,
}
