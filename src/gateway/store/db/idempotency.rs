//! Idempotency keys and the responses that were saved for them.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::{
    IdempotentRequest, Result, StoreError,
    clock::now_ms,
    db::{Statement, Transaction, sql},
};

pub(crate) const RETENTION_MS: u64 = 24 * 3_600 * 1_000;

/// A request's idempotency key, until a transaction has claimed it. Clones share it.
#[derive(Debug, Clone)]
pub struct IdempotencyClaim(Arc<Mutex<Option<UnclaimedKey>>>);

#[derive(Debug, Clone)]
struct UnclaimedKey {
    request: IdempotentRequest,
    response: Option<String>,
    retention_ms: u64,
}

impl IdempotencyClaim {
    pub fn new(request: IdempotentRequest) -> Self {
        let key = UnclaimedKey {
            request,
            response: None,
            retention_ms: RETENTION_MS,
        };
        Self(Arc::new(Mutex::new(Some(key))))
    }

    /// Makes the transaction that claims the key save `response` too, and keep the key for
    /// `retention_ms` instead of a day. Returns `false` if the key has been claimed already.
    pub fn stage_response(&self, response: Option<String>, retention_ms: Option<u64>) -> bool {
        let mut unclaimed = self.0.lock();
        let Some(key) = &mut *unclaimed else {
            return false;
        };

        key.response = response;
        key.retention_ms = retention_ms.unwrap_or(RETENTION_MS);
        true
    }

    /// Returns whether a transaction has claimed the key. Its commit may have failed all the same.
    pub fn may_be_claimed(&self) -> bool {
        self.0.lock().is_none()
    }

    pub(crate) async fn claim_in(&self, tx: &mut Transaction) -> Result<()> {
        let Some(claim) = self.statement() else {
            return Ok(());
        };

        if claim.execute_with_deferred(tx).await? == 0 {
            return Err(StoreError::IdempotencyKeyInUse);
        }
        self.mark_claimed();
        Ok(())
    }

    /// Returns `None` if the key has been claimed already.
    pub(super) fn statement(&self) -> Option<Statement> {
        let key = self.0.lock().clone()?;
        Some(claim_statement(
            &key.request,
            key.response,
            now_ms(),
            key.retention_ms,
        ))
    }

    pub(super) fn mark_claimed(&self) {
        *self.0.lock() = None;
    }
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
