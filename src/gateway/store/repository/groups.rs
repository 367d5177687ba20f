//! Agent groups.

use std::collections::BTreeMap;

use serde_json::Value;
use warren_core::{
    id::{AgentId, GroupId},
    metadata::MetadataUpdate,
};
use warren_identity::bearer_secret::hash_secret;

use super::{
    GroupRepository, agents, callers, lifecycle_events,
    metadata::{SET_METADATA, ensure_external_id_is_free, metadata_from_row},
    registration_tokens, revocations, users,
};
use crate::{
    Credential, GroupRecord, Keys, Result, Revocation, Scope, Store, StoreError, Updated,
    clock::now_ms,
    db::{DbRow, Owner, SqlExecutor, Transaction, WriteLock, map_unique_violation, not_found, sql},
};

/// Selects the groups that have not been deleted, with their customers.
const SELECT: &str = "SELECT g.id, g.name, g.created_s, g.adopted, g.generation, g.expected_agents, \
    g.display_name, g.external_id, g.labels, c.id AS customer, c.name AS customer_name \
    FROM groups g LEFT JOIN customers c ON c.id = g.customer WHERE g.deleted_s IS NULL";

impl GroupRepository<'_> {
    /// Creates a group. Names and external IDs are unique per customer, and among the groups
    /// without one.
    ///
    /// # Errors
    ///
    /// Fails if the name or external ID is in use, the customer does not exist or the database
    /// operation fails.
    pub async fn create(self, group: &GroupRecord) -> Result<()> {
        let op = "create a group";
        let owner = match &group.customer {
            Some(customer) => Owner::Customer(customer.id),
            None => Owner::Global,
        };
        let mut tx = self.db.begin(op, WriteLock::Shared(owner)).await?;
        let checked = check_external_id(&mut tx, group).await;
        let (mut tx, ()) = tx.continue_if_ok(checked).await?;

        // The customer may just have been soft-deleted, which the foreign key would not catch.
        let created = sql(
            op,
            "INSERT INTO groups (id, name, customer, created_s, generation, expected_agents, display_name, \
             external_id, labels, adopted, sort_key) SELECT $1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11 \
             WHERE $3 IS NULL OR EXISTS (SELECT 1 FROM customers WHERE id = $3 AND deleted_s IS NULL)",
        )
        .bind(group.id)
        .bind(&group.name)
        .bind_optional(group.customer.as_ref().map(|customer| customer.id))
        .bind(group.created_s)
        .bind(group.generation)
        .bind(group.expected_agents)
        .bind_metadata(&group.metadata)
        .bind(group.is_adopted)
        .bind(Scope::from(group).sort_key(""))
        .execute(&mut tx)
        .await
        .map_err(|error| map_unique_violation(error, "group", group.label()))?;

        if created == 0
            && let Some(customer) = &group.customer
        {
            tx.rollback().await?;
            return Err(not_found("customer", &customer.name));
        }
        tx.commit().await
    }

    /// Updates a group's metadata and, if it is given, its expected number of agents.
    ///
    /// # Errors
    ///
    /// Fails if the group does not exist, the result is invalid, the external ID is in use, or the
    /// database operation fails.
    pub async fn update(
        self,
        id: GroupId,
        update: &MetadataUpdate,
        expected_agents: Option<u32>,
    ) -> Result<Updated<GroupRecord>> {
        let op = "update a group";
        let mut tx = self
            .db
            .begin(op, WriteLock::Exclusive(Owner::Group(id)))
            .await?;
        let checked = prepare_update(&mut tx, id, update, expected_agents).await;
        let (mut tx, Updated { old, new }) = tx.continue_if_ok(checked).await?;

        let query = sql(
            op,
            format!("UPDATE groups SET {SET_METADATA}, expected_agents = $4 WHERE id = $5"),
        );
        query
            .bind_metadata(&new.metadata)
            .bind(new.expected_agents)
            .bind(id)
            .execute(&mut tx)
            .await?;

        tx.context()
            .amend_entry(|entry| entry.changes.extend(new.diff_from(Some(&old))));
        tx.commit().await?;
        Ok(Updated { old, new })
    }

    /// Returns a group, unless it has been deleted.
    pub async fn get(self, id: GroupId) -> Result<Option<GroupRecord>> {
        fetch(self.db, id).await
    }

    /// Lists those of `groups` that exist, in no order.
    pub async fn list_changed(self, groups: &Keys<GroupId>) -> Result<Vec<GroupRecord>> {
        sql("read groups", SELECT)
            .fetch_changed(self.db, "g.id", groups, group_from_row)
            .await
    }

    /// Returns the ServiceAccount rules of each of `groups` that has some, as a JSON array.
    pub async fn list_service_accounts(
        self,
        groups: &Keys<GroupId>,
    ) -> Result<BTreeMap<GroupId, String>> {
        let text = "SELECT id, service_accounts FROM groups WHERE service_accounts <> '' AND deleted_s IS NULL";
        let rows = sql("list service accounts", text)
            .fetch_changed(self.db, "id", groups, |row| {
                Ok((row.parse("id")?, row.text("service_accounts")?))
            })
            .await?;
        Ok(rows.into_iter().collect())
    }

    /// Replaces a group's ServiceAccount rules. The store does not interpret them.
    pub async fn set_service_accounts(self, id: GroupId, rules: &[Value]) -> Result<()> {
        let mut tx = self
            .db
            .begin(
                "save service accounts",
                WriteLock::Exclusive(Owner::Group(id)),
            )
            .await?;
        replace_service_accounts(&mut tx, id, rules).await?;
        tx.commit().await
    }

    /// Deletes a group with its users, callers and listeners, and revokes its agents and tokens.
    /// Returns the newly revoked agents.
    ///
    /// # Errors
    ///
    /// Returns [`NotFound`](crate::StoreError::NotFound) if the group does not exist, or a database
    /// error.
    pub async fn delete(self, id: GroupId, now_s: u64) -> Result<Vec<AgentId>> {
        let op = "delete a group";
        let mut tx = self
            .db
            .begin(op, WriteLock::Exclusive(Owner::Group(id)))
            .await?;

        let deleted = sql(
            op,
            "UPDATE groups SET deleted_s = $1 WHERE id = $2 AND deleted_s IS NULL",
        )
        .bind(now_s)
        .bind(id)
        .execute(&mut tx)
        .await?;
        if deleted == 0 {
            tx.rollback().await?;
            return Err(not_found("group", id));
        }

        let agents = revoke_agents(&mut tx, op, id, now_s).await?;

        // Only tokens that are not yet marked as revoked get a record, so that comes first.
        registration_tokens::record_all_revoked(&mut tx, id).await?;
        replace_service_accounts(&mut tx, id, &[]).await?;
        sql(
            op,
            "UPDATE tokens SET revoked_s = $1 WHERE group_id = $2 AND revoked_s IS NULL",
        )
        .bind(now_s)
        .bind(id)
        .execute(&mut tx)
        .await?;

        super::group_states::delete(&mut tx, id).await?;
        for table in ["resource_metadata", "resource_history"] {
            let delete = format!("DELETE FROM {table} WHERE group_id = $1");
            sql(op, delete).bind(id).execute(&mut tx).await?;
        }
        users::delete_in_scope(&mut tx, &id.to_string()).await?;
        callers::delete_in_scope(&mut tx, &id.to_string()).await?;
        lifecycle_events::ensure_state(&mut tx, id).await?;
        super::dedicated_ports::release_group(&mut tx, id).await?;

        tx.commit().await?;
        Ok(agents)
    }
}

