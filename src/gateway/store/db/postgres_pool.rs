//! The pool of PostgreSQL connections.
//!
//! A request that finds no idle connection starts to open one, and takes whichever comes first: that
//! one, or one that another request returns. A gateway therefore keeps working with the connections
//! that it has when the server, or a pooler in front of it, has no room for more.
//!
//! The pools of sqlx and deadpool make a request wait for the connection that it opens, and that of
//! sqlx also makes a round trip for each one that is returned. That of bb8 hides why a connection
//! failed, and cannot close its idle connections after a failover.

use std::{io, sync::Arc, time::Duration};

use metrics::counter;
use parking_lot::Mutex;
use sqlx::{Connection, PgConnection};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep, timeout},
};
use tracing::warn;
use warren_core::limits::keyed_rate_limit::RateLimit;

use super::{
    ACQUIRE_TIMEOUT, is_unavailable,
    postgres::{BackendKey, Connector, is_transient, timeout_error},
    reword_tls_error,
    work_counter::STORE_CONNECT_FAILURES_TOTAL,
};
use crate::{location::PostgresUrl, timeouts::PostgresTimeouts};

/// The pool size. A request holds a connection for a few round trips.
const MAX_CONNECTIONS: usize = 16;
/// The other connections are left for reads, which work even while commits wait.
const MAX_WRITERS: usize = 12;
/// How often a failure to connect is logged. It repeats many times a second while it lasts.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// A pool that connects on first use. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct ConnectionPool(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    connector: Connector,
    /// The last one is taken first, because it needs no ping, and so that the others can expire.
    idle: Mutex<Vec<OpenConnection>>,
    /// Gets a permit for each connection that is returned, so that requests are served in order.
    /// The permit remains if that connection expires.
    returned: Semaphore,
    /// Has a permit for each connection that may still be opened.
    vacancies: Arc<Semaphore>,
    writers: Arc<Semaphore>,
    failure_log: Mutex<RateLimit<()>>,
    timeouts: PostgresTimeouts,
}

#[derive(Debug)]
struct OpenConnection {
    connection: PgConnection,
    opened_at: Instant,
    returned_at: Instant,
    /// Dropped before the vacancy, so that the connection's replacement terminates its backend.
    _key: BackendKey,
    _vacancy: OwnedSemaphorePermit,
}

/// A connection that returns to its pool when it is dropped.
#[derive(Debug)]
pub(super) struct PooledConnection {
    /// `None` only while this is dropped.
    open: Option<OpenConnection>,
    pool: ConnectionPool,
}

impl ConnectionPool {
    pub(super) fn new(url: &PostgresUrl) -> sqlx::Result<Self> {
        Ok(Self(Arc::new(Shared {
            connector: Connector::new(url)?,
            idle: Mutex::default(),
            returned: Semaphore::new(0),
            vacancies: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
            writers: Arc::new(Semaphore::new(MAX_WRITERS)),
            failure_log: Mutex::new(RateLimit::new(FAILURE_LOG_INTERVAL, 1)),
            timeouts: PostgresTimeouts::DEFAULT,
        })))
    }

    /// Checks that the server accepts connections, and gives each a backend of its own.
    pub(super) async fn check_server(&self) -> sqlx::Result<()> {
        self.0.connector.check_server(self.0.timeouts.connect).await
    }

    pub(super) async fn acquire(&self) -> sqlx::Result<PooledConnection> {
        let acquired = timeout(ACQUIRE_TIMEOUT, Box::pin(self.take_or_open())).await;
        acquired.map_err(|_| sqlx::Error::PoolTimedOut)?
    }

    pub(super) async fn acquire_write_permit(&self) -> sqlx::Result<OwnedSemaphorePermit> {
        let writers = Arc::clone(&self.0.writers);
        let permit = timeout(ACQUIRE_TIMEOUT, writers.acquire_owned()).await;
        permit
            .ok()
            .and_then(Result::ok)
            .ok_or(sqlx::Error::PoolTimedOut)
    }

    /// Closes the connections that are not in use. Returns the number that remain open or are being
    /// opened.
    pub(super) async fn close_idle(&self) -> usize {
        let idle = std::mem::take(&mut *self.0.idle.lock());
        for open in idle {
            // The connection is gone whether or not it closes cleanly.
            drop(timeout(self.0.timeouts.connect_retry_delay, open.connection.close()).await);
        }
        MAX_CONNECTIONS - self.0.vacancies.available_permits()
    }

    pub(super) async fn close(&self) {
        self.0.returned.close();
        self.0.vacancies.close();
        self.close_idle().await;
    }

    async fn take_or_open(&self) -> sqlx::Result<PooledConnection> {
        loop {
            let mut open = tokio::select! {
                biased;
                taken = self.take_idle() => taken?,
                opened = self.open_with_retries() => return opened,
            };

            // The connection is closed if the check fails, or if the request ends during it.
            if self.check(&mut open).await.is_ok() {
                return Ok(self.lend(open));
            }
        }
    }

