//! Customers, which own groups.

use warren_core::id::CustomerId;

use crate::{
    CustomerRecord, Result, StoreError,
    db::{Database, On, Row, sql, taken, unknown},
};

/// Repository returned by [`Store::customers`](crate::Store::customers).
#[derive(Debug, Clone, Copy)]
pub struct Customers<'a> {
    pub(crate) db: &'a Database,
}

impl Customers<'_> {
    /// Creates a customer.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::Taken`] if the name is in use, or a database error.
    pub async fn create(self, customer: &CustomerRecord) -> Result<()> {
        sql("create a customer", "INSERT INTO customers (id, name, created_s) VALUES ($1, $2, $3)")
            .bind(customer.id.to_string())
            .bind(customer.name.as_str())
            .bind(customer.created_s)
            .execute(self.db)
            .await
            .map(drop)
            .map_err(|error| taken(error, "customer", &customer.name))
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
        .all(self.db, read)
        .await
    }

    /// Deletes a customer with its users and callers.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::CustomerInUse`] if it still has groups, [`StoreError::Unknown`] if it does not
    /// exist, or a database error.
    pub async fn delete(self, id: CustomerId, now_s: u64) -> Result<()> {
        let act = "delete a customer";
        let mut work = self.db.begin(act).await?;
        let deleted = sql(
            act,
            "UPDATE customers SET deleted_s = $1 WHERE id = $2 AND deleted_s IS NULL AND NOT EXISTS \
             (SELECT 1 FROM groups WHERE groups.customer = customers.id AND groups.deleted_s IS NULL)",
        )
        .bind(now_s)
        .bind(id.to_string())
        .execute(&mut work)
        .await?;
        if deleted > 0 {
            sql(act, "DELETE FROM users WHERE customer = $1").bind(id.to_string()).execute(&mut work).await?;
            sql(act, "DELETE FROM callers WHERE customer = $1")
                .bind(id.to_string())
                .execute(&mut work)
                .await?;
            return work.commit().await;
        }
        let kept = fetch(&mut work, id).await?;
        work.undo().await?;
        Err(match kept {
            Some(customer) => StoreError::CustomerInUse { name: customer.name.to_string() },
            None => unknown("customer", id),
        })
    }
}

async fn fetch(on: impl Into<On<'_>>, id: CustomerId) -> Result<Option<CustomerRecord>> {
    sql("read a customer", "SELECT id, name, created_s FROM customers WHERE id = $1 AND deleted_s IS NULL")
        .bind(id.to_string())
        .one(on, read)
        .await
}

fn read(row: &Row) -> Result<CustomerRecord> {
    Ok(CustomerRecord { id: row.parse("id")?, name: row.parse("name")?, created_s: row.number("created_s")? })
}
