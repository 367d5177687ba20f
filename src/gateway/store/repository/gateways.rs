//! The gateways that share this store.

use serde::{Deserialize, Serialize};
use warren_core::id::GatewayId;

use super::{GatewayRepository, settings::UPSERT};
use crate::{
    GatewayRecord, Records, Result,
    clock::now_s,
    db::{DbRow, Transaction, WriteLock, sql},
};

const HEARTBEAT: &str = "record a gateway heartbeat";
const RETENTION_S: u64 = 86_400;
/// Contacts that are older than this many seconds no longer count.
const MAX_CONTACTS_AGE_S: u64 = 3;
/// The setting with the [`StoppedGateway`]s that were stopped last, in JSON.
const STOPPED_KEY: &str = "stopped_gateways";
const MAX_STOPPED: usize = 16;

#[derive(Serialize, Deserialize)]
struct StoppedGateway {
    id: GatewayId,
    address: String,
    stopped_s: u64,
}

impl Records {
    /// Lists the IDs and addresses of the gateways that were stopped cleanly or replaced, for as long
    /// as the store keeps one that has crashed. Some may have started again.
    pub fn stopped_gateways(&self) -> Vec<(GatewayId, String)> {
        let stopped = parse_stopped(self.setting(STOPPED_KEY)).into_iter();
        let recent = stopped.filter(|gateway| now_s() < gateway.stopped_s + RETENTION_S);
        recent
            .map(|gateway| (gateway.id, gateway.address))
            .collect()
    }
}

impl GatewayRepository<'_> {
    /// Records that a gateway is running. If it is new or has changed, also
    /// deletes those that have been silent for a day. A new one also replaces the gateway that has
    /// been offline for longest, as when a pod is rescheduled.
    pub async fn heartbeat(self, gateway: &GatewayRecord) -> Result<()> {
        // Most heartbeats change only the time, which takes no lock that gateways share.
        if self.refresh(gateway).await? {
            return Ok(());
        }

        let now = self.db.unix_time_sql();
        let mut tx = self
            .db
            .begin(HEARTBEAT, WriteLock::Named("gateways"))
            .await?;
        let delete_stale = format!("DELETE FROM gateways WHERE last_seen_s < {now} - $1");
        sql(HEARTBEAT, delete_stale)
            .bind(RETENTION_S)
            .execute(&mut tx)
            .await?;
        self.remove_replaced(&mut tx, gateway.id).await?;

        let query = format!(
            "INSERT INTO gateways (id, url, address, version, last_seen_s) VALUES ($1, $2, $3, $4, {now}) \
             ON CONFLICT (id) DO UPDATE SET url = excluded.url, address = excluded.address, \
             version = excluded.version, last_seen_s = excluded.last_seen_s"
        );
        sql(HEARTBEAT, query)
            .bind(gateway.id)
            .bind(&gateway.url)
            .bind(&gateway.address)
            .bind(&gateway.version)
            .execute(&mut tx)
            .await?;

        delete_orphaned_rows(&mut tx).await?;
        tx.commit().await
    }

    /// Updates the time of the last heartbeat. Returns `false` if the gateway is new, has changed, or
    /// was offline.
    async fn refresh(&self, gateway: &GatewayRecord) -> Result<bool> {
        let now = self.db.unix_time_sql();
        let text = format!(
            "UPDATE gateways SET last_seen_s = {now} WHERE id = $1 AND url = $2 AND address = $3 AND version = $4 \
             AND last_seen_s >= {now} - $5"
        );
        let updated = sql(HEARTBEAT, text)
            .bind(gateway.id)
            .bind(&gateway.url)
            .bind(&gateway.address)
            .bind(&gateway.version)
            .bind(GatewayRecord::MAX_HEARTBEAT_AGE_S)
            .execute(self.db)
            .await?;
        Ok(updated > 0)
    }

    /// If `gateway` is new, removes the one that has been offline for longest.
    async fn remove_replaced(&self, tx: &mut Transaction, gateway: GatewayId) -> Result<()> {
        let now = self.db.unix_time_sql();
        let text = format!(
            "DELETE FROM gateways WHERE NOT EXISTS (SELECT 1 FROM gateways WHERE id = $1) AND id IN \
             (SELECT id FROM gateways WHERE last_seen_s < {now} - $2 ORDER BY last_seen_s LIMIT 1) \
             RETURNING id, address"
        );
        let replaced = sql(HEARTBEAT, text)
            .bind(gateway)
            .bind(GatewayRecord::MAX_HEARTBEAT_AGE_S)
            .fetch_optional(&mut *tx, |row| Ok((row.parse("id")?, row.text("address")?)))
            .await?;

        // Peers can confirm that a gateway is down only while they know of it.
        if let Some((id, address)) = replaced {
            record_stop(tx, id, address).await?;
        }
        Ok(())
    }

    /// Deletes a gateway that is shutting down, and adds it to the [stopped](Records::stopped_gateways)
    /// ones.
    pub async fn deregister(self, gateway: GatewayId) -> Result<()> {
        let op = "deregister a gateway";
        let mut tx = self.db.begin(op, WriteLock::Named("gateways")).await?;
        let address = sql(op, "DELETE FROM gateways WHERE id = $1 RETURNING address")
            .bind(gateway)
            .fetch_optional(&mut tx, |row| row.text("address"))
            .await?;
        if let Some(address) = address {
            delete_orphaned_rows(&mut tx).await?;
            record_stop(&mut tx, gateway, address).await?;
        }
        tx.commit().await
    }

    /// Publishes which agents a registered gateway can reach, in a form that the store does not
    /// interpret.
    pub async fn publish_contacts(self, gateway: GatewayId, contacts: Vec<u8>) -> Result<()> {
        let now = self.db.unix_time_sql();
        let text = format!(
            "INSERT INTO gateway_contacts (gateway, updated_s, contacts) SELECT id, {now}, $2 FROM gateways \
             WHERE id = $1 ON CONFLICT (gateway) DO UPDATE SET updated_s = excluded.updated_s, \
             contacts = excluded.contacts"
        );
        sql("publish a gateway's contacts", text)
            .bind(gateway)
            .bind(contacts)
            .execute(self.db)
            .await
            .map(drop)
    }

    /// Returns the contacts of each live gateway other than `me`. They are empty for a gateway that
    /// has not published any in the last few seconds.
    pub async fn peer_contacts(self, me: GatewayId) -> Result<Vec<Vec<u8>>> {
        let now = self.db.unix_time_sql();
        let text = format!(
            "SELECT c.contacts FROM gateways g LEFT JOIN gateway_contacts c ON c.gateway = g.id \
             AND c.updated_s >= {now} - $2 WHERE g.id <> $1 AND g.last_seen_s >= {now} - $3"
        );
        sql("read the contacts of peer gateways", text)
            .bind(me)
            .bind(MAX_CONTACTS_AGE_S)
            .bind(GatewayRecord::MAX_HEARTBEAT_AGE_S)
            .fetch_all(self.db, |row| {
                Ok(row.get::<Option<Vec<u8>>>("contacts")?.unwrap_or_default())
            })
            .await
    }

    /// Lists gateways by ID, including those whose heartbeats have stopped.
    pub async fn list(self) -> Result<Vec<GatewayRecord>> {
        let now = self.db.unix_time_sql();
        let text = format!(
            "SELECT id, url, address, version, {now} - last_seen_s AS silent_s FROM gateways ORDER BY id"
        );
        sql("list gateways", text)
            .fetch_all(self.db, gateway_from_row)
            .await
    }
}

