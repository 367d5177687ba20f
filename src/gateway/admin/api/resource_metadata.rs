//! Resource metadata, which is not part of a group's config and never reaches its agents.
//!
//! Changing it therefore needs no quorum, creates no config revision and restarts no health check.

use warren_core::{id::Name, metadata::MetadataUpdate};
use warren_problem::Problem;
use warren_store::{GroupRecord, OwnedKey, StoreError};

use super::{ScopedApi, group_agent_status::routing_table, owner_warning::warn_if_part_is_owned};

/// Fails if [`update_resource_metadata`] would. Call it before committing the rest of a change.
pub(crate) async fn check_resource_metadata(
    api: &ScopedApi,
    group: &GroupRecord,
    name: &Name,
    update: &MetadataUpdate,
) -> Result<(), Problem> {
    let mut all = api
        .store
        .checked_for_group(group)?
        .resource_metadata()
        .list_in_group(group.id)
        .await?;
    let id = all
        .remove(name)
        .unwrap_or_default()
        .updated(update)?
        .external_id;

    if !id.is_empty()
        && let Some((holder, _)) = all.iter().find(|(_, other)| other.external_id == id)
        && routing_table(api, group).resources.contains_key(holder)
    {
        return Err(StoreError::ExternalIdInUse {
            what: "resource",
            name: holder.to_string(),
        }
        .into());
    }

    Ok(())
}

pub(crate) async fn update_resource_metadata(
    api: &ScopedApi,
    group: &GroupRecord,
    name: &Name,
    update: &MetadataUpdate,
) -> Result<(), Problem> {
    let resource = OwnedKey::resource(group.id, name);
    warn_if_part_is_owned(api, "group", &group.label(), group.id, |key| {
        *key == resource
    })
    .await?;

    let view = routing_table(api, group);
    let rows = api.store.checked_for_group(group)?.resource_metadata();
    rows.update(group.id, name, update, |other: &Name| {
        view.resources.contains_key(other)
    })
    .await?;
    Ok(())
}
