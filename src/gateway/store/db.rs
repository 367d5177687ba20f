//! Runs statements and transactions on SQLite or PostgreSQL.
//!
//! Each statement is written once, in SQL that both databases accept, and has a deadline. Errors
//! distinguish an unavailable database ([`StoreError::Unavailable`]) from one that rejects the
//! statement.

use std::{
    io,
    path::Path,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures_util::future::BoxFuture;
use sqlx::{SqlitePool, migrate::MigrateError, pool::PoolOptions};
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, watch},
    time::timeout,
};
use warren_fs::line_appender::LineAppender;
use warren_net::block_in_place;

use crate::{
    AuditRecord, Result, RevocationJournal, StoreError, StoreHealth, StoreLocation,
    request::RequestContext,
};

pub(crate) mod audit_entry;
mod batched_fsync;
mod connection;
pub(crate) mod deployment;
mod errors;
pub(crate) mod idempotency;
pub(crate) mod json_row;
mod listen_notify;
mod migrations;
mod postgres;
mod postgres_pool;
pub(crate) mod quota_check;
mod row;
mod single_statement;
mod sqlite;
mod statement;
mod transaction;
mod turns;
pub(crate) mod work_counter;
mod write_lock;

use batched_fsync::Wal;
use connection::AnyConnection;
pub(crate) use connection::ConnectionGuard;
pub(crate) use errors::{classify_error, is_unavailable};
use errors::{open_error, reword_tls_error};
pub(crate) use listen_notify::{ChangeListener, ListenerTimeouts};
use postgres_pool::ConnectionPool;
use quota_check::TenantAccount;
pub(crate) use row::{DbRow, map_unique_violation, not_found};
pub(crate) use single_statement::SingleStatement;
pub(crate) use statement::{SqlExecutor, SqlValue, Statement, sql};
pub(crate) use transaction::Transaction;
use turns::{Lane, Turn, Turns};
use work_counter::WorkCounter;
pub(crate) use write_lock::{Owner, WriteLock};

/// Timeout for getting a connection from the pool.
pub(crate) const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(4);
/// Server-side timeout for a statement on PostgreSQL.
pub(crate) const STATEMENT_TIMEOUT: Duration = Duration::from_secs(5);
/// Client-side timeout for a statement, in case the server does not respond at all.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(7);
/// Timeout for the statements of an export or import.
const BULK_TIMEOUT: Duration = Duration::from_secs(600);

/// Each statement then sees what was committed while the transaction waited for its lock.
const BEGIN_WRITE: &str = "BEGIN ISOLATION LEVEL READ COMMITTED";
const BEGIN_SNAPSHOT_READ: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY";

const SQLITE_UNIX_TIME: &str = "unixepoch()";
const POSTGRES_UNIX_TIME: &str = "CAST(extract(epoch FROM now()) AS BIGINT)";

#[derive(Debug, Clone)]
pub(crate) struct Database {
    pool: DatabasePool,
    turns: Arc<Turns>,
    /// What the last probe has found. Statements that cannot succeed fail at once, and do not wait
    /// for a timeout.
    pub(crate) health: watch::Sender<StoreHealth>,
    journal: RevocationJournal,
    pub(crate) audit_file: Arc<OnceLock<LineAppender<AuditRecord>>>,
    /// Notified after each write of this process.
    written: Arc<Notify>,
    /// The deployment that the database must belong to.
    pub(crate) deployment: Arc<OnceLock<String>>,
    pub(crate) work: WorkCounter,
    pub(crate) context: RequestContext,
}

#[derive(Debug, Clone)]
enum DatabasePool {
    Sqlite(SqlitePool, Wal),
    Postgres(ConnectionPool),
}

/// The outcome of [`Database::probe_write`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteProbe {
    Committed,
    /// No response came in time. PostgreSQL ends every wait sooner, except that of a commit.
    Stalled,
}

impl Database {
    /// Creates the connection pool, without connecting.
    pub(crate) fn new(location: &StoreLocation) -> Result<Self> {
        let pool = match location {
            StoreLocation::Sqlite(path) => {
                DatabasePool::Sqlite(sqlite::pool(path), Wal::for_database(path))
            }
            StoreLocation::Postgres(url) => {
                let pool = ConnectionPool::new(url).map_err(|error| open_error(location, error))?;
                DatabasePool::Postgres(pool)
            }
        };
        Ok(Self::with_pool(pool))
    }

