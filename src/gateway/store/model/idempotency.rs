//! Changes that a program may send again.

use warren_core::id::UserId;

/// A change with an idempotency key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Repeatable {
    pub user: UserId,
    /// Hash of the key.
    pub key: [u8; 32],
    /// Hash of what was asked.
    pub request: [u8; 32],
}

/// What is known of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Repeat {
    /// Nothing: the change is to be made now.
    First,
    /// The key came with another request.
    Other,
    /// The change has begun, and has no answer.
    Begun,
    Answered(String),
}
