//! Records for requests with an idempotency key.

use warren_core::id::UserId;

/// Identifies a request that has an idempotency key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdempotentRequest {
    pub user: UserId,
    /// Hash of the key.
    pub key: [u8; 32],
    /// Hash of the request.
    pub request: [u8; 32],
}

/// The state of an idempotency key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IdempotencyState {
    /// The key is new, so the request is to be handled now.
    New,
    /// The key was used for a different request.
    Conflict,
    /// The key is claimed, and no response has been saved.
    InProgress,
    Completed(String),
}
