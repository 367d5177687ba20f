//! Registration tokens.

use warren_core::id::{GroupId, TokenId};

use super::{
    TokenRepository, agents::AWAITS_APPROVAL, metadata::metadata_from_row, revocations, users,
};
use crate::{
    Credential, ExpiringToken, Result, Revocation, TokenKind, TokenRecord,
    clock::now_ms,
    db::{DbRow, Owner, SqlExecutor, Transaction, WriteLock, not_found, sql},
    model::expiring_token::{MAX_NOTICE_S, is_due_for_rotation},
};

const REVOKE: &str = "revoke a token";

impl TokenRepository<'_> {
    /// Lists the tokens that are due for rotation while ephemeral agents depend on them. Such an
    /// agent enrolls again each time that it starts.
    pub async fn list_expiring(self, now_s: u64) -> Result<Vec<ExpiringToken>> {
        let text = "SELECT t.id, t.created_s, t.expires_s, coalesce(g.customer, g.id) AS tenant \
            FROM tokens t JOIN groups g ON g.id = t.group_id \
            WHERE t.ephemeral = 1 AND t.revoked_s IS NULL AND t.generation = g.generation AND t.expires_s <= $1 \
            AND EXISTS (SELECT 1 FROM agents a WHERE a.token = t.id AND a.revoked_s IS NULL)";
        let query = sql("list expiring registration tokens", text).bind(now_s + MAX_NOTICE_S);

        let mut expiring = Vec::new();
        for row in query.fetch_rows(self.db).await? {
            let expires_s = row.number("expires_s")?;
            if is_due_for_rotation(row.number("created_s")?, expires_s, now_s) {
                expiring.push(ExpiringToken {
                    kind: TokenKind::Registration,
                    tenant: Some(row.parse("tenant")?),
                    name: row.text("id")?,
                    expires_s,
                    is_in_use: true,
                });
            }
        }
        Ok(expiring)
    }

    /// Records a new token.
    ///
    /// # Errors
    ///
    /// Returns [`NotFound`](crate::StoreError::NotFound) if the group was deleted or its tokens
    /// were rotated meanwhile, or a database error.
    pub async fn create(self, token: &TokenRecord) -> Result<()> {
        let op = "create a token";
        let mut tx = self
            .db
            .begin(op, WriteLock::Shared(Owner::Group(token.group)))
            .await?;

        // The group may just have been deleted, or its tokens rotated.
        let created = sql(
            op,
            "INSERT INTO tokens (id, group_id, customer, created_s, expires_s, max_uses, generation, require_approval, \
             creator_id, creator_name, ephemeral, allow_relay, members_offline, display_name, external_id, labels) \
             SELECT $1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16 \
             WHERE EXISTS (SELECT 1 FROM groups WHERE id = $2 AND deleted_s IS NULL AND generation = $7)",
        )
        .bind(token.id)
        .bind(token.group)
        .bind_optional(token.customer)
        .bind(token.created_s)
        .bind(token.expires_s)
        .bind(token.max_uses)
        .bind(token.generation)
        .bind(token.require_approval)
        .bind_creator(token.creator.as_ref())
        .bind(token.ephemeral)
        .bind(token.allow_relay)
        .bind(token.members_offline)
        .bind_metadata(&token.agent_metadata)
        .execute(&mut tx)
        .await?;
        tx.commit().await?;

        if created == 0 {
            Err(not_found("group", token.group))
        } else {
            Ok(())
        }
    }

    /// Returns a token in any state.
    pub async fn get(self, id: TokenId) -> Result<Option<TokenRecord>> {
        fetch(self.db, id).await
    }

    /// Invalidates all of a group's tokens, and revokes its agents that await approval. Returns the
    /// new token generation.
    ///
    /// # Errors
    ///
    /// Returns [`NotFound`](crate::StoreError::NotFound) if the group does not exist, or a database
    /// error.
    pub async fn invalidate_all(self, group: GroupId) -> Result<u32> {
        let op = "rotate tokens";
        let mut tx = self
            .db
            .begin(op, WriteLock::Exclusive(Owner::Group(group)))
            .await?;

        // This finds the tokens by the group's current generation, so it must precede the increment.
        record_all_revoked(&mut tx, group).await?;
        let generation = sql(
            op,
            "UPDATE groups SET generation = generation + 1 WHERE id = $1 AND deleted_s IS NULL RETURNING generation",
        )
        .bind(group)
        .fetch_optional(&mut tx, |row| row.number("generation"))
        .await?;

        let revoke_pending = format!(
            "UPDATE agents SET revoked_s = {} WHERE group_id = $1 AND {AWAITS_APPROVAL} AND revoked_s IS NULL",
            self.db.unix_time_sql()
        );
        sql(op, revoke_pending).bind(group).execute(&mut tx).await?;

        let generation: u32 = generation.ok_or_else(|| not_found("group", group))?;
        let lines = [
            format!("- generation {}", generation - 1),
            format!("+ generation {generation}"),
        ];
        tx.context()
            .amend_entry(|entry| entry.changes.extend(lines));
        tx.commit().await?;
        Ok(generation)
    }

    /// Revokes a token, and the agents that enrolled with it and await approval. Returns `false` if
    /// it was already revoked.
    ///
    /// # Errors
    ///
    /// Returns [`NotFound`](crate::StoreError::NotFound) if the token does not exist, or a database
    /// error.
    pub async fn revoke(self, id: TokenId, now_s: u64) -> Result<bool> {
        let mut tx = self
            .db
            .begin(REVOKE, WriteLock::Exclusive(Owner::Token(id)))
            .await?;
        let token = fetch(&mut tx, id)
            .await?
            .ok_or_else(|| not_found("token", id));
        let (mut tx, token) = tx.continue_if_ok(token).await?;
        let is_new = mark_revoked(&mut tx, id, now_s).await?;
        revocations::record(&mut tx, is_new.then(|| revocation_of(&token))).await?;
        tx.commit().await?;
        Ok(is_new)
    }
}

