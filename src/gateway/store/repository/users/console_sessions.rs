//! Console sessions: short-lived tokens that a browser holds for a user who signed in with SSO or
//! with an API token.

use warren_core::id::UserId;

use super::{
    USER_COLUMNS, USER_TABLES, delete_row, fetch, record_revocations, revocations, scope_columns,
    user_from_row,
};
use crate::{
    Credential, Keys, Result, Revocation, UserRecord, UserToken,
    clock::now_ms,
    db::{DbRow, Owner, Transaction, WriteLock, sql},
    repository::ConsoleSessionRepository,
};

/// Maximum number of sessions per user. A further sign-in ends the oldest.
pub const MAX_SESSIONS_PER_USER: u32 = 32;

impl ConsoleSessionRepository<'_> {
    /// Starts the session `user.token` of an SSO user, and creates the user if necessary. The
    /// user's other sessions end only if its role or scope has changed.
    ///
    /// # Errors
    ///
    /// Fails if the scope does not exist or the database operation fails.
    pub async fn start_with_sso(self, user: &UserRecord) -> Result<()> {
        let op = "complete a user's sign-in";
        let mut tx = self
            .db
            .begin(op, WriteLock::Exclusive(Owner::from(&user.scope)))
            .await?;

        // Another sign-in may give the same user another scope.
        tx.lock_value(&user.id.to_string()).await?;
        if let Some(before) = fetch(&mut tx, user.id).await?
            && before.sso_name.is_some()
            && (before.role != user.role
                || scope_columns(&before.scope) != scope_columns(&user.scope))
        {
            record_revocations(&mut tx, &before, None).await?;
            delete_row(&mut tx, before.id).await?;
        }

        let extend = "UPDATE users SET sso_subject = $2, expires_s = $3, sort_key = $4 WHERE id = $1 AND sso_subject IS NOT NULL";
        let extend = sql(op, extend)
            .bind(user.id)
            .bind(user.sso_name.clone())
            .bind(user.token.expires_s)
            .bind(user.scope.sort_key(user.display_name()));
        if extend.execute(&mut tx).await? == 0 {
            // An SSO user has no API token, so its row gets a hash that belongs to none.
            let token = UserToken {
                hash: revocations::unusable_hash(),
                ..user.token
            };
            let user = UserRecord {
                token,
                ..user.clone()
            };
            super::insert(&mut tx, op, &user).await?;
        }

        insert(&mut tx, op, user.id, &user.token, None).await?;
        tx.commit().await
    }

    /// Deletes the sessions that expired by `now_s`, and the SSO users that have no other. Returns
    /// the number of sessions.
    pub(crate) async fn delete_expired(self, now_s: u64) -> Result<u64> {
        let op = "delete expired console sessions";
        let sessions = sql(op, "DELETE FROM console_sessions WHERE expires_s <= $1");
        let deleted = sessions.bind(now_s).execute(self.db).await?;
        let users = "DELETE FROM users WHERE sso_subject IS NOT NULL AND expires_s <= $1";
        sql(op, users).bind(now_s).execute(self.db).await?;
        Ok(deleted)
    }

    /// Starts a session that is valid only as long as the user's API token with the hash
    /// `parent_hash` is. Returns false if the user has no such API token, so a session cannot be
    /// used to start another.
    pub async fn start_with_token(
        self,
        user: UserId,
        parent_hash: &[u8; 32],
        session: &UserToken,
    ) -> Result<bool> {
        let op = "complete a user's sign-in";
        let mut tx = self
            .db
            .begin(op, WriteLock::Exclusive(Owner::User(user)))
            .await?;

        let owner =
            "SELECT id FROM users WHERE id = $1 AND (token_hash = $2 OR previous_token_hash = $2)";
        let owner = sql(op, owner)
            .bind(user)
            .bind(parent_hash)
            .fetch_optional_row(&mut tx)
            .await?;
        if owner.is_none() {
            tx.rollback().await?;
            return Ok(false);
        }

        insert(&mut tx, op, user, session, Some(parent_hash)).await?;
        tx.commit().await?;
        Ok(true)
    }

    /// Returns each of `users` once for each of its sessions, with that as its only token. The
    /// sessions may have expired.
    pub async fn list_of_users(self, users: &Keys<UserId>) -> Result<Vec<UserRecord>> {
        let text = format!(
            "SELECT {USER_COLUMNS}, s.token_hash AS session_hash, s.parent_hash, s.created_s AS session_created_s, \
             s.expires_s AS session_expires_s FROM {USER_TABLES} JOIN console_sessions s ON s.user_id = u.id \
             WHERE true"
        );
        let sessions = sql("read console sessions", text).fetch_valid(
            self.db,
            "u.id",
            users,
            session_from_row,
        );
        Ok(sessions.await?.into_iter().flatten().collect())
    }

    /// Ends the session with this hash. An SSO user is deleted with its last session.
    pub async fn end(self, token_hash: &[u8; 32]) -> Result<()> {
        let op = "sign out a user";

        // The user determines which lock the transaction takes.
        let find = sql(
            op,
            "SELECT user_id FROM console_sessions WHERE token_hash = $1",
        )
        .bind(token_hash);
        let Some(user) = find
            .fetch_optional(self.db, |row| row.parse("user_id"))
            .await?
        else {
            return Ok(());
        };

        let mut tx = self
            .db
            .begin(op, WriteLock::Exclusive(Owner::User(user)))
            .await?;
        let delete = sql(
            op,
            "DELETE FROM console_sessions WHERE token_hash = $1 RETURNING *",
        );
        let ended = delete
            .bind(token_hash)
            .fetch_optional(&mut tx, revocation_from_row)
            .await?;
        revocations::record(&mut tx, ended).await?;

        let delete_user = "DELETE FROM users WHERE id = $1 AND sso_subject IS NOT NULL \
             AND NOT EXISTS (SELECT 1 FROM console_sessions WHERE user_id = $1)";
        sql(op, delete_user).bind(user).execute(&mut tx).await?;
        tx.commit().await
    }
}

