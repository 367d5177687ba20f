//! A pool of idle HTTP sessions, by resource, agent and revision.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::body::Body;
use hyper::client::conn::http1::SendRequest;
use parking_lot::Mutex;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use warren_core::{
    id::{AgentId, GroupId, Name},
    state::Revision,
};

use super::passing::Taker;
use crate::{dispatch::Carriage, sessions::Wanted};

/// How long a session stays in the pool. This also delays an agent's drain.
const IDLE: Duration = Duration::from_secs(1);
/// Maximum number of idle sessions per resource and agent.
const EACH_MAX: usize = 128;

/// Cheap to clone.
#[derive(Clone, Default)]
pub(in crate::callers) struct Kept(Arc<Mutex<Sessions>>);

/// An open session, on which the agent waits for the next request.
pub(super) struct Session {
    pub(super) sender: SendRequest<Body>,
    pub(super) client: AbortOnDropHandle<()>,
    pub(super) taker: Taker,
    pub(super) carriage: Carriage,
}

#[derive(PartialEq, Eq, Hash)]
struct SessionPoolKey {
    group: GroupId,
    resource: Name,
    agent: AgentId,
    revision: Revision,
}

#[derive(Default)]
struct Sessions {
    /// Each session with the time of its last use, oldest first.
    waiting: HashMap<SessionPoolKey, Vec<(Instant, Session)>>,
    /// Whether a task is running that closes expired sessions.
    has_sweeper: bool,
}

impl Kept {
    /// Returns whether the pool may have a session for the resource.
    pub(super) fn has(&self, wanted: &Wanted) -> bool {
        self.0.lock().waiting.keys().any(|key| key.group == wanted.group && key.resource == wanted.resource)
    }

    pub(super) fn take(&self, wanted: &Wanted, member: AgentId, revision: Revision) -> Option<Session> {
        let mut sessions = self.0.lock();
        let waiting = sessions.waiting.get_mut(&key(wanted, member, revision))?;
        while let Some((used, session)) = waiting.pop() {
            if used.elapsed() < IDLE && !session.sender.is_closed() {
                return Some(session);
            }
        }
        None
    }

    pub(super) fn put(&self, wanted: &Wanted, session: Session) {
        let Some((member, revision)) = session.carriage.member else { return };
        let mut sessions = self.0.lock();
        let waiting = sessions.waiting.entry(key(wanted, member, revision)).or_default();
        if waiting.len() < EACH_MAX && !session.sender.is_closed() {
            waiting.push((Instant::now(), session));
        }
        if !std::mem::replace(&mut sessions.has_sweeper, true) {
            tokio::spawn(self.clone().sweep());
        }
    }

    async fn sweep(self) {
        loop {
            sleep(IDLE).await;
            let mut sessions = self.0.lock();
            for waiting in sessions.waiting.values_mut() {
                waiting.retain(|(used, session)| used.elapsed() < IDLE && !session.sender.is_closed());
            }
            sessions.waiting.retain(|_, waiting| !waiting.is_empty());
            if sessions.waiting.is_empty() {
                sessions.has_sweeper = false;
                return;
            }
        }
    }
}

impl std::fmt::Debug for Kept {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Kept").finish_non_exhaustive()
    }
}

fn key(wanted: &Wanted, member: AgentId, revision: Revision) -> SessionPoolKey {
    SessionPoolKey { group: wanted.group, resource: wanted.resource.clone(), agent: member, revision }
}