/// Revokes a token and the agents that await approval with it, without recording a revocation.
/// Returns `false` if it is unknown or already revoked.
pub(super) async fn mark_revoked(tx: &mut Transaction, id: TokenId, now_s: u64) -> Result<bool> {
    let pending = format!(
        "UPDATE agents SET revoked_s = $1 WHERE token = $2 AND {AWAITS_APPROVAL} AND revoked_s IS NULL"
    );
    sql(REVOKE, pending)
        .bind(now_s)
        .bind(id)
        .execute(&mut *tx)
        .await?;
    let update = sql(
        REVOKE,
        "UPDATE tokens SET revoked_s = $1 WHERE id = $2 AND revoked_s IS NULL",
    );
    Ok(update.bind(now_s).bind(id).execute(tx).await? > 0)
}

/// Records a revocation for each of the group's tokens that has none yet.
pub(super) async fn record_all_revoked(tx: &mut Transaction, group: GroupId) -> Result<()> {
    let text = "SELECT t.* FROM tokens t JOIN groups g ON g.id = t.group_id AND g.generation = t.generation \
                WHERE t.group_id = $1 AND t.revoked_s IS NULL";
    let revoked = sql(REVOKE, text)
        .bind(group)
        .fetch_all(&mut *tx, |row| Ok(revocation_of(&token_from_row(row)?)))
        .await?;
    revocations::record(tx, revoked).await
}

fn revocation_of(token: &TokenRecord) -> Revocation {
    Revocation::new(
        Credential::RegistrationToken(token.id),
        Some(token.expires_s),
        now_ms(),
    )
}

pub(super) async fn fetch(
    executor: impl Into<SqlExecutor<'_>>,
    id: TokenId,
) -> Result<Option<TokenRecord>> {
    sql("read a token", "SELECT * FROM tokens WHERE id = $1")
        .bind(id)
        .fetch_optional(executor, token_from_row)
        .await
}

pub(super) fn token_from_row(row: &DbRow) -> Result<TokenRecord> {
    Ok(TokenRecord {
        id: row.parse("id")?,
        group: row.parse("group_id")?,
        customer: row.parse_optional("customer")?,
        created_s: row.number("created_s")?,
        expires_s: row.number("expires_s")?,
        max_uses: row.number_optional("max_uses")?,
        uses: row.number("uses")?,
        generation: row.number("generation")?,
        revoked_s: row.number_optional("revoked_s")?,
        require_approval: row.flag("require_approval")?,
        ephemeral: row.flag("ephemeral")?,
        allow_relay: row.flag("allow_relay")?,
        members_offline: row.flag("members_offline")?,
        creator: users::creator_from_row(row)?,
        agent_metadata: metadata_from_row(row)?,
    })
}
