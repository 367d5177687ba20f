//! Tracks open and recently ended sessions for the agent's status page.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use parking_lot::Mutex;
use serde::Serialize;
use warren_core::{text::cut_short, trace::TraceId};
use warren_tunnel::{Incoming, Meter, OpenRequest, SessionStream, frame::DETAIL_MAX};

use crate::{spans::End, time::now_ms};

/// Length of the list of ended sessions. Failed sessions have a second list of the same length, so that a
/// busy resource cannot displace them.
const ENDED_MAX: usize = 50;

/// The session lists on the status page, each newest first.
#[derive(Debug, Serialize)]
pub(crate) struct Latest {
    #[serde(rename = "active_sessions")]
    sessions: Vec<Shown>,
    #[serde(rename = "recent_sessions")]
    ended: Vec<Shown>,
    #[serde(rename = "failed_sessions")]
    failed: Vec<Shown>,
}

#[derive(Debug, Clone, Serialize)]
struct Shown {
    id: u64,
    #[serde(flatten)]
    asked: Asked,
    #[serde(flatten)]
    end: End,
}

#[derive(Debug, Clone, Serialize)]
struct Asked {
    resource: Box<str>,
    /// The caller's address, as reported by the gateway.
    caller_address: Box<str>,
    caller_name: Box<str>,
    /// Milliseconds since the Unix epoch.
    #[serde(rename = "start_time", serialize_with = "crate::time::serialize_rfc3339")]
    opened_ms: u64,
    #[serde(serialize_with = "serialize_trace_id")]
    trace_id: TraceId,
}

/// The registry of open and recently ended sessions. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct Open(Arc<Mutex<Book>>);

#[derive(Debug, Default)]
struct Book {
    last: u64,
    sessions: BTreeMap<u64, (Asked, Arc<Meter>)>,
    ended: VecDeque<Shown>,
    failed: VecDeque<Shown>,
}

/// Keeps a session listed as open until dropped.
#[derive(Debug)]
pub(super) struct Entry {
    open: Open,
    number: u64,
}

impl Open {
    /// Accepts the session and lists it as open.
    pub(super) fn accept(&self, incoming: Incoming) -> (Entry, SessionStream) {
        let (asked, session) = (Asked::by(incoming.request()), incoming.accept());
        let (meter, mut book) = (session.meter(), self.0.lock());
        let number = book.next();
        book.sessions.insert(number, (asked, meter));
        (Entry { open: self.clone(), number }, session)
    }

    /// Records a session that was rejected or canceled before it opened.
    pub(super) fn refused(&self, request: &OpenRequest, end: End) {
        let mut book = self.0.lock();
        let id = book.next();
        book.remember(Shown { id, asked: Asked::by(request), end });
    }

    /// Returns the current lists, with at most `max` open sessions.
    pub(super) fn newest(&self, max: usize) -> Latest {
        let book = self.0.lock();
        let open = book.sessions.iter().rev().take(max);
        let open =
            open.map(|(&id, (asked, meter))| Shown { id, asked: asked.clone(), end: End::not_yet(meter) });
        Latest {
            sessions: open.collect(),
            ended: book.ended.clone().into(),
            failed: book.failed.clone().into(),
        }
    }
}

impl Entry {
    pub(super) fn ended(self, end: End) {
        let mut book = self.open.0.lock();
        if let Some((asked, _)) = book.sessions.remove(&self.number) {
            book.remember(Shown { id: self.number, asked, end });
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.open.0.lock().sessions.remove(&self.number);
    }
}

impl Book {
    const fn next(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    fn remember(&mut self, mut shown: Shown) {
        shown.end.detail = cut_short(&shown.end.detail, DETAIL_MAX).into_owned();
        if shown.end.is_failure() {
            self.failed.push_front(shown.clone());
            self.failed.truncate(ENDED_MAX);
        }
        self.ended.push_front(shown);
        self.ended.truncate(ENDED_MAX);
    }
}

impl Asked {
    fn by(request: &OpenRequest) -> Self {
        Self {
            resource: request.name.as_str().into(),
            caller_address: request.caller.as_str().into(),
            caller_name: request.caller_name.as_str().into(),
            opened_ms: now_ms(),
            trace_id: TraceId(request.trace),
        }
    }
}

fn serialize_trace_id<S: serde::Serializer>(trace: &TraceId, to: S) -> Result<S::Ok, S::Error> {
    to.collect_str(trace)
}

#[cfg(test)]
mod tests {
    use warren_tunnel::OpenResult;

    use super::*;

    #[test]
    fn a_failure_outlasts_many_other_ends_and_both_lists_are_bounded() {
        let (open, request) = (Open::default(), OpenRequest::echo());
        for end in [End::refused(OpenResult::Busy, &"x".repeat(9_000)), End::cancelled()] {
            (0..=ENDED_MAX).for_each(|_| open.refused(&request, end.clone()));
        }
        let Latest { ended, failed, .. } = open.newest(1);
        assert_eq!((ended.len(), ended[0].id, failed.len(), failed[0].id), (ENDED_MAX, 102, ENDED_MAX, 51));
        assert!(failed[0].end.detail.len() < 2 * DETAIL_MAX);
    }
}
