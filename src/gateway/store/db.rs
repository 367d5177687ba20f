//! Runs statements and transactions on SQLite or PostgreSQL.
//!
//! Each statement is written once, in SQL that both databases accept, and has a deadline. Errors distinguish
//! an unavailable database ([`StoreError::Unavailable`]) from one that rejects the statement.

use std::{io, time::Duration};

use futures_util::future::BoxFuture;
use sqlx::{
    AssertSqlSafe, Either, PgPool, Postgres, Sqlite, SqlitePool,
    pool::{PoolConnection, PoolOptions},
};
use tokio::time::timeout;

use crate::{Result, StoreError, StoreLocation};

mod batched_fsync;
mod list_cache;
mod listen_notify;
mod migrations;
mod postgres;
mod row;
mod sqlite;
mod statement;

use batched_fsync::Wal;
pub(crate) use list_cache::{ListCache, ListCaches};
pub(crate) use listen_notify::{ChangeListener, ListenerTimeouts};
pub(crate) use row::{DbRow, map_unique_violation, not_found};
pub(crate) use statement::{SqlExecutor, SqlValue, Statement, sql};

/// Timeout for getting a connection from the pool.
pub(crate) const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(4);
/// Server-side timeout for a statement on PostgreSQL.
pub(crate) const STATEMENT_TIMEOUT: Duration = Duration::from_secs(5);
/// Client-side timeout for a statement, in case the server does not respond at all.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(7);
/// Timeout for the statements of an export or import.
const BULK_TIMEOUT: Duration = Duration::from_secs(600);

/// Begins a PostgreSQL transaction under a global lock, so that writes run one at a time as on SQLite. Reads
/// then stay valid until the commit, and sequence numbers increase in commit order. The lock ID is arbitrary.
const BEGIN_WRITE: &str = "BEGIN ISOLATION LEVEL READ COMMITTED; SELECT pg_advisory_xact_lock(7022364301)";
const BEGIN_SNAPSHOT_READ: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY";

/// The SQLSTATE codes besides class 08 that mean "unavailable": too many connections; a server that is
/// starting, stopping or a standby; and a statement, lock or transaction timeout.
const UNAVAILABLE_SQLSTATES: [&str; 8] =
    ["53300", "57P01", "57P02", "57P03", "25006", "57014", "55P03", "25P03"];

#[derive(Debug, Clone)]
pub(crate) enum Database {
    Sqlite(SqlitePool, Wal),
    Postgres(PgPool),
}

/// A connection from either pool.
type AnyPoolConnection = Either<PoolConnection<Sqlite>, PoolConnection<Postgres>>;

/// A connection that returns to its pool only if it is idle.
///
/// If it is dropped during a statement or transaction, it is closed instead, which makes the server abort
/// that work.
#[derive(Debug)]
pub(crate) struct ConnectionGuard {
    connection: Option<AnyPoolConnection>,
    in_flight: bool,
    in_transaction: bool,
    timeout: Duration,
}

/// A transaction, which is rolled back unless [`Transaction::commit`] succeeds.
#[derive(Debug)]
pub(crate) struct Transaction {
    guard: ConnectionGuard,
    database: Database,
    operation: &'static str,
}

impl Database {
    pub(crate) async fn connect(location: &StoreLocation) -> Result<Self> {
        let connected = match location {
            StoreLocation::Sqlite(path) => {
                sqlite::open(path).await.map(|pool| Self::Sqlite(pool, Wal::for_database(path)))
            }
            StoreLocation::Postgres(url) => postgres::open(url).await.map(Self::Postgres),
        };
        let path = location.to_string();
        connected.map_err(|error| match is_unavailable(&error) {
            true => StoreError::OpenUnavailable { path, source: error },
            false => StoreError::Open { path, source: error.into() },
        })
    }

