//! Key-value settings that all gateways share, such as the sealed CA and signing keys.

use super::SettingRepository;
use crate::{
    Keys, Result, Store, StoreError,
    db::{
        WriteLock,
        deployment::{DEPLOYMENT_KEY, fetch},
        sql,
    },
};

pub(crate) const UPSERT: &str = "INSERT INTO settings (key, value) VALUES ($1, $2) \
    ON CONFLICT (key) DO UPDATE SET value = excluded.value";

impl SettingRepository<'_> {
    /// Returns the value of `key`.
    pub async fn get(self, key: &str) -> Result<Option<String>> {
        fetch(self.db, key).await
    }

    /// Stores `value` unless `key` has a value, and returns the stored value. Gateways that start
    /// at the same time therefore all get the same one.
    pub async fn get_or_insert(self, key: &str, value: &str) -> Result<String> {
        let op = "save a setting";
        let db = self.db.unaudited();
        let mut tx = db.begin(op, WriteLock::Named("settings")).await?;
        sql(
            op,
            "INSERT INTO settings (key, value) VALUES ($1, $2) ON CONFLICT (key) DO NOTHING",
        )
        .bind(key)
        .bind(value)
        .execute(&mut tx)
        .await?;
        let stored = fetch(&mut tx, key).await?;
        tx.commit().await?;
        stored.ok_or_else(|| StoreError::corrupt("settings", format!("`{key}` is missing")))
    }

    /// Returns those of `keys` that have a value, with it.
    pub(crate) async fn list_changed(self, keys: &Keys<String>) -> Result<Vec<(String, String)>> {
        sql(
            "read settings",
            "SELECT key, value FROM settings WHERE true",
        )
        .fetch_changed(self.db, "key", keys, |row| {
            Ok((row.text("key")?, row.text("value")?))
        })
        .await
    }

    /// Stores `value`, whatever the key's current value is.
    pub async fn set(self, key: &str, value: &str) -> Result<()> {
        let save = sql("save a setting", UPSERT).bind(key).bind(value);
        save.execute(&self.db.unaudited()).await.map(drop)
    }

    /// Replaces the value `before` with `after`. Returns `false` if the
    /// current value is not `before`.
    pub async fn compare_and_swap(self, key: &str, before: &str, after: &str) -> Result<bool> {
        let update = sql(
            "change a setting",
            "UPDATE settings SET value = $1 WHERE key = $2 AND value = $3",
        );
        let replaced = update
            .bind(after)
            .bind(key)
            .bind(before)
            .execute(self.db)
            .await?;
        Ok(replaced > 0)
    }
}

impl Store {
    /// Returns the value of `key`, during an outage from the view.
    pub async fn read_setting(&self, key: &str) -> Result<Option<String>> {
        let read = self.settings().get(key).await;
        self.view().or_cached(read, |records| {
            Some(records.setting(key).map(str::to_owned))
        })
    }

    /// Marks the database as that of deployment `id`. From now on, this process treats one without
    /// that mark as unavailable, such as an empty one that has taken over its address.
    pub async fn pin_deployment(&self, id: &str) -> Result<()> {
        let stored = match self.read_setting(DEPLOYMENT_KEY).await? {
            Some(stored) => stored,
            None => self.settings().get_or_insert(DEPLOYMENT_KEY, id).await?,
        };
        self.database.deployment.get_or_init(|| stored);
        Ok(())
    }
}
