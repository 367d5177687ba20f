//! Parses the store URL.

use std::{fmt, path::PathBuf, str::FromStr};

use thiserror::Error;

mod postgres_url;

pub use postgres_url::PostgresUrl;

/// An invalid store URL. No variant contains a password.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum StoreUrlError {
    #[error("invalid store URL `{0}`: expected sqlite:PATH or postgres://USER@HOST:PORT/DATABASE")]
    Store(String),
    #[error("invalid PostgreSQL URL: {0} (expected postgres://USER@HOST:PORT/DATABASE)")]
    Postgres(&'static str),
}

/// Where the store is: a SQLite file or a PostgreSQL database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreLocation {
    Sqlite(PathBuf),
    Postgres(PostgresUrl),
}

impl FromStr for StoreLocation {
    type Err = StoreUrlError;

    fn from_str(text: &str) -> Result<Self, StoreUrlError> {
        if text.starts_with("postgres:") || text.starts_with("postgresql:") {
            return text.parse().map(Self::Postgres);
        }
        match text.strip_prefix("sqlite:") {
            Some(path) if !path.is_empty() => Ok(Self::Sqlite(PathBuf::from(
                path.strip_prefix("//").unwrap_or(path),
            ))),
            // A mistyped database URL may contain a password.
            _ => Err(StoreUrlError::Store(match text.split_once("://") {
                Some((scheme, _)) => format!("{scheme}://…"),
                None => text.to_owned(),
            })),
        }
    }
}

// The `Display` form omits the password.
warren_core::text_value!(StoreLocation);

impl fmt::Display for StoreLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sqlite(path) => write!(f, "sqlite:{}", path.display()),
            Self::Postgres(url) => url.fmt(f),
        }
    }
}
