//! The columns `display_name`, `external_id` and `labels`, which several tables have.

use warren_core::metadata::Metadata;

use crate::{
    Result, StoreError,
    db::{DbRow, Statement, Transaction},
};

/// Assigns the first three parameters, for [`Statement::bind_metadata`].
pub(super) const SET_METADATA: &str = "display_name = $1, external_id = $2, labels = $3";

impl Statement {
    /// Binds the display name, the external ID and the labels, in that order.
    pub(super) fn bind_metadata(self, metadata: &Metadata) -> Self {
        let labels = serde_json::Value::from_iter(metadata.labels.clone()).to_string();
        self.bind(&metadata.display_name)
            .bind(&metadata.external_id)
            .bind(labels)
    }
}

impl Transaction {
    /// Rolls back if `result` is an error. Dropping the transaction instead would close its
    /// connection, which is too expensive for an ordinary rejection.
    pub(crate) async fn continue_if_ok<T>(self, result: Result<T>) -> Result<(Self, T)> {
        match result {
            Ok(value) => Ok((self, value)),
            // After a database error, the connection may not respond.
            Err(error @ (StoreError::Unavailable { .. } | StoreError::Database { .. })) => {
                Err(error)
            }
            Err(error) => self.rollback().await.and(Err(error)),
        }
    }
}

pub(super) fn metadata_from_row(row: &DbRow) -> Result<Metadata> {
    let labels = row.text("labels")?;
    Ok(Metadata {
        display_name: row.text("display_name")?,
        external_id: row.text("external_id")?,
        labels: serde_json::from_str(&labels)
            .map_err(|_| StoreError::corrupt("labels", &labels))?,
    })
}

/// Fails if `holders` returns the `name` of an object. Unlike a unique index, this tells a
/// duplicate external ID from a duplicate name. The result holds until the commit.
pub(super) async fn ensure_external_id_is_free(
    tx: &mut Transaction,
    what: &'static str,
    external_id: &str,
    holders: Statement,
) -> Result<()> {
    if external_id.is_empty() {
        return Ok(());
    }
    tx.lock_value(external_id).await?;
    match holders.fetch_optional(tx, |row| row.text("name")).await? {
        Some(name) => Err(StoreError::ExternalIdInUse { what, name }),
        None => Ok(()),
    }
}
