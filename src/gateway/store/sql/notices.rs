//! What gateways tell people when something is wrong, and which of them does.

use std::collections::BTreeMap;

use warren_core::id::GatewayId;

use super::{database::Database, statement::sql};
use crate::{GatewayRecord, Result, SightRecord};

/// SQLite has one gateway, which needs no turn.
pub(super) async fn take_turn(on: &Database, gateway: GatewayId, lasts_s: u64) -> Result<bool> {
    if on.is_sqlite() {
        return Ok(true);
    }
    let now = on.clock();
    let text = format!(
        "INSERT INTO notifier_lease (singleton, gateway, expires_s) VALUES (1, $1, {now} + $2) \
         ON CONFLICT (singleton) DO UPDATE \
         SET gateway = excluded.gateway, expires_s = excluded.expires_s \
         WHERE notifier_lease.gateway = excluded.gateway OR notifier_lease.expires_s <= {now}"
    );
    let taken =
        sql("acquire the lease for sending notifications", text).bind(gateway.to_string()).bind(lasts_s);
    Ok(taken.execute(on).await? > 0)
}

pub(super) async fn end_turn(on: &Database, gateway: GatewayId) -> Result<()> {
    let text = "UPDATE notifier_lease SET expires_s = 0 WHERE gateway = $1";
    sql("release the lease for sending notifications", text)
        .bind(gateway.to_string())
        .execute(on)
        .await
        .map(drop)
}

pub(super) async fn list(on: &Database) -> Result<BTreeMap<String, String>> {
    let read = sql("read notification state", "SELECT key, value FROM notifier_state ORDER BY key");
    let rows = read.all(on, |row| Ok((row.text("key")?, row.text("value")?))).await?;
    Ok(rows.into_iter().collect())
}

pub(super) async fn keep(
    on: &Database,
    gateway: GatewayId,
    changes: &[(String, Option<String>)],
) -> Result<bool> {
    let act = "save notification state";
    let mut work = on.begin(act).await?;
    if !on.is_sqlite() {
        // Locks the row: no other gateway gets the turn before this is committed.
        let held = format!(
            "UPDATE notifier_lease SET gateway = gateway WHERE gateway = $1 AND expires_s > {}",
            on.clock()
        );
        if sql(act, held).bind(gateway.to_string()).execute(&mut work).await? == 0 {
            work.undo().await?;
            return Ok(false);
        }
    }
    for (key, value) in changes {
        let change = match value {
            Some(value) => sql(
                act,
                "INSERT INTO notifier_state (key, value) VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET value = excluded.value",
            )
            .bind(key.as_str())
            .bind(value.as_str()),
            None => sql(act, "DELETE FROM notifier_state WHERE key = $1").bind(key.as_str()),
        };
        change.execute(&mut work).await?;
    }
    work.commit().await?;
    Ok(true)
}

pub(super) async fn keep_sight(on: &Database, gateway: GatewayId, made_ms: u64, seen: &str) -> Result<()> {
    let text = "INSERT INTO gateway_observations (gateway, created_ms, observations) VALUES ($1, $2, $3) \
                ON CONFLICT (gateway) DO UPDATE SET created_ms = excluded.created_ms, observations = excluded.observations";
    let keep = sql("save a gateway's health report", text).bind(gateway.to_string()).bind(made_ms).bind(seen);
    keep.execute(on).await.map(drop)
}

pub(super) async fn sights(on: &Database) -> Result<Vec<SightRecord>> {
    let text = format!(
        "SELECT g.id, o.created_ms FROM gateways g LEFT JOIN gateway_observations o ON o.gateway = g.id \
         WHERE g.last_seen_s >= {} - $1 ORDER BY g.id",
        on.clock()
    );
    let list = sql("list the health reports from gateways", text).bind(GatewayRecord::SILENT_S_MAX);
    list.all(on, |row| {
        Ok(SightRecord { gateway: row.parse("id")?, made_ms: row.number_optional("created_ms")? })
    })
    .await
}

pub(super) async fn sight(on: &Database, gateway: GatewayId) -> Result<Option<String>> {
    let read = sql(
        "read a gateway's health report",
        "SELECT observations FROM gateway_observations WHERE gateway = $1",
    );
    read.bind(gateway.to_string()).one(on, |row| row.text("observations")).await
}
