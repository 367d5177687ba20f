//! Callers and their access grants.

use warren_core::id::{CallerId, Name};

use super::{CallerRepository, DedicatedPortRepository, revocations, users};
use crate::{
    CallerRecord, Credential, Keys, PortRecord, ResourceGrant, Result, Revocation, StoreError,
    clock::now_ms,
    db::{DbRow, Owner, Statement, Transaction, WriteLock, map_unique_violation, not_found, sql},
    repository::DELETE_BATCH_SIZE,
};

pub mod dedicated_ports;
mod leases;

/// Selects callers together with the names of their customer and group.
const SELECT: &str = "SELECT u.*, c.name AS customer_name, g.name AS group_name, o.id AS owner, o.name AS owner_name \
     FROM callers u LEFT JOIN customers c ON c.id = u.customer LEFT JOIN groups g ON g.id = u.group_id \
     LEFT JOIN customers o ON o.id = g.customer";

impl CallerRepository<'_> {
    /// Creates a caller. Names are unique per scope, but an expired caller is replaced.
    ///
    /// # Errors
    ///
    /// Fails if the name is in use, a declared token was revoked, the scope does not exist or the
    /// database operation fails.
    pub async fn create(self, caller: &CallerRecord) -> Result<()> {
        // A declared token must not be revoked between its check and the commit.
        let lock = if caller.is_token_declared {
            WriteLock::Exclusive(Owner::from(&caller.scope))
        } else {
            WriteLock::Shared(Owner::from(&caller.scope))
        };
        let mut tx = self.db.begin("create a caller", lock).await?;
        insert(&mut tx, caller).await?;
        tx.commit().await
    }

    /// Lists the callers, in all scopes, whose ID or unqualified name is `text`.
    pub async fn list_by_id_or_name(self, text: &Name) -> Result<Vec<CallerRecord>> {
        let query = format!("{SELECT} WHERE u.id = $1 OR u.name = $1 ORDER BY u.id");
        sql("find callers", query)
            .bind(text)
            .fetch_all(self.db, caller_from_row)
            .await
    }

    /// Lists those of `callers` that exist, in no order.
    pub(crate) async fn list_changed(self, callers: &Keys<CallerId>) -> Result<Vec<CallerRecord>> {
        let query = sql("read callers", format!("{SELECT} WHERE true"));
        query
            .fetch_valid(self.db, "u.id", callers, caller_from_row)
            .await
    }

    /// Saves a caller's grants and, unless its token was rotated meanwhile, its expiration time and
    /// that its token is declared.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::NotFound`] if the caller does not exist, or a database error.
    pub async fn update(self, caller: &CallerRecord) -> Result<()> {
        // If the token was rotated meanwhile, the new token keeps its own expiration time.
        let query = "UPDATE callers SET allowed_resources = $1, \
                   expires_s = CASE WHEN token_hash = $3 THEN $4 ELSE expires_s END, \
                   token_declared = CASE WHEN token_hash = $3 AND $5 = 1 THEN 1 ELSE token_declared END WHERE id = $2";
        let update = sql("update a caller's allowed resources", query)
            .bind(encode_grants(&caller.allow))
            .bind(caller.id)
            .bind(&caller.token_hash)
            .bind(caller.expires_s)
            .bind(caller.is_token_declared);
        let tx = self
            .db
            .begin(
                update.operation(),
                WriteLock::Exclusive(Owner::from(&caller.scope)),
            )
            .await?;
        commit_update(tx, caller.id, update).await
    }

    /// Saves a caller's new token and expiration time. The old token becomes invalid at once.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::NotFound`] if the caller does not exist, [`StoreError::TokenRevoked`]
    /// if the new token was revoked earlier, or a database error.
    pub async fn rotate_token(self, caller: &CallerRecord) -> Result<()> {
        let query = "UPDATE callers SET token_hash = $1, expires_s = $2, created_s = $3, scram_verifier = $4, \
                   creator_id = $6, creator_name = $7, token_declared = $8 WHERE id = $5";
        let update = sql("rotate a caller's token", query)
            .bind(&caller.token_hash)
            .bind(caller.expires_s)
            .bind(caller.created_s)
            .bind(caller.scram_verifier.clone())
            .bind(caller.id)
            .bind_creator(caller.creator.as_ref())
            .bind(caller.is_token_declared);

        let mut tx = self
            .db
            .begin(
                update.operation(),
                WriteLock::Exclusive(Owner::from(&caller.scope)),
            )
            .await?;
        revocations::reject_revoked_token(&mut tx, caller.token_hash).await?;
        commit_update(tx, caller.id, update).await
    }

    /// Deletes a caller, and releases its dedicated ports.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::NotFound`] if the caller does not exist, or a database error.
    pub async fn delete(self, id: CallerId) -> Result<()> {
        DedicatedPortRepository { db: self.db }
            .delete_caller(id)
            .await
    }

    /// Deletes a caller whose token passes to another caller, and therefore is not revoked.
    pub async fn delete_for_rename(self, caller: &CallerRecord) -> Result<()> {
        let mut tx = self
            .db
            .begin(
                "delete a caller",
                WriteLock::Exclusive(Owner::from(&caller.scope)),
            )
            .await?;
        if delete_row(&mut tx, caller.id).await?.is_some() {
            let revocation =
                Revocation::new(Credential::Caller(caller.id), caller.expires_s, now_ms());
            revocations::record(&mut tx, [revocation]).await?;
        }
        tx.commit().await
    }

    /// Deletes a batch of the callers without dedicated ports that expired before `before_s`, or
    /// before `leases_before_s` if they are leases. Returns how many.
    pub async fn delete_expired(self, before_s: u64, leases_before_s: u64) -> Result<u64> {
        let text = format!(
            "DELETE FROM callers WHERE expires_s < $2 AND id IN (SELECT id FROM callers WHERE expires_s < $2 \
             AND dedicated_port IS NULL AND (expires_s < $1 OR lease = 1) LIMIT {DELETE_BATCH_SIZE})"
        );
        sql("delete expired callers", text)
            .bind(before_s)
            .bind(leases_before_s)
            .execute(self.db)
            .await
    }
}

