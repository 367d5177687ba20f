//! Idempotency keys and the responses that were saved for them.

use crate::{
    IdempotencyState, IdempotentRequest, Result,
    db::{Database, DbRow, WriteLock, sql},
};

const RETENTION_MS: u64 = 24 * 3_600 * 1_000;
/// Maximum number of keys per user. Beyond it, the oldest are deleted.
const MAX_KEYS_PER_USER: u64 = 1_000;

/// Repository returned by [`Store::idempotency_keys`](crate::Store::idempotency_keys).
#[derive(Debug, Clone, Copy)]
pub struct IdempotencyKeyRepository<'a> {
    pub(crate) db: &'a Database,
}

impl IdempotencyKeyRepository<'_> {
    /// Claims a key, or returns its state if it is already in use. Of several concurrent calls,
    /// exactly one gets [`IdempotencyState::New`].
    pub async fn claim(self, request: &IdempotentRequest, now_ms: u64) -> Result<IdempotencyState> {
        let op = "save an idempotency key";
        let user_query = |text: &'static str| sql(op, text).bind(request.user);
        let read = |row: &DbRow| {
            if row.hash("request")? != request.request {
                return Ok(IdempotencyState::Conflict);
            }
            Ok(row
                .get::<Option<String>>("response")?
                .map_or(IdempotencyState::InProgress, IdempotencyState::Completed))
        };
        let mut tx = self.db.begin(op, WriteLock::None).await?;
        let old = sql(op, "DELETE FROM idempotency_keys WHERE created_ms < $1")
            .bind(now_ms.saturating_sub(RETENTION_MS));
        old.execute(&mut tx).await?;
        let find = user_query(
            "SELECT request, response FROM idempotency_keys WHERE user_id = $1 AND key = $2",
        );
        let existing = find
            .bind(&request.key)
            .fetch_optional(&mut tx, read)
            .await?;
        if existing.is_none() {
            let evict = user_query(
                "DELETE FROM idempotency_keys WHERE user_id = $1 AND created_ms <= \
                 (SELECT created_ms FROM idempotency_keys WHERE user_id = $1 ORDER BY created_ms DESC LIMIT 1 OFFSET $2)",
            );
            evict.bind(MAX_KEYS_PER_USER - 1).execute(&mut tx).await?;
            let add = user_query(
                "INSERT INTO idempotency_keys (user_id, key, request, created_ms) VALUES ($1, $2, $3, $4)",
            );
            add.bind(&request.key)
                .bind(&request.request)
                .bind(now_ms)
                .execute(&mut tx)
                .await?;
        }
        tx.commit().await?;
        Ok(existing.unwrap_or(IdempotencyState::New))
    }

    /// Saves the response for a claimed key. `None` releases the key instead.
    pub async fn complete_or_release(
        self,
        request: &IdempotentRequest,
        response: Option<&str>,
    ) -> Result<()> {
        let key_query = |text: &'static str| {
            sql("save the response for an idempotency key", text)
                .bind(request.user)
                .bind(&request.key)
        };
        let statement = match response {
            Some(response) => key_query(
                "UPDATE idempotency_keys SET response = $3 WHERE user_id = $1 AND key = $2",
            )
            .bind(response),
            None => key_query("DELETE FROM idempotency_keys WHERE user_id = $1 AND key = $2"),
        };
        statement.execute(self.db).await.map(drop)
    }
}
