//! Names and descriptions of the Raft and group metrics.

use warren_core::metric_description::{
    MetricInfo,
    MetricKind::{Counter, Gauge, Histogram},
    metric,
};

pub const RAFT_TERM: &str = "warren_raft_term";
pub const RAFT_IS_LEADER: &str = "warren_raft_is_leader";
pub const RAFT_LAST_LOG_INDEX: &str = "warren_raft_last_log_index";
pub const RAFT_COMMITTED_INDEX: &str = "warren_raft_committed_index";
pub const RAFT_APPLIED_INDEX: &str = "warren_raft_applied_index";
pub const RAFT_LEADER_CHANGES_TOTAL: &str = "warren_raft_leader_changes_total";
pub const RAFT_ELECTIONS_TOTAL: &str = "warren_raft_elections_total";
pub const RAFT_APPEND_DURATION: &str = "warren_raft_append_duration_seconds";
pub const GROUP_REVISION: &str = "warren_group_config_revision";
pub const GROUP_VOTERS: &str = "warren_group_voters";
pub const GROUP_MEMBERS: &str = "warren_group_members";
pub const GROUP_QUORUM: &str = "warren_group_has_quorum";
pub const RAFT_REPAIRS_TOTAL: &str = "warren_raft_repairs_total";
pub const GROUP_PEER_REQUESTS_REJECTED_TOTAL: &str = "warren_group_peer_requests_rejected_total";
pub const GROUP_BANDWIDTH_REPORT_FAILURES_TOTAL: &str =
    "warren_group_bandwidth_report_failures_total";
pub const GROUP_PROPOSALS_TOTAL: &str = "warren_group_proposals_total";

/// The type, labels and description of each metric.
pub const CATALOG: &[MetricInfo] = &[
    metric(RAFT_TERM, Gauge, &[], "Current Raft term of this member."),
    metric(
        RAFT_IS_LEADER,
        Gauge,
        &[],
        "Whether this member is the Raft leader (1) or not (0).",
    ),
    metric(
        RAFT_LAST_LOG_INDEX,
        Gauge,
        &[],
        "Index of the last entry in this member's Raft log.",
    ),
    metric(
        RAFT_COMMITTED_INDEX,
        Gauge,
        &[],
        "Highest Raft log index that this member knows to be committed.",
    ),
    metric(
        RAFT_APPLIED_INDEX,
        Gauge,
        &[],
        "Highest Raft log index that this member has applied.",
    ),
    metric(
        RAFT_LEADER_CHANGES_TOTAL,
        Counter,
        &[],
        "Number of leader changes that this member has seen.",
    ),
    metric(
        RAFT_ELECTIONS_TOTAL,
        Counter,
        &[],
        "Number of elections that this member has started.",
    ),
    metric(
        RAFT_APPEND_DURATION,
        Histogram,
        &[],
        "Time to write Raft log entries to disk, including fsync, in seconds.",
    ),
    metric(
        GROUP_REVISION,
        Gauge,
        &[],
        "Latest revision of the group's config that this agent has applied.",
    ),
    metric(
        GROUP_VOTERS,
        Gauge,
        &[],
        "Number of voters in the Raft group.",
    ),
    metric(
        GROUP_MEMBERS,
        Gauge,
        &["health"],
        "Number of Raft members in each health state (up, suspect or down), as reported by their peers.",
    ),
    metric(
        GROUP_QUORUM,
        Gauge,
        &[],
        "Whether the group has quorum (1) or not (0), as seen by this member.",
    ),
    metric(
        RAFT_REPAIRS_TOTAL,
        Counter,
        &["reason"],
        "Number of automatic repairs of Raft on this member, by reason: restart, corrupt_log, diverged_log, follower_rollback, superseded, epoch_started, grant_declined, unreadable_config or unsaved_config.",
    ),
    metric(
        GROUP_BANDWIDTH_REPORT_FAILURES_TOTAL,
        Counter,
        &[],
        "Number of bandwidth reports that did not reach another agent. If that agent is serving sessions, the group can exceed its bandwidth limits.",
    ),
    metric(
        GROUP_PROPOSALS_TOTAL,
        Counter,
        &["result"],
        "Number of Raft proposals submitted through this member, by result: applied, refused or an error code.",
    ),
    metric(
        GROUP_PEER_REQUESTS_REJECTED_TOTAL,
        Counter,
        &["reason"],
        "Number of requests from peers that this agent rejected, by reason: revoked, not_a_member, not_a_voter, newer_epoch, stale_epoch, log_lost, log_behind, duplicate_process or misaddressed.",
    ),
];

pub(crate) fn count_repair(reason: &'static str) {
    metrics::counter!(RAFT_REPAIRS_TOTAL, "reason" => reason).increment(1);
}

pub(crate) fn count_rejection(reason: &'static str) {
    metrics::counter!(GROUP_PEER_REQUESTS_REJECTED_TOTAL, "reason" => reason).increment(1);
}
