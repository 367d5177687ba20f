//! Counts the statements that the store runs, and the rows that they return or change.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use metrics::counter;

/// Name of the metric that counts statements.
pub const STORE_STATEMENTS_TOTAL: &str = "warren_gateway_store_statements_total";
/// Name of the metric that counts the rows that statements returned or changed.
pub const STORE_ROWS_TOTAL: &str = "warren_gateway_store_rows_total";
/// Name of the metric that counts the statements that failed.
pub const STORE_ERRORS_TOTAL: &str = "warren_gateway_store_errors_total";
/// Name of the metric that counts the failed attempts to open a connection to PostgreSQL.
pub const STORE_CONNECT_FAILURES_TOTAL: &str = "warren_gateway_store_connect_failures_total";

/// The work that one [`Store`](crate::Store) has sent to its database since it was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreWork {
    /// Includes `BEGIN`, `COMMIT` and statements that failed.
    pub statements: u64,
    /// Rows returned or changed. Rows that the database only scanned are not included.
    pub rows: u64,
}

/// Clones share their counts.
#[derive(Debug, Clone, Default)]
pub(crate) struct WorkCounter {
    statements: Arc<AtomicU64>,
    rows: Arc<AtomicU64>,
}

impl WorkCounter {
    pub(super) fn add_statement(&self) {
        self.statements.fetch_add(1, Relaxed);
        counter!(STORE_STATEMENTS_TOTAL).increment(1);
    }

    pub(super) fn add_rows(&self, rows: u64) {
        self.rows.fetch_add(rows, Relaxed);
        counter!(STORE_ROWS_TOTAL).increment(rows);
    }

    pub(crate) fn total(&self) -> StoreWork {
        StoreWork {
            statements: self.statements.load(Relaxed),
            rows: self.rows.load(Relaxed),
        }
    }
}
