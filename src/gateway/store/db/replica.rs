//! An in-memory copy of the store, which answers reads while the database cannot.

use sqlx::{
    AssertSqlSafe, ConnectOptions, Executor, SqliteConnection, sqlite::SqliteConnectOptions,
};
use tokio::sync::Mutex;

use super::{DbRow, POSTGRES_UNIX_TIME, SQLITE_UNIX_TIME, Statement, migrations::sqlite_schema};

/// Runs after the rows are loaded. A read of a table that is not copied must fail instead of
/// finding it empty, and no counter may ever equal one that the database reports later.
const FINISH_LOADING: &str = "DROP TABLE audit; DROP TABLE notifier_state; DROP TABLE leases; \
     DROP TABLE revoked_credentials; DROP TABLE config_history; \
     DROP TABLE deliveries; DROP TABLE events; DROP TABLE lifecycle_states; DROP TABLE webhooks; \
     DROP TABLE gateway_observations; DROP TABLE gateway_contacts; DROP TABLE idempotency_keys; \
     DELETE FROM list_version; UPDATE change_counter SET number = 0; COMMIT; PRAGMA query_only = ON";

/// The rows of the store at one point in time. They are loaded into SQLite when the first read
/// needs them.
#[derive(Debug)]
pub(crate) struct Replica {
    inserts: Vec<Statement>,
    /// When the replica becomes too old to use, in Unix seconds.
    pub(crate) expires_s: u64,
    /// Not a pool, which would discard the connection, and with it the data, when a read is
    /// canceled.
    connection: Mutex<Option<SqliteConnection>>,
}

impl Replica {
    pub(crate) fn new(inserts: Vec<Statement>, expires_s: u64) -> Self {
        Self {
            inserts,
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
        for insert in &self.inserts {
            connection
                .execute(insert.to_sqlx_query::<sqlx::Sqlite>())
                .await?;
        }
        connection
            .execute(AssertSqlSafe(FINISH_LOADING.to_owned()))
            .await?;
        Ok(connection)
    }
}
