//! The list of fault cases, from which the table in `FAULTS.md` is generated.

use warren_testkit::tools::Need;

use super::{
    Row,
    Shown::{By, Here},
    Trial, clocks, disks, group, identities, members, partitions, targets, tunnels,
};

const NOTHING: &[Need] = &[];
const NETWORK: &[Need] = &[Need::Root, Need::Namespaces, Need::Program("nft")];
const DISK: &[Need] = &[Need::Root, Need::Namespaces];
const TRACE: &[Need] = &[Need::Root, Need::Program("strace")];
const CLOCK: &[Need] = &[Need::FakeTime];

/// A short test that runs in the regular test suite.
const fn suite(needs: &'static [Need], run: fn(&mut super::Seen)) -> Trial {
    Trial { needs, in_suite: true, run }
}

/// A test that only `e2e faults` runs, because it is slow or overlaps with other scenarios.
const fn proof(needs: &'static [Need], run: fn(&mut super::Seen)) -> Trial {
    Trial { needs, in_suite: false, run }
}

/// All fault cases, ordered by number.
pub const ROWS: [Row; 43] = [
    Row {
        number: 1,
        fault: "The leader crashes during config writes",
        made: "`kill -9` at a random point during continuous writes",
        promised: "Each write is either acknowledged or reported as having an unknown outcome. No write is applied twice. Writes resume within 1 s. Sessions on the other agents are unaffected.",
        shown: Here(suite(NOTHING, group::leader_killed), "`linearizability` (linearizability)"),
    },
    Row {
        number: 2,
        fault: "The leader crashes during a membership change",
        made: "`kill -9` while a fourth member is being promoted to voter",
        promised: "All members agree on who the leader is and who is in the group. Writes resume within 1 s.",
        shown: Here(proof(NOTHING, group::leader_killed_in_a_change), ""),
    },
    Row {
        number: 3,
        fault: "The leader can receive packets but not send them",
        made: "nftables blocks traffic in one direction between network namespaces",
        promised: "There is at most one leader per Raft term. Within 1 s, a new leader is elected and the old one steps down.",
        shown: Here(suite(NETWORK, partitions::one_way), ""),
    },
    Row {
        number: 4,
        fault: "A follower is isolated and then rejoins",
        made: "nftables drops all of the follower's packets for 4 s",
        promised: "The follower does not start an election. It catches up within 5 s of rejoining.",
        shown: Here(
            suite(NETWORK, partitions::isolated),
            "`group`: `a_member_that_was_cut_off_does_not_depose_the_leader`",
        ),
    },
    Row {
        number: 5,
        fault: "All three members are partitioned from each other",
        made: "nftables blocks peer traffic for at least 4 s, while tunnels stay up",
        promised: "Config writes are not acknowledged, but callers can still open sessions. Writes resume within 5 s after the partition heals.",
        shown: Here(suite(NETWORK, partitions::each_alone), ""),
    },
    Row {
        number: 6,
        fault: "Two of three members are lost",
        made: "`kill -9` under a load of 100 new sessions/s; `warren recover`",
        promised: "Config writes fail with an explanatory error, but callers can still open sessions. Writes resume within 5 s after the lost members restart. The group can also be recovered from the surviving member.",
        shown: Here(
            proof(NOTHING, group::quorum_lost),
            "`recover`; `failover`; `group`: `a_survivor_becomes_the_group_and_those_that_return_are_shut_out`",
        ),
    },
    Row {
        number: 7,
        fault: "The leader is paused and then resumed",
        made: "The leader receives SIGSTOP, and then SIGCONT after another write commits",
        promised: "Writes resume within 2 s. The group rejects any write that is based on an outdated revision. The old leader becomes a follower within 2 s after its process resumes.",
        shown: Here(suite(NOTHING, group::leader_frozen), ""),
    },
    Row {
        number: 8,
        fault: "The clock jumps forward and back by an hour",
        made: "libfaketime changes the clock while the leader is running",
        promised: "No election is held, and no tunnel or session is lost.",
        shown: Here(suite(CLOCK, clocks::set_on_one), ""),
    },
    Row {
        number: 9,
        fault: "A disk fills up",
        made: "The leader's data directory is on a small tmpfs, and the test fills it",
        promised: "The affected member reports that Raft has stopped. The other members accept writes again within 1 s. No session is lost. The member recovers within 5 s after disk space is freed.",
        shown: Here(
            suite(DISK, disks::full),
            "`group`: `a_full_disk_makes_wait_and_goes_on_when_there_is_space`",
        ),
    },
    Row {
        number: 10,
        fault: "Every fsync takes 2 s, then every fsync fails",
        made: "strace on a follower, with `inject=fdatasync:delay_enter` and `:error=EIO`",
        promised: "Writes commit within 1 s. The follower keeps its sessions and answers metrics requests within 500 ms. It recovers after a restart.",
        shown: Here(
            suite(TRACE, disks::slow),
            "`group`: `a_member_whose_disk_fails_stops_aloud_and_the_others_go_on`",
        ),
    },
    Row {
        number: 11,
        fault: "The Raft log has a torn write or a flipped bit",
        made: "One bit is flipped in each page of a follower's log",
        promised: "A torn write is discarded. If a bit is flipped, the agent fails to start and prints recovery instructions. Writes commit within 1 s.",
        shown: Here(
            proof(NOTHING, disks::damaged),
            "`group`: `a_flipped_bit_is_refused_or_is_nowhere`, `a_file_cut_short_is_refused`, `a_transaction_is_whole_or_not_there`",
        ),
    },
    Row {
        number: 12,
        fault: "Power fails between any two disk operations",
        made: "An in-memory disk simulates a power failure at each sync and discards unsynced data",
        promised: "Every acknowledged write survives.",
        shown: By("`group`: `what_was_acknowledged_survives_a_power_cut_at_any_sync`"),
    },
    Row {
        number: 13,
        fault: "A voter's data is wiped",
        made: "The agent's data directory is deleted and the agent is restarted",
        promised: "The agent enrolls with a new ID, and no process panics.",
        shown: Here(
            proof(NOTHING, disks::wiped),
            "reusing the old ID: `group`: `a_member_that_lost_its_log_is_refused_under_its_old_id`",
        ),
    },
    Row {
        number: 14,
        fault: "A member restarts at the same address",
        made: "`kill -9`, a write, then a restart",
        promised: "The member catches up within 2 s of starting.",
        shown: Here(
            suite(NOTHING, group::restarted_where_it_was),
            "`group`: `connections_are_kept_until_they_fail_or_the_member_moves`",
        ),
    },
    Row {
        number: 15,
        fault: "A member needs a snapshot",
        made: "A member misses 1,050 writes, and the leader is killed while that member is catching up",
        promised: "The member catches up from the current leader within 5 s.",
        shown: Here(
            proof(NOTHING, group::snapshot_while_the_leader_dies),
            "`group`: `a_newcomer_gets_a_snapshot_when_the_log_is_cut`, `a_hundred_thousand_changes_leave_a_small_file`",
        ),
    },
    Row {
        number: 16,
        fault: "Members swap addresses, a group is bootstrapped twice, or a request comes from another group",
        made: "The ports of two stopped members are swapped",
        promised: "No member is mistaken for another. All members reconnect within 10 s.",
        shown: Here(
            suite(NOTHING, group::swapped_addresses),
            "`group`: `calls_of_others_or_for_others_are_refused`, `a_group_cannot_be_founded_over_another`; `group_isolation`",
        ),
    },
    Row {
        number: 17,
        fault: "An agent's tunnels are blackholed in both directions",
        made: "A relay blocks all traffic under a load of 80 new sessions/s",
        promised: "The gateway stops routing new sessions to the agent within 4 s. The agent's tunnels close after 8 s. The agent reconnects within 10 s after the fault ends.",
        shown: Here(
            proof(NOTHING, tunnels::silent_both_ways),
            "`black_hole` (one of two tunnels); `e2e black_hole` (dropped packets)",
        ),
    },
    Row {
        number: 18,
        fault: "An agent's tunnels are blackholed in one direction",
        made: "A relay blocks traffic in one direction under a load of 80 new sessions/s",
        promised: "Same as row 17, with one exception. If the agent can send traffic but not receive it, the gateway may keep routing new sessions to the agent for up to 9 s.",
        shown: Here(proof(NOTHING, tunnels::silent_one_way), "`black_hole` (one of two tunnels)"),
    },
    Row {
        number: 19,
        fault: "A middlebox drops connections that are idle for a minute",
        made: "The longest gap in tunnel traffic is measured with 300 idle sessions",
        promised: "Each end of a tunnel sends a keepalive at least every 6 s. No session is lost.",
        shown: Here(proof(NOTHING, tunnels::idle), ""),
    },
    Row {
        number: 20,
        fault: "A tunnel answers pings but carries no data",
        made: "A scripted tunnel peer",
        promised: "The tunnel is replaced within 25 s.",
        shown: By("`tunnel_liveness`; `gateway`: `a_tunnel_that_pings_but_does_not_carry_data_is_recycled`"),
    },
    Row {
        number: 21,
        fault: "Gateways undergo a rolling restart",
        made: "Three gateways are restarted one at a time with SIGTERM, under a load of 100 new sessions/s",
        promised: "New sessions succeed as long as the caller tries more than one gateway address.",
        shown: By("`multi_gateway`; single gateway: `gateway_restart`, `drain`"),
    },
    Row {
        number: 22,
        fault: "All agents are disconnected from the gateway at once",
        made: "A gateway with five agents is killed and restarted after 3 s",
        promised: "All agents retry with backoff and reconnect within 10 s.",
        shown: Here(
            proof(NOTHING, tunnels::gateway_lost),
            "`e2e storm` (1,000 agents); `core`: `thousands_come_back_as_fast_as_they_can_be_served`; [performance](../docs/performance.md)",
        ),
    },
    Row {
        number: 23,
        fault: "An agent crashes",
        made: "`kill -9` of one of three agents, with 300 open sessions and 200 new sessions/s",
        promised: "The next session opens within 100 ms. A new session fails only if the agent crashes while opening it. Established sessions on that agent are reset when the agent restarts or when its peers confirm the crash. The other agents share the load evenly.",
        shown: Here(suite(NOTHING, members::killed), "`failover`; `e2e postgres`"),
    },
    Row {
        number: 24,
        fault: "An agent is stopped during a slow session",
        made: "SIGTERM",
        promised: "The existing session finishes within the drain timeout. No new sessions are routed to the agent.",
        shown: By("`admin_state`: `terminated_agent_finishes_sessions_before_exit`; `drain_migration`"),
    },
    Row {
        number: 25,
        fault: "A caller reads slowly",
        made: "A 10 KB/s reader shares a tunnel with fast sessions",
        promised: "The fast sessions are unaffected, and memory use stays bounded.",
        shown: By("`slow_reader`; `e2e slow_reader`"),
    },
    Row {
        number: 26,
        fault: "Bulk transfers compete with interactive traffic",
        made: "Both kinds of traffic share one tunnel",
        promised: "The p99 latency of interactive traffic rises by less than 50 ms.",
        shown: By("`tunnel`: `a_keystroke_goes_before_the_bulk`; [benchmark](bench/README.md)"),
    },
    Row {
        number: 27,
        fault: "Thousands of sessions are idle",
        made: "5,000 idle sessions",
        promised: "Each session uses at most 20 KiB of memory.",
        shown: By("`e2e idle`"),
    },
    Row {
        number: 28,
        fault: "The network has high latency or packet loss",
        made: "5% packet loss at the gateway and agent hosts; a relay that adds delay",
        promised: "Every byte arrives exactly once. On a high-latency link, the goal is 70% of plain TCP throughput, but this test does not check throughput.",
        shown: Here(proof(NETWORK, tunnels::lossy), "added delay: [benchmark](bench/README.md)"),
    },
    Row {
        number: 29,
        fault: "A target refuses connections",
        made: "A port with no listener",
        promised: "The caller gets an error within 100 ms, and no agent is ejected.",
        shown: Here(suite(NOTHING, targets::refuses), "`target_failures`"),
    },
    Row {
        number: 30,
        fault: "A target does not respond",
        made: "A listener with a full accept queue",
        promised: "The gateway tries two agents and returns an error to the caller within 10.5 s. Sessions to other targets open within 100 ms.",
        shown: Here(proof(NOTHING, targets::silent), "`target_failures`"),
    },
    Row {
        number: 31,
        fault: "A target is unreachable from one agent",
        made: "nftables rejects connections on that agent's host",
        promised: "All sessions open successfully. The gateway stops choosing that agent after at most 5 failed attempts. The agent is eligible for sessions again within 15 s after the fault ends.",
        shown: Here(suite(NETWORK, members::cut_from_its_target), ""),
    },
    Row {
        number: 32,
        fault: "An agent is slow",
        made: "A relay adds 100 ms to each round trip",
        promised: "The slow agent receives less than 5% of new sessions.",
        shown: Here(proof(NOTHING, members::slow), "fast failures: `core`: `failing_fast_attracts_nothing`"),
    },
    Row {
        number: 33,
        fault: "All agents wrongly appear unhealthy",
        made: "A target refuses connections until every agent reports that it is down",
        promised: "New sessions open as soon as the target recovers, and the gateway spreads them across multiple agents.",
        shown: Here(
            proof(NOTHING, targets::looks_dead),
            "`core`: `panic_mode_tries_all_that_people_did_not_take_out`",
        ),
    },
    Row {
        number: 34,
        fault: "Thousands of clients stall during the handshake",
        made: "1,000 connections that each send half a TLS ClientHello",
        promised: "A legitimate agent connects within 1 s.",
        shown: By(
            "`stalled_handshakes`; `gateway`: `clients_that_say_nothing_keep_nobody_out`, `strangers_who_ask_and_stay_keep_nobody_out`",
        ),
    },
    Row {
        number: 35,
        fault: "A peer sends malformed frames or a flood of resets",
        made: "Scripted tunnel peers and fuzzers",
        promised: "The peer's tunnel closes with a protocol error, and other tunnels are unaffected.",
        shown: By("`malformed_frames`; `tunnel`: `machine/tests/faults`, the fuzz targets"),
    },
    Row {
        number: 36,
        fault: "A connected agent's certificate expires and cannot be renewed",
        made: "Certificates expire after one minute, and a relay refuses new connections",
        promised: "Sessions continue and the agent logs a warning. When the agent can connect again, it re-enrolls with its token.",
        shown: Here(
            proof(NOTHING, identities::expired),
            "`certificates`; `agent`: `an_expired_agent_with_a_token_gets_its_own_id_back`",
        ),
    },
    Row {
        number: 37,
        fault: "A token is rotated, an agent is revoked, or the CA is rotated",
        made: "CLI commands, with 60 open sessions",
        promised: "No sessions are lost when a token or the CA is rotated. The revoked agent is disconnected within 10 s.",
        shown: Here(
            suite(NOTHING, identities::revoked),
            "CA rotation: `identity`: `roots_rotate_without_cutting_anybody_off`; `enrollment`",
        ),
    },
    Row {
        number: 38,
        fault: "A peer presents the wrong certificate or a padded chain",
        made: "Crafted certificates",
        promised: "The connection is rejected.",
        shown: By(
            "`identity`: `filler_in_the_chain_changes_nothing`, `another_member_than_the_one_dialled_is_refused`; `group_isolation`",
        ),
    },
    Row {
        number: 39,
        fault: "Two machines use the same identity",
        made: "A second agent is started from a copy of a running agent's data directory",
        promised: "The newer process stays connected to the gateway. The older process logs the identity conflict within 2 s.",
        shown: Here(
            proof(NOTHING, identities::there_twice),
            "`gateway`: `of_two_processes_with_one_identity_the_later_start_keeps_its_place`",
        ),
    },
    Row {
        number: 40,
        fault: "Two versions run at the same time",
        made: "A rolling upgrade of the gateway and agents, including a rollback of one agent, under a load of 100 new sessions/s",
        promised: "New sessions and config writes succeed at every step of the upgrade. If the versions are incompatible, Warren reports the mismatch.",
        shown: By("`mixed_versions`; `tunnel`: `versions_must_overlap`"),
    },
    Row {
        number: 41,
        fault: "Members restart faster than the group stabilizes",
        made: "Each member is killed with `kill -9` and restarted as soon as the previous one is ready",
        promised: "A new session fails only if its agent is killed while opening it. Writes resume within 2 s of the last restart.",
        shown: Here(suite(NOTHING, members::restarted_in_turn), ""),
    },
    Row {
        number: 42,
        fault: "The group grows from three members to five, then shrinks to three and loses its leader",
        made: "Two agents are added, then two are revoked and restarted",
        promised: "Writes resume within 1 s. Removed members cannot rejoin.",
        shown: Here(suite(NOTHING, members::scaled), "`group`: `members_leave_for_good`"),
    },
    Row {
        number: 43,
        fault: "Random faults occur for hours",
        made: "[Seeded chaos test](README.md#chaos-tests)",
        promised: "All invariants hold.",
        shown: By("`chaos`; `e2e chaos`"),
    },
];
