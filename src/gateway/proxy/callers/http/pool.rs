//! A pool of idle HTTP sessions, by resource, agent and revision.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::body::Body;
use hyper::client::conn::http1::SendRequest;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use warren_core::{id::AgentId, state::Revision};

use super::response_body::StallDetector;
use crate::{dispatch::ReusableSession, sessions::ResourceKey};

/// How long a session stays in the pool. This also delays an agent's drain.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an upload may continue after the application has sent its whole response.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of idle sessions per resource and agent.
const MAX_IDLE_PER_KEY: usize = 128;

/// Idle sessions that later HTTP requests can reuse. Cheap to clone.
#[derive(Clone, Default)]
pub(in crate::callers) struct HttpSessionPool(Arc<Mutex<IdleSessions>>);

/// An open session, on which the agent waits for the next request.
pub(super) struct PooledSession {
    pub(super) sender: SendRequest<Body>,
    pub(super) client: AbortOnDropHandle<()>,
    pub(super) stall_detector: StallDetector,
    pub(super) reuse_info: ReusableSession,
}

#[derive(PartialEq, Eq, Hash)]
struct SessionPoolKey {
    resource: ResourceKey,
    agent: AgentId,
    revision: Revision,
}

#[derive(Default)]
struct IdleSessions {
    /// Each session with the time of its last use, oldest first.
    idle: HashMap<SessionPoolKey, Vec<(Instant, PooledSession)>>,
    /// Whether a task is running that closes expired sessions.
    has_sweeper: bool,
}

impl HttpSessionPool {
    /// Returns whether the pool may have a session for the resource.
    pub(super) fn has_sessions(&self, resource: &ResourceKey) -> bool {
        self.0.lock().idle.keys().any(|key| key.resource == *resource)
    }

    pub(super) fn take(
        &self,
        resource: &ResourceKey,
        agent: AgentId,
        revision: Revision,
    ) -> Option<PooledSession> {
        let mut sessions = self.0.lock();
        let idle = sessions.idle.get_mut(&SessionPoolKey { resource: resource.clone(), agent, revision })?;
        while let Some((last_used, session)) = idle.pop() {
            if last_used.elapsed() < IDLE_TIMEOUT && !session.sender.is_closed() {
                return Some(session);
            }
        }
        None
    }

    /// Adds a session whose response has been read. A request body that is still being sent is finished
    /// first, because the next request would have to wait for it.
    pub(super) fn put(&self, resource: &ResourceKey, mut session: PooledSession) {
        if session.sender.is_ready() {
            return self.put_idle(resource, session);
        }
        let (pool, resource) = (self.clone(), resource.clone());
        tokio::spawn(async move {
            if let Ok(Ok(())) = timeout(UPLOAD_TIMEOUT, session.sender.ready()).await {
                pool.put_idle(&resource, session);
            }
        });
    }

    fn put_idle(&self, resource: &ResourceKey, session: PooledSession) {
        let Some((agent, revision)) = session.reuse_info.member else { return };
        let mut sessions = self.0.lock();
        let idle =
            sessions.idle.entry(SessionPoolKey { resource: resource.clone(), agent, revision }).or_default();
        if idle.len() < MAX_IDLE_PER_KEY && !session.sender.is_closed() {
            idle.push((Instant::now(), session));
        }
        if !std::mem::replace(&mut sessions.has_sweeper, true) {
            tokio::spawn(self.clone().sweep());
        }
    }

    async fn sweep(self) {
        loop {
            sleep(IDLE_TIMEOUT).await;
            let mut sessions = self.0.lock();
            for idle in sessions.idle.values_mut() {
                idle.retain(|(last_used, session)| {
                    last_used.elapsed() < IDLE_TIMEOUT && !session.sender.is_closed()
                });
            }
            sessions.idle.retain(|_, idle| !idle.is_empty());
            if sessions.idle.is_empty() {
                sessions.has_sweeper = false;
                return;
            }
        }
    }
}

impl std::fmt::Debug for HttpSessionPool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HttpSessionPool").finish_non_exhaustive()
    }
}
