//! Runs statements and transactions on SQLite or PostgreSQL.
//!
//! Each statement is written once, in SQL that both databases accept, and has a deadline. Errors distinguish
//! an unavailable database ([`StoreError::Unavailable`]) from one that rejects the statement.

use std::{io, time::Duration};

use futures_util::future::BoxFuture;
use sqlx::{AssertSqlSafe, Either, PgPool, Postgres, Sqlite, SqlitePool, pool::PoolConnection};
use tokio::time::timeout;

use crate::{Result, StoreError, StoreLocation};

mod list_cache;
mod listen_notify;
mod migrations;
mod postgres;
mod row;
mod sqlite;
mod statement;
mod wal;

pub(crate) use list_cache::{Kept, Lists};
pub(crate) use listen_notify::{Bell, Patience};
pub(crate) use row::{Row, taken, unknown};
pub(crate) use statement::{On, Statement, Value, sql};
use wal::Wal;

/// Timeout for getting a connection from the pool.
pub(crate) const LEND_WITHIN: Duration = Duration::from_secs(4);
/// Server-side timeout for a statement on PostgreSQL.
pub(crate) const STATEMENT_MAX: Duration = Duration::from_secs(5);
/// Client-side timeout for a statement, in case the server does not respond at all.
const ANSWER_WITHIN: Duration = Duration::from_secs(7);
/// Timeout for the statements of an export or import.
const WHOLE_WITHIN: Duration = Duration::from_secs(600);

/// Serializes write transactions, as SQLite does. What a transaction has read is then still valid when it
/// commits, and sequence numbers increase in commit order. The lock ID is arbitrary.
const WRITE: &str = "BEGIN ISOLATION LEVEL READ COMMITTED; SELECT pg_advisory_xact_lock(7022364301)";
const WHOLE_READ: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY";

/// The SQLSTATE codes besides class 08 that mean "unavailable": too many connections; a server that is
/// starting, stopping or a standby; and a statement, lock or transaction timeout.
const AWAY: [&str; 8] = ["53300", "57P01", "57P02", "57P03", "25006", "57014", "55P03", "25P03"];

#[derive(Debug, Clone)]
pub(crate) enum Database {
    Sqlite(SqlitePool, Wal),
    Postgres(PgPool),
}

/// A connection from either pool.
type Connection = Either<PoolConnection<Sqlite>, PoolConnection<Postgres>>;

/// A connection that returns to its pool only if it is idle.
///
/// If it is dropped during a statement or transaction, it is closed instead, which makes the server abort
/// that work.
#[derive(Debug)]
pub(crate) struct Lent {
    connection: Option<Connection>,
    under_way: bool,
    in_transaction: bool,
    patience: Duration,
}

/// A transaction, which is rolled back unless [`Transaction::commit`] succeeds.
#[derive(Debug)]
pub(crate) struct Work {
    lent: Lent,
    database: Database,
    act: &'static str,
}

impl Database {
    pub(crate) async fn connect(location: &StoreLocation) -> Result<Self> {
        let connected = match location {
            StoreLocation::Sqlite(path) => {
                sqlite::open(path).await.map(|pool| Self::Sqlite(pool, Wal::of(path)))
            }
            StoreLocation::Postgres(url) => postgres::open(url).await.map(Self::Postgres),
        };
        let path = location.to_string();
        connected.map_err(|error| match is_away(&error) {
            true => StoreError::OpenAway { path, source: error },
            false => StoreError::Open { path, source: error.into() },
        })
    }

