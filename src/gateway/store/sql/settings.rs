use super::{
    database::Database,
    gateways,
    statement::{On, sql},
};
use crate::{Result, StoreError};

pub(super) async fn get(on: impl Into<On<'_>>, key: &str) -> Result<Option<String>> {
    sql("read a setting", "SELECT value FROM settings WHERE key = $1")
        .bind(key)
        .one(on, |row| row.text("value"))
        .await
}

pub(super) async fn settle(on: &Database, key: &str, value: &str) -> Result<String> {
    let act = "save a setting";
    let mut work = on.begin(act).await?;
    sql(act, "INSERT INTO settings (key, value) VALUES ($1, $2) ON CONFLICT (key) DO NOTHING")
        .bind(key)
        .bind(value)
        .execute(&mut work)
        .await?;
    let kept = get(&mut work, key).await?;
    work.commit().await?;
    kept.ok_or_else(|| StoreError::Corrupt { what: "settings", found: format!("`{key}` is missing") })
}

pub(super) async fn replace(on: &Database, key: &str, before: &str, after: &str) -> Result<bool> {
    let act = "change a setting";
    let mut work = on.begin(act).await?;
    let replaced = sql(act, "UPDATE settings SET value = $1 WHERE key = $2 AND value = $3")
        .bind(after)
        .bind(key)
        .bind(before)
        .execute(&mut work)
        .await?;
    match replaced {
        0 => work.undo().await?,
        _ => gateways::publish(on, work, act).await?,
    }
    Ok(replaced > 0)
}