async fn fetch(tx: &mut Transaction, id: CallerId) -> Result<Option<CallerRecord>> {
    let query = sql("read a caller", format!("{SELECT} WHERE u.id = $1"));
    query.bind(id).fetch_optional(tx, caller_from_row).await
}

/// Runs `update`, and records what it takes away from the caller.
async fn commit_update(mut tx: Transaction, id: CallerId, update: Statement) -> Result<()> {
    let before = fetch(&mut tx, id)
        .await?
        .ok_or_else(|| not_found("caller", id));
    let (mut tx, before) = tx.continue_if_ok(before).await?;
    update.execute(&mut tx).await?;
    let after = fetch(&mut tx, id).await?;
    revocations::record(
        &mut tx,
        Revocation::of_caller(&before, after.as_ref(), now_ms()),
    )
    .await?;
    tx.commit().await
}

/// Deletes and revokes the callers of the customer or group with this ID.
pub(super) async fn delete_in_scope(tx: &mut Transaction, scope_id: &str) -> Result<()> {
    let op = "delete callers";
    let query = sql(
        op,
        format!("{SELECT} WHERE u.customer = $1 OR u.group_id = $1"),
    );
    let callers = query
        .bind(scope_id)
        .fetch_all(&mut *tx, caller_from_row)
        .await?;

    let mut revoked = Vec::new();
    for caller in &callers {
        revoked.extend(Revocation::of_caller(caller, None, now_ms()));
    }
    revocations::record(tx, revoked).await?;

    dedicated_ports::release_in_scope(tx, scope_id).await?;
    let delete = sql(
        op,
        "DELETE FROM callers WHERE customer = $1 OR group_id = $1",
    );
    delete.bind(scope_id).execute(tx).await.map(drop)
}

/// Deletes a caller without recording a revocation. Returns the released ports, or `None` if it
/// does not exist.
pub(super) async fn delete_row(
    tx: &mut Transaction,
    id: CallerId,
) -> Result<Option<Vec<PortRecord>>> {
    let delete = sql("delete a caller", "DELETE FROM callers WHERE id = $1").bind(id);
    if delete.execute(&mut *tx).await? == 0 {
        return Ok(None);
    }

    dedicated_ports::release_all_of(tx, id).await.map(Some)
}

/// Leaves the caller that has this token without a token or ports, until it is rotated. Returns its
/// ID.
pub(super) async fn discard_token(
    tx: &mut Transaction,
    hash: [u8; 32],
) -> Result<Option<CallerId>> {
    let text = "UPDATE callers SET token_hash = $2, scram_verifier = NULL WHERE token_hash = $1 RETURNING id";
    let update = sql("revoke a caller's token", text)
        .bind(&hash)
        .bind(&revocations::unusable_hash());
    let id = update
        .fetch_optional(&mut *tx, |row| row.parse("id"))
        .await?;
    if let Some(id) = id {
        dedicated_ports::release_all_of(tx, id).await?;
    }
    Ok(id)
}

