//! A transaction on PostgreSQL that is one statement, and so takes one round trip.
//!
//! Nobody can look at its results before it commits. It therefore covers only the usual case, and
//! rolls itself back if a write finds no row. The caller then makes the change step by step, which
//! also finds out what is wrong.

use std::slice;

use super::{Database, DbRow, Statement, Transaction, audit_entry};
use crate::Result;

#[derive(Debug)]
pub(crate) struct SingleStatement {
    /// Has the connection and the request's context. No statement may run on it.
    pub(crate) tx: Transaction,
    writes: Vec<Statement>,
    /// The indexes of the writes that must return a row.
    required: Vec<usize>,
}

impl SingleStatement {
    /// Returns `None` for SQLite, which has no round trips to save, and for a request that has to
    /// stay within a quota or is a dry run.
    pub(crate) async fn begin(db: &Database, operation: &'static str) -> Result<Option<Self>> {
        let account = db.context.account.as_ref();
        let has_quota = account.is_some_and(|account| !account.checks().is_empty());
        if db.is_sqlite() || has_quota || db.context.is_dry_run {
            return Ok(None);
        }

        let guard = db.acquire_for_write(operation).await?;
        Ok(Some(Self {
            tx: Transaction::new(db.clone(), guard, operation),
            writes: Vec::new(),
            required: Vec::new(),
        }))
    }

    /// Adds a write that may affect no row.
    pub(crate) fn include(&mut self, write: Statement) {
        self.writes.push(write);
    }

    /// Adds a write whose `RETURNING` clause must yield a row. Such writes run in order, but do not
    /// see each other's effects.
    pub(crate) fn require(&mut self, write: Statement) {
        self.required.push(self.writes.len());
        self.writes.push(write);
    }

    /// Evaluates the Boolean expression `precondition`, which takes the locks, and then commits the
    /// writes with the request's audit entry and idempotency key.
    ///
    /// Returns the rows of the write that was added last, or `None` if nothing has been changed.
    pub(crate) async fn commit(mut self, precondition: Statement) -> Result<Option<Vec<DbRow>>> {
        let last = self.writes.len().saturating_sub(1);
        let context = self.tx.context().clone();

        let mut entry = context.audit.as_ref().and_then(|it| it.unwritten_entry());
        if let Some(entry) = &mut entry {
            context.add_client_address(entry);
            let table = audit_entry::table_for(&entry.action);
            self.include(audit_entry::insert_rows(
                &self.tx,
                table,
                slice::from_ref(entry),
            ));
        }
        if let Some(claim) = context.idempotency.as_ref().and_then(|it| it.statement()) {
            self.require(claim.map_text(|text| format!("{text} RETURNING 1")));
        }

        // A write runs when its rows are first read, and `CASE` evaluates its arms in order.
        let mut arms = String::new();
        for index in &self.required {
            arms +=
                &format!(" WHEN NOT EXISTS (SELECT FROM write_{index}) THEN abandon_statement()");
        }
        let select = precondition.map_text(|condition| {
            format!(
                "SELECT * FROM write_{last} WHERE (SELECT CASE \
                 WHEN ({condition}) IS NOT TRUE THEN abandon_statement(){arms} ELSE true END)"
            )
        });

        let result = self
            .tx
            .guard
            .fetch_rows(&select.with_writes(self.writes))
            .await;
        match result {
            Err(error) if error.is_abandoned_statement() => return Ok(None),
            Err(error) if error.is_rolled_back() => return Err(error),
            _ => {}
        }

        // After any other error, the statement may have committed.
        if let Some(recorder) = &context.audit {
            recorder.on_commit_attempt();
        }
        let rows = result?;

        if let Some(claim) = &context.idempotency {
            claim.mark_claimed();
        }
        self.tx
            .finish_commit(context.audit, Vec::from_iter(entry))
            .await?;
        Ok(Some(rows))
    }
}
