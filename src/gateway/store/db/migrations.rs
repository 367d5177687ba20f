//! The schema migrations, which are embedded in the binary.

use std::sync::LazyLock;

use sqlx::{
    SqlSafeStr,
    migrate::{MigrateError, Migration, MigrationType, Migrator},
};

use super::{Database, sql};
use crate::Result;

/// The name and content of a file in `migrations/DATABASE`. A released migration must never change, because a
/// database with a different checksum for it is rejected.
type Step = (&'static str, &'static str);

macro_rules! steps {
    ($database:literal: $($file:literal)+) => {
        [$(($file, include_str!(concat!("../migrations/", $database, "/", $file)))),+]
    };
}

const SQLITE: [Step; 1] = steps!("sqlite": "0001_initial.sql");
const POSTGRES: [Step; 1] = steps!("postgres": "0001_initial.sql");

static OF_SQLITE: LazyLock<Migrator> = LazyLock::new(|| migrator(&SQLITE));
static OF_POSTGRES: LazyLock<Migrator> = LazyLock::new(|| migrator(&POSTGRES));

impl Database {
    /// Applies the migrations that the database lacks.
    pub(crate) async fn migrate(&self) -> Result<(), MigrateError> {
        match self {
            Self::Sqlite(pool, _) => OF_SQLITE.run(pool).await,
            Self::Postgres(pool) => OF_POSTGRES.run(pool).await,
        }
    }

    /// Whether the last applied migration is the last one in this binary.
    pub(crate) async fn has_current_schema(&self) -> Result<bool> {
        let applied = sql("read the schema version", "SELECT max(version) AS version FROM _sqlx_migrations")
            .one(self, |row| row.number_optional::<i64>("version"))
            .await?;
        let migrator = if self.is_sqlite() { &OF_SQLITE } else { &OF_POSTGRES };
        Ok(applied.flatten() == migrator.iter().map(|migration| migration.version).max())
    }
}

fn migrator(steps: &[Step]) -> Migrator {
    let step = |(file, text): &Step| {
        let (number, description) = file.trim_end_matches(".sql").split_once('_').unwrap_or(("", file));
        let version = number.parse().unwrap_or(i64::MAX);
        Migration::new(version, description.into(), MigrationType::Simple, text.into_sql_str(), false)
    };
    Migrator::with_migrations(steps.iter().map(step).collect())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// The embedded migrations must have the versions and checksums that sqlx computes from the files.
    #[tokio::test]
    async fn each_file_is_a_step_under_its_own_number() {
        for (folder, ours) in [("sqlite", &OF_SQLITE), ("postgres", &OF_POSTGRES)] {
            let files = Path::new(env!("CARGO_MANIFEST_DIR")).join("migrations").join(folder);
            let read = Migrator::new(files).await.unwrap();
            let told = |migrator: &Migrator| {
                let told = |step: &Migration| (step.version, step.description.clone(), step.checksum.clone());
                migrator.iter().map(told).collect::<Vec<_>>()
            };
            assert_eq!(told(ours), told(&read), "{folder}");
        }
    }
}
