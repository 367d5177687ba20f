//! Checks that the database still belongs to this deployment.

use super::{Database, SqlExecutor, sql};
use crate::{Result, StoreError};

pub(crate) const DEPLOYMENT_KEY: &str = "deployment_id";

/// Fails if the database cannot be read, or is not the one that was pinned.
pub(crate) async fn check_deployment(db: &Database) -> Result<()> {
    let stored = fetch(db, DEPLOYMENT_KEY).await?;
    match db.deployment.get() {
        Some(pinned) if stored.as_ref() != Some(pinned) => Err(StoreError::Unavailable {
            operation: "identify the store",
            source: "it is empty or belongs to another deployment; restore a backup".into(),
        }),
        _ => Ok(()),
    }
}

pub(crate) async fn fetch(
    executor: impl Into<SqlExecutor<'_>>,
    key: &str,
) -> Result<Option<String>> {
    sql(
        "read a setting",
        "SELECT value FROM settings WHERE key = $1",
    )
    .bind(key)
    .fetch_optional(executor, |row| row.text("value"))
    .await
}
