//! The latest acknowledged config of each group, from which a group that has lost it is restored.

use std::collections::BTreeMap;

use warren_core::id::GroupId;

use crate::{
    CheckpointRecord, Result,
    db::{Database, DbRow, sql},
};

/// Repository returned by [`Store::checkpoints`](crate::Store::checkpoints).
#[derive(Debug, Clone, Copy)]
pub struct CheckpointRepository<'a> {
    pub(crate) db: &'a Database,
}

impl CheckpointRepository<'_> {
    /// Returns a group's checkpoint with its content.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn get(self, group: GroupId) -> Result<Option<CheckpointRecord>> {
        let read = |row: &DbRow| {
            Ok(CheckpointRecord {
                group,
                issued_at_ms: row.number("issued_at_ms")?,
                signed: row.get("signed")?,
                config: row.get("config")?,
                listeners: row.get("listeners")?,
            })
        };
        sql("read a group's config checkpoint", "SELECT * FROM group_checkpoints WHERE group_id = $1")
            .bind(group)
            .fetch_optional(self.db, read)
            .await
    }

    /// Returns only [`CheckpointRecord::signed`], which is small.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn get_signed(self, group: GroupId) -> Result<Option<Vec<u8>>> {
        sql("read a group's config checkpoint", "SELECT signed FROM group_checkpoints WHERE group_id = $1")
            .bind(group)
            .fetch_optional(self.db, |row| row.get("signed"))
            .await
    }

    /// Returns when each group's checkpoint was issued, in Unix milliseconds.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn list_issue_times(self) -> Result<BTreeMap<GroupId, u64>> {
        let times: Vec<(GroupId, u64)> =
            sql("list config checkpoints", "SELECT group_id, issued_at_ms FROM group_checkpoints")
                .fetch_all(self.db, |row| Ok((row.parse("group_id")?, row.number("issued_at_ms")?)))
                .await?;
        Ok(times.into_iter().collect())
    }

    /// Replaces the checkpoint that was issued at `replaces_ms`, or stores a group's first one. Returns
    /// `false` if another gateway has stored a different one meanwhile, or the group was deleted.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn replace(self, replaces_ms: u64, checkpoint: &CheckpointRecord) -> Result<bool> {
        let op = "save a group's config checkpoint";
        let mut tx = self.db.begin(op).await?;
        let saved = sql(
            op,
            "INSERT INTO group_checkpoints (group_id, issued_at_ms, signed, config, listeners) \
             SELECT id, $2, $3, $4, $5 FROM groups WHERE id = $1 AND deleted_s IS NULL \
             ON CONFLICT (group_id) DO UPDATE SET issued_at_ms = excluded.issued_at_ms, \
             signed = excluded.signed, config = excluded.config, listeners = excluded.listeners \
             WHERE group_checkpoints.issued_at_ms = $6",
        )
        .bind(checkpoint.group)
        .bind(checkpoint.issued_at_ms)
        .bind(checkpoint.signed.clone())
        .bind(checkpoint.config.clone())
        .bind(checkpoint.listeners.clone())
        .bind(replaces_ms)
        .execute(&mut tx)
        .await?;
        if saved == 0 {
            tx.rollback().await?;
            return Ok(false);
        }
        sql(op, "UPDATE change_counter SET view_changes = view_changes + 1").execute(&mut tx).await?;
        tx.commit_and_notify().await?;
        Ok(true)
    }
}
