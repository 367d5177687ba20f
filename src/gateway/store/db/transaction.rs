//! A transaction, and what commits with it: quota checks, audit entries, its idempotency key and
//! revocations.

use futures_util::future::BoxFuture;

use super::{
    BULK_TIMEOUT, ConnectionGuard, Database, Statement, WriteLock, audit_entry,
    quota_check::QuotaCheck, sql,
};
use crate::{
    AuditRecord, Result, Revocation, RevocationJournal, StoreError, audit_writer::AuditRecorder,
    request::RequestContext,
};

/// A transaction, which is rolled back unless [`Transaction::commit`] succeeds.
#[derive(Debug)]
pub(crate) struct Transaction {
    pub(super) guard: ConnectionGuard,
    pub(super) database: Database,
    pub(super) operation: &'static str,
    revocations: Vec<Revocation>,
    pub(super) quota_checks: Vec<QuotaCheck>,
    audit_entries: Vec<AuditRecord>,
    pub(super) deferred: Vec<Statement>,
    pub(super) changed_rows: u64,
}

impl Transaction {
    pub(super) async fn begin(
        database: Database,
        mut guard: ConnectionGuard,
        operation: &'static str,
        begin: &str,
    ) -> Result<Self> {
        guard.in_transaction = true;
        guard.execute_raw(operation, begin).await?;
        Ok(Self::new(database, guard, operation))
    }

    pub(super) const fn new(
        database: Database,
        guard: ConnectionGuard,
        operation: &'static str,
    ) -> Self {
        Self {
            guard,
            database,
            operation,
            revocations: Vec::new(),
            quota_checks: Vec::new(),
            audit_entries: Vec::new(),
            deferred: Vec::new(),
            changed_rows: 0,
        }
    }

    /// Commits, together with the request's audit entry and idempotency key if any row has
    /// changed. Fails with [`crate::StoreError::QuotaExceeded`] or
    /// [`crate::StoreError::IdempotencyKeyInUse`] instead if the request must not make the change.
    pub(crate) fn commit(mut self) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            if self.context().is_dry_run {
                let checked = self.prepare_commit(None).await;
                let (tx, _) = self.continue_if_ok(checked).await?;
                return tx.rollback().await.and(Err(StoreError::DryRun));
            }

            let recorder = match self.changed_rows {
                0 => None,
                _ => self.context().audit.clone(),
            };
            let prepared = self.prepare_commit(recorder.as_ref()).await;
            let (tx, entries) = self.continue_if_ok(prepared).await?;
            tx.finish_commit(recorder, entries).await
        })
    }

    /// Commits unless that has happened, and then records the change outside the database.
    pub(super) async fn finish_commit(
        mut self,
        recorder: Option<AuditRecorder>,
        entries: Vec<AuditRecord>,
    ) -> Result<()> {
        let database = self.database.clone();
        let operation = self.operation;
        let revocations = std::mem::take(&mut self.revocations);

        // Release the connection first, so that others can write while this change waits for the
        // disk.
        self.finish("COMMIT").await?;

        if let Some(recorder) = recorder {
            recorder.on_committed(&entries);
        }
        for entry in &entries {
            database.copy_to_audit_file(entry);
        }
        if !revocations.is_empty() {
            database.journal.add_committed(revocations);
            database.journal.save().await;
        }
        database.finish_write(operation).await
    }

    /// Runs the statements that end a transaction. Returns the audit entries that it has written.
    async fn prepare_commit(
        &mut self,
        recorder: Option<&AuditRecorder>,
    ) -> Result<Vec<AuditRecord>> {
        for check in std::mem::take(&mut self.quota_checks) {
            check.finish(self).await?;
        }
        let mut entries = std::mem::take(&mut self.audit_entries);
        entries.extend(recorder.and_then(|recorder| recorder.entry_for_commit(self.changed_rows)));
        for entry in &mut entries {
            self.context().add_client_address(entry);
        }
        audit_entry::insert(self, &mut entries).await?;

        if recorder.is_some()
            && let Some(claim) = self.context().idempotency.clone()
        {
            claim.claim_in(self).await?;
        }
        if let Some(last) = self.deferred.pop() {
            last.execute_with_deferred(self).await?;
        }
        if let Some(recorder) = recorder {
            recorder.on_commit_attempt();
        }
        Ok(entries)
    }

    /// Postpones a write until the commit, where all such writes share a round trip. They run in
    /// no particular order, and neither they nor the quota checks see each other's effects.
    pub(crate) fn defer(&mut self, write: Statement) {
        self.deferred.push(write);
    }

    pub(crate) fn audit_on_commit(&mut self, entries: Vec<AuditRecord>) {
        self.audit_entries.extend(entries);
    }

    pub(crate) fn add_to_journal_on_commit(&mut self, revocations: Vec<Revocation>) {
        self.revocations.extend(revocations);
    }

    pub(crate) const fn context(&self) -> &RequestContext {
        &self.database.context
    }

    pub(crate) const fn journal(&self) -> &RevocationJournal {
        &self.database.journal
    }

    /// Takes another lock. To avoid deadlocks, a tenant's lock must come before a named one.
    pub(crate) async fn lock(&mut self, lock: WriteLock) -> Result<()> {
        if self.database.is_sqlite() {
            return Ok(());
        }

        match lock.to_sql() {
            Some(text) => self.guard.execute_raw(self.operation, &text).await,
            None => Ok(()),
        }
    }

    /// Locks a value that several tenants may want, such as an external ID.
    pub(crate) async fn lock_value(&mut self, value: &str) -> Result<()> {
        if self.database.is_sqlite() {
            return Ok(());
        }
        let lock = sql(
            self.operation,
            "SELECT pg_advisory_xact_lock(hashtextextended($1, 1))",
        );
        lock.bind(value).fetch_rows(self).await.map(drop)
    }

    pub(crate) async fn rollback(self) -> Result<()> {
        self.finish("ROLLBACK").await
    }

    /// See [`Database::unix_time_sql`].
    pub(crate) const fn unix_time_sql(&self) -> &'static str {
        self.database.unix_time_sql()
    }

    /// See [`Database::rows_sql`].
    pub(crate) fn rows_sql(&self, parameter: &str, columns: &[&str]) -> String {
        self.database.rows_sql(parameter, columns)
    }

    async fn finish(mut self, command: &'static str) -> Result<()> {
        if self.guard.in_transaction {
            self.guard.execute_raw(self.operation, command).await?;
        }
        self.guard.in_transaction = false;
        Ok(())
    }

    pub(super) async fn use_bulk_timeout(&mut self) -> Result<()> {
        self.guard.timeout = BULK_TIMEOUT;
        if !self.database.is_sqlite() {
            let command = format!("SET LOCAL statement_timeout = {}", BULK_TIMEOUT.as_millis());
            self.guard.execute_raw(self.operation, &command).await?;
        }
        Ok(())
    }
}
