//! The gateway's metrics.

use std::time::{SystemTime, UNIX_EPOCH};

use metrics::{counter, gauge};
use warren_core::catalogue::{Kind, Metric};

/// Verified tunnels.
pub const TUNNELS: &str = "warren_gateway_tunnels";
/// Members by status.
pub const AGENTS: &str = "warren_gateway_agents";
/// Whether each member takes sessions.
pub const AGENT_SERVING: &str = "warren_gateway_agent_serving";
/// The group's state.
pub const GROUP_STATE: &str = "warren_gateway_group_state";
/// Why the group is in its state.
pub const GROUP_REASON: &str = "warren_gateway_group_reason";
/// Since when it is.
pub const GROUP_STATE_CHANGE: &str = "warren_gateway_group_state_change_timestamp_seconds";
/// Sessions open or being opened.
pub const SESSIONS: &str = "warren_gateway_sessions";
/// Sessions carried for other gateways.
pub const PEER_SESSIONS: &str = "warren_gateway_peer_sessions";
/// Sessions that ended, by how.
pub const SESSIONS_TOTAL: &str = "warren_gateway_sessions_total";
/// From the caller's connection to the target's acceptance.
pub const SESSION_OPEN_DURATION: &str = "warren_gateway_session_open_duration_seconds";
/// Bytes of sessions.
pub const SESSION_BYTES_TOTAL: &str = "warren_gateway_session_bytes_total";
/// Opens tried again on another member.
pub const RETRIES_TOTAL: &str = "warren_gateway_retries_total";
/// Callers that were passed on to another gateway.
pub const FORWARDED_TOTAL: &str = "warren_gateway_forwarded_total";
/// Tunnels to other gateways.
pub const PEERS: &str = "warren_gateway_peers";
/// Connections, tunnels and calls that were turned away.
pub const REJECTED_TOTAL: &str = "warren_gateway_rejected_total";
/// Lines of ended sessions.
pub const ACCESS_LOG_ENTRIES_TOTAL: &str = "warren_gateway_access_log_entries_total";
/// Calls of agents about their identities.
pub const ENROLLMENT_REQUESTS_TOTAL: &str = "warren_gateway_enrollment_requests_total";
/// Agents whose identity was copied.
pub const CLONED_AGENTS: &str = "warren_gateway_cloned_agents";
/// Ports that refuse callers.
pub const UNAVAILABLE_LISTENERS: &str = "warren_gateway_unavailable_listeners";
/// Config revision.
pub const CONFIG_REVISION: &str = "warren_gateway_config_revision";
/// End of certificates.
pub const CERTIFICATE_EXPIRY: &str = "warren_gateway_certificate_expiry_timestamp_seconds";

/// All metrics of this crate.
pub const CATALOGUE: &[Metric] = &[
    metric(
        UNAVAILABLE_LISTENERS,
        Kind::Gauge,
        &[],
        "Number of resource listeners that are refusing connections because no agent can reach the target.",
    ),
    metric(
        TUNNELS,
        Kind::Gauge,
        &["group"],
        "Number of tunnels to this gateway that are connected and verified.",
    ),
    metric(AGENTS, Kind::Gauge, &["group", "status"], "Number of agents known to this gateway, by status."),
    metric(
        AGENT_SERVING,
        Kind::Gauge,
        &["group", "agent"],
        "Whether the agent accepts sessions from this gateway (1) or is not responding (0). Not reported while the agent is draining, disabled or stopping. If you run multiple gateways, use the maximum value.",
    ),
    metric(
        GROUP_STATE,
        Kind::Gauge,
        &["group", "state"],
        "Group state: 1 for the current state (awaiting_setup, healthy, at_risk, degraded or down) and 0 for the others.",
    ),
    metric(
        GROUP_REASON,
        Kind::Gauge,
        &["group", "reason"],
        "Reason for the group state, such as quorum_at_risk: 1 for the current reason and 0 for the others.",
    ),
    metric(
        GROUP_STATE_CHANGE,
        Kind::Gauge,
        &["group"],
        "Unix timestamp, in seconds, of the group's last state change as seen by this gateway.",
    ),
    metric(
        SESSIONS,
        Kind::Gauge,
        &["group"],
        "Number of caller sessions on this gateway, including sessions that are still being opened.",
    ),
    metric(
        PEER_SESSIONS,
        Kind::Gauge,
        &["group"],
        "Number of active sessions that peer gateways have forwarded to this gateway.",
    ),
    metric(
        SESSIONS_TOTAL,
        Kind::Counter,
        &["group", "result"],
        "Number of sessions that completed or failed, by result.",
    ),
    metric(
        SESSION_OPEN_DURATION,
        Kind::Histogram,
        &["group"],
        "Time taken to open a session, in seconds. Measured from when the caller connects until the agent reaches the target, including retries.",
    ),
    metric(
        SESSION_BYTES_TOTAL,
        Kind::Counter,
        &["group", "direction"],
        "Number of bytes transferred in sessions, by direction: to_target or to_caller.",
    ),
    metric(
        RETRIES_TOTAL,
        Kind::Counter,
        &["reason"],
        "Number of connection attempts that failed and were retried on another agent, by failure reason.",
    ),
    metric(
        FORWARDED_TOTAL,
        Kind::Counter,
        &["result"],
        "Number of sessions forwarded to peer gateways, by result. A gateway forwards a session when none of its own agents is available.",
    ),
    metric(PEERS, Kind::Gauge, &[], "Number of peer gateways available for session forwarding."),
    metric(
        REJECTED_TOTAL,
        Kind::Counter,
        &["reason"],
        "Number of connections, tunnels and requests that were rejected, by reason.",
    ),
    metric(
        warren_store::audit::AUDIT_ENTRIES_DROPPED_TOTAL,
        Kind::Counter,
        &["reason"],
        "Number of audit log entries dropped, by reason. The reason is rate_limited (one user sent more than 5 failed requests per second), store_unavailable (the write failed) or evicted (the audit log was full).",
    ),
    metric(
        ACCESS_LOG_ENTRIES_TOTAL,
        Kind::Counter,
        &["result"],
        "Number of session records sent to the access log or the failed-session log, by result: written, dropped (queue full) or failed (write error).",
    ),
    metric(
        ENROLLMENT_REQUESTS_TOTAL,
        Kind::Counter,
        &["method", "result"],
        "Number of requests that agents made to the enrollment API, by method (enroll, renew, confirm, discover or leave) and result.",
    ),
    metric(
        CLONED_AGENTS,
        Kind::Gauge,
        &["group"],
        "Number of agents whose identity is in use on more than one host. Revoked agents are not counted.",
    ),
    metric(
        CONFIG_REVISION,
        Kind::Gauge,
        &["group"],
        "Current config revision of the group, as reported by most of its Raft voters.",
    ),
    metric(
        CERTIFICATE_EXPIRY,
        Kind::Gauge,
        &["certificate"],
        "Expiration time of the CA certificate (ca) and the gateway certificate (gateway), in seconds since the Unix epoch.",
    ),
];

