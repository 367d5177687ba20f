//! Idempotency keys and the responses that were saved for them.

use super::IdempotencyKeyRepository;
use crate::{
    IdempotencyState, IdempotentRequest, Result,
    db::{DbRow, sql},
    retention::DELETE_BATCH_SIZE,
};

const RETENTION_MS: u64 = 24 * 3_600 * 1_000;

impl IdempotencyKeyRepository<'_> {
    /// Claims a key, or returns its state if it is already in use. Of several concurrent calls,
    /// exactly one gets [`IdempotencyState::New`].
    pub async fn claim(self, request: &IdempotentRequest, now_ms: u64) -> Result<IdempotencyState> {
        let key_query = |text| {
            sql("save an idempotency key", text)
                .bind(request.user)
                .bind(&request.key)
        };
        let claim = "INSERT INTO idempotency_keys (user_id, key, request, expires_ms) VALUES ($1, $2, $3, $4) \
             ON CONFLICT (user_id, key) DO UPDATE SET request = $3, expires_ms = $4, response = NULL \
             WHERE idempotency_keys.expires_ms <= $5";
        let claim = key_query(claim)
            .bind(&request.request)
            .bind(now_ms + RETENTION_MS)
            .bind(now_ms);
        if claim.execute(self.db).await? > 0 {
            return Ok(IdempotencyState::New);
        }
        let read = |row: &DbRow| {
            if row.hash("request")? != request.request {
                return Ok(IdempotencyState::Conflict);
            }
            Ok(row
                .get::<Option<String>>("response")?
                .map_or(IdempotencyState::InProgress, IdempotencyState::Completed))
        };
        let find = key_query(
            "SELECT request, response FROM idempotency_keys WHERE user_id = $1 AND key = $2",
        );
        // If the key has just been released, the client's next attempt gets it.
        Ok(find
            .fetch_optional(self.db, read)
            .await?
            .unwrap_or(IdempotencyState::InProgress))
    }

    /// Saves the response for a claimed key. `None` releases the key instead. With `expires_ms`, the key
    /// expires then instead of a day after it was claimed.
    pub async fn complete_or_release(
        self,
        request: &IdempotentRequest,
        response: Option<&str>,
        expires_ms: Option<u64>,
    ) -> Result<()> {
        let key_query = |text: &'static str| {
            sql("save the response for an idempotency key", text)
                .bind(request.user)
                .bind(&request.key)
        };
        let statement = match response {
            Some(response) => key_query(
                "UPDATE idempotency_keys SET response = $3, expires_ms = coalesce($4, expires_ms) \
                 WHERE user_id = $1 AND key = $2",
            )
            .bind(response)
            .bind(expires_ms),
            None => key_query("DELETE FROM idempotency_keys WHERE user_id = $1 AND key = $2"),
        };
        statement.execute(self.db).await.map(drop)
    }

    /// Deletes a batch of the keys that have expired. Returns how many.
    pub async fn delete_expired(self, now_ms: u64) -> Result<u64> {
        let text = format!(
            "DELETE FROM idempotency_keys WHERE expires_ms <= $1 AND (user_id, key) IN \
             (SELECT user_id, key FROM idempotency_keys WHERE expires_ms <= $1 LIMIT {DELETE_BATCH_SIZE})"
        );
        sql("delete expired idempotency keys", text)
            .bind(now_ms)
            .execute(self.db)
            .await
    }
}
