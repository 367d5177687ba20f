//! Opens sessions before their callers log in.
//!
//! A login takes several round trips to the site. A caller that logs in repeatedly gets a session in which the
//! server has already responded to the preface. Each protocol describes such sessions with [`PreconnectOptions`].
//!
//! The pool is sized by recent misses. An unused session is closed after a few seconds, or as soon as its
//! agent would no longer be chosen for the resource.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use futures_util::{FutureExt, future::join_all};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use warren_core::{
    config::{Policy, Resource},
    state::Revision,
};
use warren_protocols::frontend::{PreconnectOptions, Readiness};
use warren_tunnel::SessionStream;

use crate::{
    callers::{CallerServices, revocation::ResourceAccess},
    dispatch::{CallerInfo, CallerSession, Dispatcher, SessionPurpose},
    sessions::ResourceKey,
};

mod pool;

use pool::{PoolKey, PreconnectPool};

/// How long a server may take to make a session ready.
const READY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a server may take to close an unused session.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of bytes that a preconnected session may receive from the server before it is ready.
const MAX_RECEIVED_LEN: usize = 32 << 10;

/// Owns the preconnected sessions and the tasks that replace them.
pub(super) struct Preconnector {
    pool: Mutex<PreconnectPool<IdleSession>>,
    dispatcher: Dispatcher,
    tasks: TaskTracker,
    draining: CancellationToken,
}

struct IdleSession {
    session: CallerSession,
    /// What the server has sent so far.
    received: Bytes,
    /// The resource's revision when the session was opened.
    revision: Revision,
    terminate: &'static [u8],
}

impl Preconnector {
    pub(super) fn new(services: &CallerServices, max_per_key: usize) -> Self {
        Self {
            pool: Mutex::new(PreconnectPool::new(max_per_key)),
            dispatcher: services.dispatcher.clone(),
            tasks: services.tasks.clone(),
            draining: services.draining.clone(),
        }
    }

    /// Takes a usable session for this caller, and the bytes that it has received.
    pub(super) fn take(
        &self,
        access: &ResourceAccess,
        options: &PreconnectOptions,
    ) -> Option<(CallerSession, Bytes)> {
        let key = pool_key(access, options);
        loop {
            let mut idle = self.pool.lock().take(&key)?;
            let is_eligible =
                self.dispatcher.agent_can_serve(&access.resource_key, idle.session.agent_id(), idle.revision);
            if is_eligible && !idle.is_stale() {
                self.dispatcher.assign_preconnected(&idle.session, &access.resource_key, access.remote_addr);
                return Some((idle.session, idle.received));
            }
            self.tasks.spawn(idle.close());
        }
    }

    /// Records a successful login. If no preconnected session was available for it (`was_hit` is false),
    /// starts a worker that keeps one more session ready.
    pub(super) fn record_login(
        self: &Arc<Self>,
        access: &ResourceAccess,
        options: PreconnectOptions,
        was_hit: bool,
    ) {
        // With the PROXY protocol, the server must see each connection's own source address and port.
        // An idle session could also outlast a change of the active agent, or hold one of a few slots.
        let is_excluded = |resource: &Resource| {
            resource.proxy_protocol || resource.effective_policy() == Policy::ActiveStandby
        };
        if self.dispatcher.with_resource(&access.resource_key, is_excluded) != Some(false) {
            return;
        }
        let key = pool_key(access, &options);
        let Some(stop) = self.pool.lock().record_request(&key, was_hit, Instant::now()) else { return };
        let (preconnector, caller) = (self.clone(), access.caller_info());
        self.tasks.spawn(async move { preconnector.run_worker(key, caller, options, stop).await });
    }

    /// Returns whether any sessions to the resource are idle or being opened.
    pub(super) fn has_sessions(&self, resource: &ResourceKey) -> bool {
        self.pool.lock().has_workers(resource)
    }

