//! Runs statements and transactions on SQLite or PostgreSQL.
//!
//! Each statement is written once, in SQL that both databases accept, and has a deadline. Errors
//! distinguish an unavailable database ([`StoreError::Unavailable`]) from one that rejects the
//! statement.

use std::{
    cell::Cell,
    error::Error,
    io,
    path::Path,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use quota_check::QuotaCheck;
use sqlx::{
    AssertSqlSafe, Either, Sqlite, SqlitePool,
    migrate::MigrateError,
    pool::{PoolConnection, PoolOptions},
    sqlite::SqliteError,
};
use tokio::{
    sync::{Notify, OwnedSemaphorePermit},
    time::timeout,
};
use tracing::debug;
use warren_identity::owner_only_file;

use crate::{
    AuditRecord, Result, Revocation, RevocationJournal, StoreError, StoreLocation,
    audit_writer::AuditRecorder, clock::now_s,
};

pub(crate) mod audit_entry;
mod batched_fsync;
pub(crate) mod copy_log;
pub(crate) mod deployment;
pub(crate) mod idempotency;
pub(crate) mod json_row;
mod listen_notify;
mod migrations;
pub(crate) mod position_file;
mod postgres;
pub(crate) mod quota_check;
mod replica;
mod row;
mod sqlite;
mod statement;
pub(crate) mod work_counter;
mod write_lock;

use batched_fsync::Wal;
pub(crate) use listen_notify::{ChangeListener, ListenerTimeouts};
pub(crate) use replica::Replica;
pub(crate) use row::{DbRow, map_unique_violation, not_found};
pub(crate) use statement::{SqlExecutor, SqlValue, Statement, sql};
use warren_net::{block_in_place, line_appender::LineAppender};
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

/// The SQLSTATE codes besides class 08 that mean "unavailable": too many connections; a server that
/// is starting or stopping; a statement, lock or transaction timeout; and a deadlock.
const UNAVAILABLE_SQLSTATES: [&str; 8] = [
    "53300", "57P01", "57P02", "57P03", "57014", "55P03", "25P03", "40P01",
];
/// The SQLSTATE codes `read_only_sql_transaction` and `disk_full`.
const READ_ONLY_SQLSTATES: [&str; 2] = ["25006", "53100"];
/// `SQLITE_READONLY`, `SQLITE_IOERR`, `SQLITE_FULL` and `SQLITE_CANTOPEN`. A full or read-only disk
/// causes any of them, depending on which file SQLite touches first.
const READ_ONLY_SQLITE_CODES: [u32; 4] = [8, 10, 13, 14];

const SQLITE_UNIX_TIME: &str = "unixepoch()";
const POSTGRES_UNIX_TIME: &str = "CAST(extract(epoch FROM now()) AS BIGINT)";

tokio::task_local! {
    /// Whether the local copy has answered a read.
    static CACHED_READS: Cell<bool>;
}

/// Runs `future` with permission to read from the gateway's local copy of the store while the
/// database is unavailable.
///
/// The copy may lack the latest changes. Use it to admit agents and callers and to show state,
/// never to decide on a change. The permission does not extend to tasks that `future` spawns.
pub fn with_cached_reads<F: Future>(future: F) -> impl Future<Output = F::Output> {
    CACHED_READS.scope(Cell::new(false), future)
}

/// Returns whether the local copy has answered any read within the current [`with_cached_reads`].
pub fn has_read_local_copy() -> bool {
    CACHED_READS.try_with(Cell::get).unwrap_or_default()
}

#[derive(Debug, Clone)]
pub(crate) struct Database {
    pool: DatabasePool,
    fallback: Arc<OutageFallback>,
    journal: RevocationJournal,
    pub(crate) audit_file: Arc<OnceLock<LineAppender<AuditRecord>>>,
    /// Notified after each write of this process.
    written: Arc<Notify>,
    /// The deployment that the database must belong to.
    pub(crate) deployment: Arc<OnceLock<String>>,
    pub(crate) work: WorkCounter,
}

#[derive(Debug, Clone)]
enum DatabasePool {
    Sqlite(SqlitePool, Wal),
    Postgres(postgres::ConnectionPool),
}

/// What the [`StoreMonitor`](crate::StoreMonitor) has prepared for an outage.
#[derive(Debug, Default)]
struct OutageFallback {
    is_down: AtomicBool,
    is_stalled: AtomicBool,
    replica: Mutex<Option<Arc<Replica>>>,
    is_replica_outdated: AtomicBool,
}

/// A connection from either pool.
type AnyPoolConnection = Either<PoolConnection<Sqlite>, postgres::PooledConnection>;

/// A connection that returns to its pool only if it is idle.
///
/// If it is dropped during a statement or transaction, it is closed instead, and the next use of
/// a PostgreSQL pool terminates its backend.
#[derive(Debug)]
pub(crate) struct ConnectionGuard {
    connection: Option<AnyPoolConnection>,
    _write_permit: Option<OwnedSemaphorePermit>,
    in_flight: bool,
    in_transaction: bool,
    timeout: Duration,
    work: WorkCounter,
}

/// A transaction, which is rolled back unless [`Transaction::commit`] succeeds.
#[derive(Debug)]
pub(crate) struct Transaction {
    guard: ConnectionGuard,
    database: Database,
    operation: &'static str,
    revocations: Vec<Revocation>,
    quota_checks: Vec<QuotaCheck>,
    audit_entries: Vec<AuditRecord>,
    deferred: Vec<Statement>,
    changed_rows: u64,
}

impl StoreError {
    /// Whether the database refused a write because it is read-only or out of disk space.
    pub fn is_read_only(&self) -> bool {
        let Self::Unavailable { source, .. } = self else {
            return false;
        };
        source
            .downcast_ref::<sqlx::Error>()
            .is_some_and(is_read_only)
    }
}

impl Database {
    /// Creates the connection pool, without connecting.
    pub(crate) fn new(location: &StoreLocation) -> Result<Self> {
        let pool = match location {
            StoreLocation::Sqlite(path) => {
                DatabasePool::Sqlite(sqlite::pool(path), Wal::for_database(path))
            }
            StoreLocation::Postgres(url) => {
                let pool = postgres::ConnectionPool::new(url)
                    .map_err(|error| open_error(location, error))?;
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
            fallback: Arc::default(),
            journal: RevocationJournal::default(),
            audit_file: Arc::default(),
            written: Arc::default(),
            deployment: Arc::default(),
            work: WorkCounter::default(),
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
    pub(crate) fn without_fallback(&self) -> Self {
        Self {
            fallback: Arc::default(),
            ..self.clone()
        }
    }

    pub(crate) const fn journal(&self) -> &RevocationJournal {
        &self.journal
    }

    /// While the database is marked as down, statements fail at once instead of waiting for a
    /// timeout.
    pub(crate) fn set_down(&self, is_down: bool) {
        self.fallback.is_down.store(is_down, Relaxed);
    }

    pub(crate) fn is_down(&self) -> bool {
        self.fallback.is_down.load(Relaxed)
    }

    /// While the database is marked as stalled, writes fail at once.
    pub(crate) fn set_stalled(&self, is_stalled: bool) {
        self.fallback.is_stalled.store(is_stalled, Relaxed);
    }

    pub(crate) fn set_replica(&self, replica: Option<Replica>) {
        let previous = std::mem::replace(&mut *self.fallback.replica.lock(), replica.map(Arc::new));
        drop(previous);
    }

    pub(crate) fn set_replica_outdated(&self, is_outdated: bool) {
        self.fallback
            .is_replica_outdated
            .store(is_outdated, Relaxed);
    }

    pub(crate) fn is_replica_outdated(&self) -> bool {
        self.fallback.is_replica_outdated.load(Relaxed)
    }

    /// Returns the replica, unless it has expired or is known to lack changes.
    pub(crate) fn usable_replica(&self) -> Option<Arc<Replica>> {
        let replica = self.fallback.replica.lock().clone()?;
        (!self.is_replica_outdated() && now_s() < replica.expires_s).then_some(replica)
    }

    pub(crate) fn has_replica(&self) -> bool {
        self.fallback.replica.lock().is_some()
    }

    /// Runs a query outside a transaction. Within [`with_cached_reads`], the replica answers it if
    /// the database is unavailable.
    pub(crate) fn read<'a>(
        &'a self,
        statement: &'a Statement,
    ) -> BoxFuture<'a, Result<Vec<DbRow>>> {
        Box::pin(async move {
            let result = match self.acquire(statement.operation()).await {
                Ok(mut connection) => connection.fetch_rows(statement).await,
                Err(error) => Err(error),
            };
            let error = match result {
                Err(error @ StoreError::Unavailable { .. })
                    if CACHED_READS.try_with(|_| ()).is_ok() =>
                {
                    error
                }
                result => return result,
            };
            let Some(replica) = self.usable_replica() else {
                return Err(error);
            };
            CACHED_READS.with(|has_read| has_read.set(true));
            replica.fetch_rows(statement).await.map_err(|cause| {
                let operation = statement.operation();
                let cause = &cause as &dyn Error;
                debug!(
                    operation,
                    error = cause,
                    "failed to read the local copy of the store"
                );
                error
            })
        })
    }

    /// Makes a write that changes nothing. Returns whether the database responded in time.
    /// PostgreSQL ends every wait sooner than that, except that of a commit.
    pub(crate) async fn probe_write(&self) -> Result<bool> {
        let operation = "write to the store";
        // SQLite would skip an `UPDATE` that leaves the row as it is.
        let text = if self.is_sqlite() {
            "PRAGMA user_version = 0"
        } else {
            // With a shared row, all gateways but one would wait for its lock and not for a commit.
            "INSERT INTO changes (source) VALUES ('probe'); \
             DELETE FROM changes WHERE xid = pg_current_xact_id()::text::bigint"
        };
        let mut guard = self.acquire(operation).await?;
        guard.timeout = BULK_TIMEOUT;
        let response = timeout(RESPONSE_TIMEOUT, guard.execute_raw(operation, text)).await;
        Ok(response.ok().transpose()?.is_some())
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
        self.acquire_with_permit(operation, None)
    }

    fn acquire_for_write(&self, operation: &'static str) -> BoxFuture<'_, Result<ConnectionGuard>> {
        Box::pin(async move {
            let permit = match &self.pool {
                _ if self.fallback.is_stalled.load(Relaxed) => {
                    Err(sqlx::Error::Io(io::Error::other("commits are stalled")))
                }
                DatabasePool::Postgres(pool) if !self.is_down() => {
                    pool.acquire_write_permit().await.map(Some)
                }
                _ => Ok(None),
            };
            let permit = permit.map_err(|error| classify_error(operation, error))?;
            self.acquire_with_permit(operation, permit).await
        })
    }

    fn acquire_with_permit(
        &self,
        operation: &'static str,
        write_permit: Option<OwnedSemaphorePermit>,
    ) -> BoxFuture<'_, Result<ConnectionGuard>> {
        Box::pin(async move {
            if self.is_down() {
                let kind = match self.is_sqlite() {
                    true => io::ErrorKind::ReadOnlyFilesystem,
                    false => io::ErrorKind::NotConnected,
                };
                let source = io::Error::new(kind, "the database has not recovered yet");
                return Err(classify_error(operation, source.into()));
            }
            let acquired = match &self.pool {
                DatabasePool::Sqlite(pool, _) => pool.acquire().await.map(Either::Left),
                DatabasePool::Postgres(pool) => pool.acquire().await.map(Either::Right),
            };
            let connection = Some(acquired.map_err(|error| classify_error(operation, error))?);
            Ok(ConnectionGuard {
                connection,
                _write_permit: write_permit,
                in_flight: false,
                in_transaction: false,
                timeout: RESPONSE_TIMEOUT,
                work: self.work.clone(),
            })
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
            let mut checks = quota_check::quota_checks();
            let for_quota = checks
                .first()
                .map(|check| WriteLock::Exclusive(check.tenant.into()));
            let mut commands = vec![BEGIN_WRITE.to_owned()];
            commands.extend(
                for_quota
                    .into_iter()
                    .chain([lock])
                    .filter_map(WriteLock::to_sql),
            );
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

    /// Begins a write of one statement, which commits by itself unless it needs an audit entry.
    async fn begin_single(&self, operation: &'static str) -> Result<Transaction> {
        if AuditRecorder::current().is_some() {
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

    pub(crate) const fn is_sqlite(&self) -> bool {
        matches!(self.pool, DatabasePool::Sqlite(..))
    }

    /// Returns when the SQLite file was created, if the file system records that.
    pub(crate) async fn file_created(&self) -> Option<std::time::SystemTime> {
        let DatabasePool::Sqlite(pool, _) = &self.pool else {
            return None;
        };
        let path = pool.connect_options().get_filename().to_owned();
        warren_net::offload!(std::fs::metadata(path).ok()?.created().ok()).await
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

    pub(crate) async fn close(&self) {
        match &self.pool {
            DatabasePool::Sqlite(pool, _) => pool.close().await,
            DatabasePool::Postgres(pool) => pool.close().await,
        }
    }
}

impl Transaction {
    async fn begin(
        database: Database,
        mut guard: ConnectionGuard,
        operation: &'static str,
        begin: &str,
    ) -> Result<Self> {
        guard.in_transaction = true;
        guard.execute_raw(operation, begin).await?;
        Ok(Self::new(database, guard, operation))
    }

    const fn new(database: Database, guard: ConnectionGuard, operation: &'static str) -> Self {
        Self {
            guard,
            database,
            operation,
            revocations: Vec::new(),
            quota_checks: Vec::new(),
            audit_entries: Vec::new(),
            deferred: Vec::new(),
            changed_rows: 0,
        }
    }

    /// Commits, together with the current action's audit entry and idempotency key if any row has
    /// changed. Fails with [`StoreError::QuotaExceeded`] or [`StoreError::IdempotencyKeyInUse`]
    /// instead if the request must not make the change.
    pub(crate) fn commit(mut self) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            let recorder = AuditRecorder::current().filter(|_| self.changed_rows > 0);
            let prepared = self.prepare_commit(recorder.as_ref()).await;
            let (mut tx, entries) = self.continue_if_ok(prepared).await?;
            let database = tx.database.clone();
            let operation = tx.operation;
            let revocations = std::mem::take(&mut tx.revocations);
            // Release the connection first, so that others can write while this change waits for
            // the disk.
            tx.finish("COMMIT").await?;
            if let Some(recorder) = recorder {
                recorder.on_committed(&entries);
            }
            for entry in &entries {
                database.copy_to_audit_file(entry);
            }
            if !revocations.is_empty() {
                database.journal.add_committed(revocations);
                database.journal.save().await;
            }
            database.finish_write(operation).await
        })
    }

    /// Runs the statements that end a transaction. Returns the audit entries that it has written.
    async fn prepare_commit(
        &mut self,
        recorder: Option<&AuditRecorder>,
    ) -> Result<Vec<AuditRecord>> {
        for check in std::mem::take(&mut self.quota_checks) {
            check.finish(self).await?;
        }
        let mut entries = std::mem::take(&mut self.audit_entries);
        entries.extend(recorder.and_then(|recorder| recorder.entry_for_commit(self.changed_rows)));
        for entry in &mut entries {
            audit_entry::insert(self, entry).await?;
        }
        if recorder.is_some() {
            idempotency::claim_for_request(self).await?;
        }
        if let Some(last) = self.deferred.pop() {
            last.execute_with_deferred(self).await?;
        }
        if let Some(recorder) = recorder {
            recorder.on_commit_attempt();
        }
        Ok(entries)
    }

    /// Postpones a write until the commit, where all such writes share a round trip. They run in
    /// no particular order, and neither they nor the quota checks see each other's effects.
    pub(crate) fn defer(&mut self, write: Statement) {
        self.deferred.push(write);
    }

    pub(crate) fn audit_on_commit(&mut self, entries: Vec<AuditRecord>) {
        self.audit_entries.extend(entries);
    }

    pub(crate) fn add_to_journal_on_commit(&mut self, revocation: Revocation) {
        self.revocations.push(revocation);
    }

    pub(crate) const fn journal(&self) -> &RevocationJournal {
        &self.database.journal
    }

    /// Takes another lock. To avoid deadlocks, a tenant's lock must come before a named one.
    pub(crate) async fn lock(&mut self, lock: WriteLock) -> Result<()> {
        match lock.to_sql().filter(|_| !self.database.is_sqlite()) {
            Some(text) => self.guard.execute_raw(self.operation, &text).await,
            None => Ok(()),
        }
    }

    /// Locks a value that several tenants may want, such as an external ID.
    pub(crate) async fn lock_value(&mut self, value: &str) -> Result<()> {
        if self.database.is_sqlite() {
            return Ok(());
        }
        let lock = sql(
            self.operation,
            "SELECT pg_advisory_xact_lock(hashtextextended($1, 1))",
        );
        lock.bind(value).fetch_rows(self).await.map(drop)
    }

    pub(crate) async fn rollback(self) -> Result<()> {
        self.finish("ROLLBACK").await
    }

    /// See [`Database::unix_time_sql`].
    pub(crate) const fn unix_time_sql(&self) -> &'static str {
        self.database.unix_time_sql()
    }

    async fn finish(mut self, command: &'static str) -> Result<()> {
        if self.guard.in_transaction {
            self.guard.execute_raw(self.operation, command).await?;
        }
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
    pub(crate) fn execute<'a>(
        &'a mut self,
        statement: &'a Statement,
    ) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let operation = statement.operation();
            let limit = self.timeout;
            let result = match self.start_statement(operation)? {
                Either::Left(conn) => {
                    with_timeout(limit, statement.to_sqlx_query().execute(&mut **conn))
                        .await
                        .map(|result| result.rows_affected())
                }
                Either::Right(conn) => with_timeout(
                    limit,
                    statement.to_sqlx_query().execute(&mut conn.connection),
                )
                .await
                .map(|result| result.rows_affected()),
            };
            self.finish_statement(operation, result)
                .inspect(|rows| self.work.add_rows(*rows))
        })
    }

    pub(crate) fn fetch_rows<'a>(
        &'a mut self,
        statement: &'a Statement,
    ) -> BoxFuture<'a, Result<Vec<DbRow>>> {
        Box::pin(async move {
            let operation = statement.operation();
            let limit = self.timeout;
            let result = match self.start_statement(operation)? {
                Either::Left(conn) => {
                    with_timeout(limit, statement.to_sqlx_query().fetch_all(&mut **conn))
                        .await
                        .map(|rows| rows.into_iter().map(DbRow::Sqlite).collect())
                }
                Either::Right(conn) => with_timeout(
                    limit,
                    statement.to_sqlx_query().fetch_all(&mut conn.connection),
                )
                .await
                .map(|rows| rows.into_iter().map(DbRow::Postgres).collect()),
            };
            self.finish_statement(operation, result)
                .inspect(|rows: &Vec<DbRow>| self.work.add_rows(rows.len() as u64))
        })
    }

    /// Runs SQL without parameters and without preparing it.
    fn execute_raw<'a>(
        &'a mut self,
        operation: &'static str,
        text: &'a str,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let limit = self.timeout;
            let command = sqlx::raw_sql(AssertSqlSafe(text));
            let result = match self.start_statement(operation)? {
                Either::Left(conn) => with_timeout(limit, command.execute(&mut **conn))
                    .await
                    .map(drop),
                Either::Right(conn) => with_timeout(limit, command.execute(&mut conn.connection))
                    .await
                    .map(drop),
            };
            self.finish_statement(operation, result)
        })
    }

    fn start_statement(&mut self, operation: &'static str) -> Result<&mut AnyPoolConnection> {
        self.in_flight = true;
        self.work.add_statement();
        self.connection
            .as_mut()
            .ok_or_else(|| classify_error(operation, sqlx::Error::PoolClosed))
    }

    fn finish_statement<T>(
        &mut self,
        operation: &'static str,
        result: sqlx::Result<T>,
    ) -> Result<T> {
        self.in_flight = match &result {
            Ok(_) => false,
            Err(sqlx::Error::Database(error)) => postgres::ends_session(&**error),
            Err(_) => true,
        };
        result.map_err(|error| classify_error(operation, error))
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        if self.in_flight || self.in_transaction {
            match self.connection.take() {
                Some(Either::Left(conn)) => drop(conn.detach()),
                Some(Either::Right(conn)) => drop(postgres::PooledConnection::take(conn)),
                None => {}
            }
        }
    }
}

