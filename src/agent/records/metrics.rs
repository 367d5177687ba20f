//! Names and descriptions of the agent's Prometheus metrics.

use warren_core::{
    id::Name,
    metric_description::{
        MetricInfo,
        MetricKind::{Counter, Gauge, Histogram},
        metric,
    },
};
pub use warren_exec::{COMMAND_QUEUE_CALLS_TOTAL, COMMAND_QUEUE_LENGTH};
pub use warren_secrets::SECRET_REFUSALS_TOTAL;

pub const INFO: &str = "warren_agent_info";
pub const TUNNELS: &str = "warren_agent_tunnels";
pub const SESSIONS: &str = "warren_agent_sessions";
pub const SESSIONS_TOTAL: &str = "warren_agent_sessions_total";
pub const REQUESTS_TOTAL: &str = "warren_agent_requests_total";
pub const DIAL_DURATION: &str = "warren_agent_dial_duration_seconds";
pub const RESOURCE_HEALTH: &str = "warren_agent_resource_health";
pub const RESOURCE_CONDITION: &str = "warren_agent_resource_condition";
pub const TARGET_FAILOVERS_TOTAL: &str = "warren_agent_target_failovers_total";
pub const RECONNECTS_TOTAL: &str = "warren_agent_reconnects_total";
pub const CERTIFICATE_EXPIRY: &str = "warren_agent_certificate_expiry_timestamp_seconds";
pub const AUDIT_LOG_LINES_TOTAL: &str = "warren_agent_audit_log_lines_total";
pub const EGRESS_DENIED_TOTAL: &str = "warren_agent_egress_denied_total";
pub const PREVIOUS_SECRET_USES_TOTAL: &str = "warren_agent_previous_secret_uses_total";
pub const BANDWIDTH_SHARE: &str = "warren_agent_bandwidth_share_bytes_per_second";
pub const BANDWIDTH_BYTES_TOTAL: &str = "warren_agent_bandwidth_bytes_total";
pub const BANDWIDTH_WAITING_SESSIONS: &str = "warren_agent_bandwidth_waiting_sessions";
pub const PEERS: &str = "warren_agent_peers";
pub const RELAY_FAILURES_TOTAL: &str = "warren_agent_relay_failures_total";
pub const PEER_CONNECTIONS_REJECTED_TOTAL: &str = "warren_agent_peer_connections_rejected_total";

/// All agent metrics, including those that `warren-exec` and `warren-secrets` record.
pub const CATALOG: &[MetricInfo] = &[
    metric(
        INFO,
        Gauge,
        &["group", "agent", "id"],
        "The agent's group, name and ID. Use this metric to add those labels to other agent metrics. The value is always 1.",
    ),
    metric(
        TUNNELS,
        Gauge,
        &[],
        "Number of verified tunnels to gateways.",
    ),
    metric(
        SESSIONS,
        Gauge,
        &[],
        "Number of active sessions on this agent.",
    ),
    metric(
        SESSIONS_TOTAL,
        Counter,
        &["result"],
        "Number of session requests that this agent has received, by result.",
    ),
    metric(
        REQUESTS_TOTAL,
        Counter,
        &["resource", "status"],
        "Number of requests to HTTP, folder and command resources, by status class (such as 2xx or 5xx).",
    ),
    metric(
        COMMAND_QUEUE_LENGTH,
        Gauge,
        &["command"],
        "Number of calls that are waiting because their command is at its concurrency limit.",
    ),
    metric(
        COMMAND_QUEUE_CALLS_TOTAL,
        Counter,
        &["command", "result"],
        "Number of calls that arrived while their command was at its concurrency limit, by result: started, full (the queue was full), timeout or canceled (the caller disconnected).",
    ),
    metric(
        DIAL_DURATION,
        Histogram,
        &[],
        "Time taken to resolve a target's address and connect to it, in seconds.",
    ),
    metric(
        RESOURCE_HEALTH,
        Gauge,
        &["resource"],
        "Resource health as seen by this agent: 1 (up), 0.5 (suspect) or 0 (down).",
    ),
    metric(
        RESOURCE_CONDITION,
        Gauge,
        &["resource", "condition"],
        "Why a resource is failing health checks on this agent. The value is 1, and the series exists only while the condition applies.",
    ),
    metric(
        TARGET_FAILOVERS_TOTAL,
        Counter,
        &["resource"],
        "Number of times that a session or health check moved on to a resource's next target because one failed.",
    ),
    metric(
        AUDIT_LOG_LINES_TOTAL,
        Counter,
        &["result"],
        "Number of entries for the site's audit log, by result: written, dropped (the disk is too slow, or the log is over its budget) or failed.",
    ),
    metric(
        RECONNECTS_TOTAL,
        Counter,
        &["reason"],
        "Lost tunnels and failed connection attempts, by reason.",
    ),
    metric(
        CERTIFICATE_EXPIRY,
        Gauge,
        &[],
        "Expiration time of the agent certificate, in seconds since the Unix epoch.",
    ),
    metric(
        EGRESS_DENIED_TOTAL,
        Counter,
        &["policy"],
        "Number of outbound connections denied by a policy, including health checks and peer connections. The `policy` label is `group` (the group's destination rules), `site` (the agent's egress policy) or `listener` (the target is an agent's own port).",
    ),
    metric(
        SECRET_REFUSALS_TOTAL,
        Counter,
        &["rule"],
        "Number of times that a secret's policy refused a use, including health checks. The `rule` label is `server`, `use`, `private_key`, `virtual_host`, `token_url`, `weak_auth`, `tls_required`, `tls_unverified`, `user`, `read_only`, `method`, `path`, `request_override` or `form_body`.",
    ),
    metric(
        PREVIOUS_SECRET_USES_TOTAL,
        Counter,
        &["secret"],
        "Number of logins and requests that used a secret's previous value, because the target rejects the current one. It increases until a rotation is complete.",
    ),
    metric(
        BANDWIDTH_SHARE,
        Gauge,
        &["resource", "direction"],
        "The part of a bandwidth limit that this agent may use now. The `resource` label is empty for the limit on all sessions. The `direction` label is `outbound` (from the site) or `inbound`.",
    ),
    metric(
        BANDWIDTH_BYTES_TOTAL,
        Counter,
        &["resource", "direction"],
        "Bytes counted against a bandwidth limit, including estimated headers.",
    ),
    metric(
        BANDWIDTH_WAITING_SESSIONS,
        Gauge,
        &["resource", "direction"],
        "Average number of sessions that a bandwidth limit delayed in the last 100 ms.",
    ),
    metric(
        PEERS,
        Gauge,
        &["path"],
        "Number of other agents in the group that this agent reaches, by path: direct or relay.",
    ),
    metric(
        RELAY_FAILURES_TOTAL,
        Counter,
        &[],
        "Number of failed attempts to reach another agent through the gateway's relay. It also increases while that agent is down.",
    ),
    metric(
        PEER_CONNECTIONS_REJECTED_TOTAL,
        Counter,
        &["reason"],
        "Number of connections rejected on the peer port, by reason.",
    ),
];

pub fn count_previous_secret_use(secret: &Name) {
    ::metrics::counter!(PREVIOUS_SECRET_USES_TOTAL, "secret" => secret.to_string()).increment(1);
}
