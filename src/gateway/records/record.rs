//! The record of a session and of its attempts.

use std::{
    net::{IpAddr, SocketAddr},
    num::NonZeroU64,
    sync::Arc,
    time::{Duration, SystemTime},
};

use serde::{Deserialize, Deserializer, Serialize};
use warren_balance::{CandidateRecord, SelectionRule};
use warren_core::{
    id::{AgentId, GroupId, Name},
    status::ResponseClass,
};
use warren_fleet::{registry::CarriedSession, resource_key::ResourceKey};
use warren_protocols::activity::Activity;
use warren_tunnel::OpenResult;

use super::{SessionFailure, SessionOutcome};

/// The record of one open or ended session.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SessionRecord {
    /// The session's ID, which is unique among the sessions that this gateway retains.
    pub id: u64,
    pub group: GroupId,
    pub resource: Name,
    pub caller: SocketAddr,
    /// The name of the caller that the token was issued to. `None` for a caller without a token.
    pub caller_name: Option<Arc<str>>,
    /// The agent that carries the session or was tried last. `None` if no agent was tried.
    pub member: Option<AgentId>,
    /// The agent's name or, for a forwarded session, `via` and the peer gateway's ID.
    pub member_name: String,
    /// The targets that the resource had when the agent was chosen, in order of preference. Empty
    /// without an agent.
    #[serde(default)]
    pub targets: Arc<[String]>,
    /// When the caller connected.
    pub opened: SystemTime,
    /// When the session ended, or `None` while it is open.
    pub closed: Option<SystemTime>,
    /// Bytes sent from the caller to the target.
    pub bytes_up: u64,
    /// Bytes sent from the target to the caller.
    pub bytes_down: u64,
    /// The bytes that both directions took in the agent's tunnel, if the resource has compression.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compressed_bytes: Option<NonZeroU64>,
    pub outcome: SessionOutcome,
    /// What an open database session is doing. Only the gateway of its login knows that.
    #[serde(skip)]
    pub activity: Option<Activity>,
    /// The status of the response to an HTTP request, once the session has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http_status: Option<u16>,
    /// A human-readable explanation of the outcome.
    pub detail: String,
    /// The attempts in order. The last one determined the outcome.
    pub attempts: Vec<SessionAttempt>,
    /// The trace ID, which the agent also receives.
    pub trace: [u8; 16],
    /// The session has ended, and a peer gateway's record of it is the one that counts toward
    /// totals.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_counted_by_peer: bool,
}

/// What an open session counts toward. After a hot restart, the next version reads its serialized
/// form.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionUsage {
    pub group: GroupId,
    pub resource: Name,
    pub caller: IpAddr,
    pub agent: Option<AgentId>,
    /// A peer gateway has forwarded the session.
    pub is_for_peer: bool,
}

impl SessionRecord {
    /// The size of the session's data divided by its size in the tunnel.
    pub fn compression_ratio(&self) -> Option<f64> {
        let compressed = self.compressed_bytes?.get();
        Some((self.bytes_up + self.bytes_down) as f64 / compressed as f64)
    }

    /// Returns whether the session has failed, or the application has not served its request.
    pub(super) fn is_failure(&self) -> bool {
        let class = self.http_status.map(ResponseClass::from_http_status);
        self.outcome.is_failure() || class.is_some_and(|class| !class.is_served())
    }

    /// Returns what the registry needs to reset or retire the session.
    pub fn to_carried(&self) -> CarriedSession {
        let last = self.attempts.last();
        CarriedSession {
            group: self.group,
            resource: self.resource.clone(),
            member: self.member,
            last_attempt: last.and_then(|attempt| Some((attempt.chosen, attempt.number?))),
        }
    }

    /// Creates the record of a caller that has just connected.
    pub(super) fn new(id: u64, key: ResourceKey, caller: SocketAddr, trace: [u8; 16]) -> Self {
        Self {
            id,
            group: key.group,
            resource: key.resource,
            caller,
            caller_name: None,
            member: None,
            member_name: String::new(),
            targets: Arc::default(),
            opened: SystemTime::now(),
            closed: None,
            bytes_up: 0,
            bytes_down: 0,
            compressed_bytes: None,
            outcome: SessionOutcome::Open,
            activity: None,
            http_status: None,
            detail: String::new(),
            attempts: Vec::new(),
            trace,
            is_counted_by_peer: false,
        }
    }
}

/// One of a fixed set of result codes. The alias keeps serde from borrowing it from the input.
type ResultCode = &'static str;

/// One attempt to open a session on an agent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SessionAttempt {
    pub candidates: Vec<CandidateRecord>,
    pub chosen: AgentId,
    pub rule: SelectionRule,
    /// `ok`, or the code of the failure.
    #[serde(deserialize_with = "deserialize_result_code")]
    pub result: ResultCode,
    /// Time from the caller's connection to the start of this attempt.
    pub after: Duration,
    pub took: Duration,
    /// The session's ID in the agent's tunnels. `None` if the request could not be sent.
    pub number: Option<u64>,
}

/// Returns the code of the error with which an attempt failed, given its `result`. A caller that
/// disconnects is not an error.
pub(super) fn attempt_error(result: ResultCode) -> Option<ResultCode> {
    let is_ok =
        result == OpenResult::Ok.as_str() || result == SessionFailure::CallerDisconnected.as_str();
    if is_ok { None } else { Some(result) }
}

fn deserialize_result_code<'de, D: Deserializer<'de>>(from: D) -> Result<ResultCode, D::Error> {
    let text = String::deserialize(from)?;
    let known = SessionOutcome::final_outcome_codes()
        .get(text.as_str())
        .copied();
    Ok(known.unwrap_or(if text == "ok" { "ok" } else { "other" }))
}