/// Why a connection or a tunnel was turned away.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Rejected {
    /// Evicted from the pool of unauthenticated connections before the handshake completed.
    HandshakeEvicted,
    HandshakeTimeout,
    HandshakeFailed(&'static str),
    /// No request arrived within the deadline.
    Silent,
    /// The client was not identified in the time that strangers have, or newer strangers took its place.
    Stranger,
    ConnectionsFull,
    /// A request's head is longer than those of agents and people ever are. Over HTTP/2 the library refuses
    /// such requests, and they are not counted here.
    HeadTooLarge,
    RequestTooLarge,
    /// Neither a tunnel nor a call of the API.
    UnknownPath,
    Identity(&'static str),
    Revoked,
    UnknownAgent,
    /// A gateway that is not on this store.
    UnknownGateway,
    TunnelsFull,
    Stopping,
    Store,
    Upgrade,
    Unverified,
    /// The agent speaks no protocol version of this gateway.
    VersionMismatch,
    /// The registry rejected the tunnel, for this reason.
    NotAdmitted(&'static str),
}

impl Rejected {
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::HandshakeEvicted => "handshake_evicted",
            Self::HandshakeTimeout => "handshake_timeout",
            Self::HandshakeFailed(reason) | Self::Identity(reason) | Self::NotAdmitted(reason) => reason,
            Self::Silent => "request_timeout",
            Self::Stranger => "unauthenticated",
            Self::ConnectionsFull => "connection_limit",
            Self::HeadTooLarge => "headers_too_large",
            Self::RequestTooLarge => "request_too_large",
            Self::UnknownPath => "unknown_path",
            Self::Revoked => "revoked",
            Self::UnknownAgent => "unknown_agent",
            Self::UnknownGateway => "unknown_gateway",
            Self::TunnelsFull => "tunnel_limit",
            Self::Stopping => "stopping",
            Self::Store => "store_unavailable",
            Self::Upgrade => "invalid_upgrade",
            Self::Unverified => "tunnel_unverified",
            Self::VersionMismatch => "version_mismatch",
        }
    }
}

pub(crate) fn rejected(reason: Rejected) {
    counter!(REJECTED_TOTAL, "reason" => reason.as_str()).increment(1);
}

/// Counts a call or an enrolment that was refused.
pub fn refused_call(reason: &str) {
    counter!(REJECTED_TOTAL, "reason" => reason.to_owned()).increment(1);
}

/// What happened to a session's line.
#[derive(Debug, Clone, Copy)]
pub(crate) enum LineResult {
    Written,
    Dropped,
    Failed,
}

impl LineResult {
    pub(crate) const ALL: [Self; 3] = [Self::Written, Self::Dropped, Self::Failed];
}

pub(crate) fn session_lines(result: LineResult, lines: u64) {
    let result = match result {
        LineResult::Written => "written",
        LineResult::Dropped => "dropped",
        LineResult::Failed => "failed",
    };
    counter!(ACCESS_LOG_ENTRIES_TOTAL, "result" => result).increment(lines);
}

/// Counts an agent's call about its identity; `result` is `ok`, or the reason of the refusal.
pub fn enrolment_call(call: &'static str, result: &str) {
    counter!(ENROLLMENT_REQUESTS_TOTAL, "method" => call, "result" => result.to_owned()).increment(1);
}

pub fn copied_agents(group: &str, count: usize) {
    gauge!(CLONED_AGENTS, "group" => group.to_owned()).set(count as f64);
}

pub(crate) fn retried(reason: &'static str) {
    counter!(RETRIES_TOTAL, "reason" => reason).increment(1);
}

pub(crate) fn passed_on(result: &'static str) {
    counter!(FORWARDED_TOTAL, "result" => result).increment(1);
}

pub(crate) fn refusing(count: u32) {
    gauge!(UNAVAILABLE_LISTENERS).set(f64::from(count));
}

pub(crate) fn neighbours(count: usize) {
    gauge!(PEERS).set(count as f64);
}

pub fn certificate(name: &'static str, not_after: SystemTime) {
    let expires = not_after.duration_since(UNIX_EPOCH).unwrap_or_default();
    gauge!(CERTIFICATE_EXPIRY, "certificate" => name).set(expires.as_secs_f64());
}

const fn metric(
    name: &'static str,
    kind: Kind,
    labels: &'static [&'static str],
    help: &'static str,
) -> Metric {
    Metric { name, kind, labels, help }
}
