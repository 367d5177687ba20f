//! The list of fault cases, from which the table in `FAULTS.md` is generated.

use warren_testkit::requirements::Requirement;

use super::{
    Coverage::{ExistingTests, Measured},
    FaultCase, FaultTest, clocks, disks, group, identities, members, partitions, targets, tunnels,
};

const NO_REQUIREMENTS: &[Requirement] = &[];
const NEEDS_NFTABLES: &[Requirement] = &[
    Requirement::Root,
    Requirement::Namespaces,
    Requirement::Program("nft"),
];
const NEEDS_MOUNTS: &[Requirement] = &[Requirement::Root, Requirement::Namespaces];
const NEEDS_STRACE: &[Requirement] = &[Requirement::Root, Requirement::Program("strace")];
const NEEDS_FAKETIME: &[Requirement] = &[Requirement::FakeTime];

/// A short test that runs in the regular test suite.
const fn in_suite(needs: &'static [Requirement], run: fn(&mut super::Recorder)) -> FaultTest {
    FaultTest {
        needs,
        in_suite: true,
        run,
    }
}

/// A test that only `e2e faults` runs, because it is slow or overlaps with other scenarios.
const fn e2e_only(needs: &'static [Requirement], run: fn(&mut super::Recorder)) -> FaultTest {
    FaultTest {
        needs,
        in_suite: false,
        run,
    }
}