async fn with_timeout<T>(
    limit: Duration,
    future: impl Future<Output = sqlx::Result<T>>,
) -> sqlx::Result<T> {
    let timed_out = |_| {
        let message = format!("query timed out after {}s", limit.as_secs());
        sqlx::Error::Io(io::Error::new(io::ErrorKind::TimedOut, message))
    };
    timeout(limit, future).await.map_err(timed_out)?
}

/// Converts the error of a failed `operation`, distinguishing an unavailable database from a
/// rejection, and counts it.
pub(crate) fn classify_error(operation: &'static str, source: sqlx::Error) -> StoreError {
    let error = match reword_tls_error(source) {
        sqlx::Error::PoolTimedOut => {
            let message = format!("connection timed out after {}s", ACQUIRE_TIMEOUT.as_secs());
            StoreError::Unavailable {
                operation,
                source: io::Error::new(io::ErrorKind::TimedOut, message).into(),
            }
        }
        source if is_unavailable(&source) => StoreError::Unavailable {
            operation,
            source: source.into(),
        },
        source => StoreError::Database { operation, source },
    };
    let reason = match error {
        StoreError::Unavailable { .. } => "unavailable",
        _ => "rejected",
    };
    metrics::counter!(work_counter::STORE_ERRORS_TOTAL, "reason" => reason).increment(1);
    error
}

