//! The gateway's metrics.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use metrics::{Counter, Histogram, counter, gauge, histogram};
use warren_core::{
    catalogue::{Kind, Metric},
    id::{AgentId, Name},
    status::{GroupHealth, MemberStatus, Why},
};
use warren_tunnel::Liveness;

use crate::{
    registry::{GroupObserved, NotAdmitted, Standing},
    sessions::{OpenSessions, Outcome},
};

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

/// Members of one group that are shown by name, at most.
const MEMBERS_SHOWN_MAX: usize = 256;

/// The result of a session that ended normally.
pub(crate) const CLOSED: &str = "closed";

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
    NotAdmitted(NotAdmitted),
}

impl Rejected {
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::HandshakeEvicted => "handshake_evicted",
            Self::HandshakeTimeout => "handshake_timeout",
            Self::HandshakeFailed(reason) | Self::Identity(reason) => reason,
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
            Self::NotAdmitted(refused) => refused.as_str(),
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

/// The metrics of one group's sessions, looked up once instead of for each session.
pub struct SessionMeters {
    /// The group's name.
    pub(crate) label: Arc<str>,
    opened: Histogram,
    /// Counts the most frequent result.
    closed: Counter,
    up: Counter,
    down: Counter,
}

impl SessionMeters {
    pub fn of(label: Arc<str>) -> Arc<Self> {
        let group = || label.to_string();
        let bytes = |direction| counter!(SESSION_BYTES_TOTAL, "group" => group(), "direction" => direction);
        // A counter that first appears with its first failure hides that failure from every rate.
        for result in Outcome::ends() {
            counter!(SESSIONS_TOTAL, "group" => group(), "result" => result).increment(0);
        }
        Arc::new(Self {
            opened: histogram!(SESSION_OPEN_DURATION, "group" => group()),
            closed: counter!(SESSIONS_TOTAL, "group" => group(), "result" => CLOSED),
            up: bytes("to_target"),
            down: bytes("to_caller"),
            label,
        })
    }

    /// Records how long a caller waited until its target was reached.
    pub(crate) fn opened(&self, took: Duration) {
        self.opened.record(took);
    }

    pub(crate) fn ended(&self, result: &'static str) {
        if result == CLOSED {
            self.closed.increment(1);
        } else {
            counter!(SESSIONS_TOTAL, "group" => self.label.to_string(), "result" => result).increment(1);
        }
    }

    /// Adds bytes that went up and down.
    pub(crate) fn carried(&self, up: u64, down: u64) {
        self.up.increment(up);
        self.down.increment(down);
    }
}

impl fmt::Debug for SessionMeters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SessionMeters").field("label", &self.label).finish_non_exhaustive()
    }
}

pub fn certificate(name: &'static str, not_after: SystemTime) {
    let expires = not_after.duration_since(UNIX_EPOCH).unwrap_or_default();
    gauge!(CERTIFICATE_EXPIRY, "certificate" => name).set(expires.as_secs_f64());
}

/// Sets the metrics of one group. `names` are the agents' names in the store. Returns the members that have a
/// metric for whether they serve.
pub fn show_group(
    observed: &GroupObserved,
    standing: &Standing,
    names: &BTreeMap<AgentId, Name>,
    open: OpenSessions,
) -> BTreeSet<String> {
    let label = || observed.label.to_string();
    let tunnels = observed.members.values().flat_map(|member| &member.tunnels);
    let alive = tunnels.filter(|tunnel| tunnel.liveness == Liveness::Alive).count();
    gauge!(TUNNELS, "group" => label()).set(alive as f64);
    gauge!(SESSIONS, "group" => label()).set(open.own as f64);
    gauge!(PEER_SESSIONS, "group" => label()).set(open.guests as f64);
    if let Some(view) = &observed.view {
        gauge!(CONFIG_REVISION, "group" => label()).set(view.revision as f64);
    }
    let mut members: BTreeMap<MemberStatus, u32> = MemberStatus::ALL.map(|status| (status, 0)).into();
    for judged in standing.judgement.members.values() {
        *members.entry(judged.status).or_default() += 1;
    }
    for (status, count) in members {
        gauge!(AGENTS, "group" => label(), "status" => status.label()).set(f64::from(count));
    }
    let is = |is: bool| if is { 1.0 } else { 0.0 };
    let judged = standing.judgement.group;
    for state in GroupHealth::ALL {
        gauge!(GROUP_STATE, "group" => label(), "state" => state.label()).set(is(state == judged.status));
    }
    for reason in Why::WORDS {
        gauge!(GROUP_REASON, "group" => label(), "reason" => reason).set(is(reason == judged.why.as_str()));
    }
    gauge!(GROUP_STATE_CHANGE, "group" => label()).set(standing.since_ms as f64 / 1e3);
    let serving = serving(observed, standing, names);
    for (member, serves) in &serving {
        gauge!(AGENT_SERVING, "group" => label(), "agent" => member.clone()).set(is(*serves));
    }
    serving.into_keys().collect()
}

