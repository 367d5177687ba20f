//! Writes audit entries in the transaction of their change.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use warren_core::id::GroupId;

use super::{Statement, Transaction, sql};
use crate::{AuditRecord, Result};

pub(crate) const APPEND: &str = "write an audit log entry";

/// The inserted columns, other than `customer`, which may have to be looked up.
const COLUMNS: &str =
    "at_ms, actor, actor_id, address, action, subject, outcome, changes, group_id, source";
/// The values of a row, in the order of [`rows_of`].
const ROW_VALUES: [&str; 11] = [
    "at_ms BIGINT",
    "actor",
    "actor_id",
    "address",
    "action",
    "subject",
    "outcome",
    "changes",
    "group_id",
    "source",
    "customer",
];

/// The size of the changes in one row, in bytes. It bounds the size of a page of entries.
const MAX_CHANGES_BYTES: usize = 4_096;

/// A table of audit entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
pub(crate) enum AuditTable {
    #[strum(to_string = "audit")]
    Audit,
    #[strum(to_string = "lease_audit")]
    Leases,
}

/// Returns the table that has the entries with this action, or with actions that start with it.
pub(crate) fn table_for(action: &str) -> AuditTable {
    match action.split('.').next() {
        Some("leases") => AuditTable::Leases,
        _ => AuditTable::Audit,
    }
}

/// Inserts entries in order, with one statement for each table. An entry with many changes becomes
/// several rows. Fills in the customers of their groups.
pub(crate) async fn insert(tx: &mut Transaction, entries: &mut [AuditRecord]) -> Result<()> {
    for same_table in entries.chunk_by_mut(|a, b| table_for(&a.action) == table_for(&b.action)) {
        let table = table_for(&same_table[0].action);
        let insert = insert_rows(tx, table, same_table);

        // Other rows must keep their order, or return their customer.
        if table == AuditTable::Leases && !same_table.iter().any(needs_customer) {
            tx.defer(insert);
            continue;
        }

        let mut customers = BTreeMap::new();
        for row in insert.fetch_rows(&mut *tx).await? {
            if let Some(group) = row.parse_optional::<GroupId>("group_id")? {
                customers.insert(group, row.parse_optional("customer")?);
            }
        }

        for entry in same_table.iter_mut().filter(|entry| needs_customer(entry)) {
            entry.customer = entry.group.and_then(|group| *customers.get(&group)?);
        }
    }
    Ok(())
}

/// Whether the entry's customer has to be looked up from its group.
fn needs_customer(entry: &AuditRecord) -> bool {
    entry.customer.is_none() && entry.group.is_some()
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
        if !part.is_empty() {
            part.push('\n');
        }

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

pub(super) fn insert_rows(
    tx: &Transaction,
    table: AuditTable,
    entries: &[AuditRecord],
) -> Statement {
    let text = format!(
        "INSERT INTO {table} ({COLUMNS}, customer) SELECT {COLUMNS}, \
         coalesce(r.customer, (SELECT g.customer FROM groups g WHERE g.id = r.group_id)) FROM {} r \
         RETURNING group_id, customer",
        tx.rows_sql("$1", &ROW_VALUES)
    );
    let rows: Vec<_> = entries
        .iter()
        .flat_map(|entry| rows_of(entry, table))
        .collect();
    sql(APPEND, text).bind_rows(rows)
}

/// Returns one row for each part of the entry's changes.
fn rows_of(entry: &AuditRecord, table: AuditTable) -> Vec<Value> {
    let customer = entry.customer.map(|id| id.to_string());
    let group = entry.group.map(|id| id.to_string());
    let source = match table {
        AuditTable::Audit => entry.source.as_str(),
        // Lease entries are evicted by source, so this gives each tenant a share of its own.
        AuditTable::Leases => customer.as_deref().or(group.as_deref()).unwrap_or_default(),
    };

    let parts = split_changes(&entry.changes);
    let mut rows = Vec::new();
    for (index, changes) in parts.iter().enumerate() {
        let subject = match parts.len() {
            1 => entry.subject.clone(),
            count => format!("{} (part {} of {count})", entry.subject, index + 1),
        };
        rows.push(json!([
            entry.at_ms,
            entry.actor,
            entry.actor_id,
            entry.address,
            entry.action,
            subject,
            entry.outcome,
            changes,
            group,
            source,
            customer
        ]));
    }
    rows
}