    /// Returns a handle that reads a SQLite file without writing to its directory.
    pub(crate) fn for_unwritable_sqlite(path: &Path) -> Self {
        let pool = DatabasePool::Sqlite(
            block_in_place!(sqlite::read_only_pool(path)),
            Wal::for_database(path),
        );
        Self::with_pool(pool)
    }

    fn with_pool(pool: DatabasePool) -> Self {
        Self {
            pool,
            turns: Arc::default(),
            health: watch::Sender::default(),
            journal: RevocationJournal::default(),
            audit_file: Arc::default(),
            written: Arc::default(),
            deployment: Arc::default(),
            work: WorkCounter::default(),
            context: RequestContext::default(),
        }
    }

    /// Checks that the database accepts connections. Creates a SQLite file if there is none.
    pub(crate) async fn connect(&self, location: &StoreLocation) -> Result<()> {
        if let StoreLocation::Sqlite(path) = location {
            let created = block_in_place!(sqlite::create_file(path));
            created.map_err(|error| open_error(location, error))?;
        }
        let connected = match &self.pool {
            DatabasePool::Sqlite(pool, _) => pool.acquire().await.map(drop),
            DatabasePool::Postgres(pool) => pool.check_server().await,
        };
        connected.map_err(|error| open_error(location, error))
    }

