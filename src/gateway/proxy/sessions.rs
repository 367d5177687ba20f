//! A record of every session: its caller, its member, how the member was chosen, and how the session ended.
//!
//! Open sessions are all kept; of those that closed normally the latest [`CLOSED_MAX`], and of those that
//! failed the latest [`FAILED_MAX`], also over a restart. So a busy resource does not make people forget what
//! went wrong with another. Rejected connections have a history of their own, in memory only.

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

/// How many sessions are remembered that closed normally.
pub const CLOSED_MAX: usize = 10_000;
/// How many failed sessions are remembered.
pub const FAILED_MAX: usize = 10_000;
/// How many rejected connections are remembered.
const REJECTED_MAX: usize = 10_000;

/// The sessions of this gateway process.
#[derive(Debug, Clone, Default)]
pub struct SessionLog {
    state: Arc<Mutex<Log>>,
    spans: Spans,
    lines: Lines,
    /// Takes failed sessions for the next process.
    kept: Option<Appender<SessionRecord>>,
    /// The gateway stops, and ends sessions itself.
    stops: Arc<AtomicBool>,
}

#[derive(Debug, Default)]
struct Log {
    last: u64,
    open: BTreeMap<u64, Live>,
    /// Of the open ones. A group without any is left out.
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

    /// Remembers the failed sessions of earlier processes, and keeps those of this one, in the file at `path`.
    pub fn keeping(self, path: &Path) -> Self {
        let (records, kept) = kept::open(path, SystemTime::now());
        let mut log = self.state.lock();
        log.last = records.iter().map(|record| record.id).max().unwrap_or_default();
        records.into_iter().for_each(|record| drop(log.ended.add(Box::new(record))));
        drop(log);
        Self { kept, ..self }
    }

    /// The gateway stops: sessions that end from now on are not kept for the next process.
    pub fn stop(&self) {
        self.stops.store(true, Relaxed);
    }

    /// Waits until all that is known of ended sessions is written.
    pub async fn flush(&self) {
        self.lines.flush().await;
        if let Some(kept) = &self.kept {
            kept.flush().await;
        }
    }

    /// The selected sessions: newest first, open ones before ended ones. Also how many sessions of this
    /// gateway's own callers are open, in the groups that the filter is bound to.
    pub fn list(&self, filter: &SessionFilter) -> (Vec<SessionRecord>, usize) {
        self.search(filter).finish()
    }

    /// Like [`Self::list`], for a caller that does other things between two steps.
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

    /// Number of sessions that are open or being opened.
    pub fn open_total(&self) -> usize {
        self.state.lock().open.len()
    }

    /// Adds the bytes that open sessions have carried since the last call to the metrics. Returns how many
    /// open sessions each group has.
    pub fn count(&self) -> BTreeMap<GroupId, OpenSessions> {
        let mut from = Some(0);
        // In pieces, as `Search` does.
        while let Some(first) = from.take() {
            for (id, live) in self.state.lock().open.range_mut(first..).take(search::PIECE) {
                live.count();
                from = Some(id + 1);
            }
        }
        self.state.lock().counts.clone()
    }

    /// Whether some sessions are told of in spans.
    pub(crate) fn has_spans(&self) -> bool {
        self.spans.are_wanted()
    }

    /// Begins the record of a caller that has just connected.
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

    /// Begins the record of a session that is opened before its caller has come. See [`Entry::taken_by`].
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

    /// Like [`Self::begin`], for a caller of another gateway. The record is listed only once a member is
    /// tried: the other gateway lists it already, and asks again and again while there is no member. The
    /// metrics here do not count it. `asked` is the other gateway's span for its request.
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

/// The resource that a caller wants.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Wanted {
    pub group: GroupId,
    pub resource: Name,
}

/// Where a session comes from.
struct Of {
    /// The group's name.
    label: Arc<str>,
    /// Absent for a caller of another gateway.
    meters: Option<Arc<SessionMeters>>,
    /// That gateway's span for its request.
    asked: Option<SpanId>,
}

impl Of {
    fn own(meters: &Arc<SessionMeters>) -> Self {
        Self { label: meters.label.clone(), meters: Some(meters.clone()), asked: None }
    }
}

/// Sessions of one group that are open or being opened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OpenSessions {
    /// Of callers that connected to this gateway.
    pub(crate) own: usize,
    /// Of callers that connected to another one.
    pub(crate) guests: usize,
}

impl OpenSessions {
    /// The count of such sessions.
    fn like(&mut self, live: &Live) -> &mut usize {
        if live.is_own() { &mut self.own } else { &mut self.guests }
    }
}

#[cfg(test)]
mod tests;
