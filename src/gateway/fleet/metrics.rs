//! Names and descriptions of the gateway's metrics, and functions that record the simple ones.

use std::time::{SystemTime, UNIX_EPOCH};

use metrics::{counter, gauge};
use warren_core::metric_description::{
    MetricInfo,
    MetricKind::{Counter, Gauge, Histogram},
    metric,
};
use warren_fs::line_appender::LineResult;
use warren_identity::bearer_secret::hash_secret;

/// Histogram buckets, ranging from a loopback round trip to the longest timeout.
pub const BUCKETS_SECONDS: [f64; 16] = [
    0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0,
    60.0,
];

/// Verified tunnels.
pub const TUNNELS: &str = "warren_gateway_tunnels";
/// Whether this gateway is ready.
pub const READY: &str = "warren_gateway_ready";
/// The status and Raft role of each agent.
pub const AGENT_STATUS: &str = "warren_gateway_agent_status";
/// The open sessions of each agent.
pub const AGENT_SESSIONS: &str = "warren_gateway_agent_sessions";
/// The current conditions of each agent.
pub const AGENT_CONDITION: &str = "warren_gateway_agent_condition";
/// The current conditions of each group.
pub const GROUP_CONDITION: &str = "warren_gateway_group_condition";
/// The current conditions of each resource.
pub const RESOURCE_CONDITION: &str = "warren_gateway_resource_condition";
/// The group's state, and the reason for it.
pub const GROUP_STATE: &str = "warren_gateway_group_state";
/// Whether the group has quorum.
pub const GROUP_QUORUM: &str = "warren_gateway_group_quorum";
/// Number of the group's resources.
pub const RESOURCES: &str = "warren_gateway_resources";
/// Each resource's state, and the reason for it.
pub const RESOURCE_STATE: &str = "warren_gateway_resource_state";
/// Each active resource's sessions, by whether they opened.
pub const RESOURCE_SESSIONS_TOTAL: &str = "warren_gateway_resource_sessions_total";
/// Each active resource's first responses, by class.
pub const RESOURCE_RESPONSES_TOTAL: &str = "warren_gateway_resource_responses_total";
/// Each active resource's rejected callers, by reason.
pub const RESOURCE_REJECTED_TOTAL: &str = "warren_gateway_resource_rejected_total";
/// The current conditions of this gateway, with their details.
pub const GATEWAY_CONDITION: &str = "warren_gateway_condition";
/// What each current condition means, and what to do about it.
pub const CONDITION_INFO: &str = "warren_gateway_condition_info";
/// The URL of the console.
pub const CONSOLE_INFO: &str = "warren_gateway_console_info";
/// Expiration time of each token that is due for rotation.
pub const TOKEN_EXPIRY: &str = "warren_gateway_token_expiry_timestamp_seconds";
/// Requests for a lease, by result.
pub const LEASE_REQUESTS_TOTAL: &str = "warren_gateway_lease_requests_total";
/// Sessions that are open or being opened.
pub const SESSIONS: &str = "warren_gateway_sessions";
/// Sessions that peer gateways have forwarded to this one.
pub const PEER_SESSIONS: &str = "warren_gateway_peer_sessions";
/// Ended sessions, by result.
pub const SESSIONS_TOTAL: &str = "warren_gateway_sessions_total";
/// Time from the caller's connection until the target is reached.
pub const SESSION_OPEN_DURATION: &str = "warren_gateway_session_open_duration_seconds";
/// Bytes transferred in sessions, by direction.
pub const SESSION_BYTES_TOTAL: &str = "warren_gateway_session_bytes_total";
/// Attempts that were retried on another agent.
pub const RETRIES_TOTAL: &str = "warren_gateway_retries_total";
/// Ejections of agents from load balancing, by reason.
pub const EJECTIONS_TOTAL: &str = "warren_gateway_ejections_total";
/// Sessions forwarded to a peer gateway, by result.
pub const FORWARDED_TOTAL: &str = "warren_gateway_forwarded_total";
/// Tunnel requests that asked for a peer gateway, by result.
pub const FORWARDED_TUNNELS_TOTAL: &str = "warren_gateway_forwarded_tunnels_total";
/// Connected peer gateways.
pub const PEERS: &str = "warren_gateway_peers";
/// Open relay streams between agents.
pub const RELAY_STREAMS: &str = "warren_gateway_relay_streams";
/// Agents' requests for a relay stream, by result.
pub const RELAY_REQUESTS_TOTAL: &str = "warren_gateway_relay_requests_total";
/// Rejected connections, tunnels and requests, by reason.
pub const REJECTED_TOTAL: &str = "warren_gateway_rejected_total";
/// Session records sent to the access log or the failed-session log, by result.
pub const ACCESS_LOG_ENTRIES_TOTAL: &str = "warren_gateway_access_log_entries_total";
/// Requests to the enrollment API.
pub const ENROLLMENT_REQUESTS_TOTAL: &str = "warren_gateway_enrollment_requests_total";
/// Steps in the life of epoch grants.
pub const EPOCH_GRANTS_TOTAL: &str = "warren_gateway_epoch_grants_total";
/// Events in the life of agents' identities.
pub const IDENTITY_EVENTS_TOTAL: &str = "warren_gateway_identity_events_total";
/// Managed updates that have ended, by result.
pub const AGENT_UPDATES_TOTAL: &str = "warren_gateway_agent_updates_total";
/// Resource listeners that are refusing connections.
pub const UNAVAILABLE_LISTENERS: &str = "warren_gateway_unavailable_listeners";
/// Dedicated ports, by state.
pub const DEDICATED_PORTS: &str = "warren_gateway_dedicated_ports";
/// Leases of dedicated ports, and failures to provide them.
pub const DEDICATED_PORT_EVENTS_TOTAL: &str = "warren_gateway_dedicated_port_events_total";
/// Changes that a peer gateway did not confirm in time.
pub const UNCONFIRMED_CHANGES_TOTAL: &str = "warren_gateway_unconfirmed_changes_total";
/// The group's config revision.
pub const CONFIG_REVISION: &str = "warren_gateway_config_revision";
/// Configs that were restored to the store or to a group.
pub const CONFIG_RESTORES_TOTAL: &str = "warren_gateway_config_restores_total";
/// Failures to load, save, fetch, install or confirm a config.
pub const CONFIG_FAILURES_TOTAL: &str = "warren_gateway_config_failures_total";
/// Expiration time of the CA, gateway and public certificates.
pub const CERTIFICATE_EXPIRY: &str = "warren_gateway_certificate_expiry_timestamp_seconds";
/// Whether the latest version of the declarative setup file was applied.
pub const SETUP_FILE_APPLIED: &str = "warren_gateway_setup_file_applied";

