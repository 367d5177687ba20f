//! Users of the admin API.

use warren_core::id::UserId;

use super::{UserRepository, revocations};
use crate::{
    Creator, CustomerRef, GroupRef, Keys, PreviousToken, Result, Revocation, Scope, StoreError,
    UserRecord, UserToken,
    clock::now_ms,
    db::{DbRow, Owner, Statement, Transaction, WriteLock, map_unique_violation, not_found, sql},
};

pub mod console_sessions;

/// SQL condition for global admins whose API token is valid at time `$2`. The last of them cannot
/// be deleted. SSO users do not count, because the identity provider may be down.
const IS_GLOBAL_ADMIN: &str = "(role = 'admin' AND customer IS NULL AND group_id IS NULL AND sso_subject IS NULL \
     AND (expires_s IS NULL OR expires_s > $2))";

/// The columns and tables that select users together with the names of their customer and group.
pub(super) const USER_COLUMNS: &str =
    "u.*, c.name AS customer_name, g.name AS group_name, o.id AS owner, o.name AS owner_name";
pub(super) const USER_TABLES: &str = "users u LEFT JOIN customers c ON c.id = u.customer \
     LEFT JOIN groups g ON g.id = u.group_id LEFT JOIN customers o ON o.id = g.customer";

impl UserRepository<'_> {
    /// Creates a user. Names are unique per scope.
    ///
    /// # Errors
    ///
    /// Fails if the name is in use, the token was revoked, the scope does not exist or the database
    /// operation fails.
    pub async fn create(self, user: &UserRecord) -> Result<()> {
        let op = "create a user";
        let mut tx = self
            .db
            .begin(op, WriteLock::Shared(Owner::from(&user.scope)))
            .await?;
        revocations::reject_revoked_token(&mut tx, user.token.hash).await?;
        insert(&mut tx, op, user).await?;
        tx.commit().await
    }

    /// Creates a user, or sets the role and token of the user with the same name and scope, who
    /// keeps its ID.
    ///
    /// # Errors
    ///
    /// Fails if the token was revoked, the scope does not exist or the database operation fails.
    pub async fn upsert(self, user: &UserRecord) -> Result<()> {
        let op = "replace a user";
        let mut tx = self
            .db
            .begin(op, WriteLock::Exclusive(Owner::from(&user.scope)))
            .await?;
        revocations::reject_revoked_token(&mut tx, user.token.hash).await?;

        let namesake = select(
            op,
            "u.name = $1 AND coalesce(u.group_id, u.customer, '') = $2",
        )
        .bind(&user.name)
        .bind(scope_key(&user.scope));
        let Some(before) = namesake.fetch_optional(&mut tx, user_from_row).await? else {
            insert(&mut tx, op, user).await?;
            return tx.commit().await;
        };

        record_revocations(&mut tx, &before, Some(user)).await?;
        let query = "UPDATE users SET role = $1, token_hash = $2, token_created_s = $3, expires_s = $4, previous_token_hash = $5, \
                   previous_expires_s = $6 WHERE id = $7";
        bind_token(sql(op, query).bind(user.role.into_str()), user)
            .bind(before.id)
            .execute(&mut tx)
            .await?;
        tx.commit().await
    }

    /// Saves a user's current token, previous token and creator.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::NotFound`] if the user does not exist, or a database error.
    pub async fn update_token(self, user: &UserRecord) -> Result<()> {
        let op = "renew a user's token";
        let mut tx = self
            .db
            .begin(op, WriteLock::Exclusive(Owner::from(&user.scope)))
            .await?;

        let before = fetch(&mut tx, user.id)
            .await?
            .ok_or_else(|| not_found("user", user.id));
        let (mut tx, before) = tx.continue_if_ok(before).await?;

        record_revocations(&mut tx, &before, Some(user)).await?;
        let query = "UPDATE users SET token_hash = $1, token_created_s = $2, expires_s = $3, previous_token_hash = $4, \
                   previous_expires_s = $5, creator_id = $7, creator_name = $8 WHERE id = $6";
        let update = bind_token(sql(op, query), user)
            .bind(user.id)
            .bind_creator(user.creator.as_ref());
        update.execute(&mut tx).await?;
        tx.commit().await
    }

    /// Lists users by scope and name.
    pub async fn list(self) -> Result<Vec<UserRecord>> {
        let order = "ORDER BY coalesce(c.name, o.name, ''), coalesce(g.name, ''), u.name";
        sql(
            "list users",
            format!("SELECT {USER_COLUMNS} FROM {USER_TABLES} {order}"),
        )
        .fetch_all(self.db, user_from_row)
        .await
    }

    /// Lists those of `users` that exist, in no order.
    pub(crate) async fn list_changed(self, users: &Keys<UserId>) -> Result<Vec<UserRecord>> {
        select("read users", "true")
            .fetch_valid(self.db, "u.id", users, user_from_row)
            .await
    }

    /// Deletes a user.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::LastAdmin`] for the last global admin with a valid token,
    /// [`StoreError::NotFound`] if the user does not exist, or a database error.
    pub async fn delete(self, id: UserId, now_s: u64) -> Result<()> {
        let op = "delete a user";
        let mut tx = self
            .db
            .begin(op, WriteLock::Exclusive(Owner::User(id)))
            .await?;

        let user = fetch(&mut tx, id)
            .await?
            .ok_or_else(|| not_found("user", id));
        let (mut tx, user) = tx.continue_if_ok(user).await?;

        record_revocations(&mut tx, &user, None).await?;
        let delete = format!(
            "DELETE FROM users WHERE id = $1 AND (NOT {IS_GLOBAL_ADMIN} OR (SELECT count(*) FROM users WHERE {IS_GLOBAL_ADMIN}) > 1)"
        );
        let deleted = sql(op, delete)
            .bind(id)
            .bind(now_s)
            .execute(&mut tx)
            .await?;
        if deleted == 0 {
            tx.rollback().await?;
            return Err(StoreError::LastAdmin {
                name: user.name.to_string(),
            });
        }
        tx.commit().await
    }
}