    /// Connects, and applies the migrations that the database lacks. Writes nothing if there are
    /// none.
    pub(crate) fn connect_and_migrate<'a>(
        &'a self,
        location: &'a StoreLocation,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.connect(location).await?;
            if self.is_migrated().await? {
                return Ok(());
            }
            self.migrate().await.map_err(|error| match error {
                MigrateError::Execute(error) => open_error(location, error),
                error => StoreError::Open {
                    path: location.to_string(),
                    source: error.into(),
                },
            })
        })
    }

    /// Returns a handle to the same pool that always tries the database.
    pub(crate) fn ignoring_health(&self) -> Self {
        Self {
            health: watch::Sender::default(),
            ..self.clone()
        }
    }

    /// Returns a handle for a write that is not part of the request's action, such as the store's
    /// own bookkeeping.
    pub(crate) fn unaudited(&self) -> Self {
        let mut db = self.clone();
        db.context.audit = None;
        db.context.is_dry_run = false;
        db
    }

    pub(crate) const fn journal(&self) -> &RevocationJournal {
        &self.journal
    }

    /// Runs a query outside a transaction.
    pub(crate) fn read<'a>(
        &'a self,
        statement: &'a Statement,
    ) -> BoxFuture<'a, Result<Vec<DbRow>>> {
        Box::pin(async move {
            let mut connection = self.acquire(statement.operation()).await?;
            connection.fetch_rows(statement).await
        })
    }

    /// Makes a write that changes nothing.
    pub(crate) async fn probe_write(&self) -> Result<WriteProbe> {
        let operation = "write to the store";
        // SQLite would skip an `UPDATE` that leaves the row as it is. Nothing reads `user_version`.
        let text = if self.is_sqlite() {
            "PRAGMA user_version = 0"
        } else {
            // With a shared row, all gateways but one would wait for its lock and not for a commit.
            "INSERT INTO changes (source) VALUES ('probe'); \
             DELETE FROM changes WHERE xid = pg_current_xact_id()::text::bigint"
        };

        let mut guard = self.acquire(operation).await?;
        // The guard's own timeout would report a stall as an outage.
        guard.timeout = BULK_TIMEOUT;
        match timeout(RESPONSE_TIMEOUT, guard.execute_raw(operation, text)).await {
            Ok(result) => result.map(|()| WriteProbe::Committed),
            Err(_) => Ok(WriteProbe::Stalled),
        }
    }

    /// Closes the connections that are not in use. Returns the number that remain open.
    pub(crate) async fn close_idle_connections(&self) -> usize {
        match &self.pool {
            DatabasePool::Sqlite(pool, _) => close_idle(pool).await,
            DatabasePool::Postgres(pool) => pool.close_idle().await,
        }
    }

    pub(crate) fn acquire(
        &self,
        operation: &'static str,
    ) -> BoxFuture<'_, Result<ConnectionGuard>> {
        Box::pin(async move {
            let turn = self.take_turn(operation, Lane::Read).await?;
            self.acquire_with_permits(operation, turn, None).await
        })
    }

    fn acquire_for_write(&self, operation: &'static str) -> BoxFuture<'_, Result<ConnectionGuard>> {
        Box::pin(async move {
            let lane = if self.context.removes_access {
                Lane::Removal
            } else {
                Lane::Write
            };
            let turn = self.take_turn(operation, lane).await?;

            let permit = match &self.pool {
                _ if *self.health.borrow() == StoreHealth::Stalled => {
                    Err(sqlx::Error::Io(io::Error::other("commits are stalled")))
                }
                DatabasePool::Postgres(pool) if !self.is_down() => {
                    pool.acquire_write_permit().await.map(Some)
                }
                _ => Ok(None),
            };
            let permit = permit.map_err(|error| classify_error(operation, error))?;
            self.acquire_with_permits(operation, turn, permit).await
        })
    }

    /// Waits for the turn of the request's tenant, if it has one.
    async fn take_turn(&self, operation: &'static str, lane: Lane) -> Result<Option<Turn>> {
        let Some(tenant) = self.context.tenant() else {
            return Ok(None);
        };
        let turn = self.turns.take(tenant, lane).await;
        turn.map(Some)
            .map_err(|error| classify_error(operation, error))
    }

    fn acquire_with_permits(
        &self,
        operation: &'static str,
        turn: Option<Turn>,
        write_permit: Option<OwnedSemaphorePermit>,
    ) -> BoxFuture<'_, Result<ConnectionGuard>> {
        Box::pin(async move {
            if self.is_down() {
                // SQLite is only ever down because its disk is unwritable, and the API says so.
                let kind = if self.is_sqlite() {
                    io::ErrorKind::ReadOnlyFilesystem
                } else {
                    io::ErrorKind::NotConnected
                };
                let source = io::Error::new(kind, "the database has not recovered yet");
                return Err(classify_error(operation, source.into()));
            }

            let acquired = match &self.pool {
                DatabasePool::Sqlite(pool, _) => pool.acquire().await.map(AnyConnection::Sqlite),
                DatabasePool::Postgres(pool) => pool.acquire().await.map(AnyConnection::Postgres),
            };
            let connection = acquired.map_err(|error| classify_error(operation, error))?;
            Ok(ConnectionGuard::new(
                connection,
                turn,
                write_permit,
                self.work.clone(),
            ))
        })
    }

    /// Begins a write transaction. It takes its lock up front, so it never has to be retried after
    /// a conflict. If the request has to stay within a quota, it locks that tenant exclusively.
    pub(crate) fn begin(
        &self,
        operation: &'static str,
        lock: WriteLock,
    ) -> BoxFuture<'_, Result<Transaction>> {
        Box::pin(async move {
            let account = self.context.account.as_ref();
            let mut checks = account.map(TenantAccount::checks).unwrap_or_default();

            let mut commands = vec![BEGIN_WRITE.to_owned()];
            if let Some(check) = checks.first() {
                commands.extend(WriteLock::Exclusive(check.tenant.into()).to_sql());
            }
            commands.extend(lock.to_sql());

            let begin = match &self.pool {
                DatabasePool::Sqlite(..) => "BEGIN IMMEDIATE".to_owned(),
                DatabasePool::Postgres(..) => commands.join("; "),
            };

            let guard = self.acquire_for_write(operation).await?;
            let mut tx = Transaction::begin(self.clone(), guard, operation, &begin).await?;

            for check in &mut checks {
                check.start(&mut tx).await?;
            }
            tx.quota_checks = checks;
            Ok(tx)
        })
    }

    /// Begins a write of one statement, which commits by itself unless it needs an audit entry or
    /// is a dry run.
    async fn begin_single(&self, operation: &'static str) -> Result<Transaction> {
        if self.context.audit.is_some() || self.context.is_dry_run {
            return self.begin(operation, WriteLock::None).await;
        }
        let guard = self.acquire_for_write(operation).await?;
        Ok(Transaction::new(self.clone(), guard, operation))
    }

    /// Begins a transaction that reads a consistent snapshot, with a timeout long enough for an
    /// export.
    pub(crate) async fn begin_export(&self, operation: &'static str) -> Result<Transaction> {
        let begin = match &self.pool {
            DatabasePool::Sqlite(..) => "BEGIN",
            DatabasePool::Postgres(..) => BEGIN_SNAPSHOT_READ,
        };
        let guard = self.acquire(operation).await?;
        let mut tx = Transaction::begin(self.clone(), guard, operation, begin).await?;
        tx.use_bulk_timeout().await?;
        Ok(tx)
    }

    /// Begins a write transaction for an import, with a long timeout and deferred foreign key
    /// checks.
    pub(crate) async fn begin_import(&self, operation: &'static str) -> Result<Transaction> {
        let mut tx = self.begin(operation, WriteLock::Named("settings")).await?;
        tx.use_bulk_timeout().await?;
        let defer = match &self.pool {
            DatabasePool::Sqlite(..) => "PRAGMA defer_foreign_keys = ON",
            DatabasePool::Postgres(..) => "SET CONSTRAINTS ALL DEFERRED",
        };
        tx.guard.execute_raw(operation, defer).await?;
        Ok(tx)
    }

    /// Returns an SQL expression for the Unix time by the database's clock. Gateways' clocks may
    /// disagree.
    pub(crate) const fn unix_time_sql(&self) -> &'static str {
        match &self.pool {
            DatabasePool::Sqlite(..) => SQLITE_UNIX_TIME,
            DatabasePool::Postgres(..) => POSTGRES_UNIX_TIME,
        }
    }

    /// Returns an SQL table with the rows that [`Statement::bind_rows`] has bound to `parameter`, so
    /// that one statement can handle any number. `columns` are their names, each followed by its
    /// type unless that is text: `["port BIGINT", "host"]`.
    pub(crate) fn rows_sql(&self, parameter: &str, columns: &[&str]) -> String {
        let mut selected = Vec::new();
        for (index, column) in columns.iter().enumerate() {
            let (name, kind) = column.split_once(' ').unwrap_or((column, "TEXT"));
            selected.push(format!("CAST(value ->> {index} AS {kind}) AS {name}"));
        }

        let elements = match &self.pool {
            DatabasePool::Sqlite(..) => format!("json_each({parameter})"),
            DatabasePool::Postgres(..) => {
                format!("jsonb_array_elements(CAST({parameter} AS jsonb))")
            }
        };
        format!("(SELECT {} FROM {elements})", selected.join(", "))
    }

    pub(crate) fn is_down(&self) -> bool {
        matches!(*self.health.borrow(), StoreHealth::Unreachable { .. })
    }

    pub(crate) const fn is_sqlite(&self) -> bool {
        matches!(self.pool, DatabasePool::Sqlite(..))
    }

    /// Returns when the SQLite file was created, if the file system records that.
    pub(crate) async fn file_created(&self) -> Option<std::time::SystemTime> {
        let DatabasePool::Sqlite(pool, _) = &self.pool else {
            return None;
        };
        let path = pool.connect_options().get_filename().to_owned();
        warren_net::offload!(warren_fs::creation_time::of_path(&path)).await
    }

    /// Waits until this process has written to the database since the last call.
    pub(crate) async fn wait_for_write(&self) {
        self.written.notified().await;
    }

    /// Follows each commit. Waits until it is on disk, which PostgreSQL already guarantees.
    async fn finish_write(&self, operation: &'static str) -> Result<()> {
        self.written.notify_one();
        match &self.pool {
            DatabasePool::Sqlite(_, wal) => wal
                .sync()
                .await
                .map_err(|error| classify_error(operation, error.into())),
            DatabasePool::Postgres(..) => Ok(()),
        }
    }

    /// Adds an entry to the file, if there is one.
    pub(crate) fn copy_to_audit_file(&self, entry: &AuditRecord) {
        if let Some(file) = self.audit_file.get() {
            file.append(Box::new(entry.clone()));
        }
    }

    pub(crate) async fn close(&self) {
        match &self.pool {
            DatabasePool::Sqlite(pool, _) => pool.close().await,
            DatabasePool::Postgres(pool) => pool.close().await,
        }
    }
}

