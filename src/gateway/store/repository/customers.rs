//! Customers, which own groups.

use std::collections::BTreeMap;

use warren_core::{id::CustomerId, limits::quota::Quotas, metadata::MetadataUpdate};

use super::{
    CustomerRepository, callers,
    metadata::{SET_METADATA, ensure_external_id_is_free, metadata_from_row},
    users, webhooks,
};
use crate::{
    CustomerRecord, Keys, Result, StoreError, Updated,
    db::{DbRow, Owner, SqlExecutor, Transaction, WriteLock, map_unique_violation, not_found, sql},
};

impl CustomerRepository<'_> {
    /// Creates a customer.
    ///
    /// # Errors
    ///
    /// Fails if the name or the external ID is in use, or the database operation fails.
    pub async fn create(self, customer: &CustomerRecord) -> Result<()> {
        let op = "create a customer";
        let mut tx = self.db.begin(op, WriteLock::None).await?;
        let checked = check_external_id(&mut tx, customer).await;
        let (mut tx, ()) = tx.continue_if_ok(checked).await?;
        let created = sql(op, "INSERT INTO customers (display_name, external_id, labels, id, name, created_s) VALUES ($1, $2, $3, $4, $5, $6)")
            .bind_metadata(&customer.metadata)
            .bind(customer.id)
            .bind(&customer.name)
            .bind(customer.created_s)
            .execute(&mut tx)
            .await
            .map_err(|error| map_unique_violation(error, "customer", &customer.name));
        tx.continue_if_ok(created).await?.0.commit().await
    }

    /// Updates a customer's metadata and some of its quotas, where a limit of 0 removes one.
    ///
    /// # Errors
    ///
    /// Fails if the customer does not exist, the result is invalid, the external ID is in use, or
    /// the database operation fails.
    pub async fn update(
        self,
        id: CustomerId,
        update: &MetadataUpdate,
        quotas: &Quotas,
    ) -> Result<Updated<CustomerRecord>> {
        let op = "update a customer";
        let mut tx = self
            .db
            .begin(op, WriteLock::Exclusive(Owner::Customer(id)))
            .await?;
        let checked = prepare_update(&mut tx, id, update).await;
        let (mut tx, Updated { old, mut new }) = tx.continue_if_ok(checked).await?;

        // Starting from the stored text keeps the quotas of a later version.
        let read = sql(op, "SELECT quotas FROM customers WHERE id = $1").bind(id);
        let limits = read.fetch_optional(&mut tx, limits_from_row).await?;
        let mut limits = limits.unwrap_or_default();
        for (quota, limit) in &quotas.0 {
            limits.insert(quota.to_string(), *limit);
        }
        limits.retain(|_, limit| *limit > 0);
        new.quotas = known_quotas(&limits);

        let query = sql(
            op,
            format!("UPDATE customers SET {SET_METADATA}, quotas = $5 WHERE id = $4"),
        );
        query
            .bind_metadata(&new.metadata)
            .bind(id)
            .bind(serde_json::to_string(&limits).map_err(corrupt_quotas)?)
            .execute(&mut tx)
            .await?;

        let mut lines = old.metadata.diff(&new.metadata);
        for quota in quotas.0.keys() {
            for (sign, customer) in [('-', &old), ('+', &new)] {
                let limit = customer.quotas.0.get(quota);
                lines.extend(limit.map(|limit| format!("{sign} quota {quota} {limit}")));
            }
        }
        tx.context()
            .amend_entry(|entry| entry.changes.extend(lines));

        tx.commit().await?;
        Ok(Updated { old, new })
    }

    /// Lists those of `customers` that exist.
    pub(crate) async fn list_changed(
        self,
        customers: &Keys<CustomerId>,
    ) -> Result<Vec<CustomerRecord>> {
        let select = "SELECT * FROM customers WHERE deleted_s IS NULL";
        sql("read customers", select)
            .fetch_changed(self.db, "id", customers, customer_from_row)
            .await
    }

    /// Returns a customer, unless it has been deleted.
    pub async fn get(self, id: CustomerId) -> Result<Option<CustomerRecord>> {
        fetch(self.db, id).await
    }

    /// Deletes a customer with its users, callers and webhooks.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::CustomerInUse`] if it still has groups, [`StoreError::NotFound`] if it
    /// does not exist, or a database error.
    pub async fn delete(self, id: CustomerId, now_s: u64) -> Result<()> {
        let op = "delete a customer";
        let mut tx = self
            .db
            .begin(op, WriteLock::Exclusive(Owner::Customer(id)))
            .await?;

        let deleted = sql(
            op,
            "UPDATE customers SET deleted_s = $1 WHERE id = $2 AND deleted_s IS NULL AND NOT EXISTS \
             (SELECT 1 FROM groups WHERE groups.customer = customers.id AND groups.deleted_s IS NULL)",
        )
        .bind(now_s)
        .bind(id)
        .execute(&mut tx)
        .await?;

        if deleted > 0 {
            users::delete_in_scope(&mut tx, &id.to_string()).await?;
            callers::delete_in_scope(&mut tx, &id.to_string()).await?;
            let query = sql(op, "SELECT id FROM webhooks WHERE customer = $1").bind(id);
            for webhook in query.fetch_all(&mut tx, |row| row.parse("id")).await? {
                webhooks::delete_and_revoke(&mut tx, webhook).await?;
            }

            return tx.commit().await;
        }

        // The statement does not say which of its conditions failed.
        let existing = fetch(&mut tx, id).await?;
        tx.rollback().await?;
        Err(match existing {
            Some(customer) => StoreError::CustomerInUse {
                name: customer.name.to_string(),
            },
            None => not_found("customer", id),
        })
    }
}