    pub(crate) fn lend(&self, act: &'static str) -> BoxFuture<'_, Result<Lent>> {
        Box::pin(async move {
            let lent = match self {
                Self::Sqlite(pool, _) => pool.acquire().await.map(Either::Left),
                Self::Postgres(pool) => pool.acquire().await.map(Either::Right),
            };
            let connection = Some(lent.map_err(|error| failed(act, error))?);
            Ok(Lent { connection, under_way: false, in_transaction: false, patience: ANSWER_WITHIN })
        })
    }

    /// Begins a write transaction. It takes the write lock up front, so it never has to be retried after a
    /// conflict.
    pub(crate) async fn begin(&self, act: &'static str) -> Result<Work> {
        let begin = match self {
            Self::Sqlite(..) => "BEGIN IMMEDIATE",
            Self::Postgres(_) => WRITE,
        };
        Work::begin(self.clone(), act, begin).await
    }

    /// Begins a transaction that reads a consistent snapshot, with a timeout long enough for an export.
    pub(crate) async fn begin_whole_read(&self, act: &'static str) -> Result<Work> {
        let begin = match self {
            Self::Sqlite(..) => "BEGIN",
            Self::Postgres(_) => WHOLE_READ,
        };
        let mut work = Work::begin(self.clone(), act, begin).await?;
        work.be_patient().await?;
        Ok(work)
    }

    /// Begins a write transaction for an import, with a long timeout and deferred foreign key checks.
    pub(crate) async fn begin_whole_write(&self, act: &'static str) -> Result<Work> {
        let mut work = self.begin(act).await?;
        work.be_patient().await?;
        let defer = match self {
            Self::Sqlite(..) => "PRAGMA defer_foreign_keys = ON",
            Self::Postgres(_) => "SET CONSTRAINTS ALL DEFERRED",
        };
        work.lent.command(act, defer).await?;
        Ok(work)
    }

    /// Returns an SQL expression for the Unix time by the database's clock. Gateways' clocks may disagree.
    pub(crate) const fn clock(&self) -> &'static str {
        match self {
            Self::Sqlite(..) => "unixepoch()",
            Self::Postgres(_) => "CAST(extract(epoch FROM now()) AS BIGINT)",
        }
    }

    pub(crate) const fn is_sqlite(&self) -> bool {
        matches!(self, Self::Sqlite(..))
    }

    /// Waits until all committed changes are on disk. PostgreSQL already guarantees that on commit.
    pub(crate) async fn settle(&self, act: &'static str) -> Result<()> {
        match self {
            Self::Sqlite(_, wal) => wal.sync().await.map_err(|error| failed(act, error.into())),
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

impl Work {
    async fn begin(database: Database, act: &'static str, begin: &'static str) -> Result<Self> {
        let mut lent = database.lend(act).await?;
        lent.in_transaction = true;
        lent.command(act, begin).await?;
        Ok(Self { lent, database, act })
    }

    pub(crate) async fn commit(self) -> Result<()> {
        let (database, act) = (self.database.clone(), self.act);
        // Release the connection first, so that others can write while this change waits for the disk.
        self.end("COMMIT").await?;
        database.settle(act).await
    }

    /// Commits a change to data that gateways cache, and notifies them.
    pub(crate) async fn commit_and_notify(mut self) -> Result<()> {
        let act = self.act;
        sql(act, "UPDATE change_counter SET number = number + 1").execute(&mut self).await?;
        if !self.database.is_sqlite() {
            // PostgreSQL delivers the notification only if the transaction commits.
            sql(act, "SELECT pg_notify($1, '') IS NULL AS sent")
                .bind(listen_notify::CHANNEL)
                .rows(&mut self)
                .await?;
        }
        self.commit().await
    }

    pub(crate) async fn undo(self) -> Result<()> {
        self.end("ROLLBACK").await
    }

    pub(crate) const fn lent(&mut self) -> &mut Lent {
        &mut self.lent
    }

    async fn end(mut self, end: &'static str) -> Result<()> {
        self.lent.command(self.act, end).await?;
        self.lent.in_transaction = false;
        Ok(())
    }

    async fn be_patient(&mut self) -> Result<()> {
        self.lent.patience = WHOLE_WITHIN;
        if matches!(self.lent.connection, Some(Either::Right(_))) {
            let patience = format!("SET LOCAL statement_timeout = {}", WHOLE_WITHIN.as_millis());
            self.lent.command(self.act, &patience).await?;
        }
        Ok(())
    }
}

impl Lent {
    /// Returns the number of affected rows.
    pub(crate) fn execute<'a>(&'a mut self, statement: &'a Statement) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let (act, patience) = (statement.act(), self.patience);
            let done = match self.begin_one(act)? {
                Either::Left(on) => within(patience, statement.query().execute(&mut **on))
                    .await
                    .map(|done| done.rows_affected()),
                Either::Right(on) => within(patience, statement.query().execute(&mut **on))
                    .await
                    .map(|done| done.rows_affected()),
            };
            self.end_one(act, done)
        })
    }

