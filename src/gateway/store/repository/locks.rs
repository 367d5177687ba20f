//! Locks. Both locking and unlocking are recorded as revocations, so that a restore undoes neither.

use warren_core::id::{LockId, Tenant};

use super::{LockRepository, revocations};
use crate::{
    Credential, Keys, LockRecord, Result, Revocation, StoreError,
    clock::now_ms,
    db::{DbRow, Transaction, WriteLock, sql},
};

impl LockRepository<'_> {
    /// Creates a lock.
    pub async fn create(self, lock: &LockRecord) -> Result<()> {
        let mut tx = self.db.begin("create a lock", WriteLock::None).await?;
        insert(&mut tx, lock).await?;
        let access = Credential::LockedAccess(Box::new(lock.clone()));
        revocations::record(&mut tx, [Revocation::new(access, None, now_ms())]).await?;
        tx.commit().await
    }

    /// Removes locks.
    pub async fn delete(self, ids: &[LockId]) -> Result<()> {
        let mut tx = self.db.begin("remove locks", WriteLock::None).await?;
        for id in ids {
            delete_row(&mut tx, *id).await?;
            revocations::record(
                &mut tx,
                [Revocation::new(Credential::Lock(*id), None, now_ms())],
            )
            .await?;
        }
        tx.commit().await
    }

    /// Lists the locks that the database has, by ID, including those of deleted targets. With
    /// `tenant`, lists only those whose targets belong to it.
    pub async fn list_stored(self, tenant: Option<Tenant>) -> Result<Vec<LockRecord>> {
        let query = match tenant {
            Some(tenant) => sql(
                "list locks",
                "SELECT record FROM locks WHERE tenant = $1 ORDER BY id",
            )
            .bind(tenant.to_string()),
            None => sql("list locks", "SELECT record FROM locks ORDER BY id"),
        };
        query.fetch_all(self.db, lock_from_row).await
    }

    /// Lists those of the locks `ids` that the database has.
    pub(crate) async fn list_changed(self, ids: &Keys<LockId>) -> Result<Vec<LockRecord>> {
        sql("read locks", "SELECT record FROM locks WHERE true")
            .fetch_changed(self.db, "id", ids, lock_from_row)
            .await
    }

    /// Like [`Self::list_stored`], but in no order, and the journal has the last word. A standby
    /// may lack the latest locks.
    pub async fn list_in_effect(self, tenant: Option<Tenant>) -> Result<Vec<LockRecord>> {
        Ok(self
            .db
            .journal()
            .correct_locks(self.list_stored(tenant).await?, tenant))
    }
}

/// Returns `false` if the lock exists.
pub(super) async fn insert(tx: &mut Transaction, lock: &LockRecord) -> Result<bool> {
    let record = serde_json::to_string(lock).map_err(corrupt)?;
    let insert = sql(
        "create a lock",
        "INSERT INTO locks (id, tenant, record) VALUES ($1, $2, $3) ON CONFLICT (id) DO NOTHING",
    );

    Ok(insert
        .bind(lock.id.to_string())
        .bind_optional(lock.tenant())
        .bind(record)
        .execute(tx)
        .await?
        > 0)
}

pub(super) async fn delete_row(tx: &mut Transaction, id: LockId) -> Result<bool> {
    Ok(sql("remove a lock", "DELETE FROM locks WHERE id = $1")
        .bind(id.to_string())
        .execute(tx)
        .await?
        > 0)
}

fn lock_from_row(row: &DbRow) -> Result<LockRecord> {
    serde_json::from_str(&row.text("record")?).map_err(corrupt)
}

fn corrupt(error: serde_json::Error) -> StoreError {
    StoreError::corrupt("a lock", error)
}
