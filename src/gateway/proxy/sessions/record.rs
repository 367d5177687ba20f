//! What is known of one session.

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, SystemTime},
};

use serde::{Deserialize, Deserializer, Serialize};
use warren_core::{
    balance::{CandidateRecord, Rule},
    id::{AgentId, GroupId, Name},
};

use super::Outcome;

/// What is known of one session.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SessionRecord {
    /// Unique among the sessions that this gateway remembers.
    pub id: u64,
    pub group: GroupId,
    pub resource: Name,
    pub caller: SocketAddr,
    /// The name that the caller's token is for; `None` for a caller that connected to the resource's port.
    pub caller_name: Option<Arc<str>>,
    /// The member that carries the session, or was tried last; `None` when there was no member to try.
    pub member: Option<AgentId>,
    /// The member's name in the group; for a session that was passed on, the gateway that carries it.
    pub member_name: String,
    /// When the caller connected.
    pub opened: SystemTime,
    /// `None` while it is open.
    pub closed: Option<SystemTime>,
    /// From the caller to the target.
    pub bytes_up: u64,
    /// From the target to the caller.
    pub bytes_down: u64,
    pub outcome: Outcome,
    /// More on the outcome, for people.
    pub detail: String,
    /// In order; the last one decided the outcome.
    pub attempts: Vec<Attempt>,
    /// The trace id, which also goes to the target's side.
    pub trace: [u8; 16],
}

/// One of a fixed set of words.
type Word = &'static str;

/// One try to open a session on a member.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Attempt {
    pub candidates: Vec<CandidateRecord>,
    pub chosen: AgentId,
    pub rule: Rule,
    /// `ok`, or the typed result of the open.
    #[serde(deserialize_with = "word")]
    pub result: Word,
    /// Time from the caller's connection to the start of this try.
    pub after: Duration,
    pub took: Duration,
    /// The session's number in the member's tunnels; `None` when there was no tunnel to ask on.
    pub number: Option<u64>,
}

fn word<'de, D: Deserializer<'de>>(from: D) -> Result<Word, D::Error> {
    let text = String::deserialize(from)?;
    let known = Outcome::ends().get(text.as_str()).copied();
    Ok(known.unwrap_or(if text == "ok" { "ok" } else { "other" }))
}