    /// Closes the resource's sessions and waits up to [`CLOSE_TIMEOUT`] for the server to close its side.
    /// Returns whether there were any.
    pub(super) async fn close_idle_sessions(&self, resource: &ResourceKey) -> bool {
        let signals = self.pool.lock().stop_workers(resource);
        let _ = timeout(CLOSE_TIMEOUT, join_all(signals.iter().map(watch::Sender::closed))).await;
        !signals.is_empty()
    }

    /// Keeps one session ready, and replaces it whenever it is taken.
    async fn run_worker(
        &self,
        key: PoolKey,
        caller: CallerInfo,
        options: PreconnectOptions,
        mut stop: watch::Receiver<bool>,
    ) {
        let resource = ResourceKey { group: key.group, resource: key.resource.clone() };
        while !*stop.borrow() {
            let Some((revision, mut changes)) = self.dispatcher.watch_resource(&resource) else { break };
            let Some(idle) = self.open_idle_session(&resource, revision, &caller, &options).await else {
                break;
            };
            let agent = idle.session.agent_id();
            let mut on_taken = self.pool.lock().put(&key, idle);
            let became_ineligible = async {
                while self.dispatcher.agent_can_serve(&resource, agent, revision)
                    && changes.changed().await.is_ok()
                {}
            };
            let taken = tokio::select! {
                taken = &mut on_taken => Some(taken.is_ok()),
                () = sleep(options.idle_timeout) => None,
                () = became_ineligible => None,
                _ = stop.changed() => None,
                () = self.draining.cancelled() => None,
            };
            let unused = self.pool.lock().remove_unused_session(&key, &mut on_taken);
            let was_taken = taken.unwrap_or_else(|| on_taken.try_recv().is_ok());
            match unused {
                Some(unused) => unused.close().await,
                None if was_taken && !self.draining.is_cancelled() => continue,
                None => break,
            }
            if self.draining.is_cancelled() || !options.renew_when_idle {
                break;
            }
            if !self.pool.lock().retain_idle_worker(&key, Instant::now()) {
                return;
            }
        }
        self.pool.lock().remove_worker(&key);
    }

    async fn open_idle_session(
        &self,
        resource: &ResourceKey,
        revision: Revision,
        caller: &CallerInfo,
        options: &PreconnectOptions,
    ) -> Option<IdleSession> {
        let purpose = SessionPurpose::Preconnect(options.preface.clone());
        let mut session =
            self.dispatcher.open_session(resource.clone(), caller.clone(), purpose).await.ok()?;
        let received = timeout(READY_TIMEOUT, read_until_ready(session.agent_stream(), options)).await;
        let Ok(Some(received)) = received else {
            session.finish();
            return None;
        };
        Some(IdleSession { session, received, revision, terminate: options.terminate })
    }
}

impl IdleSession {
    /// Returns whether the server has sent more data or closed the connection since the session became ready.
    fn is_stale(&mut self) -> bool {
        self.session.agent_stream().recv_bytes().now_or_never().is_some()
    }

    /// Waits for the server to close its side, because only that frees its connection slot.
    async fn close(mut self) {
        let stream = self.session.agent_stream();
        if !self.terminate.is_empty() {
            let _ = stream.send_bytes(Bytes::from_static(self.terminate)).await;
        }
        stream.finish();
        let _ = timeout(CLOSE_TIMEOUT, async { while let Ok(Some(_)) = stream.recv_bytes().await {} }).await;
        self.session.finish();
    }
}

impl fmt::Debug for Preconnector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Preconnector").finish_non_exhaustive()
    }
}

fn pool_key(access: &ResourceAccess, options: &PreconnectOptions) -> PoolKey {
    let ResourceKey { group, resource } = access.resource_key.clone();
    PoolKey { group, resource, caller: access.principal.name.clone(), preface: options.preface.clone() }
}

async fn read_until_ready(stream: &SessionStream, options: &PreconnectOptions) -> Option<Bytes> {
    let mut received = BytesMut::new();
    while received.len() < MAX_RECEIVED_LEN {
        received.extend_from_slice(&stream.recv_bytes().await.ok()??);
        match (options.readiness)(&received) {
            Readiness::Pending => {}
            Readiness::Ready => return Some(received.freeze()),
            Readiness::Failed => return None,
        }
    }
    None
}