    /// Waits for an idle connection, and closes those that have expired.
    async fn take_idle(&self) -> sqlx::Result<OpenConnection> {
        let timeouts = &self.0.timeouts;
        loop {
            let permit = self.0.returned.acquire().await;
            permit.map_err(|_| sqlx::Error::PoolClosed)?.forget();

            let mut idle = self.0.idle.lock();
            idle.retain(|open| {
                open.returned_at.elapsed() < timeouts.idle
                    && open.opened_at.elapsed() < timeouts.max_connection_lifetime
            });
            if let Some(open) = idle.pop() {
                return Ok(open);
            }
        }
    }

    async fn check(&self, open: &mut OpenConnection) -> sqlx::Result<()> {
        let connection = &mut open.connection;
        self.0.connector.terminate_abandoned(connection).await?;

        if open.returned_at.elapsed() < self.0.timeouts.ping_after_idle {
            return Ok(());
        }
        connection.ping().await
    }

    /// Opens a connection once there is room in the pool.
    async fn open_with_retries(&self) -> sqlx::Result<PooledConnection> {
        loop {
            let vacancy = Arc::clone(&self.0.vacancies).acquire_owned().await;
            let vacancy = vacancy.map_err(|_| sqlx::Error::PoolClosed)?;

            // The attempt outlives a request that gets another connection first, and its result is
            // then dropped into the pool. Otherwise, a busy pool would never grow.
            let attempt = tokio::spawn(self.clone().try_open(vacancy));
            if let Some(opened) = attempt.await.map_err(io::Error::other)?? {
                return Ok(opened);
            }
        }
    }

    /// Returns `None` if the request should keep waiting.
    async fn try_open(
        self,
        vacancy: OwnedSemaphorePermit,
    ) -> sqlx::Result<Option<PooledConnection>> {
        let connector = &self.0.connector;
        let opened = timeout(ACQUIRE_TIMEOUT, Box::pin(connector.open())).await;

        let error = match opened.unwrap_or_else(|_| Err(timeout_error(ACQUIRE_TIMEOUT))) {
            Ok((connection, key)) => {
                return Ok(Some(self.lend(OpenConnection {
                    connection,
                    opened_at: Instant::now(),
                    returned_at: Instant::now(),
                    _key: key,
                    _vacancy: vacancy,
                })));
            }
            Err(error) => error,
        };

        counter!(STORE_CONNECT_FAILURES_TOTAL).increment(1);
        let Some(delay) = retry_delay(&error, connector.has_connections(), &self.0.timeouts) else {
            return Err(error);
        };

        // No request reports this error. It either gets another connection or times out.
        let now = Instant::now().into_std();
        if self.0.failure_log.lock().admit((), now) {
            warn!(error = %reword_tls_error(error), "failed to open a store connection");
        }

        // Keeping the vacancy meanwhile limits the rate of attempts.
        sleep(delay).await;
        Ok(None)
    }

    fn lend(&self, open: OpenConnection) -> PooledConnection {
        PooledConnection {
            open: Some(open),
            pool: self.clone(),
        }
    }
}

/// Returns how long to wait after a failure to connect, or `None` if the request should fail.
fn retry_delay(
    error: &sqlx::Error,
    has_connections: bool,
    timeouts: &PostgresTimeouts,
) -> Option<Duration> {
    if is_transient(error) {
        return Some(timeouts.connect_retry_delay);
    }
    // Whatever the error is, a connection that is in use may be returned in time.
    if !has_connections {
        return None;
    }

    // Poolers have their own ways to say that they are full.
    if is_unavailable(error) {
        return Some(timeouts.connect_retry_delay);
    }
    // A rejected login lasts until someone acts, as when the password has changed before its file.
    Some(timeouts.login_retry_delay)
}

impl PooledConnection {
    pub(super) fn connection(&mut self) -> &mut PgConnection {
        let open = self.open.as_mut().expect("this is not being dropped");
        &mut open.connection
    }

    /// Closes the connection instead of returning it. The pool's next use terminates its backend.
    pub(super) fn abandon(mut self) {
        self.open = None;
    }
}

impl Drop for PooledConnection {
    fn drop(&mut self) {
        let pool = &self.pool.0;
        let Some(mut open) = self.open.take() else {
            return;
        };
        if pool.returned.is_closed() {
            return;
        }

        open.returned_at = Instant::now();
        pool.idle.lock().push(open);
        pool.returned.add_permits(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_that_pass_by_themselves_are_retried_soon() {
        let timeouts = PostgresTimeouts::DEFAULT;
        let soon = Some(timeouts.connect_retry_delay);
        let later = Some(timeouts.login_retry_delay);
        let delays = |error| [true, false].map(|has| retry_delay(&error, has, &timeouts));

        let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
        assert_eq!(delays(refused.into()), [soon, soon]);
        let no_primary = io::Error::other("no host accepts writes");
        assert_eq!(delays(no_primary.into()), [soon, None]);
        assert_eq!(delays(timeout_error(ACQUIRE_TIMEOUT)), [soon, None]);
        let no_password = sqlx::Error::Configuration("failed to read the store password".into());
        assert_eq!(delays(no_password), [later, None]);
    }
}
