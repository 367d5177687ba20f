//! Whether the store was restored, and which groups have not reported since.
//!
//! A store recognizes that it is a copy by a mark that copying does not preserve: the creation time
//! of its SQLite file, or the ID of the PostgreSQL transaction that wrote the mark's row. A disk
//! snapshot or a base backup preserves both. It shows when a group has a config that the store
//! lacks, or in a gateway's [`PositionFile`](position_file::PositionFile).

use std::time::UNIX_EPOCH;

use warren_core::id::GroupId;

use crate::{
    Result,
    audit_writer::new_entry,
    clock::{now_ms, now_s},
    db::{WriteLock, sql},
    repository::{
        RestoreRepository, SettingRepository, group_states::new_change_id, settings::UPSERT,
    },
};

pub(crate) mod position_file;

const OP: &str = "track a restore of the store";
const RESTORED_KEY: &str = "restored_s";
const HANDLED_KEY: &str = "restore_handled_ms";

impl RestoreRepository<'_> {
    /// [Records](Self::record) a restore if the store was copied since the last call.
    pub async fn detect_copy(self) -> Result<()> {
        let created = self.db.file_created().await.unwrap_or(UNIX_EPOCH);
        let created = created.duration_since(UNIX_EPOCH).unwrap_or_default();
        let created = format!("'{}'", created.as_nanos());
        let (expected, new) = match self.db.is_sqlite() {
            true => (&*created, &*created),
            false => ("xmin::text", "pg_current_xact_id()::xid::text"),
        };
        let select = format!("SELECT value, {expected} AS mark FROM settings WHERE key = 'mark'");
        let select = sql(OP, select);
        let rows = select.fetch_rows(self.db).await?;
        match rows.first() {
            Some(row) if row.text("value")? == row.text("mark")? => return Ok(()),
            Some(_) => self.record(now_s()).await?,
            None => {}
        }
        let save = format!(
            "INSERT INTO settings (key, value) VALUES ('mark', {new}) \
             ON CONFLICT (key) DO UPDATE SET value = excluded.value"
        );
        sql(OP, save).execute(self.db).await.map(drop)
    }

    /// Records a restore at `at_s`. Every group that has had an agent then awaits a report.
    pub async fn record(self, at_s: u64) -> Result<()> {
        self.set(true, at_s.max(self.restored_s().await?)).await
    }

    /// Takes the store as it is, without waiting for any group.
    pub async fn accept(self) -> Result<()> {
        self.detect_copy().await?;
        self.set(false, 0).await
    }

    /// Returns the time of the last restore, or 0 if there was none or it was accepted.
    pub async fn restored_s(self) -> Result<u64> {
        self.read_time(RESTORED_KEY).await
    }

    /// Returns when a restore was last recorded or accepted, in Unix milliseconds, or 0. The loss of an
    /// earlier change is no sign of another restore.
    pub async fn handled_ms(self) -> Result<u64> {
        self.read_time(HANDLED_KEY).await
    }

    async fn read_time(self, key: &str) -> Result<u64> {
        let text = SettingRepository { db: self.db }.get(key).await?;
        Ok(text.and_then(|text| text.parse().ok()).unwrap_or(0))
    }

    /// Lists the groups that may have changes and ports that the store has lost.
    pub async fn list_unreported(self) -> Result<Vec<GroupId>> {
        let select = "SELECT group_id FROM group_states WHERE awaits_report = 1";
        let select = sql(OP, select);
        select.fetch_all(self.db, |row| row.parse("group_id")).await
    }

    async fn set(self, awaits_report: bool, restored_s: u64) -> Result<()> {
        let mut tx = self.db.begin(OP, WriteLock::Named("settings")).await?;
        for (key, time) in [(RESTORED_KEY, restored_s), (HANDLED_KEY, now_ms())] {
            let save = sql(OP, UPSERT).bind(key);
            save.bind(time.to_string()).execute(&mut tx).await?;
        }
        let update = "UPDATE group_states SET awaits_report = $1, site_version = site_version + 1, \
             change_id = $2 WHERE site <> '' AND awaits_report <> $1";
        let update = sql(OP, update).bind(awaits_report);
        let update = update.bind(new_change_id());
        update.execute(&mut tx).await?;
        let action = match awaits_report {
            true => "store.restore-detected",
            false => "store.accept-restore",
        };
        tx.audit_on_commit(vec![new_entry("gateway", action, "store", "ok")]);
        tx.commit().await
    }
}