/// All metrics of this crate.
pub const CATALOG: &[MetricInfo] = &[
    metric(
        CONFIG_RESTORES_TOTAL,
        Counter,
        &["target"],
        "Number of times that lost config changes were restored, by what had lost them (group or store).",
    ),
    metric(
        CONFIG_FAILURES_TOTAL,
        Counter,
        &["operation"],
        "Number of failed attempts to read or write a group in the store, get its config from an agent, send it to the group or confirm a change (load, save, fetch, install or confirm).",
    ),
    metric(
        DEDICATED_PORTS,
        Gauge,
        &["state"],
        "Number of ports in the dedicated range (leased, quarantined or free), and of valid leases whose port this gateway is not listening on (unavailable).",
    ),
    metric(
        DEDICATED_PORT_EVENTS_TOTAL,
        Counter,
        &["event"],
        "Number of dedicated ports that this gateway has assigned (leased), and of failures (exhausted, conflict, bind_failed, outage_timeout or store_failed).",
    ),
    metric(
        UNCONFIRMED_CHANGES_TOTAL,
        Counter,
        &[],
        "Number of times that the API responded before a peer gateway had read the change from the store.",
    ),
    metric(
        UNAVAILABLE_LISTENERS,
        Gauge,
        &[],
        "Number of resource listeners that are refusing connections because no agent can reach the target.",
    ),
    metric(
        TUNNELS,
        Gauge,
        &["group"],
        "Number of tunnels to this gateway that are connected and verified.",
    ),
    metric(
        READY,
        Gauge,
        &[],
        "Whether this gateway is ready for callers (1) or not (0).",
    ),
    metric(
        AGENT_STATUS,
        Gauge,
        &["group", "agent", "id", "status", "role"],
        "The agent's status and its Raft role (leader, voter, learner or none). The value is 1. An idle group omits its healthy learners.",
    ),
    metric(
        AGENT_SESSIONS,
        Gauge,
        &["group", "agent", "id"],
        "Number of open sessions on the agent, through all gateways. Not reported while the group is idle. If you run multiple gateways, use the maximum value.",
    ),
    metric(
        AGENT_CONDITION,
        Gauge,
        &["group", "agent", "id", "condition", "severity", "detail"],
        "A condition of an agent as seen by this gateway. The value is 1, and the series exists only while the condition applies.",
    ),
    metric(
        GROUP_CONDITION,
        Gauge,
        &["group", "condition", "severity", "detail"],
        "A condition of a group as seen by this gateway. The value is 1, and the series exists only while the condition applies.",
    ),
    metric(
        RESOURCE_CONDITION,
        Gauge,
        &["group", "resource", "condition", "severity", "detail"],
        "A condition of a resource as seen by this gateway. The value is 1, and the series exists only while the condition applies.",
    ),
    metric(
        GROUP_STATE,
        Gauge,
        &["customer", "group", "state", "severity", "reason", "site"],
        "The group's state, its severity and the reason for it. The value is 1. `site` is the state without the group's resources, if that is a warning or critical. Also has the labels in `metrics_labels`. If a group's agents are all connected to other gateways, only those gateways report the group's health.",
    ),
    metric(
        GROUP_QUORUM,
        Gauge,
        &["group"],
        "Whether the group has quorum (1) or not (0). Not reported while no agent is online.",
    ),
    metric(
        RESOURCES,
        Gauge,
        &["group"],
        "Number of resources in the group. Not reported while no agent is online.",
    ),
    metric(
        RESOURCE_STATE,
        Gauge,
        &[
            "customer", "group", "resource", "state", "severity", "reason", "target", "alerts",
        ],
        "The resource's state, its severity and the reason for it. The value is 1. While the group is idle, a resource is reported only if it has a problem of its own, or has not been checked. `alerts` is `none` if it has opted out of alerts. Also has the labels in `metrics_labels`.",
    ),
    metric(
        RESOURCE_SESSIONS_TOTAL,
        Counter,
        &["customer", "group", "resource", "outcome", "alerts"],
        "Number of sessions and HTTP requests of an active resource, by outcome: opened, failed (could not be opened) or abandoned (the caller waited for a second or more, and left before it opened). Also has the labels in `metrics_labels`.",
    ),
    metric(
        RESOURCE_RESPONSES_TOTAL,
        Counter,
        &["group", "resource", "class"],
        "Number of opened sessions and HTTP requests of an active resource, by their first response: success (a status below 400, or any other data), client_error, refused (401, 403, 407 or 429), server_error, unavailable (502 to 504, or a refusal in a greeting), reset (reset or closed unanswered) or unused (nobody was waiting for one). The remaining ones have had no response.",
    ),
    metric(
        RESOURCE_REJECTED_TOTAL,
        Counter,
        &["group", "resource", "reason"],
        "Number of callers of an active resource that the gateway has rejected, by reason, such as token_expired.",
    ),
    metric(
        GATEWAY_CONDITION,
        Gauge,
        &["condition", "severity", "detail"],
        "A condition of this gateway. The value is 1, and the series exists only while the condition applies.",
    ),
    metric(
        CONDITION_INFO,
        Gauge,
        &["condition", "summary", "advice", "command"],
        "What a condition means and what to do about it, for the text of alerts. The value is 1, and the series exists while the condition applies to anything.",
    ),
    metric(
        CONSOLE_INFO,
        Gauge,
        &["url"],
        "The URL of the console, for links in alerts. The value is 1.",
    ),
    metric(
        TOKEN_EXPIRY,
        Gauge,
        &["kind", "name", "in_use"],
        "When a long-lived token that is due for rotation expires, in Unix seconds, by kind (caller, user or registration). `in_use` is true if this gateway knows that something depends on it.",
    ),
    metric(
        LEASE_REQUESTS_TOTAL,
        Counter,
        &["result"],
        "Number of requests for a lease, by result: ok, refused (the request is at fault) or failed (the gateway or its store is).",
    ),
    metric(
        SESSIONS,
        Gauge,
        &["group"],
        "Number of caller sessions on this gateway, including sessions that are still being opened.",
    ),
    metric(
        PEER_SESSIONS,
        Gauge,
        &["group"],
        "Number of active sessions that peer gateways have forwarded to this gateway.",
    ),
    metric(
        SESSIONS_TOTAL,
        Counter,
        &["group", "result"],
        "Number of sessions that completed or failed, by result.",
    ),
    metric(
        SESSION_OPEN_DURATION,
        Histogram,
        &["group"],
        "Time taken to open a session, in seconds. Measured from when the caller connects until the agent reaches the target, including retries.",
    ),
    metric(
        SESSION_BYTES_TOTAL,
        Counter,
        &["group", "direction"],
        "Number of bytes transferred in sessions, by direction: to_target or to_caller.",
    ),
    metric(
        RETRIES_TOTAL,
        Counter,
        &["reason"],
        "Number of connection attempts that failed and were retried on another agent, by failure reason.",
    ),
    metric(
        EJECTIONS_TOTAL,
        Counter,
        &["reason"],
        "Number of times that an agent was ejected from load balancing, by how its sessions failed.",
    ),
    metric(
        FORWARDED_TOTAL,
        Counter,
        &["result"],
        "Number of sessions forwarded to peer gateways, by result. A gateway forwards a session when none of its own agents is available.",
    ),
    metric(
        EPOCH_GRANTS_TOTAL,
        Counter,
        &["event", "reason"],
        "Number of steps taken to let one agent continue a group without quorum, by event (issued or started).",
    ),
    metric(
        PEERS,
        Gauge,
        &[],
        "Number of peer gateways available for session forwarding.",
    ),
    metric(
        RELAY_STREAMS,
        Gauge,
        &[],
        "Number of connections between agents that this gateway is relaying.",
    ),
    metric(
        RELAY_REQUESTS_TOTAL,
        Counter,
        &["result"],
        "Number of requests by agents to reach a peer through the relay, by result: ok, approval_required, peer_not_admitted, peer_not_connected, limit, store_unavailable or rejected_by_peer_gateway.",
    ),
    metric(
        FORWARDED_TUNNELS_TOTAL,
        Counter,
        &["result"],
        "Number of tunnels that asked for a peer gateway, usually to resume sessions there, by result: forwarded or failed.",
    ),
    metric(
        REJECTED_TOTAL,
        Counter,
        &["reason"],
        "Number of connections, tunnels and requests that were rejected, by reason.",
    ),
    metric(
        warren_store::STORE_STATEMENTS_TOTAL,
        Counter,
        &[],
        "Number of SQL statements sent to the store.",
    ),
    metric(
        warren_store::STORE_ERRORS_TOTAL,
        Counter,
        &["reason"],
        "Number of store operations that failed, including background work, by reason (unavailable or rejected). A name that is already in use counts as rejected.",
    ),
    metric(
        warren_store::STORE_CONNECT_FAILURES_TOTAL,
        Counter,
        &[],
        "Number of failed attempts to open a connection to PostgreSQL. Requests keep working as long as the gateway has other connections.",
    ),
    metric(
        warren_store::STORE_ROWS_TOTAL,
        Counter,
        &[],
        "Number of rows that SQL statements returned or changed.",
    ),
    metric(
        warren_store::audit_writer::AUDIT_ENTRIES_DROPPED_TOTAL,
        Counter,
        &["reason"],
        "Number of audit log entries dropped, by reason. The reason is rate_limited (one user sent more than 5 failed requests per second), store_unavailable (the write failed) or evicted (the audit log was full).",
    ),
    metric(
        ACCESS_LOG_ENTRIES_TOTAL,
        Counter,
        &["result"],
        "Number of session records sent to the access log or the failed-session log, by result: written, dropped (queue full) or failed (write error).",
    ),
    metric(
        ENROLLMENT_REQUESTS_TOTAL,
        Counter,
        &["method", "result"],
        "Number of requests that agents made to the enrollment API, by method (enroll, renew, confirm, discover or leave) and result.",
    ),
    metric(
        AGENT_UPDATES_TOTAL,
        Counter,
        &["result"],
        "Number of managed updates of agents that have ended, by result: installed, interrupted, refused or rolled_back.",
    ),
    metric(
        IDENTITY_EVENTS_TOTAL,
        Counter,
        &["event"],
        "Number of changes that the gateway detected or made to agent identities, by event: cloned, restored, certificate_adopted, agent_adopted, group_adopted, revocation_relearned, renewed_late or swept.",
    ),
    metric(
        CONFIG_REVISION,
        Gauge,
        &["group"],
        "Current config revision of the group, as reported by most of its Raft voters.",
    ),
    metric(
        CERTIFICATE_EXPIRY,
        Gauge,
        &["certificate"],
        "Expiration time of the CA certificate (ca), the gateway certificate (gateway) and the public certificate (public), in seconds since the Unix epoch.",
    ),
    metric(
        SETUP_FILE_APPLIED,
        Gauge,
        &["sha256"],
        "Whether the declarative setup file was applied (1) or not (0). The label is the SHA-256 hash of the version that the gateway read last.",
    ),
];

