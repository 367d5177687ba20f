//! An in-memory copy of the store, which answers reads while the database cannot.

use std::{io, sync::Arc};

use sqlx::{
    AssertSqlSafe, ConnectOptions, Executor, SqliteConnection, sqlite::SqliteConnectOptions,
};
use tokio::{sync::Mutex, task::spawn_blocking};

use super::{DbRow, POSTGRES_UNIX_TIME, SQLITE_UNIX_TIME, Statement, migrations::sqlite_schema};
use crate::db::copy_log::{COPIED_TABLES, CopyLog};

const LIST_OBJECTS: &str = "SELECT type, name FROM sqlite_schema \
     WHERE type IN ('table', 'trigger') AND name NOT LIKE 'sqlite_%' ORDER BY type DESC";

/// The rows of the store at one point in time. They are loaded into SQLite when the first read
/// needs them.
#[derive(Debug)]
pub(crate) struct Replica {
    log: Arc<CopyLog>,
    /// When the replica becomes too old to use, in Unix seconds.
    pub(crate) expires_s: u64,
    /// Not a pool, which would discard the connection, and with it the data, when a read is
    /// canceled.
    connection: Mutex<Option<SqliteConnection>>,
}

impl Replica {
    pub(crate) fn new(log: Arc<CopyLog>, expires_s: u64) -> Self {
        Self {
            log,
            expires_s,
            connection: Mutex::default(),
        }
    }

    pub(crate) async fn fetch_rows(&self, statement: &Statement) -> sqlx::Result<Vec<DbRow>> {
        let statement = statement.with_text_replaced(POSTGRES_UNIX_TIME, SQLITE_UNIX_TIME);
        let mut slot = self.connection.lock().await;
        let connection = match &mut *slot {
            Some(connection) => connection,
            empty @ None => empty.insert(self.load().await?),
        };
        let rows = connection
            .fetch_all(statement.to_sqlx_query::<sqlx::Sqlite>())
            .await?;
        Ok(rows.into_iter().map(DbRow::Sqlite).collect())
    }

    async fn load(&self) -> sqlx::Result<SqliteConnection> {
        // Sorting must not need a temporary file, because the disk may be full.
        let options = SqliteConnectOptions::new()
            .in_memory(true)
            .foreign_keys(false)
            .pragma("temp_store", "MEMORY");
        let mut connection = options.connect().await?;
        connection
            .execute(AssertSqlSafe(format!("BEGIN;\n{}", sqlite_schema())))
            .await?;
        // A read of a table that is not copied must fail instead of finding it empty.
        let objects: Vec<(String, String)> = sqlx::query_as(LIST_OBJECTS)
            .fetch_all(&mut connection)
            .await?;
        for (kind, name) in objects {
            if kind == "trigger"
                || !name
                    .parse()
                    .is_ok_and(|table| COPIED_TABLES.contains(&table))
            {
                connection
                    .execute(AssertSqlSafe(format!("DROP {kind} {name}")))
                    .await?;
            }
        }
        let log = self.log.clone();
        let (inserts, _) = spawn_blocking(move || log.replay())
            .await
            .map_err(io::Error::other)??;
        for insert in inserts {
            connection
                .execute(insert.to_sqlx_query::<sqlx::Sqlite>())
                .await?;
        }
        connection.execute("COMMIT; PRAGMA query_only = ON").await?;
        Ok(connection)
    }
}
