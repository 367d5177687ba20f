//! Connects to PostgreSQL.

use std::{io, str::FromStr, time::Duration};

use sqlx::{
    Connection, Executor, PgConnection, PgPool, Postgres,
    pool::PoolConnection,
    postgres::{PgConnectOptions, PgSslMode},
};
use tokio::time::timeout;
use tracing::warn;

use super::{ACQUIRE_TIMEOUT, STATEMENT_TIMEOUT, pool_options};
use crate::location::{PostgresUrl, ResolvedPassword};

/// The pool size. A request holds a connection for a few round trips.
const MAX_CONNECTIONS: u32 = 16;
/// A connection is pinged before use only if it has been idle for this long.
const PING_AFTER_IDLE: Duration = Duration::from_millis(200);
/// The number of prepared statements per connection. It has room for all that a gateway uses.
const STATEMENT_CACHE_CAPACITY: usize = 400;
/// Timeout for the first connection, including DNS and TLS.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
const MAX_CONNECTION_LIFETIME: Duration = Duration::from_secs(1_800);

/// Connects once without the pool, which would report any error as a timeout.
pub(crate) async fn check_connection(url: &PostgresUrl) -> sqlx::Result<()> {
    let options = connect_options(url)?;
    let connected = timeout(CONNECT_TIMEOUT, PgConnection::connect_with(&options)).await;
    let timed_out = |_| {
        let message = format!("connection timed out after {}s", CONNECT_TIMEOUT.as_secs());
        sqlx::Error::Io(io::Error::new(io::ErrorKind::TimedOut, message))
    };
    connected.map_err(timed_out)??.close().await
}

/// Creates the pool, which connects on first use.
pub(crate) fn pool(url: &PostgresUrl) -> sqlx::Result<PgPool> {
    let options = connect_options(url)?;
    if matches!(
        options.get_ssl_mode(),
        PgSslMode::Require | PgSslMode::Prefer
    ) && url.is_remote()
    {
        warn!(store = %url, "the PostgreSQL server's certificate is not being verified; set sslmode=verify-full");
    }
    let pool = pool_options::<Postgres>()
        .max_connections(MAX_CONNECTIONS)
        .acquire_timeout(ACQUIRE_TIMEOUT)
        .idle_timeout(IDLE_TIMEOUT)
        .max_lifetime(MAX_CONNECTION_LIFETIME)
        .test_before_acquire(false)
        .before_acquire(|connection, idle| {
            Box::pin(async move {
                if idle.idle_for >= PING_AFTER_IDLE {
                    connection.ping().await?;
                }
                Ok(true)
            })
        })
        // A gateway that hangs in a transaction must not hold its locks forever.
        .after_connect(|connection, _| {
            Box::pin(async move {
                let limit = STATEMENT_TIMEOUT.as_millis();
                let limits = format!(
                    "SET statement_timeout = {limit}; SET lock_timeout = {limit}; \
                     SET idle_in_transaction_session_timeout = {}",
                    2 * limit
                );
                connection
                    .execute(sqlx::AssertSqlSafe(limits))
                    .await
                    .map(drop)
            })
        });
    Ok(pool.connect_lazy_with(options))
}

/// Takes a connection from the pool. If the server rejects the login, rereads the password file,
/// which may have changed since the pool was created, and tries once more.
pub(super) async fn acquire(
    pool: &PgPool,
    url: &PostgresUrl,
) -> sqlx::Result<PoolConnection<Postgres>> {
    match pool.acquire().await {
        Err(sqlx::Error::Database(_)) if url.has_password_file() => {
            pool.set_connect_options(connect_options(url)?);
        }
        acquired => return acquired,
    }
    pool.acquire().await
}

/// Creates a pool with one connection that never expires, for `LISTEN`.
pub(crate) fn single_connection_pool(url: &PostgresUrl) -> sqlx::Result<PgPool> {
    let pool = pool_options::<Postgres>()
        .max_connections(1)
        .acquire_timeout(ACQUIRE_TIMEOUT);
    Ok(pool
        .idle_timeout(None)
        .max_lifetime(None)
        .connect_lazy_with(connect_options(url)?))
}

fn connect_options(url: &PostgresUrl) -> sqlx::Result<PgConnectOptions> {
    let wrong = |message: String| sqlx::Error::Configuration(message.into());
    let secret = url
        .resolve_password()
        .map_err(|error| wrong(format!("failed to read the store password: {error}")))?;
    let text = match &secret {
        ResolvedPassword::Encoded(password) => url.to_url_with_password(password),
        ResolvedPassword::Text(_) | ResolvedPassword::None => url.redacted().to_owned(),
    };
    // The parser's error may quote the password.
    let parsed = PgConnectOptions::from_str(&text);
    let parsed = parsed.map_err(|_| wrong("invalid PostgreSQL URL".to_owned()))?;
    let mut options = match secret {
        ResolvedPassword::Text(password) => parsed.password(&password),
        ResolvedPassword::Encoded(_) | ResolvedPassword::None => parsed,
    };
    if options.get_application_name().is_none() {
        options = options.application_name("warren-gateway");
    }
    if url.defaults_to_verified_tls() {
        options = options.ssl_mode(PgSslMode::VerifyFull);
    }
    Ok(options.statement_cache_capacity(STATEMENT_CACHE_CAPACITY))
}