pub fn count_forwarded_tunnel(result: &'static str) {
    counter!(FORWARDED_TUNNELS_TOTAL, "result" => result).increment(1);
}

/// Counts a rejected connection, tunnel or request.
pub fn count_rejected_request(reason: &str) {
    counter!(REJECTED_TOTAL, "reason" => reason.to_owned()).increment(1);
}

/// A label of [`LEASE_REQUESTS_TOTAL`].
#[derive(Debug, Clone, Copy, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum LeaseResult {
    Ok,
    /// The request is at fault.
    Refused,
    /// The gateway or its store is at fault.
    Failed,
}

pub fn count_lease_request(result: LeaseResult) {
    counter!(LEASE_REQUESTS_TOTAL, "result" => result.into_str()).increment(1);
}

/// Counts a request that a tenant's quota has refused.
pub fn count_exceeded_quota(quota: warren_core::limits::quota::Quota) {
    count_rejected_request(&format!("quota_{quota}"));
}

pub fn count_access_log_entries(result: LineResult, lines: u64) {
    let result = result.into_str();
    counter!(ACCESS_LOG_ENTRIES_TOTAL, "result" => result).increment(lines);
}

/// Counts a request to the enrollment API. `result` is `ok` or the rejection reason.
pub fn count_enrollment_request(method: &'static str, result: &str) {
    counter!(ENROLLMENT_REQUESTS_TOTAL, "method" => method, "result" => result.to_owned())
        .increment(1);
}