/// Returns a group before and after the update, without writing anything.
async fn prepare_update(
    tx: &mut Transaction,
    id: GroupId,
    update: &MetadataUpdate,
    expected_agents: Option<u32>,
) -> Result<Updated<GroupRecord>> {
    let old = fetch(&mut *tx, id)
        .await?
        .ok_or_else(|| not_found("group", id))?;
    let new = GroupRecord {
        metadata: old.metadata.updated(update)?,
        expected_agents: expected_agents.unwrap_or(old.expected_agents),
        ..old.clone()
    };
    check_external_id(tx, &new).await?;
    Ok(Updated { old, new })
}

/// Revokes a group's remaining agents, and returns them.
async fn revoke_agents(
    tx: &mut Transaction,
    op: &'static str,
    group: GroupId,
    now_s: u64,
) -> Result<Vec<AgentId>> {
    let select =
        "SELECT id FROM agents WHERE group_id = $1 AND revoked_s IS NULL ORDER BY enrolled_s, id";
    let agents: Vec<AgentId> = sql(op, select)
        .bind(group)
        .fetch_all(&mut *tx, |row| row.parse("id"))
        .await?;

    let revoke = "UPDATE agents SET revoked_s = $1 WHERE group_id = $2 AND revoked_s IS NULL";
    sql(op, revoke)
        .bind(now_s)
        .bind(group)
        .execute(&mut *tx)
        .await?;

    let revoked = agents.iter().map(|agent| agents::revocation_of(*agent));
    revocations::record(tx, Vec::from_iter(revoked)).await?;
    Ok(agents)
}

