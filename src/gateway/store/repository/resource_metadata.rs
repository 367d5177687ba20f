//! The display name, external ID and labels of each resource.

use std::collections::BTreeMap;

use warren_core::{
    id::{GroupId, Name},
    metadata::{Metadata, MetadataUpdate},
};

use super::{ResourceMetadataRepository, metadata::metadata_from_row};
use crate::{
    Keys, Result, StoreError, Updated,
    db::{DbRow, Owner, Transaction, WriteLock, sql},
};

impl ResourceMetadataRepository<'_> {
    /// Returns the metadata of every resource in `groups` that has any, by group and resource.
    pub async fn list_changed(
        self,
        groups: &Keys<GroupId>,
    ) -> Result<BTreeMap<GroupId, BTreeMap<Name, Metadata>>> {
        let query = sql(
            "list resource metadata",
            "SELECT * FROM resource_metadata WHERE TRUE",
        );
        let entries = query
            .fetch_valid(self.db, "group_id", groups, |row| {
                Ok((row.parse("group_id")?, entry_from_row(row)?))
            })
            .await?;

        let mut all = BTreeMap::<GroupId, BTreeMap<_, _>>::new();
        for (group, (resource, metadata)) in entries {
            all.entry(group).or_default().insert(resource, metadata);
        }
        Ok(all)
    }

    /// Returns the metadata of each of a group's resources that has any.
    pub async fn list_in_group(self, group: GroupId) -> Result<BTreeMap<Name, Metadata>> {
        let query = sql(
            "list resource metadata",
            "SELECT * FROM resource_metadata WHERE group_id = $1",
        );
        Ok(query
            .bind(group)
            .fetch_all(self.db, entry_from_row)
            .await?
            .into_iter()
            .collect())
    }

    /// Updates a resource's metadata. If another resource of the group has the external ID,
    /// `keeps_id` says whether that resource still needs it. If not, the ID is taken from it.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::InvalidMetadata`], [`StoreError::ExternalIdInUse`] or a database
    /// error.
    pub async fn update(
        self,
        group: GroupId,
        resource: &Name,
        update: &MetadataUpdate,
        keeps_id: impl FnOnce(&Name) -> bool + Send,
    ) -> Result<Updated<Metadata>> {
        let op = "save resource metadata";
        let mut tx = self
            .db
            .begin(op, WriteLock::Exclusive(Owner::Group(group)))
            .await?;

        let query = sql(
            op,
            "SELECT * FROM resource_metadata WHERE group_id = $1 AND resource = $2",
        );
        let old = query
            .bind(group)
            .bind(resource)
            .fetch_optional(&mut tx, metadata_from_row)
            .await?
            .unwrap_or_default();
        let (mut tx, new) = tx
            .continue_if_ok(old.updated(update).map_err(StoreError::from))
            .await?;

        // The ID is taken from its holder first. The rollback returns it if the holder still needs it.
        let holder: Option<Name> = sql(
            op,
            "UPDATE resource_metadata SET external_id = '' \
             WHERE group_id = $1 AND resource <> $2 AND external_id = $3 AND external_id <> '' RETURNING resource",
        )
        .bind(group)
        .bind(resource)
        .bind(&new.external_id)
        .fetch_optional(&mut tx, |row| row.parse("resource"))
        .await?;
        if let Some(holder) = holder
            && keeps_id(&holder)
        {
            tx.rollback().await?;
            return Err(StoreError::ExternalIdInUse {
                what: "resource",
                name: holder.to_string(),
            });
        }

        // A resource without metadata has no row.
        delete(&mut tx, group, resource).await?;
        if new != Metadata::default() {
            let insert = "INSERT INTO resource_metadata (display_name, external_id, labels, group_id, resource) \
                          VALUES ($1, $2, $3, $4, $5)";
            sql(op, insert)
                .bind_metadata(&new)
                .bind(group)
                .bind(resource)
                .execute(&mut tx)
                .await?;
        }

        tx.context()
            .amend_entry(|entry| entry.changes.extend(old.diff(&new)));
        tx.commit().await?;
        Ok(Updated { old, new })
    }
}

async fn delete(tx: &mut Transaction, group: GroupId, resource: &Name) -> Result<()> {
    let delete = sql(
        "delete resource metadata",
        "DELETE FROM resource_metadata WHERE group_id = $1 AND resource = $2",
    );
    delete
        .bind(group)
        .bind(resource)
        .execute(tx)
        .await
        .map(drop)
}

fn entry_from_row(row: &DbRow) -> Result<(Name, Metadata)> {
    Ok((row.parse("resource")?, metadata_from_row(row)?))
}
