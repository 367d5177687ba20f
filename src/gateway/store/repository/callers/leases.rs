//! Creates and releases leases. On PostgreSQL, each is usually one statement.

use super::{
    dedicated_ports::{claim, held_from_row, release, released_from_row},
    insert_row, revocations,
};
use crate::{
    CallerChange, CallerRecord, CommittedRows, DedicatedPort, PortRecord, PortSaveOutcome,
    ResourceGrant, Result, Revocation, Store,
    clock::now_ms,
    db::{SingleStatement, sql},
};

impl Store {
    /// Creates a lease, and claims `port` for it. For `quarantine_s` and the errors, see
    /// [`DedicatedPortRepository::save_caller`](crate::repository::DedicatedPortRepository::save_caller).
    pub async fn create_lease(
        &self,
        lease: &CallerRecord,
        port: Option<&DedicatedPort>,
        quarantine_s: u64,
    ) -> Result<PortSaveOutcome> {
        if let Some(ports) = create_at_once(self, lease, port, quarantine_s).await? {
            return Ok(PortSaveOutcome::Saved(ports));
        }

        let repository = self.dedicated_ports();
        let ports = Vec::from_iter(port.cloned());
        repository
            .save_caller(None, lease, &ports, quarantine_s)
            .await
    }

    /// Deletes a lease, and releases its port. Returns the rows that have changed, unless the views
    /// have to read them.
    ///
    /// # Errors
    ///
    /// Returns [`NotFound`](crate::StoreError::NotFound) if the lease does not exist, or a database
    /// error.
    pub async fn release_lease(&self, lease: &CallerRecord) -> Result<Option<CommittedRows>> {
        let rows = release_at_once(self, lease).await?;
        if rows.is_none() {
            self.callers().delete(lease.id).await?;
        }
        Ok(rows)
    }
}

/// Returns `None` if nothing has been changed.
async fn create_at_once(
    store: &Store,
    lease: &CallerRecord,
    port: Option<&DedicatedPort>,
    quarantine_s: u64,
) -> Result<Option<Vec<PortRecord>>> {
    let op = "create a lease";
    let [grant] = &lease.allow[..] else {
        return Ok(None);
    };
    let Some(change) = viewed_change(store, grant) else {
        return Ok(None);
    };
    let Some(mut statement) = SingleStatement::begin(&store.database, op).await? else {
        return Ok(None);
    };

    statement.require(insert_row(lease, "ON CONFLICT DO NOTHING RETURNING 1"));
    if let Some(port) = port {
        statement.require(claim(&statement.tx, lease.id, port, quarantine_s));
    }

    // The resource still exists if its group's config is the one that the view has.
    let is_unchanged = sql(op, "lock_group($1) = $2")
        .bind(grant.group)
        .bind(change);
    let Some(rows) = statement.commit(is_unchanged).await? else {
        return Ok(None);
    };

    if port.is_none() {
        return Ok(Some(Vec::new()));
    }
    let ports = rows.iter().map(|row| held_from_row(row, lease.clone()));
    ports.collect::<Result<_>>().map(Some)
}

/// Returns the group's latest change in the view, if the view has the granted resource.
fn viewed_change(store: &Store, grant: &ResourceGrant) -> Option<u64> {
    let resource = grant.resource.as_ref()?;
    store
        .view()
        .read(|records| records.change_with_resource(grant.group, resource))
}

/// Returns `None` if nothing has been changed.
async fn release_at_once(store: &Store, lease: &CallerRecord) -> Result<Option<CommittedRows>> {
    let op = "release a lease";
    let [grant] = &lease.allow[..] else {
        return Ok(None);
    };
    let Some(mut statement) = SingleStatement::begin(&store.database, op).await? else {
        return Ok(None);
    };

    let at_ms = now_ms();
    let revoked = Revocation::of_caller(lease, None, at_ms);
    let delete = sql(
        op,
        "DELETE FROM callers WHERE id = $1 AND token_hash = $2 RETURNING 1",
    );
    statement.require(delete.bind(lease.id).bind(&lease.token_hash));
    statement.include(revocations::insert_rows(&statement.tx, &revoked));
    statement.include(release(&statement.tx, "caller = $1").bind(lease.id));
    statement.tx.add_to_journal_on_commit(revoked);

    let is_locked = sql(op, "lock_group($1) IS NOT NULL").bind(grant.group);
    let Some(rows) = statement.commit(is_locked).await? else {
        return Ok(None);
    };

    let caller = lease.clone();
    Ok(Some(CommittedRows {
        caller: Some(CallerChange::Deleted { caller, at_ms }),
        ports: rows.iter().map(released_from_row).collect::<Result<_>>()?,
    }))
}