/// A step in the life of an epoch grant.
#[derive(Debug, Clone, Copy, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum GrantEvent {
    Issued,
    Started,
}

pub fn count_epoch_grant(event: GrantEvent, reason: &'static str) {
    counter!(EPOCH_GRANTS_TOTAL, "event" => event.into_str(), "reason" => reason).increment(1);
}

pub(crate) fn count_identity_events(event: &'static str, count: u64) {
    counter!(IDENTITY_EVENTS_TOTAL, "event" => event).increment(count);
}

pub fn count_agent_updates(result: &'static str, count: u64) {
    counter!(AGENT_UPDATES_TOTAL, "result" => result).increment(count);
}

pub fn count_retry(reason: &'static str) {
    counter!(RETRIES_TOTAL, "reason" => reason).increment(1);
}

pub(crate) fn count_ejection(reason: &'static str) {
    counter!(EJECTIONS_TOTAL, "reason" => reason).increment(1);
}

pub fn count_forwarded_session(result: &'static str) {
    counter!(FORWARDED_TOTAL, "result" => result).increment(1);
}

pub fn set_unavailable_listeners(count: u32) {
    gauge!(UNAVAILABLE_LISTENERS).set(f64::from(count));
}

/// A label of [`DEDICATED_PORT_EVENTS_TOTAL`].
#[derive(Debug, Clone, Copy, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum DedicatedPortEvent {
    Leased,
    /// A request was rejected because no port was available.
    Exhausted,
    /// A peer gateway claimed the chosen port first.
    Conflict,
    BindFailed,

    /// A lease's sessions were ended, because nothing had confirmed the lease for too long.
    OutageTimeout,
    StoreFailed,
}