/// Returns the revocations of the sessions that began with one of the `parents`, or of all the
/// user's sessions.
pub(super) async fn list_revocations(
    tx: &mut Transaction,
    user: UserId,
    parents: Option<&[Revocation]>,
) -> Result<Vec<Revocation>> {
    let query = sql(
        "list console sessions",
        "SELECT * FROM console_sessions WHERE user_id = $1",
    );

    let rows = query.bind(user).fetch_rows(tx).await?;
    match parents {
        Some(parents) => revocations_of_children(&rows, parents),
        None => rows.iter().map(revocation_from_row).collect(),
    }
}

/// Returns the revocations of the sessions in `rows` that began with one of the `parents`. Each
/// takes effect together with its parent.
fn revocations_of_children(rows: &[DbRow], parents: &[Revocation]) -> Result<Vec<Revocation>> {
    let mut children = Vec::new();
    for row in rows {
        let session = revocation_from_row(row)?;

        // A session from SSO has no parent, so its column is empty and not a valid hash.
        let Ok(parent_hash) = row.hash("parent_hash") else {
            continue;
        };
        let credential = Credential::Token(parent_hash);
        if let Some(parent) = parents
            .iter()
            .find(|parent| parent.credential == credential)
        {
            children.push(Revocation {
                effective_s: parent.effective_s,
                ..session
            });
        }
    }
    Ok(children)
}

fn revocation_from_row(row: &DbRow) -> Result<Revocation> {
    Ok(Revocation::new(
        Credential::Token(row.hash("token_hash")?),
        Some(row.number("expires_s")?),
        now_ms(),
    ))
}

/// Inserts a session, after making room among the user's own.
async fn insert(
    tx: &mut Transaction,
    op: &'static str,
    user: UserId,
    session: &UserToken,
    parent_hash: Option<&[u8; 32]>,
) -> Result<()> {
    let delete = "DELETE FROM console_sessions WHERE user_id = $1 AND token_hash NOT IN \
                  (SELECT token_hash FROM console_sessions WHERE user_id = $1 ORDER BY created_s DESC LIMIT $2) \
                  RETURNING *";
    let mut ended = sql(op, delete)
        .bind(user)
        .bind(MAX_SESSIONS_PER_USER - 1)
        .fetch_all(&mut *tx, revocation_from_row)
        .await?;
    ended.retain(|ended| !ended.is_expired(session.created_s));
    revocations::record(tx, ended).await?;

    let insert = "INSERT INTO console_sessions (token_hash, user_id, parent_hash, created_s, expires_s) \
                  VALUES ($1, $2, $3, $4, $5)";
    sql(op, insert)
        .bind(&session.hash)
        .bind(user)
        .bind(parent_hash.map_or_else(Vec::new, |hash| hash.to_vec()))
        .bind(session.created_s)
        .bind(session.expires_s)
        .execute(tx)
        .await
        .map(drop)
}

/// Returns `None` if the API token that started the session has been replaced.
fn session_from_row(row: &DbRow) -> Result<Option<UserRecord>> {
    let user = user_from_row(row)?;
    let mut expires_s: u64 = row.number("session_expires_s")?;

    // A session that began with an API token must not outlive it.
    if user.sso_name.is_none() {
        let parent_hash = row.hash("parent_hash")?;
        let Some(limit_s) = user.matching_token_expiry(|hash| *hash == parent_hash) else {
            return Ok(None);
        };
        expires_s = expires_s.min(limit_s);
    }

    let token = UserToken {
        hash: row.hash("session_hash")?,
        created_s: row.number("session_created_s")?,
        expires_s: Some(expires_s),
    };
    Ok(Some(UserRecord {
        token,
        previous_token: None,
        ..user
    }))
}
