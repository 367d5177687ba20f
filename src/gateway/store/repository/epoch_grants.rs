//! The grants with which gateways let one member of a group start a new epoch.
//!
//! Issuing a grant and acknowledging a change both update the group's one row, so the database orders them.

use std::collections::BTreeMap;

use warren_core::{
    epoch_grant::{GrantLedger, SignedGrant},
    id::GroupId,
};

use crate::{
    Result, StoreError,
    db::{Database, DbRow, sql},
};

const SELECT: &str = "SELECT group_id, highest_epoch, pending_grant, active_grant, acknowledged_epoch, \
                      acknowledged_revision FROM epoch_grants";

/// A group's grants, and the last change that a gateway acknowledged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GrantRecord {
    pub ledger: GrantLedger,
    pub acknowledged_epoch: u64,
    /// The highest config revision that was acknowledged in `acknowledged_epoch`.
    pub acknowledged_revision: u64,
}

/// Repository returned by [`Store::epoch_grants`](crate::Store::epoch_grants).
#[derive(Debug, Clone, Copy)]
pub struct EpochGrantRepository<'a> {
    pub(crate) db: &'a Database,
}

impl EpochGrantRepository<'_> {
    /// Returns a group's record, which is empty at first.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn get(self, group: GroupId) -> Result<GrantRecord> {
        let query = sql("read a group's epoch grants", format!("{SELECT} WHERE group_id = $1")).bind(group);
        Ok(query.fetch_optional(self.db, record_from_row).await?.unwrap_or_default())
    }

    /// Returns a group's grants.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn ledger(self, group: GroupId) -> Result<GrantLedger> {
        Ok(self.get(group).await?.ledger)
    }

    /// Returns the grants of every group that has ever had one.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn ledgers(self) -> Result<BTreeMap<GroupId, GrantLedger>> {
        let query = sql("list epoch grants", format!("{SELECT} WHERE highest_epoch > 0"));
        let read = |row: &DbRow| Ok((row.parse::<GroupId>("group_id")?, record_from_row(row)?.ledger));
        Ok(query.fetch_all(self.db, read).await?.into_iter().collect())
    }

    /// Replaces a group's ledger and notifies all gateways. Returns `false` if the record is no longer
    /// `expected`, or the group was deleted.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn compare_and_swap(
        self,
        group: GroupId,
        expected: &GrantRecord,
        next: &GrantLedger,
    ) -> Result<bool> {
        let op = "record an epoch grant";
        let epoch = |grant: Option<SignedGrant>| grant.map_or(0, |signed| signed.grant.epoch);
        let bytes = |grant: Option<SignedGrant>| grant.map(|signed| signed.to_bytes()).unwrap_or_default();
        let mut tx = self.db.begin(op).await?;
        sql(
            op,
            "INSERT INTO epoch_grants (group_id) SELECT id FROM groups WHERE id = $1 AND deleted_s IS NULL \
             ON CONFLICT (group_id) DO NOTHING",
        )
        .bind(group)
        .execute(&mut tx)
        .await?;
        let swapped = sql(
            op,
            "UPDATE epoch_grants SET highest_epoch = $2, pending_epoch = $3, pending_grant = $4, \
             active_epoch = $5, active_grant = $6 WHERE group_id = $1 AND highest_epoch = $7 \
             AND pending_epoch = $8 AND active_epoch = $9 AND acknowledged_epoch = $10 \
             AND acknowledged_revision = $11",
        )
        .bind(group)
        .bind(next.highest_epoch)
        .bind(epoch(next.pending))
        .bind(bytes(next.pending))
        .bind(epoch(next.active))
        .bind(bytes(next.active))
        .bind(expected.ledger.highest_epoch)
        .bind(epoch(expected.ledger.pending))
        .bind(epoch(expected.ledger.active))
        .bind(expected.acknowledged_epoch)
        .bind(expected.acknowledged_revision)
        .execute(&mut tx)
        .await?;
        tx.commit_and_notify_if(swapped > 0).await?;
        Ok(swapped > 0)
    }

    /// Records that a change with this config revision is about to be acknowledged. Returns `false` if it
    /// must not be, because `epoch` is not [writable](GrantLedger::is_writable).
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn acknowledge(self, group: GroupId, epoch: u64, revision: u64) -> Result<bool> {
        let recorded = sql(
            "record a change to a group",
            "INSERT INTO epoch_grants (group_id, acknowledged_epoch, acknowledged_revision) VALUES ($1, $2, $3) \
             ON CONFLICT (group_id) DO UPDATE SET acknowledged_epoch = $2, acknowledged_revision = CASE \
             WHEN epoch_grants.acknowledged_epoch = $2 AND epoch_grants.acknowledged_revision > $3 \
             THEN epoch_grants.acknowledged_revision ELSE $3 END \
             WHERE epoch_grants.pending_epoch = 0 AND epoch_grants.active_epoch <= $2",
        )
        .bind(group)
        .bind(epoch)
        .bind(revision)
        .execute(self.db)
        .await?;
        Ok(recorded > 0)
    }
}

fn record_from_row(row: &DbRow) -> Result<GrantRecord> {
    let grant = |column: &'static str| -> Result<Option<SignedGrant>> {
        let bytes: Vec<u8> = row.get(column)?;
        SignedGrant::from_bytes(&bytes)
            .map_err(|error| StoreError::Corrupt { what: column, found: error.to_string() })
    };
    Ok(GrantRecord {
        ledger: GrantLedger {
            highest_epoch: row.number("highest_epoch")?,
            pending: grant("pending_grant")?,
            active: grant("active_grant")?,
        },
        acknowledged_epoch: row.number("acknowledged_epoch")?,
        acknowledged_revision: row.number("acknowledged_revision")?,
    })
}
