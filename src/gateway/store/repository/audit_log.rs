//! The audit log. The entries of leases are in a table of their own, which only a query for their
//! actions reads.

use tokio::time::sleep;

use super::{AuditLogRepository, users::scope_columns};
use crate::{
    AuditFilter, AuditRecord, Result,
    db::{
        DbRow, WriteLock,
        audit_entry::{APPEND, AuditTable, table_for},
        sql,
    },
    repository::{BATCH_PAUSE, DELETE_BATCH_SIZE},
};

const EVICT_LEASES: &str = "evict audit log entries of leases";
const SELECT: &str = "SELECT audit.*, \
    coalesce((SELECT c.name FROM customers c WHERE c.id = audit.customer), '') AS customer_name, \
    coalesce((SELECT g.name FROM groups g WHERE g.id = audit.group_id), '') AS group_name";
/// The condition for [`AuditFilter::search`]. It leaves out the actor's ID and address, which are
/// hidden from some users, and the agents of other groups, whose IDs anyone can put into a failed
/// request.
const SEARCH: &str = "(lower(actor || ' ' || action || ' ' || subject || ' ' || outcome || ' ' || changes) \
    LIKE lower(?) ESCAPE '!' \
    OR audit.customer IN (SELECT c.id FROM customers c WHERE c.name LIKE lower(?) ESCAPE '!') \
    OR audit.group_id IN (SELECT g.id FROM groups g LEFT JOIN customers c ON c.id = g.customer \
        WHERE coalesce(c.name || '/', '') || g.name LIKE lower(?) ESCAPE '!') \
    OR (actor || subject LIKE '%agt-%' AND EXISTS (SELECT 1 FROM agents a WHERE a.group_id = audit.group_id \
        AND a.name LIKE lower(?) ESCAPE '!' AND audit.actor || ' ' || audit.subject LIKE '%' || a.id || '%')))";

