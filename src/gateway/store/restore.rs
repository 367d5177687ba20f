//! Whether the store may have gone back in time. Every sign of that is reported here.
//!
//! | Sign | Found by | Misses |
//! |---|---|---|
//! | A mark that copying does not preserve: the creation time of the SQLite file, or the ID of the PostgreSQL transaction that wrote the mark's row | [`watch_for_copies`] | A disk snapshot or base backup |
//! | The change feed is behind the [position](position_file::PositionFile) that a gateway has saved | A gateway that starts | Data directories that went back too |
//! | An agent or a gateway has a config or a lease that the store lacks | The group's controller, the dedicated ports | Changes that nobody else has |
//!
//! A copy cannot prove that it is the latest, so each sign has the same effect, a [`RestoreDoubt`]:
//! a group's config cannot change until its agents have reported theirs, and new ports come from a
//! reserve. Nothing waits for another group. What was lost is repaired by whoever has it:
//! `warren-control` for configs and revocations, and enrollment for the records of agents.

use std::time::UNIX_EPOCH;

use tracing::warn;
use warren_core::id::GroupId;
use warren_net::sampled;

use crate::{
    Changes, PortActivity, QUARANTINE_S, Records, Result, Store, StoreError, StoreHealth, Table,
    audit_writer::new_entry,
    clock::{now_ms, now_s},
    db::{WriteLock, sql},
    repository::{
        DedicatedPortRepository, RestoreRepository, SettingRepository, group_states::new_change_id,
        settings::UPSERT,
    },
};

pub(crate) mod position_file;

const OP: &str = "track a restore of the store";
const RESTORED_KEY: &str = "restored_s";
/// When a restore was last recorded or accepted, in Unix milliseconds. The loss of an earlier change
/// is no sign of another restore.
const HANDLED_KEY: &str = "restore_handled_ms";
const MARK_KEY: &str = "mark";

/// Why the store may have gone back in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum RestoreSign {
    Copied,
    Imported,
    /// It lacks a change that was in its feed at this Unix time in milliseconds.
    FeedWentBack {
        seen_ms: u64,
    },
    /// It lacks a config that was made at this time. The gateway that has noticed knows the leases
    /// since its start, a Unix time in seconds.
    LostConfig {
        made_ms: u64,
        started_s: u64,
    },
    LostLeases,
}

/// A restore that no operator has accepted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreDoubt {
    /// In Unix seconds.
    pub restored_s: u64,
    /// The groups that may have changes and ports that the store has lost.
    pub unreported: Vec<GroupId>,
}

impl RestoreDoubt {
    /// Returns whether any listen address may be one that the store has lost. An unreported group may
    /// have it, or clients may still dial it for a resource that has been deleted since.
    pub const fn affects_listen_ports(&self, now_s: u64) -> bool {
        !self.unreported.is_empty() || now_s < self.restored_s + QUARANTINE_S
    }
}

impl Records {
    /// Returns the Unix time in seconds of the last restore, unless that was accepted.
    pub fn restored_s(&self) -> Option<u64> {
        let restored_s = self.setting(RESTORED_KEY)?.parse().ok()?;
        (restored_s > 0).then_some(restored_s)
    }

    pub fn restore_doubt(&self) -> Option<RestoreDoubt> {
        let restored_s = self.restored_s()?;
        let unreported = self
            .group_states()
            .iter()
            .filter(|(_, stored)| stored.awaits_report);
        Some(RestoreDoubt {
            restored_s,
            unreported: unreported.map(|(group, _)| *group).collect(),
        })
    }
}

impl Changes {
    /// Returns whether a restore was recorded or accepted. A reset does not tell.
    pub fn has_handled_restore(&self) -> bool {
        !self.is_reset() && self.keys(Table::Settings).contains(&HANDLED_KEY.to_owned())
    }
}

/// Checks the store's mark whenever the feed shows that it may have been rewritten. Never returns.
pub(crate) async fn watch_for_copies(store: &Store) {
    let mut subscription = store.changes().subscribe(&[Table::Settings]);
    loop {
        subscription.changed().await;
        let changes = subscription.take();
        if !changes.keys(Table::Settings).contains(&MARK_KEY.to_owned()) {
            changes.finish();
            continue;
        }

        // Changes that are not finished come again with the next read of the feed.
        if store.health() != StoreHealth::Available {
            continue;
        }
        match store.restores().detect_copy().await {
            Ok(()) => changes.finish(),
            Err(StoreError::Unavailable { .. }) => {}
            Err(error) => sampled!(warn, %error, "failed to check for a restore, retrying"),
        }
    }
}

impl RestoreRepository<'_> {
    /// [Reports](Self::report) a restore if the store was copied since the last call.
    pub async fn detect_copy(self) -> Result<()> {
        let created = self.db.file_created().await.unwrap_or(UNIX_EPOCH);
        let created = created.duration_since(UNIX_EPOCH).unwrap_or_default();
        let created = format!("'{}'", created.as_nanos());
        let (expected, new) = match self.db.is_sqlite() {
            true => (&*created, &*created),
            false => ("xmin::text", "pg_current_xact_id()::xid::text"),
        };
        let select =
            format!("SELECT value, {expected} AS mark FROM settings WHERE key = '{MARK_KEY}'");
        let select = sql(OP, select);
        let rows = select.fetch_rows(self.db).await?;
        match rows.first() {
            Some(row) if row.text("value")? == row.text("mark")? => return Ok(()),
            Some(_) => self.report(RestoreSign::Copied).await?,
            None => {}
        }
        let save = format!(
            "INSERT INTO settings (key, value) VALUES ('{MARK_KEY}', {new}) \
             ON CONFLICT (key) DO UPDATE SET value = excluded.value"
        );
        sql(OP, save).execute(self.db).await.map(drop)
    }

    /// Records a restore, unless `sign` is left from one that has been handled. Every group that has
    /// had an agent then awaits a report.
    pub async fn report(self, sign: RestoreSign) -> Result<()> {
        let (lost_ms, at_s) = match sign {
            RestoreSign::Copied | RestoreSign::Imported | RestoreSign::LostLeases => {
                (u64::MAX, now_s())
            }
            RestoreSign::FeedWentBack { seen_ms } => (seen_ms, now_s()),
            RestoreSign::LostConfig { made_ms, started_s } => (made_ms, started_s),
        };
        if lost_ms <= self.read_time(HANDLED_KEY).await? {
            return Ok(());
        }

        self.set(true, at_s.max(self.restored_s().await?)).await?;
        warn!(
            sign = <&str>::from(sign),
            "the store was restored or copied"
        );
        Ok(())
    }

    /// Takes the store as it is, without waiting for any group.
    pub async fn accept(self) -> Result<()> {
        self.detect_copy().await?;
        // Without a gap in their activity, no dedicated ports are suspended.
        let activity = PortActivity {
            active_s: now_s(),
            ..PortActivity::default()
        };
        DedicatedPortRepository { db: self.db }
            .save_activity(activity)
            .await?;
        self.set(false, 0).await
    }

    /// Returns the time of the last restore, or 0 if there was none or it was accepted.
    pub async fn restored_s(self) -> Result<u64> {
        self.read_time(RESTORED_KEY).await
    }

    async fn read_time(self, key: &str) -> Result<u64> {
        let text = SettingRepository { db: self.db }.get(key).await?;
        Ok(text.and_then(|text| text.parse().ok()).unwrap_or(0))
    }

    /// Lists the groups that may have changes and ports that the store has lost.
    #[cfg(test)]
    pub(crate) async fn list_unreported(self) -> Result<Vec<GroupId>> {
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