async fn close_idle(pool: &SqlitePool) -> usize {
    // A connection returns to the pool in a task of its own, shortly after its last statement.
    tokio::time::sleep(Duration::from_millis(20)).await;
    for _ in 0..pool.size() {
        let Some(connection) = pool.try_acquire() else {
            break;
        };
        // The connection is gone whether or not it closes cleanly.
        drop(timeout(RESPONSE_TIMEOUT, connection.close()).await);
    }
    pool.size() as usize
}

/// The options that all pools share. Slow acquires are logged at debug level, because sqlx does not
/// sample them and unauthenticated clients can cause them.
fn pool_options<D: sqlx::Database>() -> PoolOptions<D> {
    PoolOptions::new().acquire_slow_level(log::LevelFilter::Debug)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::captured_log::CapturedLog;

    #[tokio::test]
    async fn slow_acquire_is_logged_at_debug_level() {
        let log = CapturedLog::start("sqlx::pool::acquire=debug");
        let options = pool_options::<sqlx::Sqlite>().acquire_slow_threshold(Duration::ZERO);
        options
            .connect("sqlite::memory:")
            .await
            .unwrap()
            .acquire()
            .await
            .unwrap();
        let log = log.text();
        assert!(log.contains("DEBUG") && !log.contains("WARN"), "{log}");
    }
}
