//! The listen address of each resource, so that all gateways bind the same port, also after a restart.

use warren_core::id::{GroupId, Name};

use crate::{
    ListenerAddress, ListenerRecord, Result,
    db::{Database, DbRow, map_unique_violation, not_found, sql},
};

/// Repository returned by [`Store::listeners`](crate::Store::listeners).
#[derive(Debug, Clone, Copy)]
pub struct ListenerRepository<'a> {
    pub(crate) db: &'a Database,
}

impl ListenerRepository<'_> {
    /// Lists listeners by group and resource.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn list(self) -> Result<Vec<ListenerRecord>> {
        sql("list listeners", "SELECT group_id, resource, address FROM listeners ORDER BY group_id, resource")
            .fetch_all(self.db, listener_from_row)
            .await
    }

    /// Lists a group's listeners by resource.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn list_in_group(self, group: GroupId) -> Result<Vec<ListenerRecord>> {
        sql("list a group's listeners", "SELECT * FROM listeners WHERE group_id = $1 ORDER BY resource")
            .bind(group)
            .fetch_all(self.db, listener_from_row)
            .await
    }

    /// Stores `listener` unless its resource has one, and returns the stored listener.
    ///
    /// # Errors
    ///
    /// Returns [`AlreadyExists`](crate::StoreError::AlreadyExists) if another resource has the address, or a database
    /// error.
    pub async fn get_or_insert(self, listener: &ListenerRecord) -> Result<ListenerRecord> {
        let op = "save a listener";
        let mut tx = self.db.begin(op).await?;
        let inserted = sql(
            op,
            "INSERT INTO listeners (group_id, resource, address) VALUES ($1, $2, $3) \
             ON CONFLICT (group_id, resource) DO NOTHING",
        )
        .bind(listener.group)
        .bind(&listener.resource)
        .bind(listener.address.to_string())
        .execute(&mut tx)
        .await
        .map_err(|error| map_unique_violation(error, "listener", listener.address))?;
        if inserted > 0 {
            tx.commit_and_notify().await?;
            return Ok(listener.clone());
        }
        let existing = sql(op, "SELECT * FROM listeners WHERE group_id = $1 AND resource = $2")
            .bind(listener.group)
            .bind(&listener.resource)
            .fetch_optional(&mut tx, listener_from_row)
            .await?;
        tx.rollback().await?;
        existing.ok_or_else(|| not_found("listener", listener.address))
    }

    /// Sets or changes a resource's address.
    ///
    /// # Errors
    ///
    /// Returns [`AlreadyExists`](crate::StoreError::AlreadyExists) if another resource has the address, or a database
    /// error.
    pub async fn upsert(self, listener: &ListenerRecord) -> Result<()> {
        let op = "move a listener";
        let mut tx = self.db.begin(op).await?;
        sql(
            op,
            "INSERT INTO listeners (group_id, resource, address) VALUES ($1, $2, $3) \
             ON CONFLICT (group_id, resource) DO UPDATE SET address = excluded.address",
        )
        .bind(listener.group)
        .bind(&listener.resource)
        .bind(listener.address.to_string())
        .execute(&mut tx)
        .await
        .map_err(|error| map_unique_violation(error, "listener", listener.address))?;
        tx.commit_and_notify().await
    }

    /// Deletes a resource's listener and returns its address.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn delete(self, group: GroupId, resource: &Name) -> Result<Option<ListenerAddress>> {
        let op = "delete a listener";
        let mut tx = self.db.begin(op).await?;
        let address =
            sql(op, "DELETE FROM listeners WHERE group_id = $1 AND resource = $2 RETURNING address")
                .bind(group)
                .bind(resource)
                .fetch_optional(&mut tx, |row| row.parse("address"))
                .await?;
        tx.commit_and_notify_if(address.is_some()).await?;
        Ok(address)
    }
}

fn listener_from_row(row: &DbRow) -> Result<ListenerRecord> {
    Ok(ListenerRecord {
        group: row.parse("group_id")?,
        resource: row.parse("resource")?,
        address: row.parse("address")?,
    })
}
