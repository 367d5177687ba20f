//! Idempotency keys and the responses that were saved for them.

use std::cell::Cell;

use crate::{
    IdempotentRequest, Result, StoreError,
    clock::now_ms,
    db::{Statement, Transaction, sql},
};

pub(crate) const RETENTION_MS: u64 = 24 * 3_600 * 1_000;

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
/// key for `retention_ms` instead of a day. Returns `false` if there is no key left to claim.
pub fn stage_idempotent_response(response: Option<String>, retention_ms: Option<u64>) -> bool {
    let retention_ms = retention_ms.unwrap_or(RETENTION_MS);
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
pub(crate) fn claim_statement(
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

pub(crate) fn key_statement(text: &'static str, request: &IdempotentRequest) -> Statement {
    sql("use an idempotency key", text)
        .bind(request.user)
        .bind(&request.key)
}
