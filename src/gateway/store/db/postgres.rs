//! Connects to PostgreSQL.

use std::{
    io,
    str::FromStr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use sqlx::{
    Connection, Executor, PgConnection, PgPool, Postgres, Row,
    postgres::{PgConnectOptions, PgDatabaseError, PgSeverity, PgSslMode},
};
use tokio::time::timeout;
use tracing::warn;
use warren_net::offload;

use super::{ACQUIRE_TIMEOUT, STATEMENT_TIMEOUT, is_unavailable, pool_options};
use crate::location::PostgresUrl;

/// The number of prepared statements per connection. It has room for all that a gateway uses.
const STATEMENT_CACHE_CAPACITY: usize = 400;
/// Timeout for each of several hosts. It is below [`ACQUIRE_TIMEOUT`], so that the next gets a turn.
const HOST_TIMEOUT: Duration = Duration::from_secs(3);

/// The SQLSTATE codes `too_many_connections` and `cannot_connect_now`.
const TRANSIENT_SQLSTATES: [&str; 2] = ["53300", "57P03"];

/// Opens the connections of a pool, and terminates the backends that they leave behind.
#[derive(Debug)]
pub(super) struct Connector {
    url: PostgresUrl,
    /// One for each host, and never empty.
    options: Mutex<Vec<PgConnectOptions>>,
    /// The index of the host to try first.
    current_host: AtomicUsize,
    backends: Arc<Mutex<Backends>>,
    /// Held while connecting if backends have been abandoned, so that the server has at most one
    /// more than the pool's size.
    replacing: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct Backends {
    /// How many have an open connection.
    connected: usize,
    /// The keys of those whose connection has been closed, but which may still be running.
    abandoned: Vec<i64>,
}

/// The key of an advisory lock that a connection's backend holds. Unlike a process ID, it cannot
/// name another client's backend after a failover or behind a pooler.
///
/// Dropping it marks the backend as abandoned.
#[derive(Debug)]
pub(super) struct BackendKey {
    key: i64,
    backends: Arc<Mutex<Backends>>,
}

impl Drop for BackendKey {
    fn drop(&mut self) {
        let mut backends = self.backends.lock();
        backends.connected -= 1;
        backends.abandoned.push(self.key);
    }
}

impl Connector {
    #[allow(clippy::disallowed_methods, reason = "runs before serving")]
    pub(super) fn new(url: &PostgresUrl) -> sqlx::Result<Self> {
        let options = connect_options(url)?;
        let is_unverified = matches!(
            options[0].get_ssl_mode(),
            PgSslMode::Require | PgSslMode::Prefer
        );
        if is_unverified && url.is_remote() {
            warn!(store = %url, "the PostgreSQL server's certificate is not being verified; set sslmode=verify-full");
        }

        Ok(Self {
            url: url.clone(),
            options: Mutex::new(options),
            current_host: AtomicUsize::new(0),
            backends: Arc::default(),
            replacing: tokio::sync::Mutex::default(),
        })
    }

    /// Checks within `limit` that the server accepts connections, and gives each a backend of its
    /// own. Unlike the pool, this reports a refused connection at once.
    pub(super) async fn check_server(&self, limit: Duration) -> sqlx::Result<()> {
        let hosts = reread_options(&self.url).await?;

        let check = async {
            let mut first = connect_to_primary(&hosts, &self.current_host).await?;
            let mut second = connect_to_primary(&hosts, &self.current_host).await?;

            // A pooler that rotates its backends fails the first comparison, and one that reuses
            // the latest fails the second.
            let query = "SELECT pg_backend_pid()::text";
            let backend = fetch_text(&mut first, query).await?;
            if fetch_text(&mut first, query).await? != backend
                || fetch_text(&mut second, query).await? == backend
            {
                let message = "the connection pooler is in transaction or statement mode; use \
                               session mode, or connect directly to PostgreSQL";
                return Err(sqlx::Error::Configuration(message.into()));
            }

            first.close().await?;
            second.close().await
        };

        let checked = timeout(limit, Box::pin(check)).await;
        checked.map_err(|_| timeout_error(limit))?
    }

    /// Opens a connection with the store's session settings.
    pub(super) async fn open(&self) -> sqlx::Result<(PgConnection, BackendKey)> {
        // The lock is kept only if there are backends to replace. Otherwise, connections open in parallel.
        let replacing = self.replacing.lock().await;
        let has_abandoned = !self.backends.lock().abandoned.is_empty();
        let replacing = has_abandoned.then_some(replacing);
        let mut connection = Box::pin(self.connect()).await?;
        self.terminate_abandoned(&mut connection).await?;
        drop(replacing);

        let key: i64 = rand::random();
        // A gateway that hangs in a transaction must not hold its locks forever. A statement that
        // commits by itself cannot choose its isolation level.
        //
        // A prepared statement keeps its plan until the table is analyzed again. A sequential scan
        // that was chosen for a small table would then slow down a burst of sign-ups or leases. The
        // penalty for the scans that remain would turn on JIT compilation.
        let limit = STATEMENT_TIMEOUT.as_millis();
        let limits = format!(
            "SET statement_timeout = {limit}; SET lock_timeout = {limit}; \
             SET idle_in_transaction_session_timeout = {}; SET enable_seqscan = off; SET jit = off; \
             SET default_transaction_isolation = 'read committed'; SELECT pg_advisory_lock_shared({key})",
            2 * limit
        );
        connection.execute(sqlx::AssertSqlSafe(limits)).await?;

        self.backends.lock().connected += 1;
        let backends = Arc::clone(&self.backends);
        Ok((connection, BackendKey { key, backends }))
    }

    /// Returns whether any connection from [`Self::open`] is still open.
    pub(super) fn has_connections(&self) -> bool {
        self.backends.lock().connected > 0
    }

    /// If the server rejects the login, rereads the password file, which may have changed, and
    /// tries once more.
    async fn connect(&self) -> sqlx::Result<PgConnection> {
        let mut may_reread = self.url.password_file().is_some();
        loop {
            let options = self.options.lock().clone();
            match connect_to_primary(&options, &self.current_host).await {
                Err(error @ sqlx::Error::Database(_)) if may_reread && !is_transient(&error) => {
                    may_reread = false;
                    let options = reread_options(&self.url).await?;
                    *self.options.lock() = options;
                }
                connected => return connected,
            }
        }
    }

    /// A backend that waits for a standby notices neither `statement_timeout` nor a closed socket.
    /// Its transaction has committed locally, but its caller is gone and never sees a success.
    pub(super) async fn terminate_abandoned(
        &self,
        connection: &mut PgConnection,
    ) -> sqlx::Result<()> {
        let keys = self.backends.lock().abandoned.clone();
        if keys.is_empty() {
            return Ok(());
        }

        let terminate = format!(
            "SET LOCAL client_min_messages = error; SELECT pg_terminate_backend(pid) FROM pg_locks \
             WHERE locktype = 'advisory' AND ((classid::bigint << 32) | objid::bigint) = ANY (ARRAY{keys:?})"
        );
        match connection.execute(sqlx::AssertSqlSafe(terminate)).await {
            Ok(_) => {}
            Err(sqlx::Error::Database(error)) if !ends_session(&*error) => {
                // The connection itself is fine, so the failure must not keep it out of the pool.
                warn!(%error, "failed to terminate abandoned store connections");
            }
            Err(error) => return Err(error),
        }

        let abandoned = &mut self.backends.lock().abandoned;
        abandoned.retain(|key| !keys.contains(key));
        Ok(())
    }
}

/// Connects to the only host, or to the first that accepts writes. Starts at the index `current`,
/// and moves it past each host that fails. As in libpq, a rejected login ends the search.
async fn connect_to_primary(
    hosts: &[PgConnectOptions],
    current: &AtomicUsize,
) -> sqlx::Result<PgConnection> {
    if let [host] = hosts {
        return connect_to_host(host).await;
    }

    let first = current.load(Relaxed);
    let mut failures = Vec::new();
    for offset in 0..hosts.len() {
        let index = (first + offset) % hosts.len();
        let host = &hosts[index];
        let connected = timeout(HOST_TIMEOUT, Box::pin(connect_if_writable(host))).await;
        let reason = match connected.unwrap_or_else(|_| Err(timeout_error(HOST_TIMEOUT))) {
            Ok(Some(connection)) => return Ok(connection),
            Ok(None) => "read-only".to_owned(),
            Err(error) if is_unavailable(&error) => super::reword_tls_error(error).to_string(),
            Err(error) => return Err(error),
        };

        failures.push(format!("{}:{}: {reason}", host.get_host(), host.get_port()));
        current.store((index + 1) % hosts.len(), Relaxed);
    }

    let message = format!("no host accepts writes ({})", failures.join("; "));
    Err(io::Error::other(message).into())
}

async fn connect_if_writable(host: &PgConnectOptions) -> sqlx::Result<Option<PgConnection>> {
    let mut connection = connect_to_host(host).await?;
    if fetch_text(&mut connection, "SHOW transaction_read_only").await? == "off" {
        return Ok(Some(connection));
    }
    connection.close().await?;
    Ok(None)
}

/// Connects with the current contents of the CA, certificate and key files, which may have been
/// renewed.
async fn connect_to_host(host: &PgConnectOptions) -> sqlx::Result<PgConnection> {
    // sqlx reads those files once, and again only after a TLS option has been set.
    let host = host.clone().ssl_mode(host.get_ssl_mode());
    Box::pin(PgConnection::connect_with(&host)).await
}

/// Returns a query's only value. It prepares no statement, and so works through any pooler.
async fn fetch_text(connection: &mut PgConnection, query: &'static str) -> sqlx::Result<String> {
    let rows = connection.fetch_all(query).await?;
    rows.first()
        .ok_or(sqlx::Error::RowNotFound)?
        .try_get(0_usize)
}

pub(super) fn timeout_error(limit: Duration) -> sqlx::Error {
    let message = format!("connection timed out after {}s", limit.as_secs());
    sqlx::Error::Io(io::Error::new(io::ErrorKind::TimedOut, message))
}

/// Returns whether the server is restarting or full.
pub(super) fn is_transient(error: &sqlx::Error) -> bool {
    match error {
        sqlx::Error::Io(cause) => cause.kind() == io::ErrorKind::ConnectionRefused,
        sqlx::Error::Database(cause) => cause
            .code()
            .is_some_and(|code| TRANSIENT_SQLSTATES.contains(&&*code)),
        _ => false,
    }
}

/// Returns whether the server closes the connection after this error (PostgreSQL manual, "Message
/// Severity Levels").
pub(super) fn ends_session(error: &dyn sqlx::error::DatabaseError) -> bool {
    let severity = error.try_downcast_ref().map(PgDatabaseError::severity);
    matches!(severity, Some(PgSeverity::Fatal | PgSeverity::Panic))
}

/// Creates a pool with one connection that never expires, for `LISTEN`.
pub(crate) async fn single_connection_pool(url: &PostgresUrl) -> sqlx::Result<PgPool> {
    let mut hosts = reread_options(url).await?;
    let primary = AtomicUsize::new(0);
    if hosts.len() > 1 {
        let connection = connect_to_primary(&hosts, &primary).await?;
        connection.close().await?;
    }
    let options = hosts.swap_remove(primary.load(Relaxed));
    let pool = pool_options::<Postgres>()
        .max_connections(1)
        .acquire_timeout(ACQUIRE_TIMEOUT);
    Ok(pool
        .idle_timeout(None)
        .max_lifetime(None)
        .connect_lazy_with(options))
}

async fn reread_options(url: &PostgresUrl) -> sqlx::Result<Vec<PgConnectOptions>> {
    let url = url.clone();
    offload!(connect_options(&url)).await
}

fn connect_options(url: &PostgresUrl) -> sqlx::Result<Vec<PgConnectOptions>> {
    let secret = url.resolve_password().map_err(|error| {
        let message = format!("failed to read the store password: {error}");
        sqlx::Error::Configuration(message.into())
    })?;

    url.host_urls()
        .iter()
        .map(|text| host_options(url, text, secret.as_deref()))
        .collect()
}

fn host_options(
    url: &PostgresUrl,
    host_url: &str,
    password: Option<&str>,
) -> sqlx::Result<PgConnectOptions> {
    // The parser's errors quote only parameters, and `PostgresUrl` allows no password among them.
    let mut options = PgConnectOptions::from_str(host_url)?;
    if let Some(password) = password {
        options = options.password(password);
    }
    if options.get_application_name().is_none() {
        options = options.application_name("warren-gateway");
    }
    if url.defaults_to_verified_tls() {
        options = options.ssl_mode(PgSslMode::VerifyFull);
    }
    // PgBouncer refuses this startup parameter by default, and the store has no floating-point values.
    options = options.extra_float_digits(None);
    Ok(options.statement_cache_capacity(STATEMENT_CACHE_CAPACITY))
}
