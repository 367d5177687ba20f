//! Records each session's caller, agent, routing decisions and outcome.
//!
//! The log holds all open sessions, the latest [`MAX_CLOSED`] that closed normally and the latest
//! [`MAX_FAILED`] that failed. The limits are separate, so that a busy resource cannot push out another's
//! failures. Failed sessions also survive a restart. Rejected connections have their own history, in memory
//! only.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::SystemTime,
};

use parking_lot::Mutex;
use warren_core::{
    id::{GroupId, Name},
    trace::SpanId,
};

mod appender;
mod ended;
mod entry;
mod filter;
mod kept;
mod lines;
mod live;
mod meters;
mod outcome;
mod record;
mod rejected;
mod search;
mod spans;

use appender::Appender;
use ended::Ended;
pub use entry::Entry;
pub use filter::{CalledBy, Mark, SessionFilter};
pub use lines::Lines;
use live::Live;
pub use meters::SessionMeters;
pub use outcome::{Failure, Outcome, UnknownOutcome};
pub use record::{Attempt, SessionRecord};
pub use rejected::NO_GROUP;
use rejected::RejectionLimits;
pub use search::Search;
pub(crate) use spans::PassedOn;
pub use spans::Spans;

/// Number of normally closed sessions that are retained.
pub const CLOSED_MAX: usize = 10_000;
/// Number of failed sessions that are retained.
pub const FAILED_MAX: usize = 10_000;
/// Number of rejected connections that are retained.
const REJECTED_MAX: usize = 10_000;

/// The open and recently ended sessions of this gateway. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct SessionLog {
    state: Arc<Mutex<Log>>,
    spans: Spans,
    lines: Lines,
    /// Persists failed sessions across restarts.
    kept: Option<Appender<SessionRecord>>,
    /// The gateway is shutting down, and ends the remaining sessions itself.
    stops: Arc<AtomicBool>,
}

#[derive(Debug, Default)]
struct Log {
    last: u64,
    open: BTreeMap<u64, Live>,
    /// Number of open sessions per group. Groups without any are omitted.
    counts: BTreeMap<GroupId, OpenSessions>,
    ended: Ended,
    rejections: RejectionLimits,
}

impl Log {
    fn enter(&mut self, live: Live) {
        *self.counts.entry(live.group).or_default().like(&live) += 1;
        self.open.insert(live.record.id, live);
    }

    fn leave(&mut self, id: u64) -> Option<Live> {
        let live = self.open.remove(&id)?;
        let left = self.counts.entry(live.group).or_default();
        *left.like(&live) -= 1;
        if *left == OpenSessions::default() {
            self.counts.remove(&live.group);
        }
        Some(live)
    }
}

impl SessionLog {
    pub fn new(spans: Spans) -> Self {
        Self { spans, ..Self::default() }
    }

    pub fn with_lines(self, lines: Lines) -> Self {
        Self { lines, ..self }
    }

    /// Loads the failed sessions of earlier runs from the file at `path`, and appends new ones to it.
    pub fn keeping(self, path: &Path) -> Self {
        let (records, kept) = kept::open(path, SystemTime::now());
        let mut log = self.state.lock();
        log.last = records.iter().map(|record| record.id).max().unwrap_or_default();
        records.into_iter().for_each(|record| drop(log.ended.add(Box::new(record))));
        drop(log);
        Self { kept, ..self }
    }

    /// Stops persisting failed sessions. Call this before shutdown resets the remaining ones.
    pub fn stop(&self) {
        self.stops.store(true, Relaxed);
    }

    /// Waits until the queued access log entries and failed sessions are written.
    pub async fn flush(&self) {
        self.lines.flush().await;
        if let Some(kept) = &self.kept {
            kept.flush().await;
        }
    }

    /// Returns the matching sessions, open ones first and then newest first. Also returns the number of open
    /// sessions of local callers in the groups that `filter.within` allows.
    pub fn list(&self, filter: &SessionFilter) -> (Vec<SessionRecord>, usize) {
        self.search(filter).finish()
    }

    /// Like [`Self::list`], but incremental, so that the caller can yield between steps.
    pub fn search<'a>(&'a self, filter: &'a SessionFilter) -> Search<'a> {
        Search::new(self, filter)
    }

    pub fn get(&self, id: u64) -> Option<SessionRecord> {
        let open = self.state.lock().open.get(&id).map(Live::now);
        open.or_else(|| self.newest(&SessionFilter { id: Some(id), ..SessionFilter::default() }))
    }

