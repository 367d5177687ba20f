//! Runs statements on one pooled connection, each with a timeout.

use std::{io, time::Duration};

use futures_util::future::BoxFuture;
use sqlx::{AssertSqlSafe, Sqlite, pool::PoolConnection};
use tokio::{sync::OwnedSemaphorePermit, time::timeout};

use super::{
    DbRow, RESPONSE_TIMEOUT, Statement, Turn, classify_error, postgres,
    postgres_pool::PooledConnection, work_counter::WorkCounter,
};
use crate::Result;

/// A connection from either pool.
#[derive(Debug)]
#[allow(
    clippy::large_enum_variant,
    reason = "a box would cost an allocation per statement"
)]
pub(super) enum AnyConnection {
    Sqlite(PoolConnection<Sqlite>),
    Postgres(PooledConnection),
}

/// A connection that returns to its pool only if it is idle.
///
/// If it is dropped during a statement or transaction, it is closed instead, and the next use of
/// a PostgreSQL pool terminates its backend.
#[derive(Debug)]
pub(crate) struct ConnectionGuard {
    connection: Option<AnyConnection>,
    _turn: Option<Turn>,
    _write_permit: Option<OwnedSemaphorePermit>,
    in_flight: bool,
    pub(super) in_transaction: bool,
    pub(super) timeout: Duration,
    work: WorkCounter,
}

impl ConnectionGuard {
    pub(super) const fn new(
        connection: AnyConnection,
        turn: Option<Turn>,
        write_permit: Option<OwnedSemaphorePermit>,
        work: WorkCounter,
    ) -> Self {
        Self {
            connection: Some(connection),
            _turn: turn,
            _write_permit: write_permit,
            in_flight: false,
            in_transaction: false,
            timeout: RESPONSE_TIMEOUT,
            work,
        }
    }

    /// Returns the number of affected rows.
    pub(crate) fn execute<'a>(
        &'a mut self,
        statement: &'a Statement,
    ) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let operation = statement.operation();
            let limit = self.timeout;
            let result = match self.start_statement(operation)? {
                AnyConnection::Sqlite(conn) => {
                    with_timeout(limit, statement.to_sqlx_query().execute(&mut **conn))
                        .await
                        .map(|result| result.rows_affected())
                }
                AnyConnection::Postgres(conn) => {
                    with_timeout(limit, statement.to_sqlx_query().execute(conn.connection()))
                        .await
                        .map(|result| result.rows_affected())
                }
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
                AnyConnection::Sqlite(conn) => {
                    with_timeout(limit, statement.to_sqlx_query().fetch_all(&mut **conn))
                        .await
                        .map(|rows| rows.into_iter().map(DbRow::Sqlite).collect())
                }
                AnyConnection::Postgres(conn) => with_timeout(
                    limit,
                    statement.to_sqlx_query().fetch_all(conn.connection()),
                )
                .await
                .map(|rows| rows.into_iter().map(DbRow::Postgres).collect()),
            };
            self.finish_statement(operation, result)
                .inspect(|rows: &Vec<DbRow>| self.work.add_rows(rows.len() as u64))
        })
    }

    /// Runs SQL without parameters and without preparing it.
    pub(super) fn execute_raw<'a>(
        &'a mut self,
        operation: &'static str,
        text: &'a str,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let limit = self.timeout;
            let command = sqlx::raw_sql(AssertSqlSafe(text));
            let result = match self.start_statement(operation)? {
                AnyConnection::Sqlite(conn) => with_timeout(limit, command.execute(&mut **conn))
                    .await
                    .map(drop),
                AnyConnection::Postgres(conn) => {
                    with_timeout(limit, command.execute(conn.connection()))
                        .await
                        .map(drop)
                }
            };
            self.finish_statement(operation, result)
        })
    }

    fn start_statement(&mut self, operation: &'static str) -> Result<&mut AnyConnection> {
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
                Some(AnyConnection::Sqlite(conn)) => drop(conn.detach()),
                Some(AnyConnection::Postgres(conn)) => conn.abandon(),
                None => {}
            }
        }
    }
}

async fn with_timeout<T>(
    limit: Duration,
    future: impl Future<Output = sqlx::Result<T>>,
) -> sqlx::Result<T> {
    match timeout(limit, future).await {
        Ok(result) => result,
        Err(_) => {
            let message = format!("query timed out after {}s", limit.as_secs());
            Err(sqlx::Error::Io(io::Error::new(
                io::ErrorKind::TimedOut,
                message,
            )))
        }
    }
}