/// Records what a user loses in a change. Call this first, because a deletion also deletes the
/// console sessions.
async fn record_revocations(
    tx: &mut Transaction,
    before: &UserRecord,
    after: Option<&UserRecord>,
) -> Result<()> {
    let lost = Revocation::of_user(before, after, now_ms());
    let sessions =
        console_sessions::list_revocations(tx, before.id, after.map(|_| &lost[..])).await?;
    revocations::record(tx, [lost, sessions].concat()).await
}

/// Deletes and revokes the users of the customer or group with this ID.
pub(super) async fn delete_in_scope(tx: &mut Transaction, scope_id: &str) -> Result<()> {
    let query = select("delete users", "u.customer = $1 OR u.group_id = $1").bind(scope_id);
    let users = query.fetch_all(&mut *tx, user_from_row).await?;
    for user in &users {
        record_revocations(tx, user, None).await?;
        delete_row(tx, user.id).await?;
    }
    Ok(())
}

/// Deletes a user without recording a revocation. Returns whether it existed.
pub(super) async fn delete_row(tx: &mut Transaction, id: UserId) -> Result<bool> {
    let delete = sql("delete a user", "DELETE FROM users WHERE id = $1").bind(id);
    let deleted = delete.execute(tx).await?;
    Ok(deleted > 0)
}

/// Makes an API token or console session expire by `effective_s`. Returns its user, if that is
/// earlier than before.
pub(super) async fn discard_token(
    tx: &mut Transaction,
    hash: [u8; 32],
    effective_s: u64,
) -> Result<Option<UserId>> {
    let op = "revoke a user's token";
    // Only the previous token has an expiry of its own, so a current one takes its place. The user
    // is left with a current token that nobody has.
    let current = "UPDATE users SET previous_token_hash = $1, previous_expires_s = $2, token_hash = $3 \
                   WHERE token_hash = $1 RETURNING id";
    let previous = "UPDATE users SET previous_expires_s = $2 \
                    WHERE previous_token_hash = $1 AND previous_expires_s > $2 RETURNING id";
    let session = "UPDATE console_sessions SET expires_s = $2 \
                   WHERE token_hash = $1 AND expires_s > $2 RETURNING user_id AS id";

    let [current, previous, session] =
        [current, previous, session].map(|text| sql(op, text).bind(&hash).bind(effective_s));
    for update in [
        current.bind(&revocations::unusable_hash()),
        previous,
        session,
    ] {
        if let Some(id) = update
            .fetch_optional(&mut *tx, |row| row.parse("id"))
            .await?
        {
            return Ok(Some(id));
        }
    }
    Ok(None)
}

fn select(op: &'static str, condition: &str) -> Statement {
    sql(
        op,
        format!("SELECT {USER_COLUMNS} FROM {USER_TABLES} WHERE {condition}"),
    )
}

async fn fetch(tx: &mut Transaction, id: UserId) -> Result<Option<UserRecord>> {
    select("read a user", "u.id = $1")
        .bind(id)
        .fetch_optional(tx, user_from_row)
        .await
}