    fn newest(&self, filter: &SessionFilter) -> Option<SessionRecord> {
        self.list(&SessionFilter { ended: true, limit: 1, ..filter.clone() }).0.pop()
    }

    /// Returns the number of sessions that are open or being opened.
    pub fn open_total(&self) -> usize {
        self.state.lock().open.len()
    }

    /// Adds the bytes that open sessions have transferred since the last call to the metrics. Returns the
    /// number of open sessions per group.
    pub fn count(&self) -> BTreeMap<GroupId, OpenSessions> {
        let mut from = Some(0);
        // Work in batches, so that the lock is not held for long.
        while let Some(first) = from.take() {
            for (id, live) in self.state.lock().open.range_mut(first..).take(search::PIECE) {
                live.count();
                from = Some(id + 1);
            }
        }
        self.state.lock().counts.clone()
    }

    /// Returns whether sessions are being traced.
    pub(crate) fn has_spans(&self) -> bool {
        self.spans.are_wanted()
    }

    /// Starts and lists the record of a caller that has just connected.
    pub fn begin(
        &self,
        wanted: &Wanted,
        meters: &Arc<SessionMeters>,
        caller: SocketAddr,
        trace: [u8; 16],
    ) -> Entry {
        let entry = self.draft(wanted, Of::own(meters), caller, trace);
        entry.show();
        entry
    }

    /// Starts the record of a pre-opened session. It is not listed until [`SessionRecorder::assign_caller`].
    pub(crate) fn begin_ahead(
        &self,
        wanted: &Wanted,
        meters: &Arc<SessionMeters>,
        caller: SocketAddr,
    ) -> Entry {
        let mut entry = self.draft(wanted, Of::own(meters), caller, rand::random());
        entry.is_ahead = true;
        entry
    }

    /// Like [`Self::begin`], for a session that a peer gateway forwarded. The peer already lists and counts
    /// the session, and retries while there is no agent, so this record is listed only once an agent is
    /// tried.
    ///
    /// `parent_span` is the peer's span for the forwarding attempt.
    pub(crate) fn begin_guest(
        &self,
        wanted: &Wanted,
        label: Arc<str>,
        caller: SocketAddr,
        trace: [u8; 16],
        asked: SpanId,
    ) -> Entry {
        self.draft(wanted, Of { label, meters: None, asked: Some(asked) }, caller, trace)
    }

    fn draft(
        &self,
        wanted: &Wanted,
        Of { label, meters, asked }: Of,
        caller: SocketAddr,
        trace: [u8; 16],
    ) -> Entry {
        let id = {
            let mut log = self.state.lock();
            log.last += 1;
            log.last
        };
        let record = Box::new(SessionRecord {
            id,
            group: wanted.group,
            resource: wanted.resource.clone(),
            caller,
            caller_name: None,
            member: None,
            member_name: String::new(),
            opened: SystemTime::now(),
            closed: None,
            bytes_up: 0,
            bytes_down: 0,
            outcome: Outcome::Open,
            detail: String::new(),
            attempts: Vec::new(),
            trace,
        });
        let live = Live {
            record,
            group: wanted.group,
            meters,
            meter: None,
            label,
            asked,
            before: (0, 0),
            counted: (0, 0),
        };
        let draft = Mutex::new(Some(live));
        Entry { log: self.clone(), id, trace, draft, is_ahead: false, by_caller: false.into() }
    }
}

/// Identifies a resource by its group and name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Wanted {
    pub group: GroupId,
    pub resource: Name,
}

/// Whether a session is local or forwarded, and what its metrics and spans need.
struct Of {
    /// The group's name.
    label: Arc<str>,
    /// `None` for a forwarded session.
    meters: Option<Arc<SessionMeters>>,
    /// The peer gateway's span, for a forwarded session.
    asked: Option<SpanId>,
}

impl Of {
    fn own(meters: &Arc<SessionMeters>) -> Self {
        Self { label: meters.label.clone(), meters: Some(meters.clone()), asked: None }
    }
}

/// The number of one group's sessions that are open or being opened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OpenSessions {
    /// Sessions of callers that connected to this gateway.
    pub(crate) own: usize,
    /// Sessions that peer gateways forwarded.
    pub(crate) guests: usize,
}

impl OpenSessions {
    /// Returns the counter that this session belongs to.
    fn like(&mut self, live: &Live) -> &mut usize {
        if live.is_own() { &mut self.own } else { &mut self.guests }
    }
}

#[cfg(test)]
mod tests;