async fn record_stop(tx: &mut Transaction, gateway: GatewayId, address: String) -> Result<()> {
    let op = "record a stopped gateway";
    let saved = sql(op, "SELECT value FROM settings WHERE key = $1")
        .bind(STOPPED_KEY)
        .fetch_optional(&mut *tx, |row| row.text("value"))
        .await?;

    let mut stopped = parse_stopped(saved.as_deref());
    stopped.retain(|other| other.id != gateway);
    let newest = StoppedGateway {
        id: gateway,
        address,
        stopped_s: now_s(),
    };
    stopped.insert(0, newest);
    stopped.truncate(MAX_STOPPED);

    let value = serde_json::json!(stopped).to_string();
    sql(op, UPSERT)
        .bind(STOPPED_KEY)
        .bind(value)
        .execute(tx)
        .await
        .map(drop)
}

/// A setting that cannot be parsed counts as missing, and the next stop replaces it.
fn parse_stopped(setting: Option<&str>) -> Vec<StoppedGateway> {
    setting
        .and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default()
}

/// Deletes what gateways that are no longer registered have published.
async fn delete_orphaned_rows(tx: &mut Transaction) -> Result<()> {
    for table in ["gateway_observations", "connected_agents"] {
        let delete = format!("DELETE FROM {table} WHERE gateway NOT IN (SELECT id FROM gateways)");
        sql("forget stopped gateways", delete)
            .execute(&mut *tx)
            .await?;
    }
    Ok(())
}

fn gateway_from_row(row: &DbRow) -> Result<GatewayRecord> {
    // The database's clock may have been set back.
    let age_s: i64 = row.number("silent_s")?;
    Ok(GatewayRecord {
        id: row.parse("id")?,
        url: row.text("url")?,
        address: row.text("address")?,
        version: row.text("version")?,
        heartbeat_age_s: age_s.max(0).unsigned_abs(),
    })
}