/// Inserts a user, unless its customer or group was just soft-deleted, which the foreign key would
/// not catch.
async fn insert(tx: &mut Transaction, op: &'static str, user: &UserRecord) -> Result<()> {
    let insert = "INSERT INTO users (id, name, role, customer, group_id, created_s, token_hash, token_created_s, expires_s, \
                  previous_token_hash, previous_expires_s, sso_subject, creator_id, creator_name, sort_key) \
                  SELECT $1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15 \
                  WHERE ($4 IS NULL OR EXISTS (SELECT 1 FROM customers WHERE id = $4 AND deleted_s IS NULL)) \
                  AND ($5 IS NULL OR EXISTS (SELECT 1 FROM groups WHERE id = $5 AND deleted_s IS NULL))";
    let (customer, group) = scope_columns(&user.scope);
    let statement = sql(op, insert)
        .bind(user.id)
        .bind(&user.name)
        .bind(user.role.into_str())
        .bind(customer)
        .bind(group)
        .bind(user.created_s);
    let created = bind_token(statement, user)
        .bind(user.sso_name.clone())
        .bind_creator(user.creator.as_ref())
        .bind(user.scope.sort_key(user.display_name()))
        .execute(tx)
        .await
        .map_err(|error| map_unique_violation(error, "user", &user.name))?;

    if created == 0 {
        let what = match user.scope {
            Scope::Group(_) => "group",
            _ => "customer",
        };
        return Err(not_found(what, user.scope.label().unwrap_or_default()));
    }
    Ok(())
}

/// Returns the values of the `customer` and `group_id` columns for a scope.
pub(super) fn scope_columns(scope: &Scope) -> (Option<String>, Option<String>) {
    match scope {
        Scope::All => (None, None),
        Scope::Customer(customer) => (Some(customer.id.to_string()), None),
        Scope::Group(group) => (None, Some(group.id.to_string())),
    }
}

/// Returns the value of `coalesce(group_id, customer, '')` for a scope.
pub(super) fn scope_key(scope: &Scope) -> String {
    let (customer, group) = scope_columns(scope);
    group.or(customer).unwrap_or_default()
}

/// Binds five values: the current token's hash, creation time and expiry, and the previous token's
/// hash and expiry.
fn bind_token(statement: Statement, user: &UserRecord) -> Statement {
    let previous = user.previous_token.as_ref();
    statement
        .bind(&user.token.hash)
        .bind(user.token.created_s)
        .bind(user.token.expires_s)
        .bind(previous.map_or(&[][..], |previous| &previous.hash[..]))
        .bind(previous.map_or(0, |previous| previous.expires_s))
}

impl Statement {
    /// Binds two values: `creator_id` and `creator_name`.
    pub(super) fn bind_creator(self, creator: Option<&Creator>) -> Self {
        self.bind_optional(creator.map(|creator| creator.id))
            .bind(creator.map(|creator| creator.name.clone()))
    }
}

/// Reads the columns `creator_id` and `creator_name`.
pub(super) fn creator_from_row(row: &DbRow) -> Result<Option<Creator>> {
    let Some(id) = row.parse_optional("creator_id")? else {
        return Ok(None);
    };
    Ok(Some(Creator {
        id,
        name: row.text("creator_name")?,
    }))
}

/// Reads the scope from a row that is joined with the names of its customer and group.
pub(super) fn scope_from_row(row: &DbRow) -> Result<Scope> {
    if let Some(id) = row.parse_optional("group_id")? {
        return Ok(Scope::Group(GroupRef {
            id,
            name: row.parse("group_name")?,
            customer: customer_ref_from_row(row, "owner", "owner_name")?,
        }));
    }
    let customer = customer_ref_from_row(row, "customer", "customer_name")?;
    Ok(customer.map_or(Scope::All, Scope::Customer))
}

/// Reads a customer, if there is one, from the columns with its ID and its name.
pub(super) fn customer_ref_from_row(
    row: &DbRow,
    id: &'static str,
    name: &'static str,
) -> Result<Option<CustomerRef>> {
    let Some(id) = row.parse_optional(id)? else {
        return Ok(None);
    };
    Ok(Some(CustomerRef {
        id,
        name: row.parse(name)?,
    }))
}

pub(super) fn user_from_row(row: &DbRow) -> Result<UserRecord> {
    // The column is empty if there is no previous token.
    let previous_token = if row.get::<Vec<u8>>("previous_token_hash")?.is_empty() {
        None
    } else {
        Some(PreviousToken {
            hash: row.hash("previous_token_hash")?,
            expires_s: row.number("previous_expires_s")?,
        })
    };

    Ok(UserRecord {
        id: row.parse("id")?,
        name: row.parse("name")?,
        sso_name: row.parse_optional("sso_subject")?,
        role: row.parse("role")?,
        scope: scope_from_row(row)?,
        created_s: row.number("created_s")?,
        token: UserToken {
            hash: row.hash("token_hash")?,
            created_s: row.number("token_created_s")?,
            expires_s: row.number_optional("expires_s")?,
        },
        previous_token,
        creator: creator_from_row(row)?,
    })
}
