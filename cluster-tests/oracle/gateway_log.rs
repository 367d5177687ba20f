//! The gateway's side of the evidence: its session records, and its view of the members.

use std::{
    collections::BTreeMap,
    sync::Mutex,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use warren_testkit::{
    GROUP, Site,
    rpc::{
        RpcClient, RpcError,
        admin::{
            AgentStatus, Attempt, CALL_TIMEOUT, ListSessionsRequest, ListSessionsResponse, Session,
        },
    },
    status_oracle::CANARY,
    thread_group::lock,
    wait::uptime,
};

/// More sessions than can begin between two polls of a chaos run.
const PAGE_SIZE: u32 = 600;

/// The gateway's record of a session. Times are uptimes.
#[derive(Debug, Clone, Default)]
pub(crate) struct SessionRecord {
    pub(crate) caller: String,
    pub(crate) resource: String,
    /// Agent ID of the member that was tried last.
    pub(crate) member: String,
    /// The finished attempts.
    pub(crate) attempts: Vec<Attempt>,
    /// When the caller connected.
    pub(crate) started: Duration,
    /// When the last member was tried.
    pub(crate) attempted: Duration,
    pub(crate) outcome: String,
}

/// The members' state at one time, as the gateway saw it: which members had a tunnel, and which
/// ones an admin had drained or disabled.
#[derive(Debug, Clone, Default)]
pub(crate) struct MemberSnapshot {
    pub(crate) at: Duration,
    pub(crate) with_tunnel: Vec<String>,
    pub(crate) out_of_service: Vec<String>,
}

/// What the gateway has reported so far.
#[derive(Debug, Default)]
pub(crate) struct GatewayLog {
    /// Keyed by the caller's address and the session's start time.
    pub(crate) records: BTreeMap<(String, SystemTime), SessionRecord>,
    pub(crate) snapshots: Vec<MemberSnapshot>,
}

/// Adds the newest session records and a snapshot of the members to `log`.
pub(crate) fn poll(admin: &RpcClient, log: &Mutex<GatewayLog>) -> Result<(), RpcError> {
    let sessions = list_sessions(admin, String::new())?.sessions;
    let members = admin.group_status()?.members;
    let mut snapshot = MemberSnapshot {
        at: uptime(),
        ..MemberSnapshot::default()
    };
    for member in members {
        if member.tunnels > 0 {
            snapshot.with_tunnel.push(member.id.clone());
        }
        if matches!(
            member.status(),
            AgentStatus::Draining | AgentStatus::Disabled
        ) {
            snapshot.out_of_service.push(member.id);
        }
    }
    let mut log = lock(log);
    log.snapshots.push(snapshot);
    for session in sessions {
        log.records.insert(
            (session.caller.clone(), start_time(&session)),
            session.into(),
        );
    }
    Ok(())
}

/// Returns all records that a healthy gateway has: open sessions and then closed ones, each newest
/// first.
pub(crate) fn fetch_records(site: &Site) -> Vec<SessionRecord> {
    let admin = site.admin_client();
    let mut records = Vec::new();
    let mut page_token = String::new();
    loop {
        let page = list_sessions(&admin, page_token).expect("the gateway lists its sessions");
        let sessions = page
            .sessions
            .into_iter()
            .filter(|one| one.resource != CANARY);
        records.extend(sessions.map(SessionRecord::from));
        page_token = page.next_page_token;
        if page_token.is_empty() {
            return records;
        }
    }
}

fn list_sessions(admin: &RpcClient, page_token: String) -> Result<ListSessionsResponse, RpcError> {
    let request = ListSessionsRequest {
        group: GROUP.to_owned(),
        all: true,
        limit: PAGE_SIZE,
        page_token,
    };
    admin.call("Sessions/List", request, CALL_TIMEOUT)
}

impl From<Session> for SessionRecord {
    fn from(session: Session) -> Self {
        let started = uptime().saturating_sub(start_time(&session).elapsed().unwrap_or_default());
        let mut attempted = started;
        if let Some(last) = session.attempts.last() {
            attempted += to_duration(last.start_offset);
            // An unfinished attempt is not listed, and began after all of those that are.
            if last.chosen != session.member {
                attempted += to_duration(last.duration);
            }
        }
        Self {
            caller: session.caller,
            resource: session.resource,
            member: session.member,
            attempts: session.attempts,
            started,
            attempted,
            outcome: format!("{} {}", session.outcome, session.detail),
        }
    }
}

fn start_time(session: &Session) -> SystemTime {
    session
        .start_time
        .unwrap_or_default()
        .try_into()
        .unwrap_or(UNIX_EPOCH)
}

fn to_duration(duration: Option<prost_types::Duration>) -> Duration {
    duration.unwrap_or_default().try_into().unwrap_or_default()
}