impl AuditLogRepository<'_> {
    /// Appends an entry.
    pub async fn append(self, entry: &AuditRecord) -> Result<()> {
        let mut tx = self.db.begin(APPEND, WriteLock::None).await?;
        tx.audit_on_commit(vec![entry.clone()]);
        tx.commit().await
    }

    /// Returns the entries that match `filter`, newest first.
    pub async fn query(self, filter: &AuditFilter) -> Result<Vec<AuditRecord>> {
        let (customer, group) = scope_columns(&filter.scope);
        let search = filter
            .search
            .as_ref()
            .map(|text| format!("%{}%", escape_like(text)));
        let action = filter
            .action
            .as_ref()
            .map(|text| format!("{}.%", escape_like(text)));

        let table = filter
            .action
            .as_deref()
            .map_or(AuditTable::Audit, table_for);
        let text = format!("{SELECT} FROM {table} AS audit WHERE 1 = 1");
        sql("list audit log entries", text)
            .append_if("AND customer = ?", customer)
            .append_if("AND group_id = ?", group)
            .append_if("AND at_ms >= ?", filter.since_ms)
            .append_if("AND at_ms < ?", filter.until_ms)
            .append_if(&format!("AND {SEARCH}"), search)
            .append_if("AND group_id = ?", filter.group)
            .append_if("AND number < ?", filter.before)
            .append_if("AND (actor = ? OR actor_id = ?)", filter.actor.as_ref())
            .append_if("AND action || '.' LIKE ? ESCAPE '!'", action)
            .append_if(
                "AND outcome <> ?",
                filter.failed.then_some(AuditRecord::OUTCOME_OK),
            )
            .append("ORDER BY number DESC LIMIT ?", filter.limit)
            .fetch_all(self.db, entry_from_row)
            .await
    }

    /// Deletes a batch of entries older than `before_ms`. Returns the number deleted; call it until
    /// that is 0.
    pub async fn delete_expired(self, before_ms: u64) -> Result<u64> {
        let oldest = "SELECT number FROM audit WHERE at_ms < $1 ORDER BY at_ms LIMIT $2";
        sql(
            "delete expired audit log entries",
            format!("DELETE FROM audit WHERE number IN ({oldest})"),
        )
        .bind(before_ms)
        .bind(DELETE_BATCH_SIZE)
        .execute(self.db)
        .await
    }

    /// Deletes a batch of the entries of leases that are older than `before_ms`. Returns the number
    /// deleted.
    pub async fn delete_old_leases(self, before_ms: u64) -> Result<u64> {
        let text = "DELETE FROM lease_audit WHERE number IN (SELECT number FROM \
             (SELECT number, at_ms FROM lease_audit ORDER BY number LIMIT $2) AS oldest WHERE at_ms < $1)";
        let delete = sql("delete old audit log entries of leases", text).bind(before_ms);
        delete.bind(DELETE_BATCH_SIZE).execute(self.db).await
    }

    /// If leases have more than `max_entries`, deletes the oldest of the tenants that have the most.
    /// A tenant with no more than an equal share keeps all of its own. Returns the number deleted.
    pub async fn evict_leases(self, max_entries: u64) -> Result<u64> {
        // The span of the numbers bounds the count, and takes no scan of the table.
        let text = "SELECT (SELECT max(number) FROM lease_audit) - (SELECT min(number) FROM lease_audit) AS span";
        let span = sql(EVICT_LEASES, text)
            .fetch_optional(self.db, |row| row.number_optional::<u64>("span"))
            .await?;
        if span.flatten().is_none_or(|span| span < max_entries) {
            return Ok(0);
        }

        // If the count timed out, the table would only grow.
        let mut tx = self.db.begin_export(EVICT_LEASES).await?;
        let count = "SELECT source, count(*) AS entries FROM lease_audit GROUP BY source";
        let counts: Vec<(String, u64)> = sql(EVICT_LEASES, count)
            .fetch_all(&mut tx, |row| {
                Ok((row.text("source")?, row.number("entries")?))
            })
            .await?;
        tx.rollback().await?;

        let share = fair_share(
            counts.iter().map(|(_, count)| *count).collect(),
            max_entries,
        );
        let mut evicted = 0;
        for (source, _) in counts.iter().filter(|(_, count)| *count > share) {
            evicted += self.evict_leases_of(source, share).await?;
        }
        Ok(evicted)
    }

    /// Deletes all but the newest `share` lease entries of `source`. Returns the number deleted.
    async fn evict_leases_of(&self, source: &str, share: u64) -> Result<u64> {
        // Gateways that evict at the same time find the same entries.
        let text = "SELECT number FROM lease_audit WHERE source = $1 ORDER BY number DESC LIMIT 1 OFFSET $2";
        let newest = sql(EVICT_LEASES, text)
            .bind(source)
            .bind(share)
            .fetch_optional(self.db, |row| row.number::<u64>("number"))
            .await?;
        let Some(newest) = newest else {
            return Ok(0);
        };

        let text = "DELETE FROM lease_audit WHERE number IN \
             (SELECT number FROM lease_audit WHERE source = $1 AND number <= $2 ORDER BY number LIMIT $3)";
        let mut evicted = 0;
        loop {
            let delete = sql(EVICT_LEASES, text).bind(source).bind(newest);
            let deleted = delete.bind(DELETE_BATCH_SIZE).execute(self.db).await?;
            evicted += deleted;
            if deleted < DELETE_BATCH_SIZE {
                return Ok(evicted);
            }
            sleep(BATCH_PAUSE).await;
        }
    }

    /// If more than `max_entries` have a [source](AuditRecord::source), finds the source with the
    /// most and deletes a batch of its oldest ones. This keeps one source from displacing the
    /// others. Returns the number deleted; call it until that is 0.
    pub async fn evict_over_limit(self, max_entries: u64) -> Result<u64> {
        let op = "evict audit log entries";
        let count = sql(
            op,
            "SELECT count(*) AS entries FROM audit WHERE source > ''",
        )
        .fetch_optional(self.db, |row| row.number::<u64>("entries"))
        .await?;
        let excess = count.unwrap_or_default().saturating_sub(max_entries);
        if excess == 0 {
            return Ok(0);
        }

        let largest_source = "SELECT source, count(*) AS entries FROM audit WHERE source > '' GROUP BY source ORDER BY entries DESC, source LIMIT 1";
        let source = sql(op, largest_source)
            .fetch_optional(self.db, |row| row.text("source"))
            .await?;
        // Another gateway may have evicted them since. Entries without a source must never be.
        let Some(source) = source else {
            return Ok(0);
        };

        let oldest = "SELECT number FROM audit WHERE source = $1 ORDER BY number LIMIT $2";
        sql(op, format!("DELETE FROM audit WHERE number IN ({oldest})"))
            .bind(source)
            .bind(excess.min(DELETE_BATCH_SIZE))
            .execute(self.db)
            .await
    }
}

/// Returns the highest limit for each of `counts` that keeps their sum within `total` (max-min
/// fairness).
fn fair_share(mut counts: Vec<u64>, total: u64) -> u64 {
    counts.sort_unstable();
    let mut left = total;
    for (index, count) in counts.iter().enumerate() {
        let share = left / (counts.len() - index) as u64;
        if *count > share {
            return share;
        }
        left -= count;
    }
    total
}

/// Escapes `text` for a `LIKE` pattern whose escape character is `!`.
fn escape_like(text: &str) -> String {
    text.replace('!', "!!")
        .replace('%', "!%")
        .replace('_', "!_")
}

fn entry_from_row(row: &DbRow) -> Result<AuditRecord> {
    Ok(AuditRecord {
        number: row.number("number")?,
        at_ms: row.number("at_ms")?,
        actor: row.text("actor")?,
        actor_id: row.text("actor_id")?,
        address: row.text("address")?,
        action: row.text("action")?,
        subject: row.text("subject")?,
        outcome: row.text("outcome")?,
        changes: row.text("changes")?.lines().map(str::to_owned).collect(),
        customer: row.parse_optional("customer")?,
        group: row.parse_optional("group_id")?,
        source: row.text("source")?,
        customer_name: row.text("customer_name")?,
        group_name: row.text("group_name")?,
    })
}
