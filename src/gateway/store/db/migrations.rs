//! The schema migrations, which are embedded in the binary.
//!
//! A migration must leave the schema usable by the previous release, because after a hot restart
//! the old process keeps following the store until its sessions end.

use std::sync::LazyLock;

use sqlx::{
    SqlSafeStr,
    migrate::{MigrateError, Migration, MigrationType, Migrator},
};

use super::{Database, DatabasePool, sql};
use crate::{Result, StoreError};

/// A file in `migrations/DATABASE`. A released migration must never change, because a database with
/// a different checksum for it is rejected.
struct MigrationFile {
    version: i64,
    description: &'static str,
    sql: &'static str,
}

const SQLITE: [MigrationFile; 1] = [MigrationFile {
    version: 1,
    description: "initial",
    sql: include_str!("../migrations/sqlite/0001_initial.sql"),
}];
const POSTGRES: [MigrationFile; 1] = [MigrationFile {
    version: 1,
    description: "initial",
    sql: include_str!("../migrations/postgres/0001_initial.sql"),
}];

static SQLITE_MIGRATOR: LazyLock<Migrator> = LazyLock::new(|| build_migrator(&SQLITE));
static POSTGRES_MIGRATOR: LazyLock<Migrator> = LazyLock::new(|| build_migrator(&POSTGRES));

impl Database {
    /// Applies the migrations that the database lacks.
    pub(crate) async fn migrate(&self) -> Result<(), MigrateError> {
        let migrated = match &self.pool {
            DatabasePool::Sqlite(pool, _) => SQLITE_MIGRATOR.run(pool).await,
            DatabasePool::Postgres(pool) => {
                let mut pooled = pool.acquire().await?;
                // The future of `run` is not `Send` for a borrowed connection.
                POSTGRES_MIGRATOR
                    .run_direct(None, pooled.connection(), false)
                    .await
            }
        };
        if migrated.is_err() {
            // The migrator keeps its lock after a failure, which would block other gateways.
            self.close_idle_connections().await;
        }
        migrated
    }

    /// Whether the database has exactly the migrations of this binary. Unlike the migrator, this
    /// only reads.
    pub(crate) async fn is_migrated(&self) -> Result<bool> {
        let text = "SELECT checksum FROM _sqlx_migrations WHERE success ORDER BY version";
        let applied = sql("read the schema version", text)
            .fetch_all(self, |row| row.get::<Vec<u8>>("checksum"));
        let migrator = self.migrator();
        match applied.await {
            Ok(applied) => Ok(migrator
                .iter()
                .map(|migration| migration.checksum.to_vec())
                .eq(applied)),
            // A new database does not have the table.
            Err(StoreError::Database { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Whether the last applied migration is the last one in this binary.
    pub(crate) async fn has_current_schema(&self) -> Result<bool> {
        let applied = sql(
            "read the schema version",
            "SELECT max(version) AS version FROM _sqlx_migrations",
        )
        .fetch_optional(self, |row| row.number_optional::<i64>("version"))
        .await?;
        let migrator = self.migrator();
        Ok(applied.flatten() == migrator.iter().map(|migration| migration.version).max())
    }

    fn migrator(&self) -> &'static Migrator {
        if self.is_sqlite() {
            &SQLITE_MIGRATOR
        } else {
            &POSTGRES_MIGRATOR
        }
    }
}

fn build_migrator(steps: &[MigrationFile]) -> Migrator {
    Migrator::with_migrations(steps.iter().map(to_migration).collect())
}

fn to_migration(file: &MigrationFile) -> Migration {
    Migration::new(
        file.version,
        file.description.into(),
        MigrationType::Simple,
        file.sql.into_sql_str(),
        false,
    )
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// The embedded migrations must have the versions and checksums that sqlx computes from the
    /// files.
    #[tokio::test]
    async fn embedded_migrations_match_files() {
        for (dir, embedded) in [
            ("sqlite", &SQLITE_MIGRATOR),
            ("postgres", &POSTGRES_MIGRATOR),
        ] {
            let files = Path::new(env!("CARGO_MANIFEST_DIR"))
                .join("migrations")
                .join(dir);
            let from_files = Migrator::new(files).await.unwrap();
            let describe = |migrator: &Migrator| {
                let describe = |step: &Migration| {
                    (
                        step.version,
                        step.description.clone(),
                        step.checksum.clone(),
                    )
                };
                migrator.iter().map(describe).collect::<Vec<_>>()
            };
            assert_eq!(describe(embedded), describe(&from_files), "{dir}");
        }
    }
}