    pub(crate) fn rows<'a>(&'a mut self, statement: &'a Statement) -> BoxFuture<'a, Result<Vec<Row>>> {
        Box::pin(async move {
            let (act, patience) = (statement.act(), self.patience);
            let done = match self.begin_one(act)? {
                Either::Left(on) => within(patience, statement.query().fetch_all(&mut **on))
                    .await
                    .map(|rows| rows.into_iter().map(Row::from).collect()),
                Either::Right(on) => within(patience, statement.query().fetch_all(&mut **on))
                    .await
                    .map(|rows| rows.into_iter().map(Row::from).collect()),
            };
            self.end_one(act, done)
        })
    }

    /// Runs SQL without parameters and without preparing it.
    fn command<'a>(&'a mut self, act: &'static str, text: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (patience, command) = (self.patience, sqlx::raw_sql(AssertSqlSafe(text)));
            let done = match self.begin_one(act)? {
                Either::Left(on) => within(patience, command.execute(&mut **on)).await.map(drop),
                Either::Right(on) => within(patience, command.execute(&mut **on)).await.map(drop),
            };
            self.end_one(act, done)
        })
    }

    fn begin_one(&mut self, act: &'static str) -> Result<&mut Connection> {
        self.under_way = true;
        self.connection.as_mut().ok_or_else(|| failed(act, sqlx::Error::PoolClosed))
    }

    fn end_one<T>(&mut self, act: &'static str, done: sqlx::Result<T>) -> Result<T> {
        // The connection is reusable after any response from the database, even an error.
        self.under_way = !matches!(done, Ok(_) | Err(sqlx::Error::Database(_)));
        done.map_err(|error| failed(act, error))
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        if self.under_way || self.in_transaction {
            match self.connection.take() {
                Some(Either::Left(connection)) => drop(connection.detach()),
                Some(Either::Right(connection)) => drop(connection.detach()),
                None => {}
            }
        }
    }
}

async fn within<T>(patience: Duration, answer: impl Future<Output = sqlx::Result<T>>) -> sqlx::Result<T> {
    let silent = |_| {
        let told = format!("query timed out after {}s", patience.as_secs());
        sqlx::Error::Io(io::Error::new(io::ErrorKind::TimedOut, told))
    };
    timeout(patience, answer).await.map_err(silent)?
}

/// Converts the error of a failed `operation`, distinguishing an unavailable database from a rejection.
pub(crate) fn failed(act: &'static str, source: sqlx::Error) -> StoreError {
    match source {
        sqlx::Error::PoolTimedOut => {
            let told = format!("connection timed out after {}s", LEND_WITHIN.as_secs());
            StoreError::Away { act, source: io::Error::new(io::ErrorKind::TimedOut, told).into() }
        }
        source if is_away(&source) => StoreError::Away { act, source: source.into() },
        source => StoreError::Database { act, source },
    }
}

pub(crate) fn is_away(error: &sqlx::Error) -> bool {
    match error {
        sqlx::Error::Io(_) | sqlx::Error::Tls(_) | sqlx::Error::PoolClosed => true,
        sqlx::Error::Database(error) => {
            error.code().is_some_and(|code| code.starts_with("08") || AWAY.contains(&&*code))
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_database_that_is_not_there_is_told_from_one_that_says_no() {
        let of = |error| failed("list groups", error);
        assert!(matches!(of(sqlx::Error::PoolTimedOut), StoreError::Away { .. }));
        assert!(matches!(of(sqlx::Error::Io(io::ErrorKind::BrokenPipe.into())), StoreError::Away { .. }));
        assert!(matches!(of(sqlx::Error::RowNotFound), StoreError::Database { .. }));
    }
}
