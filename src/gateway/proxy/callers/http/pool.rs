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
use warren_access::Access;
use warren_fleet::resource_key::ResourceKey;
use warren_protocols::http::ResponseHeadLimit;

use super::upload::finish_upload;
use crate::{
    dispatch::{ReusableSession, SessionRoute},
    timeouts::SessionPoolTimeouts,
};

/// Maximum number of idle sessions per resource and caller.
const MAX_IDLE_PER_KEY: usize = 256;

/// Idle sessions that later HTTP requests can reuse. Cheap to clone.
#[derive(Clone, Default)]
pub(in crate::callers) struct HttpSessionPool {
    sessions: Arc<Mutex<IdleSessions>>,
    timeouts: SessionPoolTimeouts,
}

/// An open session, on which the agent waits for the next request.
pub(super) struct PooledSession {
    pub(super) sender: SendRequest<Body>,
    pub(super) head_limit: ResponseHeadLimit,
    pub(super) client: AbortOnDropHandle<()>,
    pub(super) reuse_info: ReusableSession,
}

impl PooledSession {
    /// Dropping the session would discard what is still on its way to the agent.
    fn close(self, access: Access) {
        if self.reuse_info.resetter.unacknowledged() > 0 {
            tokio::spawn(self.finish(access, ()));
        }
    }

    async fn finish(self, access: Access, permit: impl Send) {
        drop(self.sender);
        finish_upload(self.client, &self.reuse_info, &access, permit).await;
    }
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

/// A session in the pool, with the time and the access of its last use.
struct IdleSession {
    session: PooledSession,
    last_used: Instant,
    access: Access,
}

impl IdleSession {
    fn is_expired(&self, idle_timeout: Duration) -> bool {
        self.last_used.elapsed() >= idle_timeout || self.session.sender.is_closed()
    }
}

#[derive(Default)]
struct IdleSessions {
    /// Oldest first.
    idle: HashMap<SessionPoolKey, Vec<IdleSession>>,
    /// Whether a task is running that closes expired sessions.
    has_sweeper: bool,
}

impl HttpSessionPool {
    /// Returns whether the pool may have a session for the caller.
    pub(super) fn has_sessions(&self, access: &Access) -> bool {
        let key = access.into();
        self.sessions
            .lock()
            .idle
            .get(&key)
            .is_some_and(|idle| !idle.is_empty())
    }

    pub(super) fn take(&self, access: &Access, route: SessionRoute) -> Option<PooledSession> {
        let key = access.into();
        let mut sessions = self.sessions.lock();
        let idle = sessions.idle.get_mut(&key)?;
        let position = idle.iter().rposition(|entry| {
            entry.session.reuse_info.route == Some(route) && !entry.is_expired(self.timeouts.idle)
        })?;
        Some(idle.remove(position).session)
    }

    /// Adds a session whose response has been read. A request body that is still being sent is
    /// finished instead, for as long as it makes progress.
    pub(super) fn put(
        &self,
        access: &Access,
        mut session: PooledSession,
        busy: &Arc<()>,
        permit: impl Send + 'static,
    ) {
        if session.sender.is_ready() {
            self.put_idle(access, session);
            return;
        }

        let pool = self.clone();
        let access = access.clone();
        let busy = busy.clone();
        tokio::spawn(async move {
            match timeout(pool.timeouts.ready, session.sender.ready()).await {
                Ok(Ok(())) => pool.put_idle(&access, session),
                _ => session.finish(access, permit).await,
            }
            drop(busy);
        });
    }

    fn put_idle(&self, access: &Access, session: PooledSession) {
        let mut sessions = self.sessions.lock();
        let idle = sessions.idle.entry(access.into()).or_default();
        if session.reuse_info.route.is_some()
            && idle.len() < MAX_IDLE_PER_KEY
            && !session.sender.is_closed()
        {
            idle.push(IdleSession {
                session,
                last_used: Instant::now(),
                access: access.clone(),
            });
        } else {
            session.close(access.clone());
        }

        if !std::mem::replace(&mut sessions.has_sweeper, true) {
            tokio::spawn(self.clone().sweep());
        }
    }

    async fn sweep(self) {
        loop {
            sleep(self.timeouts.idle).await;

            let mut sessions = self.sessions.lock();
            for idle in sessions.idle.values_mut() {
                for expired in idle.extract_if(.., |entry| entry.is_expired(self.timeouts.idle)) {
                    expired.session.close(expired.access);
                }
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
