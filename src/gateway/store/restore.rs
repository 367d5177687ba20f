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
//! reserve. Nothing waits for another group. One restore usually leaves several signs, at several
//! gateways, and only the first counts. Lost data is repaired by the component that has it:
//! `warren-control` for configs and revocations, and enrollment for the records of agents.

use std::time::UNIX_EPOCH;

use tracing::warn;
use warren_core::id::GroupId;
use warren_net::sampled;

use crate::{
    Changes, PortActivity, QUARANTINE_S, Records, Result, Store, StoreError, StoreHealth, Table,
    audit_writer::new_entry,
    clock::{now_ms, now_s},
    db::{SqlExecutor, Statement, Transaction, WriteLock, deployment::fetch, sql},
    repository::{
        DedicatedPortRepository, RestoreRepository, group_states::new_change_id, settings::UPSERT,
    },
};

pub(crate) mod position_file;

const OP: &str = "track a restore of the store";
const RESTORED_KEY: &str = "restored_s";
/// When a restore was last recorded or accepted, in Unix milliseconds. The loss of an earlier change
/// is no sign of another restore.
const HANDLED_KEY: &str = "restore_handled_ms";
/// See [`RestoreDoubt::restores`].
const COUNT_KEY: &str = "restores_in_doubt";
pub(crate) const MARK_KEY: &str = "mark";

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
    /// It lacks a lease that was made at this time.
    LostLease {
        made_ms: u64,
    },
}

/// A restore that no operator has accepted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreDoubt {
    /// In Unix seconds.
    pub restored_s: u64,
    /// How many restores have followed each other without an end of the doubt, at least 1. A backup
    /// from such a time lacks reserve ports too, so each restore gets another part of the reserve.
    pub restores: u32,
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
        let restores = self.setting(COUNT_KEY).and_then(|text| text.parse().ok());
        Some(RestoreDoubt {
            restored_s,
            restores: restores.unwrap_or(0).max(1),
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
        let mark = self.mark().await;
        match mark.check(self.db).await? {
            MarkState::Intact => Ok(()),
            MarkState::Copied => self.report(RestoreSign::Copied).await,
            MarkState::Missing => mark.write().execute(self.db).await.map(drop),
        }
    }

    /// Records a restore, unless `sign` is left from one that has been handled. Every group that has
    /// had an agent then awaits a report.
    pub async fn report(self, sign: RestoreSign) -> Result<()> {
        let mark = self.mark().await;
        let mut tx = self.db.begin(OP, WriteLock::Named("settings")).await?;

        let handled_ms = read_number(&mut tx, HANDLED_KEY).await?;
        let is_new = match sign {
            RestoreSign::Imported => true,
            RestoreSign::Copied => mark.check(&mut tx).await? == MarkState::Copied,
            RestoreSign::FeedWentBack { seen_ms: lost_ms }
            | RestoreSign::LostConfig {
                made_ms: lost_ms, ..
            }
            | RestoreSign::LostLease { made_ms: lost_ms } => lost_ms > handled_ms,
        };
        if !is_new {
            return tx.rollback().await;
        }

        let at_s = match sign {
            RestoreSign::LostConfig { started_s, .. } => started_s,
            _ => now_s(),
        };
        let doubt = StoredDoubt {
            restored_s: at_s.max(read_number(&mut tx, RESTORED_KEY).await?),
            restores: read_number(&mut tx, COUNT_KEY).await? + 1,
        };
        mark.write().execute(&mut tx).await?;
        commit_doubt(tx, Some(doubt)).await?;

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

        let tx = self.db.begin(OP, WriteLock::Named("settings")).await?;
        commit_doubt(tx, None).await
    }

    /// Records that the doubt has ended by itself at `now_s`, if it has. The next restore then gets
    /// the largest part of the reserve again.
    pub(crate) async fn forget_ended_doubt(self, now_s: u64) -> Result<()> {
        let update = "UPDATE settings SET value = '0' WHERE key = $1 AND value <> '0' \
            AND (SELECT CAST(value AS BIGINT) FROM settings WHERE key = $2) <= $3 \
            AND NOT EXISTS (SELECT 1 FROM group_states WHERE awaits_report = 1)";
        sql(OP, update)
            .bind(COUNT_KEY)
            .bind(RESTORED_KEY)
            .bind(now_s.saturating_sub(QUARANTINE_S))
            .execute(self.db)
            .await
            .map(drop)
    }

    /// Lists the groups that may have changes and ports that the store has lost.
    #[cfg(test)]
    pub(crate) async fn list_unreported(self) -> Result<Vec<GroupId>> {
        let select = "SELECT group_id FROM group_states WHERE awaits_report = 1";
        let select = sql(OP, select);
        select.fetch_all(self.db, |row| row.parse("group_id")).await
    }

    async fn mark(self) -> CopyMark {
        if !self.db.is_sqlite() {
            return CopyMark {
                expected_sql: "xmin::text".to_owned(),
                new_sql: "pg_current_xact_id()::xid::text".to_owned(),
            };
        }

        let created = self.db.file_created().await.unwrap_or(UNIX_EPOCH);
        let created = created.duration_since(UNIX_EPOCH).unwrap_or_default();
        let created = format!("'{}'", created.as_nanos());
        CopyMark {
            expected_sql: created.clone(),
            new_sql: created,
        }
    }
}