/// Ignores a customer of the same name, so that a repeated creation fails for its name.
async fn check_external_id(tx: &mut Transaction, customer: &CustomerRecord) -> Result<()> {
    let holders = sql(
        "check an external ID",
        "SELECT name FROM customers WHERE external_id = $1 AND external_id <> '' AND name <> $2 AND deleted_s IS NULL",
    );
    let holders = holders
        .bind(&customer.metadata.external_id)
        .bind(&customer.name);
    ensure_external_id_is_free(tx, "customer", &customer.metadata.external_id, holders).await
}

async fn fetch(
    executor: impl Into<SqlExecutor<'_>>,
    id: CustomerId,
) -> Result<Option<CustomerRecord>> {
    sql(
        "read a customer",
        "SELECT * FROM customers WHERE id = $1 AND deleted_s IS NULL",
    )
    .bind(id)
    .fetch_optional(executor, customer_from_row)
    .await
}

pub(super) fn customer_from_row(row: &DbRow) -> Result<CustomerRecord> {
    Ok(CustomerRecord {
        id: row.parse("id")?,
        name: row.parse("name")?,
        created_s: row.number("created_s")?,
        metadata: metadata_from_row(row)?,
        quotas: known_quotas(&limits_from_row(row)?),
    })
}

/// Returns a customer before and after `update`, without writing anything.
async fn prepare_update(
    tx: &mut Transaction,
    id: CustomerId,
    update: &MetadataUpdate,
) -> Result<Updated<CustomerRecord>> {
    let old = fetch(&mut *tx, id)
        .await?
        .ok_or_else(|| not_found("customer", id))?;
    let new = CustomerRecord {
        metadata: old.metadata.updated(update)?,
        ..old.clone()
    };
    check_external_id(tx, &new).await?;
    Ok(Updated { old, new })
}

/// Skips the quotas that only a later version knows, which may share the store during an upgrade.
fn known_quotas(limits: &BTreeMap<String, u64>) -> Quotas {
    let known = limits
        .iter()
        .filter_map(|(name, limit)| Some((name.parse().ok()?, *limit)));
    Quotas(known.collect())
}

fn limits_from_row(row: &DbRow) -> Result<BTreeMap<String, u64>> {
    serde_json::from_str(&row.text("quotas")?).map_err(corrupt_quotas)
}

fn corrupt_quotas(error: serde_json::Error) -> StoreError {
    StoreError::corrupt("quotas", error)
}
