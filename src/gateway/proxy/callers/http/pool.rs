//! A pool of idle HTTP sessions, by resource and caller.
//!
//! Callers never share a session, because the site's audit log attributes all of it to the caller
//! that opened it.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::body::Body;
use hyper::client::conn::http1::SendRequest;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use warren_protocols::http::ResponseHeadLimit;

use super::response_body::StallDetector;
use crate::{
    access::Access,
    dispatch::{ReusableSession, SessionRoute},
    sessions::ResourceKey,
};

/// How long a session stays in the pool. This also delays an agent's drain.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an upload may continue after the application has sent its whole response.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of idle sessions per resource and caller.
const MAX_IDLE_PER_KEY: usize = 256;

/// Idle sessions that later HTTP requests can reuse. Cheap to clone.
#[derive(Clone, Default)]
pub(in crate::callers) struct HttpSessionPool(Arc<Mutex<IdleSessions>>);

/// An open session, on which the agent waits for the next request.
pub(super) struct PooledSession {
    pub(super) sender: SendRequest<Body>,
    pub(super) head_limit: ResponseHeadLimit,
    pub(super) client: AbortOnDropHandle<()>,
    pub(super) stall_detector: StallDetector,
    pub(super) reuse_info: ReusableSession,
}

#[derive(PartialEq, Eq, Hash)]
struct SessionPoolKey {
    resource: ResourceKey,
    caller: Arc<str>,
    address: IpAddr,
}

impl From<&Access> for SessionPoolKey {
    fn from(access: &Access) -> Self {
        Self {
            resource: access.request.key.clone(),
            caller: access.caller_name(),
            address: access.request.from.ip(),
        }
    }
}

#[derive(Default)]
struct IdleSessions {
    /// Each session with the time of its last use, oldest first.
    idle: HashMap<SessionPoolKey, Vec<(Instant, PooledSession)>>,
    /// Whether a task is running that closes expired sessions.
    has_sweeper: bool,
}

impl HttpSessionPool {
    /// Returns whether the pool may have a session for the caller.
    pub(super) fn has_sessions(&self, access: &Access) -> bool {
        let key = access.into();
        self.0
            .lock()
            .idle
            .get(&key)
            .is_some_and(|idle| !idle.is_empty())
    }

    pub(super) fn take(&self, access: &Access, route: SessionRoute) -> Option<PooledSession> {
        let key = access.into();
        let mut sessions = self.0.lock();
        let idle = sessions.idle.get_mut(&key)?;
        let position = idle.iter().rposition(|(last_used, session)| {
            session.reuse_info.route == Some(route)
                && last_used.elapsed() < IDLE_TIMEOUT
                && !session.sender.is_closed()
        })?;
        Some(idle.remove(position).1)
    }

    /// Adds a session whose response has been read. A request body that is still being sent is
    /// finished first, because the next request would have to wait for it.
    pub(super) fn put(&self, access: &Access, mut session: PooledSession) {
        let key = access.into();
        if session.sender.is_ready() {
            return self.put_idle(key, session);
        }
        let pool = self.clone();
        tokio::spawn(async move {
            if let Ok(Ok(())) = timeout(UPLOAD_TIMEOUT, session.sender.ready()).await {
                pool.put_idle(key, session);
            }
        });
    }

    fn put_idle(&self, key: SessionPoolKey, session: PooledSession) {
        if session.reuse_info.route.is_none() {
            return;
        }
        let mut sessions = self.0.lock();
        let idle = sessions.idle.entry(key).or_default();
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
