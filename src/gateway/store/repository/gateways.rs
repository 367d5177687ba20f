//! The gateways that share this store.

use warren_core::id::GatewayId;

use crate::{
    GatewayRecord, Result,
    db::{Database, Row, sql},
};

const FORGET_AFTER_S: u64 = 86_400;
const SIGHTS_WITHOUT_GATEWAY: &str =
    "DELETE FROM gateway_observations WHERE gateway NOT IN (SELECT id FROM gateways)";

/// Repository returned by [`Store::gateways`](crate::Store::gateways).
#[derive(Debug, Clone, Copy)]
pub struct Gateways<'a> {
    pub(crate) db: &'a Database,
}

impl Gateways<'_> {
    /// Records that a gateway is running. If it is new or has changed, notifies all gateways and deletes
    /// those that have been silent for a day.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn heartbeat(self, gateway: &GatewayRecord) -> Result<()> {
        let act = "record a gateway heartbeat";
        let now = self.db.clock();
        let again = format!(
            "UPDATE gateways SET last_seen_s = {now} WHERE id = $1 AND url = $2 AND address = $3 AND version = $4 \
             AND last_seen_s >= {now} - $5"
        );
        let again = sql(act, again)
            .bind(gateway.id.to_string())
            .bind(gateway.url.as_str())
            .bind(gateway.address.as_str())
            .bind(gateway.version.as_str())
            .bind(GatewayRecord::SILENT_S_MAX)
            .execute(self.db)
            .await?;
        if again > 0 {
            return Ok(());
        }
        let mut work = self.db.begin(act).await?;
        let forget = format!("DELETE FROM gateways WHERE last_seen_s < {now} - $1");
        sql(act, forget).bind(FORGET_AFTER_S).execute(&mut work).await?;
        let put = format!(
            "INSERT INTO gateways (id, url, address, version, last_seen_s) VALUES ($1, $2, $3, $4, {now}) \
             ON CONFLICT (id) DO UPDATE SET url = excluded.url, address = excluded.address, \
             version = excluded.version, last_seen_s = excluded.last_seen_s"
        );
        sql(act, put)
            .bind(gateway.id.to_string())
            .bind(gateway.url.as_str())
            .bind(gateway.address.as_str())
            .bind(gateway.version.as_str())
            .execute(&mut work)
            .await?;
        sql(act, SIGHTS_WITHOUT_GATEWAY).execute(&mut work).await?;
        work.commit_and_notify().await
    }

    /// Deletes a gateway that is shutting down.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn deregister(self, gateway: GatewayId) -> Result<()> {
        let act = "deregister a gateway";
        let mut work = self.db.begin(act).await?;
        let left = sql(act, "DELETE FROM gateways WHERE id = $1")
            .bind(gateway.to_string())
            .execute(&mut work)
            .await?;
        match left {
            0 => work.undo().await,
            _ => {
                sql(act, SIGHTS_WITHOUT_GATEWAY).execute(&mut work).await?;
                work.commit_and_notify().await
            }
        }
    }

    /// Lists gateways by ID, including those whose heartbeats have stopped.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn list(self) -> Result<Vec<GatewayRecord>> {
        let now = self.db.clock();
        let text = format!(
            "SELECT id, url, address, version, {now} - last_seen_s AS silent_s FROM gateways ORDER BY id"
        );
        sql("list gateways", text).all(self.db, read).await
    }
}

fn read(row: &Row) -> Result<GatewayRecord> {
    // The database's clock may have been set back.
    let silent_s: i64 = row.number("silent_s")?;
    Ok(GatewayRecord {
        id: row.parse("id")?,
        url: row.text("url")?,
        address: row.text("address")?,
        version: row.text("version")?,
        silent_s: silent_s.max(0).unsigned_abs(),
    })
}
