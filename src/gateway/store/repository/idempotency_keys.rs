//! Idempotency keys and the responses that were saved for them.

use std::cell::Cell;

use super::IdempotencyKeyRepository;
use crate::{
    IdempotencyState, IdempotentRequest, Result, StoreError,
    clock::now_ms,
    db::{DbRow, SqlExecutor, Statement, Transaction, sql},
    retention::DELETE_BATCH_SIZE,
};

const RETENTION_MS: u64 = 24 * 3_600 * 1_000;

tokio::task_local! {
    /// The key of the current request, until a transaction has claimed it.
    static UNCLAIMED: Cell<Option<IdempotentRequest>>;
}

/// Runs a request whose first audited change also claims `key`, or else fails with
/// [`StoreError::IdempotencyKeyInUse`]. Also returns whether the request may have claimed it.
pub async fn with_idempotency_key<F: Future>(
    key: Option<IdempotentRequest>,
    request: F,
) -> (F::Output, bool) {
    let run = async { (request.await, UNCLAIMED.with(Cell::get) != key) };
    UNCLAIMED.scope(Cell::new(key), run).await
}

pub(crate) async fn claim_for_request(tx: &mut Transaction) -> Result<()> {
    if let Ok(Some(request)) = UNCLAIMED.try_with(Cell::get) {
        claim(tx, &request, now_ms()).await?;
        UNCLAIMED.with(Cell::take);
    }
    Ok(())
}

async fn claim(
    executor: impl Into<SqlExecutor<'_>>,
    request: &IdempotentRequest,
    now_ms: u64,
) -> Result<()> {
    let text = "INSERT INTO idempotency_keys (user_id, key, request, expires_ms) VALUES ($1, $2, $3, $4) \
         ON CONFLICT (user_id, key) DO UPDATE SET request = $3, expires_ms = $4, response = NULL \
         WHERE idempotency_keys.expires_ms <= $5";
    let insert = key_statement(text, request)
        .bind(&request.request)
        .bind(now_ms + RETENTION_MS)
        .bind(now_ms);
    match insert.execute(executor).await? {
        0 => Err(StoreError::IdempotencyKeyInUse),
        _ => Ok(()),
    }
}

fn key_statement(text: &'static str, request: &IdempotentRequest) -> Statement {
    sql("use an idempotency key", text)
        .bind(request.user)
        .bind(&request.key)
}

impl IdempotencyKeyRepository<'_> {
    /// Returns the state of a key.
    pub async fn get(self, request: &IdempotentRequest, now_ms: u64) -> Result<IdempotencyState> {
        let read = |row: &DbRow| {
            if row.hash("request")? != request.request {
                return Ok(IdempotencyState::Conflict);
            }
            Ok(row
                .get::<Option<String>>("response")?
                .map_or(IdempotencyState::InProgress, IdempotencyState::Completed))
        };
        let text =
            "SELECT * FROM idempotency_keys WHERE user_id = $1 AND key = $2 AND expires_ms > $3";
        let select = key_statement(text, request).bind(now_ms);
        let state = select.fetch_optional(self.db, read).await?;
        Ok(state.unwrap_or(IdempotencyState::New))
    }

    /// Claims a key for a request that does not change the store. Of several concurrent calls, all
    /// but one fail with [`StoreError::IdempotencyKeyInUse`].
    pub async fn claim(self, request: &IdempotentRequest, now_ms: u64) -> Result<()> {
        claim(self.db, request, now_ms).await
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
