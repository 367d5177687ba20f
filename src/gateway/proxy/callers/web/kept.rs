//! Sessions to applications that wait for the next request.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use axum::body::Body;
use hyper::client::conn::http1::SendRequest;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use warren_core::{
    id::{AgentId, GroupId, Name},
    state::Revision,
};

use super::passing::Taker;
use crate::{dispatch::Carriage, sessions::Wanted};

/// How long a session waits. An agent that stops waits for it as well.
const IDLE: Duration = Duration::from_secs(1);
/// Sessions of one resource that wait on one member.
const EACH_MAX: usize = 128;

/// Cheap to clone.
#[derive(Clone, Default)]
pub(in crate::callers) struct Kept(Arc<Mutex<Sessions>>);

/// An open session. Its agent reads another request once it has answered the last one.
pub(super) struct Session {
    pub(super) sender: SendRequest<Body>,
    pub(super) client: AbortOnDropHandle<()>,
    pub(super) taker: Taker,
    pub(super) carriage: Carriage,
}

type Key = (GroupId, Name, AgentId, Revision);

#[derive(Default)]
struct Sessions {
    /// Each with the time of its last use; the newest is the last one.
    waiting: HashMap<Key, Vec<(Instant, Session)>>,
    /// A task ends those that nobody needs.
    has_sweeper: bool,
}

impl Kept {
    /// Whether any session waits for a request to the resource.
    pub(super) fn has(&self, wanted: &Wanted) -> bool {
        self.lock().waiting.keys().any(|key| key.0 == wanted.group && key.1 == wanted.resource)
    }

    pub(super) fn take(&self, wanted: &Wanted, (member, revision): (AgentId, Revision)) -> Option<Session> {
        let mut sessions = self.lock();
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
        let mut sessions = self.lock();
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
            let mut sessions = self.lock();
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

    fn lock(&self) -> MutexGuard<'_, Sessions> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl std::fmt::Debug for Kept {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Kept").finish_non_exhaustive()
    }
}

fn key(wanted: &Wanted, member: AgentId, revision: Revision) -> Key {
    (wanted.group, wanted.resource.clone(), member, revision)
}