/// Members that should serve, by name, and whether they do. A group could report any number of members with
/// any names, so only enrolled ones are shown.
fn serving(
    observed: &GroupObserved,
    standing: &Standing,
    names: &BTreeMap<AgentId, Name>,
) -> BTreeMap<String, bool> {
    let Some(view) = &observed.view else { return BTreeMap::new() };
    let enrolled = names.iter().filter(|(id, _)| view.members.contains_key(id));
    let members = enrolled.take(MEMBERS_SHOWN_MAX).filter_map(|(id, name)| {
        let serves = match standing.judgement.members.get(id)?.status {
            MemberStatus::Active | MemberStatus::Degraded => true,
            MemberStatus::NoResponse => false,
            MemberStatus::AwaitingSetup | MemberStatus::Draining | MemberStatus::Disabled => return None,
        };
        Some((name.to_string(), serves))
    });
    members.collect()
}

/// Removes the metric of members that are gone, or that should not serve any more.
pub fn clear_members<'a>(label: &str, members: impl Iterator<Item = &'a String>) {
    for member in members {
        gauge!(AGENT_SERVING, "group" => label.to_owned(), "agent" => member.clone()).set(f64::NAN);
    }
}

/// Removes the metrics of a group that is gone. A gauge cannot be deleted, but one that is not a number is
/// left out.
pub fn clear_group(label: &str) {
    for name in [TUNNELS, SESSIONS, PEER_SESSIONS, CONFIG_REVISION, GROUP_STATE_CHANGE, CLONED_AGENTS] {
        gauge!(name, "group" => label.to_owned()).set(f64::NAN);
    }
    for status in MemberStatus::ALL {
        gauge!(AGENTS, "group" => label.to_owned(), "status" => status.label()).set(f64::NAN);
    }
    for state in GroupHealth::ALL {
        gauge!(GROUP_STATE, "group" => label.to_owned(), "state" => state.label()).set(f64::NAN);
    }
    for reason in Why::WORDS {
        gauge!(GROUP_REASON, "group" => label.to_owned(), "reason" => reason).set(f64::NAN);
    }
}

const fn metric(
    name: &'static str,
    kind: Kind,
    labels: &'static [&'static str],
    help: &'static str,
) -> Metric {
    Metric { name, kind, labels, help }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use warren_core::state::Intent;
    use warren_store::testing::{agent, group, name};

    use super::*;
    use crate::{
        registry::{MemberObserved, TunnelObserved, judge},
        testing::snapshot,
    };

    #[test]
    fn whoever_should_serve_is_shown_and_whoever_was_taken_out_is_not() {
        let mut view = snapshot(1, &[1, 2, 3, 4], &[]);
        if let Some(member) = view.members.get_mut(&agent(3)) {
            member.intent = Intent::Disabled;
        }
        let (liveness, draining) = (Liveness::Alive, false);
        let tunnel = TunnelObserved { slot: 0, since: Instant::now(), liveness, rtt: None, draining };
        let members = [(1, vec![tunnel]), (2, Vec::new())]
            .map(|(number, tunnels)| (agent(number), MemberObserved { tunnels, ..Default::default() }));
        let observed = GroupObserved {
            group: group(),
            label: "site".into(),
            view: Some(view.into()),
            members: members.into(),
        };
        let judgement = judge(Some(&observed), &[]);
        let standing = Standing { judgement, since_ms: 0, members_since_ms: BTreeMap::new() };
        // The group knows the fourth member, the store does not.
        let names = [1, 2, 3, 5].map(|number| (agent(number), name(&format!("site-{number}"))));
        assert_eq!(
            serving(&observed, &standing, &names.into()),
            BTreeMap::from([("site-1".into(), true), ("site-2".into(), false)])
        );
        let many: BTreeMap<_, _> =
            (10..).map(|number| (agent(number), name(&format!("a{number}")))).take(1_000).collect();
        let mut observed = observed;
        observed.view = Some(snapshot(10, &(10..1_010).collect::<Vec<_>>(), &[]).into());
        let standing = Standing { judgement: judge(Some(&observed), &[]), ..standing };
        assert_eq!(serving(&observed, &standing, &many).len(), MEMBERS_SHOWN_MAX);
    }
}
