//! A pool of idle connections to applications.

use std::{collections::HashMap, sync::Arc, time::Instant};

use parking_lot::Mutex;
use tokio::time::sleep;
use warren_core::{
    config::{HttpCredentials, HttpTls},
    id::Name,
    net::destination::Target,
};
use warren_protocols::http::ConnectionReuse;

use super::UpstreamConnection;
use crate::{DialRules, timeouts::PoolTimeouts};

/// Maximum number of idle connections per key.
const MAX_IDLE_PER_KEY: usize = 64;

/// Idle connections that later sessions can reuse. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct ConnectionPool {
    idle: Arc<Mutex<IdleConnections>>,
    timeouts: PoolTimeouts,
}

/// What two requests must have in common to share a connection.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct ConnectionKey {
    /// The resource's name. Resources never share a connection, because a request without
    /// credentials could leave bytes that the server would treat as part of another resource's
    /// authenticated request. `None` for a health check.
    pub(super) resource: Option<Name>,
    /// The resource's credential settings, so that a connection is never reused with different
    /// credentials. `rules` alone does not ensure this, because the gateway can delay a session
    /// until after a config change.
    pub(super) credentials: Option<HttpCredentials>,
    /// The rules under which the connection was opened.
    pub(super) rules: DialRules,
    pub(super) target: Target,
    pub(super) tls: HttpTls,
    /// The `Host` value that the application expects.
    pub(super) authority: String,
    pub(super) is_http2: bool,
}

#[derive(Debug, Default)]
struct IdleConnections {
    /// Each connection with the time of its last use, oldest first.
    connections: HashMap<ConnectionKey, Vec<(Instant, UpstreamConnection)>>,
    /// When each server last closed a recently used connection without `Connection: close`.
    early_closes: HashMap<ConnectionKey, Instant>,
    /// Whether a task is running that closes expired connections.
    has_sweeper: bool,
}

impl ConnectionPool {
    /// Takes the most recently used connection, and returns it if it may carry the request.
    pub(super) fn take(
        &self,
        key: &ConnectionKey,
        reuse: ConnectionReuse,
    ) -> Option<UpstreamConnection> {
        let (last_used, connection) = self.idle.lock().connections.get_mut(key)?.pop()?;
        (last_used.elapsed() < self.timeouts.idle && self.may_reuse(key, &connection, reuse))
            .then_some(connection)
    }

    /// Returns whether a connection that has been used may carry another request.
    pub(super) fn may_reuse(
        &self,
        key: &ConnectionKey,
        connection: &UpstreamConnection,
        reuse: ConnectionReuse,
    ) -> bool {
        // An HTTP/2 server announces with GOAWAY that it is closing.
        if key.is_http2 || reuse == ConnectionReuse::Always {
            return !connection.is_closed();
        }
        if reuse == ConnectionReuse::Never || !connection.is_recently_used() {
            return false;
        }
        if connection.is_closing() {
            self.record_early_close(key);
            return false;
        }
        let closed_at = self.idle.lock().early_closes.get(key).copied();
        closed_at.is_none_or(|at| at.elapsed() > self.timeouts.early_close_penalty)
    }

    /// Records that the server has closed a recently used connection without notice. Its next close
    /// could cross a request that cannot be sent again.
    pub(super) fn record_early_close(&self, key: &ConnectionKey) {
        let mut idle = self.idle.lock();
        idle.early_closes
            .retain(|_, at| at.elapsed() <= self.timeouts.early_close_penalty);

        let previous = idle.early_closes.insert(key.clone(), Instant::now());
        if previous.is_none() {
            tracing::debug!(target = %key.target, "application closed a connection early, limiting reuse");
        }
    }

    pub(super) fn put(&self, key: ConnectionKey, connection: UpstreamConnection) {
        if connection.is_expired() || !connection.is_ready() {
            return;
        }
        let mut idle = self.idle.lock();
        let connections = idle.connections.entry(key).or_default();
        if connections.len() < MAX_IDLE_PER_KEY {
            connections.push((Instant::now(), connection));
        }
        if !std::mem::replace(&mut idle.has_sweeper, true) {
            tokio::spawn(self.clone().close_expired_until_empty());
        }
    }

    /// Closes the idle connections for `key`. When one has failed, the others have often failed
    /// too.
    pub(super) fn clear(&self, key: &ConnectionKey) {
        self.idle.lock().connections.remove(key);
    }

    /// Closes expired connections until the pool is empty.
    async fn close_expired_until_empty(self) {
        loop {
            sleep(self.timeouts.idle).await;
            let mut idle = self.idle.lock();
            for connections in idle.connections.values_mut() {
                connections.retain(|(last_used, connection)| {
                    last_used.elapsed() < self.timeouts.idle && connection.is_ready()
                });
            }
            idle.connections
                .retain(|_, connections| !connections.is_empty());
            if idle.connections.is_empty() {
                idle.has_sweeper = false;
                return;
            }
        }
    }
}

impl ConnectionKey {
    /// Returns the TLS server name: the authority's host.
    pub(super) fn host(&self) -> &str {
        let host = match self.authority.rsplit_once(':') {
            Some((host, port)) if !port.ends_with(']') => host,
            _ => &self.authority,
        };
        host.trim_start_matches('[').trim_end_matches(']')
    }
}