    pub(crate) fn acquire(&self, operation: &'static str) -> BoxFuture<'_, Result<ConnectionGuard>> {
        Box::pin(async move {
            let acquired = match self {
                Self::Sqlite(pool, _) => pool.acquire().await.map(Either::Left),
                Self::Postgres(pool) => pool.acquire().await.map(Either::Right),
            };
            let connection = Some(acquired.map_err(|error| classify_error(operation, error))?);
            Ok(ConnectionGuard {
                connection,
                in_flight: false,
                in_transaction: false,
                timeout: RESPONSE_TIMEOUT,
            })
        })
    }

    /// Begins a write transaction. It takes the write lock up front, so it never has to be retried after a
    /// conflict.
    pub(crate) async fn begin(&self, operation: &'static str) -> Result<Transaction> {
        let begin = match self {
            Self::Sqlite(..) => "BEGIN IMMEDIATE",
            Self::Postgres(_) => BEGIN_WRITE,
        };
        Transaction::begin(self.clone(), operation, begin).await
    }

    /// Begins a transaction that reads a consistent snapshot, with a timeout long enough for an export.
    pub(crate) async fn begin_export(&self, operation: &'static str) -> Result<Transaction> {
        let begin = match self {
            Self::Sqlite(..) => "BEGIN",
            Self::Postgres(_) => BEGIN_SNAPSHOT_READ,
        };
        let mut tx = Transaction::begin(self.clone(), operation, begin).await?;
        tx.use_bulk_timeout().await?;
        Ok(tx)
    }

    /// Begins a write transaction for an import, with a long timeout and deferred foreign key checks.
    pub(crate) async fn begin_import(&self, operation: &'static str) -> Result<Transaction> {
        let mut tx = self.begin(operation).await?;
        tx.use_bulk_timeout().await?;
        let defer = match self {
            Self::Sqlite(..) => "PRAGMA defer_foreign_keys = ON",
            Self::Postgres(_) => "SET CONSTRAINTS ALL DEFERRED",
        };
        tx.guard.execute_raw(operation, defer).await?;
        Ok(tx)
    }

    /// Returns an SQL expression for the Unix time by the database's clock. Gateways' clocks may disagree.
    pub(crate) const fn unix_time_sql(&self) -> &'static str {
        match self {
            Self::Sqlite(..) => "unixepoch()",
            Self::Postgres(_) => "CAST(extract(epoch FROM now()) AS BIGINT)",
        }
    }

    pub(crate) const fn is_sqlite(&self) -> bool {
        matches!(self, Self::Sqlite(..))
    }

    /// Waits until all committed changes are on disk. PostgreSQL already guarantees that on commit.
    pub(crate) async fn sync_to_disk(&self, operation: &'static str) -> Result<()> {
        match self {
            Self::Sqlite(_, wal) => wal.sync().await.map_err(|error| classify_error(operation, error.into())),
            Self::Postgres(_) => Ok(()),
        }
    }

    pub(crate) async fn close(&self) {
        match self {
            Self::Sqlite(pool, _) => pool.close().await,
            Self::Postgres(pool) => pool.close().await,
        }
    }
}

impl Transaction {
    async fn begin(database: Database, operation: &'static str, begin: &'static str) -> Result<Self> {
        let mut guard = database.acquire(operation).await?;
        guard.in_transaction = true;
        guard.execute_raw(operation, begin).await?;
        Ok(Self { guard, database, operation })
    }

    pub(crate) async fn commit(self) -> Result<()> {
        let (database, operation) = (self.database.clone(), self.operation);
        // Release the connection first, so that others can write while this change waits for the disk.
        self.finish("COMMIT").await?;
        database.sync_to_disk(operation).await
    }

    /// Commits a change to data that gateways cache, and notifies them.
    pub(crate) async fn commit_and_notify(mut self) -> Result<()> {
        let operation = self.operation;
        sql(operation, "UPDATE change_counter SET number = number + 1").execute(&mut self).await?;
        if !self.database.is_sqlite() {
            // PostgreSQL delivers the notification only if the transaction commits.
            sql(operation, "SELECT pg_notify($1, '') IS NULL AS sent")
                .bind(listen_notify::CHANNEL)
                .fetch_rows(&mut self)
                .await?;
        }
        self.commit().await
    }

    /// Like [`Self::commit_and_notify`], but rolls back if nothing has `changed`.
    pub(crate) async fn commit_and_notify_if(self, changed: bool) -> Result<()> {
        if changed { self.commit_and_notify().await } else { self.rollback().await }
    }

    pub(crate) async fn rollback(self) -> Result<()> {
        self.finish("ROLLBACK").await
    }

    pub(crate) const fn guard(&mut self) -> &mut ConnectionGuard {
        &mut self.guard
    }

    async fn finish(mut self, command: &'static str) -> Result<()> {
        self.guard.execute_raw(self.operation, command).await?;
        self.guard.in_transaction = false;
        Ok(())
    }

    async fn use_bulk_timeout(&mut self) -> Result<()> {
        self.guard.timeout = BULK_TIMEOUT;
        if matches!(self.guard.connection, Some(Either::Right(_))) {
            let command = format!("SET LOCAL statement_timeout = {}", BULK_TIMEOUT.as_millis());
            self.guard.execute_raw(self.operation, &command).await?;
        }
        Ok(())
    }
}

