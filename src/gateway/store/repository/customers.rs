//! Customers, which own groups.

use warren_core::id::CustomerId;

use crate::{
    CustomerRecord, Result, StoreError,
    db::{Database, DbRow, SqlExecutor, map_unique_violation, not_found, sql},
};

/// Repository returned by [`Store::customers`](crate::Store::customers).
#[derive(Debug, Clone, Copy)]
pub struct CustomerRepository<'a> {
    pub(crate) db: &'a Database,
}

impl CustomerRepository<'_> {
    /// Creates a customer.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::AlreadyExists`] if the name is in use, or a database error.
    pub async fn create(self, customer: &CustomerRecord) -> Result<()> {
        sql("create a customer", "INSERT INTO customers (id, name, created_s) VALUES ($1, $2, $3)")
            .bind(customer.id)
            .bind(&customer.name)
            .bind(customer.created_s)
            .execute(self.db)
            .await
            .map(drop)
            .map_err(|error| map_unique_violation(error, "customer", &customer.name))
    }

    /// Returns a customer, unless it has been deleted.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn get(self, id: CustomerId) -> Result<Option<CustomerRecord>> {
        fetch(self.db, id).await
    }

    /// Lists customers by name.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails.
    pub async fn list(self) -> Result<Vec<CustomerRecord>> {
        sql(
            "list customers",
            "SELECT id, name, created_s FROM customers WHERE deleted_s IS NULL ORDER BY name",
        )
        .fetch_all(self.db, customer_from_row)
        .await
    }

    /// Deletes a customer with its users and callers.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::CustomerInUse`] if it still has groups, [`StoreError::NotFound`] if it does not
    /// exist, or a database error.
    pub async fn delete(self, id: CustomerId, now_s: u64) -> Result<()> {
        let op = "delete a customer";
        let mut tx = self.db.begin(op).await?;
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
            sql(op, "DELETE FROM users WHERE customer = $1").bind(id).execute(&mut tx).await?;
            sql(op, "DELETE FROM callers WHERE customer = $1").bind(id).execute(&mut tx).await?;
            return tx.commit().await;
        }
        let existing = fetch(&mut tx, id).await?;
        tx.rollback().await?;
        Err(match existing {
            Some(customer) => StoreError::CustomerInUse { name: customer.name.to_string() },
            None => not_found("customer", id),
        })
    }
}

async fn fetch(executor: impl Into<SqlExecutor<'_>>, id: CustomerId) -> Result<Option<CustomerRecord>> {
    sql("read a customer", "SELECT id, name, created_s FROM customers WHERE id = $1 AND deleted_s IS NULL")
        .bind(id)
        .fetch_optional(executor, customer_from_row)
        .await
}

fn customer_from_row(row: &DbRow) -> Result<CustomerRecord> {
    Ok(CustomerRecord { id: row.parse("id")?, name: row.parse("name")?, created_s: row.number("created_s")? })
}
