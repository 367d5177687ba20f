use super::{
    database::Database,
    row::Row,
    statement::{Value, sql},
};
use crate::{AuditFilter, AuditRecord, Result, Scope};

/// Entries deleted in one statement, so that others wait only milliseconds.
const BATCH: u64 = 1_000;

pub(super) async fn add(on: &Database, entry: &AuditRecord) -> Result<()> {
    sql(
        "write an audit log entry",
        "INSERT INTO audit (at_ms, actor, actor_id, address, action, subject, outcome, changes, customer, group_id, source) \
         VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)",
    )
    .bind(entry.at_ms)
    .bind(entry.who.as_str())
    .bind(entry.who_id.as_str())
    .bind(entry.address.as_str())
    .bind(entry.action.as_str())
    .bind(entry.subject.as_str())
    .bind(entry.outcome.as_str())
    .bind(entry.changes.join("\n"))
    .bind(entry.customer.map(|customer| customer.to_string()))
    .bind(entry.group.map(|group| group.to_string()))
    .bind(entry.source.as_str())
    .execute(on)
    .await
    .map(drop)
}

pub(super) async fn list(on: &Database, filter: &AuditFilter) -> Result<Vec<AuditRecord>> {
    let (mut wanted, mut values) = (vec!["1 = 1".to_owned()], Vec::<Value>::new());
    let mut only = |condition: &str, value: Value| {
        values.push(value);
        wanted.push(condition.replace('?', &format!("${}", values.len())));
    };
    match &filter.within {
        Scope::All => {}
        Scope::Customer(customer) => only("customer = ?", customer.id.to_string().into()),
        Scope::Group(group) => only("group_id = ?", group.id.to_string().into()),
    }
    if filter.since_ms > 0 {
        only("at_ms >= ?", filter.since_ms.into());
    }
    if let Some(group) = filter.group {
        only("group_id = ?", group.to_string().into());
    }
    if let Some(before) = filter.before {
        only("number < ?", before.into());
    }
    if let Some(who) = &filter.who {
        only("(actor = ? OR actor_id = ?)", who.as_str().into());
    }
    if let Some(action) = &filter.action {
        only("action || '.' LIKE ?", format!("{action}.%").into());
    }
    if filter.failed {
        only("outcome <> ?", "ok".into());
    }
    only("?", filter.limit.into());
    let limit = wanted.pop().unwrap_or_default();
    let text =
        format!("SELECT * FROM audit WHERE {} ORDER BY number DESC LIMIT {limit}", wanted.join(" AND "));
    let statement = values
        .into_iter()
        .fold(sql("list audit log entries", text), |statement, value| statement.bind(value));
    statement.all(on, read).await
}

pub(super) async fn forget(on: &Database, before_ms: u64) -> Result<u64> {
    let oldest = "SELECT number FROM audit WHERE at_ms < $1 ORDER BY at_ms LIMIT $2";
    sql("delete expired audit log entries", format!("DELETE FROM audit WHERE number IN ({oldest})"))
        .bind(before_ms)
        .bind(BATCH)
        .execute(on)
        .await
}

/// Counts first, while others can still write.
pub(super) async fn make_room(on: &Database, entries_max: u64) -> Result<u64> {
    let act = "evict audit log entries";
    let count = sql(act, "SELECT count(*) AS entries FROM audit").one(on, |row| row.number::<u64>("entries"));
    let excess = count.await?.unwrap_or_default().saturating_sub(entries_max);
    if excess == 0 {
        return Ok(0);
    }
    let most =
        "SELECT source, count(*) AS entries FROM audit GROUP BY source ORDER BY entries DESC, source LIMIT 1";
    let source = sql(act, most).one(on, |row| row.text("source")).await?.unwrap_or_default();
    let oldest = "SELECT number FROM audit WHERE source = $1 ORDER BY number LIMIT $2";
    sql(act, format!("DELETE FROM audit WHERE number IN ({oldest})"))
        .bind(source)
        .bind(excess.min(BATCH))
        .execute(on)
        .await
}

fn read(row: &Row) -> Result<AuditRecord> {
    Ok(AuditRecord {
        number: row.number("number")?,
        at_ms: row.number("at_ms")?,
        who: row.text("actor")?,
        who_id: row.text("actor_id")?,
        address: row.text("address")?,
        action: row.text("action")?,
        subject: row.text("subject")?,
        outcome: row.text("outcome")?,
        changes: row.text("changes")?.lines().map(str::to_owned).collect(),
        customer: row.parse_optional("customer")?,
        group: row.parse_optional("group_id")?,
        source: row.text("source")?,
    })
}