pub fn count_dedicated_port_event(event: DedicatedPortEvent) {
    counter!(DEDICATED_PORT_EVENTS_TOTAL, "event" => event.into_str()).increment(1);
}

pub(crate) fn count_unconfirmed_change() {
    counter!(UNCONFIRMED_CHANGES_TOTAL).increment(1);
}

/// A label of [`DEDICATED_PORTS`].
#[derive(Debug, Clone, Copy, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum DedicatedPortState {
    Leased,
    Quarantined,
    Free,
    /// The lease is valid, but this gateway is not listening on its port.
    Unavailable,
}

pub fn set_dedicated_ports(state: DedicatedPortState, count: usize) {
    gauge!(DEDICATED_PORTS, "state" => state.into_str()).set(count as f64);
}

pub(crate) fn set_connected_peers(count: usize) {
    gauge!(PEERS).set(count as f64);
}

/// Sets the expiration time of the certificate with this label.
pub fn set_certificate_expiry(name: &'static str, not_after: SystemTime) {
    let expires = not_after.duration_since(UNIX_EPOCH).unwrap_or_default();
    gauge!(CERTIFICATE_EXPIRY, "certificate" => name).set(expires.as_secs_f64());
}

/// Records whether this version of the setup file was applied.
pub fn set_setup_file_applied(document: &str, is_applied: bool) {
    setup_file_gauge(document).set(f64::from(u8::from(is_applied)));
}

/// Removes the series of an older version of the setup file.
pub fn remove_setup_file_series(document: &str) {
    setup_file_gauge(document).set(f64::NAN);
}

fn setup_file_gauge(document: &str) -> metrics::Gauge {
    let sha256 = hash_secret(document)
        .map(|byte| format!("{byte:02x}"))
        .concat();
    gauge!(SETUP_FILE_APPLIED, "sha256" => sha256)
}

/// What had lost the config changes that were restored.
#[derive(Debug, Clone, Copy, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum RestoreTarget {
    Group,
    Store,
}

pub fn count_config_restore(target: RestoreTarget) {
    counter!(CONFIG_RESTORES_TOTAL, "target" => target.into_str()).increment(1);
}

/// A label of [`CONFIG_FAILURES_TOTAL`].
#[derive(Debug, Clone, Copy, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum ConfigOperation {
    Load,
    Save,
    Fetch,
    Install,
    Confirm,
}

pub fn count_config_failure(operation: ConfigOperation) {
    counter!(CONFIG_FAILURES_TOTAL, "operation" => operation.into_str()).increment(1);
}
