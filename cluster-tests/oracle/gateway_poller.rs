//! Polls the gateway for its session records and for the members' state.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use warren_testkit::{
    GROUP, Site,
    rpc::{
        RpcClient, RpcError,
        admin::{
            AgentStatus, Attempt, GetStatusRequest, GetStatusResponse, ListSessionsRequest,
            ListSessionsResponse, MemberStatus, Session,
        },
    },
    wait,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(4);
/// More sessions than can begin between two polls.
const LIST_LIMIT: u32 = 600;
/// A caller's port may be reused, but not within this time.
const MATCH_WINDOW: Duration = Duration::from_secs(2);

/// Polls until it is dropped.
#[derive(Debug)]
pub(crate) struct GatewayPoller {
    inner: Arc<PollerInner>,
    worker: Option<thread::JoinHandle<()>>,
}

/// The gateway's record of a session. Times count from the start.
#[derive(Debug, Clone)]
pub(crate) struct SessionRecord {
    pub(crate) resource: String,
    /// Agent id of the member that was tried last.
    pub(crate) member: String,
    /// When the caller connected.
    pub(crate) started: Duration,
    /// When the last member was tried.
    pub(crate) attempted: Duration,
    pub(crate) outcome: String,
    pub(crate) detail: String,
}

/// The members' state at one time, as the gateway saw it: which members had a tunnel, and which
/// ones an admin had drained or disabled.
#[derive(Debug, Clone, Default)]
pub(crate) struct MemberSnapshot {
    pub(crate) at: Duration,
    pub(crate) with_tunnel: Vec<String>,
    pub(crate) out_of_service: Vec<String>,
}

#[derive(Debug)]
struct PollerInner {
    start: Instant,
    start_ms: u64,
    stop: AtomicBool,
    state: Mutex<PolledData>,
}

#[derive(Debug, Default)]
struct PolledData {
    /// Keyed by the caller's address and the session's start time.
    sessions: BTreeMap<(String, u64), SessionRecord>,
    snapshots: Vec<MemberSnapshot>,
}

impl GatewayPoller {
    pub(crate) fn start(site: &Site, start: Instant) -> Self {
        let start_ms =
            now_unix_ms().saturating_sub(u64::try_from(start.elapsed().as_millis()).unwrap_or(0));
        let inner = Arc::new(PollerInner {
            start,
            start_ms,
            stop: AtomicBool::new(false),
            state: Mutex::default(),
        });
        let admin = site.admin_client();
        let worker = thread::spawn({
            let inner = inner.clone();
            move || {
                while !inner.stop.load(SeqCst) {
                    // The next poll makes up for a failed one.
                    let _ = inner.poll(&admin);
                    wait::sleep_until(Instant::now() + POLL_INTERVAL);
                }
            }
        });
        Self {
            inner,
            worker: Some(worker),
        }
    }

    /// The record of a caller's session.
    pub(crate) fn find_session(
        &self,
        local_addr: SocketAddr,
        started: Duration,
    ) -> Option<SessionRecord> {
        let state = self.inner.lock();
        let of_caller = state
            .sessions
            .range((local_addr.to_string(), 0)..=(local_addr.to_string(), u64::MAX));
        let near = of_caller
            .map(|(_, record)| record)
            .filter(|record| record.started.abs_diff(started) < MATCH_WINDOW);
        near.min_by_key(|record| record.started.abs_diff(started))
            .cloned()
    }

    /// All records.
    pub(crate) fn sessions(&self) -> Vec<SessionRecord> {
        self.inner.lock().sessions.values().cloned().collect()
    }

    pub(crate) fn snapshots(&self) -> Vec<MemberSnapshot> {
        self.inner.lock().snapshots.clone()
    }

    /// Returns the members that have served a session of `resource` since the given time.
    pub(crate) fn serving_members(&self, resource: &str, since: Duration) -> Vec<String> {
        let state = self.inner.lock();
        let recent = state
            .sessions
            .values()
            .filter(|record| record.started >= since && record.resource == resource);
        let mut members: Vec<_> = recent.map(|record| record.member.clone()).collect();
        members.sort();
        members.dedup();
        members
    }
}

impl Drop for GatewayPoller {
    fn drop(&mut self) {
        self.inner.stop.store(true, SeqCst);
        if let Some(worker) = self.worker.take() {
            let _ = worker.join();
        }
    }
}

impl PollerInner {
    fn poll(&self, admin: &RpcClient) -> Result<(), RpcError> {
        let list = ListSessionsRequest {
            group: GROUP.to_owned(),
            all: true,
            limit: LIST_LIMIT,
        };
        let sessions: ListSessionsResponse = admin.call("Sessions/List", list, CALL_TIMEOUT)?;
        let status: GetStatusResponse = admin.call(
            "Groups/GetStatus",
            GetStatusRequest {
                group: GROUP.to_owned(),
            },
            CALL_TIMEOUT,
        )?;
        let member_ids = |predicate: &dyn Fn(&MemberStatus) -> bool| {
            status
                .members
                .iter()
                .filter(|member| predicate(member))
                .map(|member| member.id.clone())
                .collect()
        };
        let snapshot = MemberSnapshot {
            at: self.start.elapsed(),
            with_tunnel: member_ids(&|member| member.tunnels > 0),
            out_of_service: member_ids(&|member| {
                matches!(
                    member.status(),
                    AgentStatus::Draining | AgentStatus::Disabled
                )
            }),
        };
        let mut state = self.lock();
        state.snapshots.push(snapshot);
        for session in sessions.sessions {
            let key = (session.caller.clone(), timestamp_millis(session.start_time));
            let record = self.convert_session(session);
            state.sessions.insert(key, record);
        }
        Ok(())
    }

    fn convert_session(&self, session: Session) -> SessionRecord {
        let Session {
            resource,
            member,
            start_time,
            outcome,
            detail,
            attempts,
            ..
        } = session;
        let started =
            Duration::from_millis(timestamp_millis(start_time).saturating_sub(self.start_ms));
        let attempted = started + last_attempt_offset(&member, &attempts);
        SessionRecord {
            resource,
            member,
            started,
            attempted,
            outcome,
            detail,
        }
    }

    fn lock(&self) -> MutexGuard<'_, PolledData> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn now_unix_ms() -> u64 {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the time from the caller's connection to the last attempt. An unfinished attempt is not
/// in `attempts`, and began after all of them.
fn last_attempt_offset(member: &str, attempts: &[Attempt]) -> Duration {
    let Some(last) = attempts.last() else {
        return Duration::ZERO;
    };
    let answered = last.chosen == member;
    let read = |duration: Option<prost_types::Duration>| {
        Duration::try_from(duration.unwrap_or_default()).unwrap_or_default()
    };
    read(last.start_offset)
        + if answered {
            Duration::ZERO
        } else {
            read(last.duration)
        }
}

/// Unix milliseconds.
fn timestamp_millis(time: Option<prost_types::Timestamp>) -> u64 {
    let time = time.unwrap_or_default();
    u64::try_from(time.seconds * 1_000 + i64::from(time.nanos / 1_000_000)).unwrap_or_default()
}
