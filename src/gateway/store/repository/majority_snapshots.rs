//! The last state that a majority of each group's voters reported.

use warren_core::id::GroupId;

use crate::{
    Result, SnapshotRecord, SnapshotSummary,
    db::{Database, DbRow, sql},
};

/// Repository returned by [`Store::snapshots`](crate::Store::snapshots).
#[derive(Debug, Clone, Copy)]
pub struct SnapshotRepository<'a> {
    pub(crate) db: &'a Database,
}

impl SnapshotRepository<'_> {
    /// Returns a group's snapshot.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn get(self, group: GroupId) -> Result<Option<SnapshotRecord>> {
        let read = |row: &DbRow| {
            Ok(SnapshotRecord {
                group,
                epoch: row.number("epoch")?,
                applied: row.number("applied")?,
                snapshot: row.get("snapshot")?,
            })
        };
        sql(
            "read a group's cached state",
            "SELECT epoch, applied, snapshot FROM group_snapshots WHERE group_id = $1",
        )
        .bind(group)
        .fetch_optional(self.db, read)
        .await
    }

    /// Lists every group's bootstrap agent and snapshot version.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn list_summaries(self) -> Result<Vec<SnapshotSummary>> {
        let read = |row: &DbRow| {
            Ok(SnapshotSummary {
                group: row.parse("id")?,
                bootstrap_agent: row.parse_optional("bootstrap_agent")?,
                bootstrapped: row.number::<u64>("bootstrapped")? > 0,
                epoch: row.number("epoch")?,
                applied: row.number("applied")?,
            })
        };
        sql(
            "list cached group states",
            "SELECT g.id, g.bootstrap_agent, g.bootstrapped, coalesce(v.epoch, 0) AS epoch, coalesce(v.applied, 0) AS applied \
             FROM groups g LEFT JOIN group_snapshots v ON v.group_id = g.id WHERE g.deleted_s IS NULL",
        )
        .fetch_all(self.db, read)
        .await
    }

    /// Returns the epoch and the applied index of a group's snapshot, or zeros if it has none.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn version(self, group: GroupId) -> Result<(u64, u64)> {
        let found = sql(
            "check whether a group's cached state is current",
            "SELECT epoch, applied FROM group_snapshots WHERE group_id = $1",
        )
        .bind(group)
        .fetch_optional(self.db, |row| Ok((row.number("epoch")?, row.number("applied")?)))
        .await?;
        Ok(found.unwrap_or_default())
    }

    /// Saves a snapshot and marks its group as bootstrapped. Returns `false` if the stored one is at least
    /// as new.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn save(self, snapshot: &SnapshotRecord) -> Result<bool> {
        let op = "cache a group's state";
        let mut tx = self.db.begin(op).await?;
        let saved = sql(
            op,
            "INSERT INTO group_snapshots (group_id, epoch, applied, snapshot) \
             SELECT id, $2, $3, $4 FROM groups WHERE id = $1 AND deleted_s IS NULL \
             ON CONFLICT (group_id) DO UPDATE \
             SET epoch = excluded.epoch, applied = excluded.applied, snapshot = excluded.snapshot \
             WHERE (excluded.epoch, excluded.applied) > (group_snapshots.epoch, group_snapshots.applied)",
        )
        .bind(snapshot.group)
        .bind(snapshot.epoch)
        .bind(snapshot.applied)
        .bind(snapshot.snapshot.clone())
        .execute(&mut tx)
        .await?;
        if saved == 0 {
            tx.rollback().await?;
            return Ok(false);
        }
        // A group that reports a snapshot has a Raft log, so no agent may bootstrap it again.
        sql(op, "UPDATE groups SET bootstrapped = 1 WHERE id = $1 AND bootstrapped = 0")
            .bind(snapshot.group)
            .execute(&mut tx)
            .await?;
        sql(op, "UPDATE change_counter SET view_changes = view_changes + 1").execute(&mut tx).await?;
        tx.commit_and_notify().await?;
        Ok(true)
    }

    /// Returns the last revision of a group's config that was compared with the audit log.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn audited_revision(self, group: GroupId) -> Result<u64> {
        let found = sql(
            "look up the last config revision in the audit log",
            "SELECT audited_revision FROM group_snapshots WHERE group_id = $1",
        )
        .bind(group)
        .fetch_optional(self.db, |row| row.number("audited_revision"))
        .await?;
        Ok(found.unwrap_or_default())
    }

    /// Advances the audited revision from `from` to `to`. Returns `false` if another gateway was faster or
    /// the group has no snapshot.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn advance_audited_revision(self, group: GroupId, from: u64, to: u64) -> Result<bool> {
        let moved = sql(
            "record that a config revision has been audited",
            "UPDATE group_snapshots SET audited_revision = $3 WHERE group_id = $1 AND audited_revision = $2",
        )
        .bind(group)
        .bind(from)
        .bind(to)
        .execute(self.db)
        .await?;
        Ok(moved > 0)
    }
}