/// Removes the grants that `grant` includes, with their dedicated ports. Returns whether there were
/// any.
pub(super) async fn remove_grant(
    tx: &mut Transaction,
    id: CallerId,
    grant: &ResourceGrant,
) -> Result<bool> {
    let Some(before) = fetch(tx, id).await? else {
        return Ok(false);
    };
    let mut after = before.clone();
    after.allow.retain(|held| !grant.includes(held));
    Ok(after != before
        && dedicated_ports::replace_caller(tx, &before, &after)
            .await?
            .is_some())
}

/// Makes a caller expire by `expires_s`. Returns whether that is earlier than before.
pub(super) async fn limit_lifetime(
    tx: &mut Transaction,
    id: CallerId,
    expires_s: u64,
) -> Result<bool> {
    let Some(before) = fetch(tx, id)
        .await?
        .filter(|caller| !caller.is_expired(expires_s))
    else {
        return Ok(false);
    };
    let after = CallerRecord {
        expires_s: Some(expires_s),
        ..before.clone()
    };
    Ok(dedicated_ports::replace_caller(tx, &before, &after)
        .await?
        .is_some())
}

async fn insert(tx: &mut Transaction, caller: &CallerRecord) -> Result<()> {
    let op = "create a caller";
    if caller.is_token_declared {
        revocations::reject_revoked_token(tx, caller.token_hash).await?;
    }

    let inserted = insert_row(caller, "ON CONFLICT DO NOTHING")
        .execute(&mut *tx)
        .await?;
    if inserted > 0 {
        return Ok(());
    }

    // An expired caller gives up its name.
    let text = "DELETE FROM callers WHERE name = $1 AND coalesce(group_id, customer, '') = $2 AND expires_s <= $3 \
         RETURNING id";
    let delete = sql(op, text)
        .bind(&caller.name)
        .bind(users::scope_key(&caller.scope))
        .bind(caller.created_s);
    if let Some(expired) = delete
        .fetch_optional(&mut *tx, |row| row.parse("id"))
        .await?
    {
        dedicated_ports::release_all_of(tx, expired).await?;
    }

    let inserted = insert_row(caller, "")
        .execute(tx)
        .await
        .map_err(|error| map_unique_violation(error, "caller", &caller.name))?;
    if inserted == 0 {
        return Err(not_found(
            "customer or group",
            caller.scope.label().unwrap_or_default(),
        ));
    }
    Ok(())
}

/// Inserts nothing if the caller's scope was deleted.
fn insert_row(caller: &CallerRecord, clauses: &str) -> Statement {
    let (customer, group) = users::scope_columns(&caller.scope);
    let insert = "INSERT INTO callers (id, name, customer, group_id, allowed_resources, created_s, token_hash, expires_s, scram_verifier, \
                  creator_id, creator_name, dedicated_port, token_declared, sort_key, lease) \
                  SELECT $1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15 \
                  WHERE ($3 IS NULL OR EXISTS (SELECT 1 FROM customers WHERE id = $3 AND deleted_s IS NULL)) \
                  AND ($4 IS NULL OR EXISTS (SELECT 1 FROM groups WHERE id = $4 AND deleted_s IS NULL))";
    sql("create a caller", format!("{insert} {clauses}"))
        .bind(caller.id)
        .bind(&caller.name)
        .bind(customer)
        .bind(group)
        .bind(encode_grants(&caller.allow))
        .bind(caller.created_s)
        .bind(&caller.token_hash)
        .bind(caller.expires_s)
        .bind(caller.scram_verifier.clone())
        .bind_creator(caller.creator.as_ref())
        .bind_optional(caller.dedicated_port.as_ref())
        .bind(caller.is_token_declared)
        .bind(caller.scope.sort_key(caller.name.as_str()))
        .bind(caller.is_lease)
}

fn encode_grants(grants: &[ResourceGrant]) -> String {
    grants
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join("\n")
}

fn grants_from_row(row: &DbRow) -> Result<Vec<ResourceGrant>> {
    let grants = row.text("allowed_resources")?;
    grants
        .lines()
        .map(|grant| {
            grant
                .parse()
                .map_err(|()| StoreError::corrupt("allowed_resources", grant))
        })
        .collect()
}

pub(super) fn caller_from_row(row: &DbRow) -> Result<CallerRecord> {
    Ok(CallerRecord {
        id: row.parse("id")?,
        name: row.parse("name")?,
        scope: users::scope_from_row(row)?,
        allow: grants_from_row(row)?,
        created_s: row.number("created_s")?,
        token_hash: row.hash("token_hash")?,
        is_token_declared: row.flag("token_declared")?,
        is_lease: row.flag("lease")?,
        scram_verifier: row.get("scram_verifier")?,
        expires_s: row.number_optional("expires_s")?,
        creator: users::creator_from_row(row)?,
        dedicated_port: row.parse_optional("dedicated_port")?,
    })
}
