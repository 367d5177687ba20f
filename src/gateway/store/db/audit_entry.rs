//! Writes an audit entry in the transaction of its change.

use super::{Statement, Transaction, sql};
use crate::{AuditRecord, Result};

pub(crate) const APPEND: &str = "write an audit log entry";

const LEASE_TABLE: &str = "lease_audit";

/// The size of the changes in one row, in bytes. It bounds the size of a page of entries.
const MAX_CHANGES_BYTES: usize = 4_096;

/// Returns the table that has the entries with this action, or with actions that start with it.
pub(crate) fn table_for(action: &str) -> &'static str {
    match action.split('.').next() {
        Some("leases") => LEASE_TABLE,
        _ => "audit",
    }
}

/// Inserts an entry, as several rows if it has many changes. Fills in its group's customer.
pub(crate) async fn insert(tx: &mut Transaction, entry: &mut AuditRecord) -> Result<()> {
    let parts = split_changes(&entry.changes);
    for (index, changes) in parts.iter().enumerate() {
        let subject = match parts.len() {
            1 => entry.subject.clone(),
            count => format!("{} (part {} of {count})", entry.subject, index + 1),
        };
        let row = insert_row(entry, &subject, changes);
        // Other rows must keep their order, or return their customer.
        let is_complete = entry.customer.is_some() || entry.group.is_none();
        if table_for(&entry.action) == LEASE_TABLE && parts.len() == 1 && is_complete {
            tx.defer(row);
        } else {
            let customer = row.fetch_optional(&mut *tx, |row| row.parse_optional("customer"));
            entry.customer = customer.await?.flatten();
        }
    }
    Ok(())
}

/// Joins the lines into at least one text, each of about [`MAX_CHANGES_BYTES`] at most. Only a line
/// that is longer than that by itself is split, and its later pieces start with `… `.
fn split_changes(changes: &[String]) -> Vec<String> {
    let mut parts = Vec::new();
    let mut part = String::new();
    for line in changes {
        if !part.is_empty() && part.len() + line.len() >= MAX_CHANGES_BYTES {
            parts.push(std::mem::take(&mut part));
        }
        part += if part.is_empty() { "" } else { "\n" };
        let mut rest = line.as_str();
        while rest.len() > MAX_CHANGES_BYTES {
            let (piece, later) = rest.split_at(rest.floor_char_boundary(MAX_CHANGES_BYTES));
            parts.push(std::mem::replace(&mut part, "… ".to_owned()) + piece);
            rest = later;
        }
        part += rest;
    }
    parts.push(part);
    parts
}

fn insert_row(entry: &AuditRecord, subject: &str, changes: &str) -> Statement {
    let table = table_for(&entry.action);
    let customer = entry.customer.map(|id| id.to_string());
    let group = entry.group.map(|id| id.to_string());
    let source = match table {
        LEASE_TABLE => customer
            .clone()
            .or_else(|| group.clone())
            .unwrap_or_default(),
        _ => entry.source.clone(),
    };
    let text = format!(
        "INSERT INTO {table} (at_ms, actor, actor_id, address, action, subject, outcome, changes, customer, group_id, source) \
         VALUES ($1, $2, $3, $4, $5, $6, $7, $8, coalesce($9, (SELECT customer FROM groups WHERE id = $10)), $10, $11) \
         RETURNING customer"
    );
    sql(APPEND, text)
        .bind(entry.at_ms)
        .bind(&entry.actor)
        .bind(&entry.actor_id)
        .bind(&entry.address)
        .bind(&entry.action)
        .bind(subject)
        .bind(&entry.outcome)
        .bind(changes)
        .bind(customer)
        .bind(group)
        .bind(source)
}