/// All fault cases, ordered by number.
pub const FAULT_CASES: [FaultCase; 46] = [
    FaultCase {
        number: 1,
        fault: "The leader crashes during config writes",
        injection: "`kill -9` at a random point during continuous writes",
        expected: "Each write is either acknowledged or reported as having an unknown outcome. No write is applied twice. Writes resume within 1 s. Sessions on the other agents are unaffected.",
        coverage: Measured(
            in_suite(NO_REQUIREMENTS, group::leader_killed),
            "`linearizability` (linearizability)",
        ),
    },
    FaultCase {
        number: 2,
        fault: "The leader crashes during a membership change",
        injection: "`kill -9` while a fourth member is being promoted to voter",
        expected: "All members agree on who the leader is and who is in the group. Writes resume within 1 s.",
        coverage: Measured(
            e2e_only(
                NO_REQUIREMENTS,
                group::leader_killed_during_membership_change,
            ),
            "",
        ),
    },
    FaultCase {
        number: 3,
        fault: "The leader can receive packets but not send them",
        injection: "nftables blocks traffic in one direction between network namespaces, with the relay turned off",
        expected: "There is at most one leader per Raft term. Within 1 s, a new leader is elected and the old one steps down.",
        coverage: Measured(in_suite(NEEDS_NFTABLES, partitions::leader_cannot_send), ""),
    },
    FaultCase {
        number: 4,
        fault: "A follower is isolated and then rejoins",
        injection: "nftables drops all of the follower's packets for 4 s",
        expected: "The follower does not start an election. It catches up within 5 s of rejoining.",
        coverage: Measured(
            in_suite(NEEDS_NFTABLES, partitions::follower_isolated),
            "`group`: `partitioned_follower_does_not_depose_leader`",
        ),
    },
    FaultCase {
        number: 5,
        fault: "All three members are partitioned from each other",
        injection: "nftables blocks peer traffic for at least 4 s, while tunnels stay up and the relay is turned off",
        expected: "Config writes are not acknowledged, but callers can still open sessions. Writes resume within 5 s after the partition heals.",
        coverage: Measured(
            in_suite(NEEDS_NFTABLES, partitions::all_members_isolated),
            "",
        ),
    },
    FaultCase {
        number: 6,
        fault: "Two of three members are lost",
        injection: "`kill -9` under a load of 100 new sessions/s; `warren recover`",
        expected: "Config writes fail with an explanatory error, but callers can still open sessions. Writes resume within 5 s after the lost members restart. The group can also be recovered from the surviving member.",
        coverage: Measured(
            e2e_only(NO_REQUIREMENTS, group::quorum_lost),
            "`recover`; `failover`; `group`: `recovery_keeps_state_and_fences_former_members`",
        ),
    },
    FaultCase {
        number: 7,
        fault: "The leader is paused and then resumed",
        injection: "The leader receives SIGSTOP, and then SIGCONT after another write commits",
        expected: "Writes resume within 2 s. The group rejects any write that is based on an outdated revision. The old leader becomes a follower within 2 s after its process resumes.",
        coverage: Measured(in_suite(NO_REQUIREMENTS, group::leader_paused), ""),
    },
    FaultCase {
        number: 8,
        fault: "The clock jumps forward and back by an hour",
        injection: "libfaketime changes the clock while the leader is running",
        expected: "No election is held, and no tunnel or session is lost.",
        coverage: Measured(
            in_suite(NEEDS_FAKETIME, clocks::clock_jumps_on_one_member),
            "",
        ),
    },
    FaultCase {
        number: 9,
        fault: "A disk fills up",
        injection: "The leader's data directory is on a small tmpfs, and the test fills it",
        expected: "The affected member reports that Raft has stopped. The other members accept writes again within 1 s. No session is lost. The member recovers within 5 s after disk space is freed.",
        coverage: Measured(
            in_suite(NEEDS_MOUNTS, disks::disk_fills_up),
            "`group`: `full_disk_pauses_writes_until_space_is_freed`",
        ),
    },
    FaultCase {
        number: 10,
        fault: "Every fsync takes 2 s, then every fsync fails",
        injection: "strace on a follower, with `inject=fdatasync:delay_enter` and `:error=EIO`",
        expected: "Writes commit within 1 s. The follower keeps its sessions and answers metrics requests within 500 ms. It recovers once the disk does.",
        coverage: Measured(
            in_suite(NEEDS_STRACE, disks::fsync_is_slow_then_fails),
            "`group`: `disk_failure_stops_only_that_member`",
        ),
    },
    FaultCase {
        number: 11,
        fault: "The Raft log has a torn write or a flipped bit",
        injection: "One bit is flipped in each page of a follower's log",
        expected: "A torn write is discarded. If a bit is flipped, the agent replaces its log and rejoins with the same ID. Writes commit within 1 s.",
        coverage: Measured(
            e2e_only(NO_REQUIREMENTS, disks::log_is_corrupted),
            "`group`: `bit_flip_is_detected_or_harmless`, `truncated_file_is_rejected`, `transactions_are_atomic`",
        ),
    },
    FaultCase {
        number: 12,
        fault: "Power fails between any two disk operations",
        injection: "An in-memory disk simulates a power failure at each sync and discards unsynced data",
        expected: "Every acknowledged write survives.",
        coverage: ExistingTests("`group`: `acknowledged_writes_survive_power_loss_at_any_sync`"),
    },
    FaultCase {
        number: 13,
        fault: "A voter's data is wiped",
        injection: "The agent's data directory is deleted and the agent is restarted",
        expected: "The agent enrolls with a new ID, and no process panics.",
        coverage: Measured(
            e2e_only(NO_REQUIREMENTS, disks::data_dir_is_wiped),
            "reusing the old ID: `group`: `member_with_lost_or_corrupt_log_rejoins_as_learner`",
        ),
    },
    FaultCase {
        number: 14,
        fault: "A member restarts at the same address",
        injection: "`kill -9`, a write, then a restart",
        expected: "The member catches up within 2 s of starting.",
        coverage: Measured(
            in_suite(NO_REQUIREMENTS, group::member_restarts_at_same_address),
            "`group`: `channel_is_reused_until_failures_or_address_change`",
        ),
    },
    FaultCase {
        number: 15,
        fault: "A member needs a snapshot",
        injection: "A member misses 1,050 writes, and the leader is killed while that member is catching up",
        expected: "The member catches up from the current leader within 5 s.",
        coverage: Measured(
            e2e_only(
                NO_REQUIREMENTS,
                group::leader_killed_during_snapshot_transfer,
            ),
            "`group`: `new_member_gets_snapshot_after_compaction`, `file_stays_small_after_100k_changes`",
        ),
    },
    FaultCase {
        number: 16,
        fault: "Members swap addresses, a group is bootstrapped twice, or a request comes from another group",
        injection: "The ports of two stopped members are swapped",
        expected: "No member is mistaken for another. All members reconnect within 10 s.",
        coverage: Measured(
            in_suite(NO_REQUIREMENTS, group::members_swap_addresses),
            "`group`: `misaddressed_rpcs_are_rejected`, `bootstrap_on_existing_member_creates_no_second_group`; `group_isolation`",
        ),
    },
    FaultCase {
        number: 17,
        fault: "An agent's tunnels are blackholed in both directions",
        injection: "A relay blocks all traffic under a load of 80 new sessions/s",
        expected: "The gateway stops routing new sessions to the agent within 4 s. The agent's tunnels close after 8 s. The agent reconnects within 10 s after the fault ends.",
        coverage: Measured(
            e2e_only(NO_REQUIREMENTS, tunnels::blackhole_both_directions),
            "`black_hole` (one of two tunnels); `e2e black_hole` (dropped packets)",
        ),
    },
    FaultCase {
        number: 18,
        fault: "An agent's tunnels are blackholed in one direction",
        injection: "A relay blocks traffic in one direction under a load of 80 new sessions/s",
        expected: "Same as row 17, with one exception. If the agent can send traffic but not receive it, the gateway may keep routing new sessions to the agent for up to 9 s.",
        coverage: Measured(
            e2e_only(NO_REQUIREMENTS, tunnels::blackhole_one_direction),
            "`black_hole` (one of two tunnels)",
        ),
    },
    FaultCase {
        number: 19,
        fault: "A middlebox drops connections that are idle for a minute",
        injection: "The longest gap in tunnel traffic is measured with 300 idle sessions",
        expected: "Each end of a tunnel sends a keepalive at least every 6 s. No session is lost.",
        coverage: Measured(
            e2e_only(NO_REQUIREMENTS, tunnels::idle_tunnels_send_keepalives),
            "",
        ),
    },
    FaultCase {
        number: 20,
        fault: "A tunnel answers pings but carries no data",
        injection: "A scripted tunnel peer",
        expected: "The tunnel is replaced within 25 s.",
        coverage: ExistingTests(
            "`tunnel_liveness`; `proxy`: `tunnel_failing_echo_checks_is_closed`",
        ),
    },
    FaultCase {
        number: 21,
        fault: "Gateways undergo a rolling restart",
        injection: "Three gateways are restarted one at a time with SIGTERM, under a load of 100 new sessions/s",
        expected: "New sessions succeed as long as the caller tries more than one gateway address.",
        coverage: ExistingTests("`multi_gateway`; single gateway: `gateway_restart`, `drain`"),
    },
    FaultCase {
        number: 22,
        fault: "All agents are disconnected from the gateway at once",
        injection: "A gateway with five agents is killed and restarted after 3 s",
        expected: "All agents retry with backoff and reconnect within 10 s.",
        coverage: Measured(
            e2e_only(NO_REQUIREMENTS, tunnels::gateway_killed),
            "`e2e thundering_herd` (1,000 agents); `core`: `reconnect_time_is_bounded_by_handshake_capacity`; [simulation](reconnect-simulation.md)",
        ),
    },
    FaultCase {
        number: 23,
        fault: "An agent crashes",
        injection: "`kill -9` of one of three agents, with 300 open sessions and 200 new sessions/s",
        expected: "The next session opens within 100 ms. A new session fails only if the agent crashes while opening it. Established sessions on that agent are reset when the agent restarts or when its peers confirm the crash. The other agents share the load evenly.",
        coverage: Measured(
            in_suite(NO_REQUIREMENTS, members::agent_killed),
            "`failover`; `e2e postgres`",
        ),
    },
    FaultCase {
        number: 24,
        fault: "An agent is stopped during a slow session",
        injection: "SIGTERM",
        expected: "The existing session finishes within the drain timeout. No new sessions are routed to the agent.",
        coverage: ExistingTests(
            "`admin_state`: `terminated_agent_finishes_sessions_before_exit`; `drain_migration`",
        ),
    },
    FaultCase {
        number: 25,
        fault: "A caller reads slowly",
        injection: "A 10 KB/s reader shares a tunnel with fast sessions",
        expected: "The fast sessions are unaffected, and memory use stays bounded.",
        coverage: ExistingTests("`slow_reader`; `e2e slow_reader`"),
    },
    FaultCase {
        number: 26,
        fault: "Bulk transfers compete with interactive traffic",
        injection: "Both kinds of traffic share one tunnel",
        expected: "The p99 latency of interactive traffic rises by less than 50 ms.",
        coverage: ExistingTests(
            "`tunnel`: `small_write_is_sent_before_bulk_data`; [benchmark](bench/README.md)",
        ),
    },
    FaultCase {
        number: 27,
        fault: "Thousands of sessions are idle",
        injection: "5,000 idle sessions",
        expected: "Each session uses at most 20 KiB of memory.",
        coverage: ExistingTests("`e2e idle`"),
    },
    FaultCase {
        number: 28,
        fault: "The network has high latency or packet loss",
        injection: "5% packet loss at the gateway and agent hosts; a relay that adds delay",
        expected: "Every byte arrives exactly once. On a high-latency link, the goal is 70% of plain TCP throughput, but this test does not check throughput.",
        coverage: Measured(
            e2e_only(NEEDS_NFTABLES, tunnels::packet_loss),
            "added delay: [benchmark](bench/README.md)",
        ),
    },
    FaultCase {
        number: 29,
        fault: "A target refuses connections",
        injection: "A port with no listener",
        expected: "The caller gets an error within 100 ms, and no agent is ejected.",
        coverage: Measured(
            in_suite(NO_REQUIREMENTS, targets::target_refuses_connections),
            "`target_failures`",
        ),
    },
    FaultCase {
        number: 30,
        fault: "A target does not respond",
        injection: "A listener with a full accept queue",
        expected: "The gateway tries two agents and returns an error to the caller within 10.5 s. Sessions to other targets open within 100 ms.",
        coverage: Measured(
            e2e_only(NO_REQUIREMENTS, targets::target_does_not_respond),
            "`target_failures`",
        ),
    },
    FaultCase {
        number: 31,
        fault: "A target is unreachable from one agent",
        injection: "nftables rejects connections on that agent's host",
        expected: "All sessions open successfully. The gateway stops choosing that agent after at most 5 failed attempts. The agent is eligible for sessions again within 15 s after the fault ends.",
        coverage: Measured(
            in_suite(NEEDS_NFTABLES, members::target_unreachable_from_one_agent),
            "",
        ),
    },
    FaultCase {
        number: 32,
        fault: "An agent is slow",
        injection: "A relay adds 100 ms to each round trip",
        expected: "The slow agent receives less than 5% of new sessions.",
        coverage: Measured(
            e2e_only(NO_REQUIREMENTS, members::agent_is_slow),
            "fast failures: `core`: `fast_failures_do_not_attract_sessions`",
        ),
    },
    FaultCase {
        number: 33,
        fault: "All agents wrongly appear unhealthy",
        injection: "A target refuses connections until every agent reports that it is down",
        expected: "New sessions open as soon as the target recovers, and the gateway spreads them across multiple agents.",
        coverage: Measured(
            e2e_only(NO_REQUIREMENTS, targets::all_agents_report_target_down),
            "`core`: `panic_mode_skips_only_drained_or_disconnected_members`",
        ),
    },
    FaultCase {
        number: 34,
        fault: "Thousands of clients stall during the handshake",
        injection: "1,000 connections that each send half a TLS ClientHello",
        expected: "A legitimate agent connects within 1 s.",
        coverage: ExistingTests(
            "`stalled_handshakes`; `gateway`: `silent_connections_do_not_block_agents`, `idle_unauthenticated_api_clients_do_not_block_agents`",
        ),
    },
    FaultCase {
        number: 35,
        fault: "A peer sends malformed frames or a flood of resets",
        injection: "Scripted tunnel peers and fuzzers",
        expected: "The peer's tunnel closes with a protocol error, and other tunnels are unaffected.",
        coverage: ExistingTests(
            "`malformed_frames`; `tunnel`: `machine/tests/violations`, the fuzz targets",
        ),
    },
    FaultCase {
        number: 36,
        fault: "A connected agent's certificate expires and cannot be renewed",
        injection: "Certificates expire after one minute, and a relay refuses new connections",
        expected: "Sessions continue and the agent logs a warning. When the agent can connect again, it renews the expired certificate.",
        coverage: Measured(
            e2e_only(NO_REQUIREMENTS, identities::certificate_expires),
            "`certificates`; `agent`: `expired_agent_reenrolls_with_same_id`",
        ),
    },
    FaultCase {
        number: 37,
        fault: "A token is rotated, an agent is revoked, or the CA is rotated",
        injection: "CLI commands, with 60 open sessions",
        expected: "No sessions are lost when a token or the CA is rotated. The revoked agent is disconnected within 10 s.",
        coverage: Measured(
            in_suite(NO_REQUIREMENTS, identities::agent_revoked),
            "CA rotation: `identity`: `root_rotation_keeps_connections_open`; `enrollment`",
        ),
    },
    FaultCase {
        number: 38,
        fault: "A peer presents the wrong certificate or a padded chain",
        injection: "Crafted certificates",
        expected: "The connection is rejected.",
        coverage: ExistingTests(
            "`identity`: `extra_chain_certificates_do_not_affect_identity`, `unexpected_peer_fails_hostname_check`; `group_isolation`",
        ),
    },
    FaultCase {
        number: 39,
        fault: "Two machines use the same identity",
        injection: "A second agent is started from a copy of a running agent's data directory",
        expected: "The original stays connected to the gateway. The copy is refused, and logs the identity conflict within 2 s.",
        coverage: Measured(
            e2e_only(NO_REQUIREMENTS, identities::duplicate_identity),
            "`proxy`: `running_original_keeps_its_identity`",
        ),
    },
    FaultCase {
        number: 40,
        fault: "Two versions run at the same time",
        injection: "A rolling upgrade of the gateway and agents, including a rollback of one agent, under a load of 100 new sessions/s",
        expected: "New sessions and config writes succeed at every step of the upgrade. If the versions are incompatible, Warren reports the mismatch.",
        coverage: ExistingTests(
            "`manual::mixed_versions`; `tunnel`: `version_mismatch_names_side_to_upgrade`",
        ),
    },
    FaultCase {
        number: 41,
        fault: "Members restart faster than the group stabilizes",
        injection: "Each member is killed with `kill -9` and restarted as soon as the previous one is ready",
        expected: "A new session fails only if its agent is killed while opening it. Writes resume within 2 s of the last restart.",
        coverage: Measured(
            in_suite(NO_REQUIREMENTS, members::rapid_rolling_restart),
            "",
        ),
    },
    FaultCase {
        number: 42,
        fault: "The group grows from three members to five, then shrinks to three and loses its leader",
        injection: "Two agents are added, then two are revoked and restarted",
        expected: "Writes resume within 1 s. Removed members cannot rejoin.",
        coverage: Measured(
            in_suite(NO_REQUIREMENTS, members::group_grows_and_shrinks),
            "`group`: `followers_and_leader_can_be_removed`",
        ),
    },
    FaultCase {
        number: 43,
        fault: "Random faults occur for hours",
        injection: "[Seeded chaos test](README.md#chaos-tests)",
        expected: "All invariants hold.",
        coverage: ExistingTests("`chaos`; `e2e chaos`"),
    },
    FaultCase {
        number: 44,
        fault: "An agent restarts on a full or read-only disk",
        injection: "The data directory is on a tmpfs that is remounted read-only, or has no free blocks or inodes",
        expected: "The agent serves sessions from its last config and reports `disk_unwritable`. It recovers by itself.",
        coverage: ExistingTests("`degraded`: `agent_restarts_on_a_full_or_read_only_disk`"),
    },
    FaultCase {
        number: 45,
        fault: "A gateway restarts on a full or read-only disk",
        injection: "The SQLite store is on a tmpfs that is filled or remounted read-only, after a crash and after a clean shutdown",
        expected: "Agents, callers and admin reads are served. Changes are rejected with the cause. The gateway recovers by itself.",
        coverage: ExistingTests(
            "`degraded`: `gateway_restarts_on_a_full_disk`, `gateway_restarts_on_a_read_only_disk`",
        ),
    },
    FaultCase {
        number: 46,
        fault: "A gateway restarts while PostgreSQL is down or read-only",
        injection: "The server is stopped, or `default_transaction_read_only` is set",
        expected: "Agents, callers and admin reads are served, and revoked ones are refused. Changes are rejected with the cause. The gateway recovers by itself.",
        coverage: ExistingTests(
            "`degraded`: `gateway_restarts_while_postgres_is_unreachable`, `gateway_restarts_while_postgres_is_read_only`",
        ),
    },
];
