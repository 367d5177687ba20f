//! The saved responses of requests with an idempotency key.

use super::{DELETE_BATCH_SIZE, IdempotencyKeyRepository};
use crate::{
    IdempotencyState, IdempotentRequest, Result, StoreError,
    db::{
        idempotency::{RETENTION_MS, claim_statement, key_statement},
        sql,
    },
};

impl IdempotencyKeyRepository<'_> {
    /// Returns the state of a key.
    pub async fn get(self, request: &IdempotentRequest, now_ms: u64) -> Result<IdempotencyState> {
        let text =
            "SELECT * FROM idempotency_keys WHERE user_id = $1 AND key = $2 AND expires_ms > $3";
        let state = key_statement(text, request)
            .bind(now_ms)
            .fetch_optional(self.db, |row| {
                if row.hash("request")? != request.request {
                    return Ok(IdempotencyState::Conflict);
                }
                Ok(match row.get::<Option<String>>("response")? {
                    Some(response) => IdempotencyState::Completed(response),
                    None => IdempotencyState::InProgress,
                })
            })
            .await?;
        Ok(state.unwrap_or(IdempotencyState::New))
    }

    /// Claims a key for a request that does not change the store. Of several concurrent calls, all
    /// but one fail with [`StoreError::IdempotencyKeyInUse`].
    pub async fn claim(self, request: &IdempotentRequest, now_ms: u64) -> Result<()> {
        let claim = claim_statement(request, None, now_ms, RETENTION_MS);
        match claim.execute(self.db).await? {
            0 => Err(StoreError::IdempotencyKeyInUse),
            _ => Ok(()),
        }
    }

    /// Undoes [`Self::claim`].
    pub async fn release(self, request: &IdempotentRequest) -> Result<()> {
        let text = "DELETE FROM idempotency_keys WHERE user_id = $1 AND key = $2";
        let delete = key_statement(text, request);
        delete.execute(self.db).await.map(drop)
    }

    /// Saves the response for a key that is claimed and has none. Returns `false` otherwise. With
    /// `expires_ms`, the key expires then instead of a day after it was claimed.
    pub async fn complete(
        self,
        request: &IdempotentRequest,
        response: Option<&str>,
        expires_ms: Option<u64>,
    ) -> Result<bool> {
        let text = "UPDATE idempotency_keys SET response = $4, expires_ms = coalesce($5, expires_ms) \
             WHERE user_id = $1 AND key = $2 AND request = $3 AND response IS NULL";
        let update = key_statement(text, request)
            .bind(&request.request)
            .bind_optional(response)
            .bind(expires_ms);
        Ok(update.execute(self.db).await? > 0)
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