impl ConnectionGuard {
    /// Returns the number of affected rows.
    pub(crate) fn execute<'a>(&'a mut self, statement: &'a Statement) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let (operation, limit) = (statement.operation(), self.timeout);
            let result = match self.start_statement(operation)? {
                Either::Left(conn) => with_timeout(limit, statement.to_sqlx_query().execute(&mut **conn))
                    .await
                    .map(|result| result.rows_affected()),
                Either::Right(conn) => with_timeout(limit, statement.to_sqlx_query().execute(&mut **conn))
                    .await
                    .map(|result| result.rows_affected()),
            };
            self.finish_statement(operation, result)
        })
    }

    pub(crate) fn fetch_rows<'a>(
        &'a mut self,
        statement: &'a Statement,
    ) -> BoxFuture<'a, Result<Vec<DbRow>>> {
        Box::pin(async move {
            let (operation, limit) = (statement.operation(), self.timeout);
            let result = match self.start_statement(operation)? {
                Either::Left(conn) => with_timeout(limit, statement.to_sqlx_query().fetch_all(&mut **conn))
                    .await
                    .map(|rows| rows.into_iter().map(DbRow::Sqlite).collect()),
                Either::Right(conn) => with_timeout(limit, statement.to_sqlx_query().fetch_all(&mut **conn))
                    .await
                    .map(|rows| rows.into_iter().map(DbRow::Postgres).collect()),
            };
            self.finish_statement(operation, result)
        })
    }

    /// Runs SQL without parameters and without preparing it.
    fn execute_raw<'a>(&'a mut self, operation: &'static str, text: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (limit, command) = (self.timeout, sqlx::raw_sql(AssertSqlSafe(text)));
            let result = match self.start_statement(operation)? {
                Either::Left(conn) => with_timeout(limit, command.execute(&mut **conn)).await.map(drop),
                Either::Right(conn) => with_timeout(limit, command.execute(&mut **conn)).await.map(drop),
            };
            self.finish_statement(operation, result)
        })
    }

    fn start_statement(&mut self, operation: &'static str) -> Result<&mut AnyPoolConnection> {
        self.in_flight = true;
        self.connection.as_mut().ok_or_else(|| classify_error(operation, sqlx::Error::PoolClosed))
    }

    fn finish_statement<T>(&mut self, operation: &'static str, result: sqlx::Result<T>) -> Result<T> {
        // The connection is reusable after any response from the database, even an error.
        self.in_flight = !matches!(result, Ok(_) | Err(sqlx::Error::Database(_)));
        result.map_err(|error| classify_error(operation, error))
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        if self.in_flight || self.in_transaction {
            match self.connection.take() {
                Some(Either::Left(conn)) => drop(conn.detach()),
                Some(Either::Right(conn)) => drop(conn.detach()),
                None => {}
            }
        }
    }
}

async fn with_timeout<T>(limit: Duration, future: impl Future<Output = sqlx::Result<T>>) -> sqlx::Result<T> {
    let timed_out = |_| {
        let message = format!("query timed out after {}s", limit.as_secs());
        sqlx::Error::Io(io::Error::new(io::ErrorKind::TimedOut, message))
    };
    timeout(limit, future).await.map_err(timed_out)?
}

/// Converts the error of a failed `operation`, distinguishing an unavailable database from a rejection.
pub(crate) fn classify_error(operation: &'static str, source: sqlx::Error) -> StoreError {
    match source {
        sqlx::Error::PoolTimedOut => {
            let message = format!("connection timed out after {}s", ACQUIRE_TIMEOUT.as_secs());
            StoreError::Unavailable {
                operation,
                source: io::Error::new(io::ErrorKind::TimedOut, message).into(),
            }
        }
        source if is_unavailable(&source) => StoreError::Unavailable { operation, source: source.into() },
        source => StoreError::Database { operation, source },
    }
}

pub(crate) fn is_unavailable(error: &sqlx::Error) -> bool {
    match error {
        sqlx::Error::Io(_) | sqlx::Error::Tls(_) | sqlx::Error::PoolClosed => true,
        sqlx::Error::Database(error) => {
            error.code().is_some_and(|code| code.starts_with("08") || UNAVAILABLE_SQLSTATES.contains(&&*code))
        }
        _ => false,
    }
}

/// The options that all pools share. Slow acquires are logged at debug level, because sqlx does not sample
/// them and unauthenticated clients can cause them.
fn pool_options<D: sqlx::Database>() -> PoolOptions<D> {
    PoolOptions::new().acquire_slow_level(log::LevelFilter::Debug)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn slow_acquire_is_logged_at_debug_level() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_env_filter("sqlx::pool::acquire=debug");
        let _guard = tracing::subscriber::set_default(subscriber.with_writer(log.reopen().unwrap()).finish());
        let options = pool_options::<Sqlite>().acquire_slow_threshold(Duration::ZERO);
        options.connect("sqlite::memory:").await.unwrap().acquire().await.unwrap();
        let log = std::fs::read_to_string(log.path()).unwrap();
        assert!(log.contains("DEBUG") && !log.contains("WARN"), "{log}");
    }

    #[test]
    fn unavailable_database_is_distinguished_from_rejection() {
        let classify = |error| classify_error("list groups", error);
        assert!(matches!(classify(sqlx::Error::PoolTimedOut), StoreError::Unavailable { .. }));
        assert!(matches!(
            classify(sqlx::Error::Io(io::ErrorKind::BrokenPipe.into())),
            StoreError::Unavailable { .. }
        ));
        assert!(matches!(classify(sqlx::Error::RowNotFound), StoreError::Database { .. }));
    }
}