/// The setting whose value no longer fits in a copy of the store.
struct CopyMark {
    expected_sql: String,
    new_sql: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum MarkState {
    Missing,
    Intact,
    Copied,
}

/// The fields of a [`RestoreDoubt`] that are settings. Both are 0 while there is no doubt.
#[derive(Clone, Copy, Default)]
struct StoredDoubt {
    restores: u64,
    restored_s: u64,
}

impl CopyMark {
    async fn check<'a>(&self, db: impl Into<SqlExecutor<'a>>) -> Result<MarkState> {
        let select = format!(
            "SELECT value, {} AS mark FROM settings WHERE key = '{MARK_KEY}'",
            self.expected_sql
        );
        let is_intact = sql(OP, select)
            .fetch_optional(db, |row| Ok(row.text("value")? == row.text("mark")?))
            .await?;

        Ok(match is_intact {
            None => MarkState::Missing,
            Some(true) => MarkState::Intact,
            Some(false) => MarkState::Copied,
        })
    }

    fn write(&self) -> Statement {
        let upsert = format!(
            "INSERT INTO settings (key, value) VALUES ('{MARK_KEY}', {}) \
             ON CONFLICT (key) DO UPDATE SET value = excluded.value",
            self.new_sql
        );
        sql(OP, upsert)
    }
}

/// Returns 0 for a setting that is missing or not a number.
async fn read_number(tx: &mut Transaction, key: &str) -> Result<u64> {
    let text = fetch(tx, key).await?;
    Ok(text.and_then(|text| text.parse().ok()).unwrap_or(0))
}

/// Saves a doubt, or ends it if `doubt` is `None`.
async fn commit_doubt(mut tx: Transaction, doubt: Option<StoredDoubt>) -> Result<()> {
    let StoredDoubt {
        restores,
        restored_s,
    } = doubt.unwrap_or_default();
    for (key, number) in [
        (COUNT_KEY, restores),
        (RESTORED_KEY, restored_s),
        (HANDLED_KEY, now_ms()),
    ] {
        let save = sql(OP, UPSERT).bind(key).bind(number.to_string());
        save.execute(&mut tx).await?;
    }

    let awaits_report = doubt.is_some();
    let update = "UPDATE group_states SET awaits_report = $1, site_version = site_version + 1, \
        change_id = $2 WHERE site <> '' AND awaits_report <> $1";
    sql(OP, update)
        .bind(awaits_report)
        .bind(new_change_id())
        .execute(&mut tx)
        .await?;

    let action = match doubt {
        Some(_) => "store.restore-detected",
        None => "store.accept-restore",
    };
    tx.audit_on_commit(vec![new_entry("gateway", action, "store", "ok")]);
    tx.commit().await
}