impl Store {
    /// Like [`GroupRepository::get`], during an outage from the view.
    pub async fn read_group(&self, id: GroupId) -> Result<Option<GroupRecord>> {
        let read = self.groups().get(id).await;
        self.view()
            .or_cached(read, |records| records.group(id).cloned().map(Some))
    }
}

/// Saves a group's rules, and records the revocation of those that it no longer has.
async fn replace_service_accounts(
    tx: &mut Transaction,
    id: GroupId,
    rules: &[Value],
) -> Result<()> {
    let mut removed = read_service_accounts(tx, id).await?;
    removed.retain(|rule| !rules.contains(rule));
    for rule in &removed {
        let credential = Credential::ServiceAccount(id, hash_secret(&rule.to_string()));
        revocations::record(tx, [Revocation::new(credential, None, now_ms())]).await?;
    }
    write_service_accounts(tx, id, rules).await
}

/// Removes the rule with this hash, without recording a revocation. Returns whether the group had
/// it.
pub(super) async fn remove_service_account(
    tx: &mut Transaction,
    id: GroupId,
    hash: [u8; 32],
) -> Result<bool> {
    let mut rules = read_service_accounts(tx, id).await?;
    let Some(position) = rules
        .iter()
        .position(|rule| hash_secret(&rule.to_string()) == hash)
    else {
        return Ok(false);
    };
    rules.remove(position);
    write_service_accounts(tx, id, &rules).await?;
    Ok(true)
}

async fn read_service_accounts(tx: &mut Transaction, id: GroupId) -> Result<Vec<Value>> {
    let text = "SELECT service_accounts FROM groups WHERE id = $1 AND service_accounts <> ''";
    let query = sql("read service accounts", text).bind(id);
    let Some(found) = query
        .fetch_optional(tx, |row| row.text("service_accounts"))
        .await?
    else {
        return Ok(Vec::new());
    };
    serde_json::from_str(&found).map_err(|_| StoreError::corrupt("service_accounts", &found))
}

async fn write_service_accounts(tx: &mut Transaction, id: GroupId, rules: &[Value]) -> Result<()> {
    let text = if rules.is_empty() {
        String::new()
    } else {
        Value::from(rules).to_string()
    };
    let update = sql(
        "save service accounts",
        "UPDATE groups SET service_accounts = $2 WHERE id = $1",
    );
    update.bind(id).bind(text).execute(tx).await.map(drop)
}

/// Ignores a group of the same name, so that a repeated creation fails for its name.
async fn check_external_id(tx: &mut Transaction, group: &GroupRecord) -> Result<()> {
    let holders = sql(
        "check an external ID",
        "SELECT name FROM groups WHERE coalesce(customer, '') = $1 AND external_id = $2 AND external_id <> '' \
         AND name <> $3 AND deleted_s IS NULL",
    )
    .bind(group.customer.as_ref().map(|customer| customer.id.to_string()).unwrap_or_default())
    .bind(&group.metadata.external_id)
    .bind(&group.name);
    ensure_external_id_is_free(tx, "group", &group.metadata.external_id, holders).await
}

pub(super) async fn fetch(
    executor: impl Into<SqlExecutor<'_>>,
    id: GroupId,
) -> Result<Option<GroupRecord>> {
    sql("read a group", format!("{SELECT} AND g.id = $1"))
        .bind(id)
        .fetch_optional(executor, group_from_row)
        .await
}

pub(super) fn group_from_row(row: &DbRow) -> Result<GroupRecord> {
    Ok(GroupRecord {
        id: row.parse("id")?,
        name: row.parse("name")?,
        customer: users::customer_ref_from_row(row, "customer", "customer_name")?,
        created_s: row.number("created_s")?,
        is_adopted: row.flag("adopted")?,
        generation: row.number("generation")?,
        expected_agents: row.number("expected_agents")?,
        metadata: metadata_from_row(row)?,
    })
}
