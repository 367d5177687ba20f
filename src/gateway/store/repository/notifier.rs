//! State of the alert notifier.

use std::collections::BTreeMap;

use warren_core::id::GatewayId;

use super::leases::{LeaseRepository, LeasedTask};
use crate::{
    Result,
    db::{Database, sql},
};

/// Repository returned by [`Store::notifier`](crate::Store::notifier).
#[derive(Debug, Clone, Copy)]
pub struct NotifierRepository<'a> {
    pub(crate) db: &'a Database,
}

impl NotifierRepository<'_> {
    /// Returns the sent and pending notifications, as opaque key-value pairs.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn load_state(self) -> Result<BTreeMap<String, String>> {
        let read = sql("read notification state", "SELECT key, value FROM notifier_state ORDER BY key");
        let rows = read.fetch_all(self.db, |row| Ok((row.text("key")?, row.text("value")?))).await?;
        Ok(rows.into_iter().collect())
    }

    /// Saves the given values and deletes those that are `None`. Returns `false` and writes nothing if
    /// `gateway` does not hold the lease.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn save_state(self, gateway: GatewayId, changes: &[(String, Option<String>)]) -> Result<bool> {
        let op = "save notification state";
        let lease = LeaseRepository { db: self.db, task: LeasedTask::Alerts };
        let Some(mut tx) = lease.begin(op, gateway).await? else { return Ok(false) };
        for (key, value) in changes {
            let change = match value {
                Some(value) => sql(
                    op,
                    "INSERT INTO notifier_state (key, value) VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET value = excluded.value",
                )
                .bind(key.as_str())
                .bind(value.as_str()),
                None => sql(op, "DELETE FROM notifier_state WHERE key = $1").bind(key.as_str()),
            };
            change.execute(&mut tx).await?;
        }
        tx.commit().await?;
        Ok(true)
    }
}