/// Replaces an error from rustls with what is wrong with the certificate and which setting helps.
fn reword_tls_error(error: sqlx::Error) -> sqlx::Error {
    let Some(failure) = warren_net::tls::TlsFailure::find(&error) else {
        return error;
    };
    sqlx::Error::Tls(format!("{failure}{}", failure.strict_ca_advice("sslrootcert")).into())
}

pub(crate) fn is_unavailable(error: &sqlx::Error) -> bool {
    match error {
        sqlx::Error::Io(_) | sqlx::Error::Tls(_) | sqlx::Error::PoolClosed => true,
        sqlx::Error::Database(cause) => {
            cause.code().is_some_and(|code| {
                code.starts_with("08") || UNAVAILABLE_SQLSTATES.contains(&&*code)
            }) || is_read_only(error)
        }
        _ => false,
    }
}

/// Whether the database is read-only or out of disk space.
fn is_read_only(error: &sqlx::Error) -> bool {
    match error {
        sqlx::Error::Io(cause) => owner_only_file::is_disk_unwritable(cause),
        sqlx::Error::Database(cause) => cause.code().is_some_and(|code| {
            if cause.try_downcast_ref::<SqliteError>().is_none() {
                return READ_ONLY_SQLSTATES.contains(&&*code);
            }
            // The low byte of an extended result code is the primary result code.
            code.parse::<u32>()
                .is_ok_and(|code| READ_ONLY_SQLITE_CODES.contains(&(code & 0xff)))
        }),
        _ => false,
    }
}

