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
        Failure, Rpc,
        admin::{
            AgentStatus, Attempt, GroupState, GroupStatus, ListSessions, MemberState, Session, Sessions,
        },
    },
    wait,
};

const EVERY: Duration = Duration::from_secs(1);
const CALL_MAX: Duration = Duration::from_secs(4);
/// More sessions than can begin between two polls.
const LIST_MAX: u32 = 600;
/// A caller's port may be reused, but not within this time.
const SAME_TIME: Duration = Duration::from_secs(2);

/// Polls until it is dropped.
#[derive(Debug)]
pub(super) struct Records {
    shared: Arc<Shared>,
    looking: Option<thread::JoinHandle<()>>,
}

/// The gateway's record of a session. Times count from the start.
#[derive(Debug, Clone)]
pub(super) struct Record {
    pub(super) resource: String,
    /// Agent id of the member that was tried last.
    pub(super) member: String,
    /// When the caller connected.
    pub(super) begun: Duration,
    /// When the last member was tried.
    pub(super) tried: Duration,
    pub(super) outcome: String,
    pub(super) detail: String,
}

/// The members' state at one time, as the gateway saw it: which members had a tunnel, and which ones an admin
/// had drained or disabled.
#[derive(Debug, Clone, Default)]
pub(super) struct Look {
    pub(super) at: Duration,
    pub(super) with_tunnel: Vec<String>,
    pub(super) out: Vec<String>,
}

#[derive(Debug)]
struct Shared {
    start: Instant,
    start_ms: u64,
    stop: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Keyed by the caller's address and the session's start time.
    sessions: BTreeMap<(String, u64), Record>,
    looks: Vec<Look>,
}

impl Records {
    pub(super) fn start(site: &Site, start: Instant) -> Self {
        let start_ms = unix_ms().saturating_sub(u64::try_from(start.elapsed().as_millis()).unwrap_or(0));
        let shared =
            Arc::new(Shared { start, start_ms, stop: AtomicBool::new(false), state: Mutex::default() });
        let admin = site.admin();
        let looking = thread::spawn({
            let shared = shared.clone();
            move || {
                while !shared.stop.load(SeqCst) {
                    // The next poll makes up for a failed one.
                    let _ = shared.look(&admin);
                    wait::until(Instant::now() + EVERY);
                }
            }
        });
        Self { shared, looking: Some(looking) }
    }

    /// The record of a caller's session.
    pub(super) fn of(&self, local: SocketAddr, begun: Duration) -> Option<Record> {
        let state = self.shared.lock();
        let of_caller = state.sessions.range((local.to_string(), 0)..=(local.to_string(), u64::MAX));
        let near =
            of_caller.map(|(_, record)| record).filter(|record| record.begun.abs_diff(begun) < SAME_TIME);
        near.min_by_key(|record| record.begun.abs_diff(begun)).cloned()
    }

    /// All records.
    pub(super) fn all(&self) -> Vec<Record> {
        self.shared.lock().sessions.values().cloned().collect()
    }

    pub(super) fn looks(&self) -> Vec<Look> {
        self.shared.lock().looks.clone()
    }

    /// Returns the members that have served a session of `resource` since the given time.
    pub(super) fn carriers(&self, resource: &str, since: Duration) -> Vec<String> {
        let state = self.shared.lock();
        let recent = state.sessions.values().filter(|one| one.begun >= since && one.resource == resource);
        let mut members: Vec<_> = recent.map(|record| record.member.clone()).collect();
        members.sort();
        members.dedup();
        members
    }
}

impl Drop for Records {
    fn drop(&mut self) {
        self.shared.stop.store(true, SeqCst);
        if let Some(looking) = self.looking.take() {
            let _ = looking.join();
        }
    }
}

impl Shared {
    fn look(&self, admin: &Rpc) -> Result<(), Failure> {
        let list = ListSessions { group: GROUP.to_owned(), all: true, limit: LIST_MAX };
        let sessions: Sessions = admin.call("Sessions/List", list, CALL_MAX)?;
        let status: GroupState =
            admin.call("Groups/GetStatus", GroupStatus { group: GROUP.to_owned() }, CALL_MAX)?;
        let those = |are: &dyn Fn(&MemberState) -> bool| {
            status.members.iter().filter(|member| are(member)).map(|member| member.id.clone()).collect()
        };
        let look = Look {
            at: self.start.elapsed(),
            with_tunnel: those(&|member| member.tunnels > 0),
            out: those(&|member| matches!(member.status(), AgentStatus::Draining | AgentStatus::Disabled)),
        };
        let mut state = self.lock();
        state.looks.push(look);
        for session in sessions.sessions {
            let key = (session.caller.clone(), millis(session.start_time));
            let record = self.read(session);
            state.sessions.insert(key, record);
        }
        Ok(())
    }

    fn read(&self, session: Session) -> Record {
        let Session { resource, member, start_time, outcome, detail, attempts, .. } = session;
        let begun = Duration::from_millis(millis(start_time).saturating_sub(self.start_ms));
        let tried = begun + tried_after(&member, &attempts);
        Record { resource, member, begun, tried, outcome, detail }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the time from the caller's connection to the last attempt. An unfinished attempt is not in
/// `attempts`, and began after all of them.
fn tried_after(member: &str, attempts: &[Attempt]) -> Duration {
    let Some(last) = attempts.last() else { return Duration::ZERO };
    let answered = last.chosen == member;
    let read = |duration: Option<prost_types::Duration>| {
        Duration::try_from(duration.unwrap_or_default()).unwrap_or_default()
    };
    read(last.start_offset) + if answered { Duration::ZERO } else { read(last.duration) }
}

/// Unix milliseconds.
fn millis(time: Option<prost_types::Timestamp>) -> u64 {
    let time = time.unwrap_or_default();
    u64::try_from(time.seconds * 1_000 + i64::from(time.nanos / 1_000_000)).unwrap_or_default()
}
