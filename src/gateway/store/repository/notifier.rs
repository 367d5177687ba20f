//! State of the alert notifier, and the lease that lets one gateway at a time send notifications.

use std::collections::BTreeMap;

use warren_core::id::GatewayId;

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
    /// Acquires or renews the lease for `ttl_s` seconds. Returns `false` while another gateway holds it.
    /// Always succeeds on SQLite, which has only one gateway.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn acquire_lease(self, gateway: GatewayId, ttl_s: u64) -> Result<bool> {
        if self.db.is_sqlite() {
            return Ok(true);
        }
        let now = self.db.unix_time_sql();
        let text = format!(
            "INSERT INTO notifier_lease (singleton, gateway, expires_s) VALUES (1, $1, {now} + $2) \
             ON CONFLICT (singleton) DO UPDATE \
             SET gateway = excluded.gateway, expires_s = excluded.expires_s \
             WHERE notifier_lease.gateway = excluded.gateway OR notifier_lease.expires_s <= {now}"
        );
        let acquire = sql("acquire the lease for sending notifications", text).bind(gateway).bind(ttl_s);
        Ok(acquire.execute(self.db).await? > 0)
    }

    /// Releases the lease if `gateway` holds it.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn release_lease(self, gateway: GatewayId) -> Result<()> {
        let text = "UPDATE notifier_lease SET expires_s = 0 WHERE gateway = $1";
        sql("release the lease for sending notifications", text)
            .bind(gateway)
            .execute(self.db)
            .await
            .map(drop)
    }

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
        let mut tx = self.db.begin(op).await?;
        if !self.db.is_sqlite() {
            // Lock the row, so that no other gateway can acquire the lease before this commits.
            let lock_lease = format!(
                "UPDATE notifier_lease SET gateway = gateway WHERE gateway = $1 AND expires_s > {}",
                self.db.unix_time_sql()
            );
            if sql(op, lock_lease).bind(gateway).execute(&mut tx).await? == 0 {
                tx.rollback().await?;
                return Ok(false);
            }
        }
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
