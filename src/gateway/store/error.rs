//! The store's error type.

use thiserror::Error;
use warren_core::limits::quota::QuotaExceeded;
use warren_core::metadata::MetadataError;

/// A store error. Nothing was changed, except possibly after [`StoreError::Unavailable`].
#[derive(Debug, Error)]
pub enum StoreError {
    #[error("{what} `{name}` already exists")]
    AlreadyExists { what: &'static str, name: String },
    #[error("{what} `{name}` not found")]
    NotFound { what: &'static str, name: String },
    /// `name` has the same owner as the object that was to get the ID.
    #[error("already used by {what} `{name}`")]
    ExternalIdInUse { what: &'static str, name: String },
    #[error(transparent)]
    InvalidMetadata(#[from] MetadataError),
    #[error("customer `{name}` still has groups; delete them first")]
    CustomerInUse { name: String },
    #[error("`{name}` is the last admin; create another admin first")]
    LastAdmin { name: String },
    #[error("the token has been revoked and cannot be used again; generate a new one")]
    TokenRevoked,
    /// The change would have been committed. See [`Store::dry_run`](crate::Store::dry_run).
    #[error("the request is valid, and nothing was changed because this is a dry run")]
    DryRun,
    #[error("another request has used the idempotency key")]
    IdempotencyKeyInUse,
    #[error("too many webhooks: the limit is {limit} per customer, and {limit} for all groups")]
    TooManyWebhooks { limit: u32 },
    #[error(transparent)]
    QuotaExceeded(#[from] QuotaExceeded),
    /// The database was unreachable, read-only or full. After a timeout, the statement may still
    /// have run.
    #[error("failed to {operation}: the store's database is unavailable")]
    Unavailable {
        operation: &'static str,
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    #[error("failed to {operation}: database error")]
    Database {
        operation: &'static str,
        source: sqlx::Error,
    },
    #[error("the store contains an invalid value for {what}: {found}")]
    Corrupt { what: &'static str, found: String },
    #[error(
        "the store is not empty (table `{what}` has rows); import into an empty store that no gateway has \
         used yet"
    )]
    NotEmpty { what: &'static str },
    #[error("store `{path}` has not been initialized by a gateway")]
    NotInitialized { path: String },
    #[error(
        "store `{path}` has a different schema version; run this version of the gateway against the store first, then try again"
    )]
    SchemaMismatch { path: String },
    #[error("store `{path}` is unavailable")]
    OpenUnavailable { path: String, source: sqlx::Error },
    #[error("failed to open store `{path}`")]
    Open {
        path: String,
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

impl StoreError {
    pub(crate) fn corrupt(what: &'static str, found: impl ToString) -> Self {
        Self::Corrupt {
            what,
            found: found.to_string(),
        }
    }
}

/// The result of a store operation.
pub type Result<T, E = StoreError> = std::result::Result<T, E>;
