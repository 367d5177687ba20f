//! Tells a database that is unavailable from one that rejects a statement.

use std::io;

use sqlx::sqlite::SqliteError;
use warren_identity::owner_only_file;

use super::{ACQUIRE_TIMEOUT, postgres, work_counter};
use crate::{StoreError, StoreLocation};

/// The SQLSTATE codes besides class 08 that mean "unavailable": too many connections; a server that
/// is starting or stopping; a statement, lock or transaction timeout; and a deadlock.
const UNAVAILABLE_SQLSTATES: [&str; 8] = [
    "53300", "57P01", "57P02", "57P03", "57014", "55P03", "25P03", "40P01",
];
/// The SQLSTATE codes `read_only_sql_transaction` and `disk_full`.
const READ_ONLY_SQLSTATES: [&str; 2] = ["25006", "53100"];
/// `SQLITE_READONLY`, `SQLITE_IOERR`, `SQLITE_FULL` and `SQLITE_CANTOPEN`. A full or read-only disk
/// causes any of them, depending on which file SQLite touches first.
const READ_ONLY_SQLITE_CODES: [u32; 4] = [8, 10, 13, 14];
/// The SQLSTATE code that the schema's `abandon_statement` raises.
const ABANDONED_SQLSTATE: &str = "WR001";

impl StoreError {
    /// Whether a [`SingleStatement`](super::SingleStatement) has rolled itself back.
    pub(super) fn is_abandoned_statement(&self) -> bool {
        let Self::Database { source, .. } = self else {
            return false;
        };
        let code = source.as_database_error().and_then(|error| error.code());
        code.is_some_and(|code| code == ABANDONED_SQLSTATE)
    }

    /// Whether PostgreSQL has reported that the statement failed, as after a lock timeout. An error
    /// that ends the session may also follow a commit.
    pub(super) fn is_rolled_back(&self) -> bool {
        let source = match self {
            Self::Database { source, .. } => Some(source),
            Self::Unavailable { source, .. } => source.downcast_ref::<sqlx::Error>(),
            _ => None,
        };
        let reported = source.and_then(sqlx::Error::as_database_error);
        reported.is_some_and(|error| !postgres::ends_session(error))
    }

    /// Whether the database refused a write because it is read-only or out of disk space.
    pub fn is_read_only(&self) -> bool {
        let Self::Unavailable { source, .. } = self else {
            return false;
        };
        source
            .downcast_ref::<sqlx::Error>()
            .is_some_and(is_read_only)
    }
}

/// Converts the error of a failed `operation`, distinguishing an unavailable database from a
/// rejection, and counts it.
pub(crate) fn classify_error(operation: &'static str, source: sqlx::Error) -> StoreError {
    let error = match reword_tls_error(source) {
        sqlx::Error::PoolTimedOut => {
            let message = format!("connection timed out after {}s", ACQUIRE_TIMEOUT.as_secs());
            StoreError::Unavailable {
                operation,
                source: io::Error::new(io::ErrorKind::TimedOut, message).into(),
            }
        }
        source if is_unavailable(&source) => StoreError::Unavailable {
            operation,
            source: source.into(),
        },
        source => StoreError::Database { operation, source },
    };

    // A statement that rolled itself back is not a failure of the database.
    if error.is_abandoned_statement() {
        return error;
    }

    let reason = match error {
        StoreError::Unavailable { .. } => "unavailable",
        _ => "rejected",
    };
    metrics::counter!(work_counter::STORE_ERRORS_TOTAL, "reason" => reason).increment(1);
    error
}

/// Replaces an error from rustls with what is wrong with the certificate and which setting helps.
pub(super) fn reword_tls_error(error: sqlx::Error) -> sqlx::Error {
    let Some(failure) = warren_net::tls::TlsFailure::find(&error) else {
        return error;
    };
    sqlx::Error::Tls(format!("{failure}{}", failure.strict_ca_advice("sslrootcert")).into())
}

pub(crate) fn is_unavailable(error: &sqlx::Error) -> bool {
    match error {
        sqlx::Error::Io(_) | sqlx::Error::Tls(_) | sqlx::Error::PoolClosed => true,
        sqlx::Error::Database(cause) => {
            cause.code().is_some_and(|code| {
                code.starts_with("08") || UNAVAILABLE_SQLSTATES.contains(&&*code)
            }) || is_read_only(error)
        }
        _ => false,
    }
}

/// Whether the database is read-only or out of disk space.
fn is_read_only(error: &sqlx::Error) -> bool {
    match error {
        sqlx::Error::Io(cause) => owner_only_file::is_disk_unwritable(cause),
        sqlx::Error::Database(cause) => cause.code().is_some_and(|code| {
            if cause.try_downcast_ref::<SqliteError>().is_none() {
                return READ_ONLY_SQLSTATES.contains(&&*code);
            }
            // The low byte of an extended result code is the primary result code.
            code.parse::<u32>()
                .is_ok_and(|code| READ_ONLY_SQLITE_CODES.contains(&(code & 0xff)))
        }),
        _ => false,
    }
}

pub(super) fn open_error(location: &StoreLocation, error: sqlx::Error) -> StoreError {
    let path = location.to_string();
    match reword_tls_error(error) {
        sqlx::Error::Configuration(source) => StoreError::Open { path, source },
        error if is_unavailable(&error) => StoreError::OpenUnavailable {
            path,
            source: error,
        },
        error => StoreError::Open {
            path,
            source: error.into(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unavailable_database_is_distinguished_from_rejection() {
        let classify = |error| classify_error("list groups", error);
        assert!(matches!(
            classify(sqlx::Error::PoolTimedOut),
            StoreError::Unavailable { .. }
        ));
        assert!(matches!(
            classify(sqlx::Error::Io(io::ErrorKind::BrokenPipe.into())),
            StoreError::Unavailable { .. }
        ));
        assert!(matches!(
            classify(sqlx::Error::RowNotFound),
            StoreError::Database { .. }
        ));
    }
}