fn open_error(location: &StoreLocation, error: sqlx::Error) -> StoreError {
    let path = location.to_string();
    match reword_tls_error(error) {
        sqlx::Error::Configuration(source) => StoreError::Open { path, source },
        error if is_unavailable(&error) => StoreError::OpenUnavailable {
            path,
            source: error,
        },
        error => StoreError::Open {
            path,
            source: error.into(),
        },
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

impl Database {
    /// Adds an entry to the file, if there is one.
    pub(crate) fn copy_to_audit_file(&self, entry: &AuditRecord) {
        if let Some(file) = self.audit_file.get() {
            file.append(Box::new(entry.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn slow_acquire_is_logged_at_debug_level() {
        // With only one subscriber, tracing lets a thread without it disable a callsite for all
        // threads.
        let _second_subscriber = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_env_filter("sqlx::pool::acquire=debug");
        let _guard = tracing::subscriber::set_default(
            subscriber.with_writer(log.reopen().unwrap()).finish(),
        );
        let options = pool_options::<Sqlite>().acquire_slow_threshold(Duration::ZERO);
        options
            .connect("sqlite::memory:")
            .await
            .unwrap()
            .acquire()
            .await
            .unwrap();
        let log = std::fs::read_to_string(log.path()).unwrap();
        assert!(log.contains("DEBUG") && !log.contains("WARN"), "{log}");
    }

    #[test]
    fn unavailable_database_is_distinguished_from_rejection() {
        let classify = |error| classify_error("list groups", error);
        assert!(matches!(
            classify(sqlx::Error::PoolTimedOut),
            StoreError::Unavailable { .. }
        ));
        assert!(matches!(
            classify(sqlx::Error::Io(io::ErrorKind::BrokenPipe.into())),
            StoreError::Unavailable { .. }
        ));
        assert!(matches!(
            classify(sqlx::Error::RowNotFound),
            StoreError::Database { .. }
        ));
    }
}
