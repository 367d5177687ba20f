//! Idempotency keys and the responses that were saved for them.

use std::cell::Cell;

use super::IdempotencyKeyRepository;
use crate::{
    IdempotencyState, IdempotentRequest, Result, StoreError,
    clock::now_ms,
    db::{DbRow, Statement, Transaction, sql},
    retention::DELETE_BATCH_SIZE,
};

const RETENTION_MS: u64 = 24 * 3_600 * 1_000;

tokio::task_local! {
    /// The key of the current request, until a transaction has claimed it.
    static UNCLAIMED: Cell<Option<IdempotentRequest>>;
    /// The response to save with that key, and how long to keep both, in milliseconds.
    static STAGED: Cell<Option<(Option<String>, u64)>>;
}

/// Runs a request whose first audited change also claims `key`, or else fails with
/// [`StoreError::IdempotencyKeyInUse`]. Also returns whether the request may have claimed it.
pub async fn with_idempotency_key<F: Future>(
    key: Option<IdempotentRequest>,
    request: F,
) -> (F::Output, bool) {
    let run = async { (request.await, UNCLAIMED.with(Cell::get) != key) };
    let run = STAGED.scope(Cell::new(None), run);
    UNCLAIMED.scope(Cell::new(key), run).await
}

/// Makes the transaction that claims the current request's key save `response` too, and keep the
/// key for `retention_ms`. Returns `false` if there is no key left to claim.
pub fn stage_idempotent_response(response: Option<String>, retention_ms: u64) -> bool {
    let has_key = matches!(UNCLAIMED.try_with(Cell::get), Ok(Some(_)));
    if has_key {
        STAGED.with(|staged| staged.set(Some((response, retention_ms))));
    }
    has_key
}

pub(crate) async fn claim_for_request(tx: &mut Transaction) -> Result<()> {
    if let Ok(Some(request)) = UNCLAIMED.try_with(Cell::get) {
        let (response, retention_ms) = STAGED.with(Cell::take).unwrap_or((None, RETENTION_MS));
        let claim = claim_statement(&request, response, now_ms(), retention_ms);
        if claim.execute_with_deferred(tx).await? == 0 {
            return Err(StoreError::IdempotencyKeyInUse);
        }
        UNCLAIMED.with(Cell::take);
    }
    Ok(())
}

/// Affects no row if the key is in use.
fn claim_statement(
    request: &IdempotentRequest,
    response: Option<String>,
    now_ms: u64,
    retention_ms: u64,
) -> Statement {
    let text = "INSERT INTO idempotency_keys (user_id, key, request, expires_ms, response) VALUES ($1, $2, $3, $4, $6) \
         ON CONFLICT (user_id, key) DO UPDATE SET request = $3, expires_ms = $4, response = $6 \
         WHERE idempotency_keys.expires_ms <= $5";
    key_statement(text, request)
        .bind(&request.request)
        .bind(now_ms + retention_ms)
        .bind(now_ms)
        .bind(response)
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
