//! Exports the whole store as JSON Lines, and imports it into an empty store on either database.
//!
//! ```text
//! {"format":"warren-store","version":1,"warren_version":"0.1.0","created_s":1800000000}
//! {"table":"settings","row":{"key":"authority","value":"…"}}
//! …
//! {"end":{"rows":57}}
//! ```
//! A row has the columns that the database returns, with binary values as `{"base64":"…"}`.
//! Secrets stay encrypted with the operator key, and tokens are only hashes. Ephemeral tables are
//! omitted.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::{
    Result, Store, StoreError,
    db::{
        DbRow, Transaction,
        json_row::{JsonRow, insert_statement},
        sql,
    },
};

const FORMAT: &str = "warren-store";
const VERSION: u32 = 1;

/// The number of rows in each table.
pub type RowCounts = BTreeMap<&'static str, usize>;

/// Why a file is not a valid export.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ExportFormatError {
    #[error("is not a store export: the header line is missing or invalid")]
    MissingHeader,
    #[error("has export format version {found}, but only version {VERSION} is supported")]
    Version { found: u32 },
    #[error("is truncated: the end marker is missing")]
    Truncated,
    #[error("has {found} rows, but its end marker says it should have {expected}")]
    Count { expected: usize, found: usize },
    #[error("is invalid at line {line}: {reason}")]
    InvalidLine { line: usize, reason: String },
}

impl ExportFormatError {
    fn invalid_line(line: usize, reason: String) -> Self {
        Self::InvalidLine { line, reason }
    }
}

/// The content of a store at one point in time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreExport {
    pub(crate) rows: Vec<(&'static str, JsonRow)>,
}

/// The exported tables. Each comes after those that it refers to.
pub(crate) const TABLES: [&str; 23] = [
    "settings",
    "customers",
    "groups",
    "daily_usage",
    "tokens",
    "agents",
    "revoked_credentials",
    "group_states",
    "config_entries",
    "config_history",
    "resource_metadata",
    "resource_history",
    "locks",
    "users",
    "console_sessions",
    "callers",
    "ports",
    "webhooks",
    "owners",
    "lifecycle_states",
    "events",
    "deliveries",
    "audit",
];
/// The tables whose column `number` is auto-incremented.
const TABLES_WITH_SEQUENCE: [&str; 2] = ["revoked_credentials", "audit"];

/// The ephemeral tables, which are not exported.
#[cfg(test)]
const EPHEMERAL_TABLES: &[&str] = &[
    "port_quarantines",
    "idempotency_keys",
    "lease_audit",
    "changes",
    "gateways",
    "connected_agents",
    "gateway_contacts",
    "leases",
    "gateway_observations",
    "observations",
];

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum ExportLine {
    Head {
        format: String,
        version: u32,
        warren_version: String,
        created_s: u64,
    },
    Row {
        table: String,
        row: JsonRow,
    },
    End {
        end: EndMarker,
    },
}

#[derive(Serialize, Deserialize)]
struct EndMarker {
    rows: usize,
}

/// Reads a consistent snapshot of the whole store without blocking writers.
pub async fn export_store(store: &Store) -> Result<StoreExport> {
    export_tables(store, &TABLES).await
}

pub(crate) async fn export_tables(store: &Store, tables: &[&'static str]) -> Result<StoreExport> {
    let op = "export the store";
    let mut tx = store.database.begin_export(op).await?;
    let mut rows = Vec::new();
    for &table in tables {
        let select = sql(op, format!("SELECT * FROM {table} ORDER BY 1, 2"));
        let found = select.fetch_all(&mut tx, DbRow::to_json).await?;
        rows.extend(found.into_iter().map(|row| (table, row)));
    }
    tx.rollback().await?;
    Ok(StoreExport { rows })
}

/// Imports `export` in one transaction.
///
/// # Errors
///
/// Returns [`StoreError::NotEmpty`] if the store already has data, or a database error.
pub async fn import_store(store: &Store, export: &StoreExport) -> Result<()> {
    let op = "import into the store";
    let mut tx = store.database.begin_import(op).await?;

    for table in TABLES {
        let first = sql(op, format!("SELECT 1 AS one FROM {table} LIMIT 1"));
        if first.fetch_optional_row(&mut tx).await?.is_some() {
            tx.rollback().await?;
            return Err(StoreError::NotEmpty { what: table });
        }
    }

    for (table, row) in &export.rows {
        let insert =
            insert_statement(table, row).map_err(|column| StoreError::corrupt(table, column))?;
        insert.execute(&mut tx).await?;
    }

    // PostgreSQL does not advance a sequence for rows that bring their own numbers.
    if store.is_shared() {
        for table in TABLES_WITH_SEQUENCE {
            advance_sequence(&mut tx, op, table).await?;
        }
    }
    tx.commit().await
}

/// Advances a PostgreSQL sequence past the imported rows. SQLite does that by itself.
async fn advance_sequence(tx: &mut Transaction, op: &'static str, table: &str) -> Result<()> {
    let text = format!(
        "SELECT setval(pg_get_serial_sequence('{table}', 'number'), \
         (SELECT coalesce(max(number), 0) + 1 FROM {table}), false)"
    );
    sql(op, text).fetch_optional_row(tx).await.map(drop)
}

impl StoreExport {
    pub fn row_counts(&self) -> RowCounts {
        let mut counts: RowCounts = TABLES.iter().map(|table| (*table, 0)).collect();
        for (table, _) in &self.rows {
            *counts.entry(table).or_default() += 1;
        }
        counts
    }

    /// Serializes the export, with `now_s` as its creation time.
    pub fn to_text(&self, now_s: u64) -> String {
        let head = ExportLine::Head {
            format: FORMAT.to_owned(),
            version: VERSION,
            warren_version: env!("CARGO_PKG_VERSION").to_owned(),
            created_s: now_s,
        };
        let rows = self.rows.iter().map(|(table, row)| ExportLine::Row {
            table: (*table).to_owned(),
            row: row.clone(),
        });
        let end = ExportLine::End {
            end: EndMarker {
                rows: self.rows.len(),
            },
        };

        std::iter::once(head)
            .chain(rows)
            .chain([end])
            .map(|line| serde_json::to_string(&line).expect("a line serializes to JSON") + "\n")
            .collect()
    }

    /// Parses and validates an export.
    ///
    /// # Errors
    ///
    /// Fails if the text is truncated or malformed, or has another format version.
    pub fn from_text(text: &str) -> Result<Self, ExportFormatError> {
        let mut lines = text
            .lines()
            .enumerate()
            .map(|(number, line)| (number + 1, line));
        let (_, header) = lines.next().ok_or(ExportFormatError::MissingHeader)?;
        check_header(header)?;

        let mut rows = Vec::new();
        for (line, text) in lines {
            let parsed = serde_json::from_str(text)
                .map_err(|error| ExportFormatError::invalid_line(line, error.to_string()))?;
            match parsed {
                ExportLine::Row { table, row } => {
                    let table = check_row(&table, &row)
                        .map_err(|reason| ExportFormatError::invalid_line(line, reason))?;
                    rows.push((table, row));
                }
                ExportLine::End { end } if end.rows == rows.len() => {
                    return Ok(Self { rows });
                }
                ExportLine::End { end } => {
                    return Err(ExportFormatError::Count {
                        expected: end.rows,
                        found: rows.len(),
                    });
                }
                ExportLine::Head { .. } => {
                    let reason = "duplicate header line".to_owned();
                    return Err(ExportFormatError::invalid_line(line, reason));
                }
            }
        }

        Err(ExportFormatError::Truncated)
    }
}

fn check_header(line: &str) -> Result<(), ExportFormatError> {
    let version = match serde_json::from_str(line) {
        Ok(ExportLine::Head {
            format, version, ..
        }) if format == FORMAT => version,
        _ => return Err(ExportFormatError::MissingHeader),
    };

    if version != VERSION {
        return Err(ExportFormatError::Version { found: version });
    }
    Ok(())
}

/// Returns the entry of [`TABLES`] for `table`, or the reason why `row` cannot be imported.
fn check_row(table: &str, row: &JsonRow) -> Result<&'static str, String> {
    let Some(table) = TABLES.into_iter().find(|name| *name == table) else {
        return Err(format!("unknown table `{table}`"));
    };

    match insert_statement(table, row) {
        Ok(_) => Ok(table),
        Err(column) => Err(format!("invalid column `{column}` in table {table}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings_export(rows: &[(&str, &str)]) -> StoreExport {
        let rows = rows.iter().map(|(key, value)| {
            let row = serde_json::json!({"key": key, "value": value});
            ("settings", row.as_object().unwrap().clone())
        });
        StoreExport {
            rows: rows.collect(),
        }
    }

    #[test]
    fn export_round_trips_through_text() {
        let export = settings_export(&[("a", "1"), ("b", "two\nlines")]);
        assert_eq!(StoreExport::from_text(&export.to_text(7)).unwrap(), export);
        assert_eq!(export.row_counts()["settings"], 2);
        assert_eq!(export.row_counts()["agents"], 0);
    }

    #[test]
    fn truncated_or_malformed_export_is_rejected() {
        let text = settings_export(&[("a", "1"), ("b", "2")]).to_text(7);
        let lines: Vec<&str> = text.lines().collect();
        let read = |lines: &[&str]| StoreExport::from_text(&lines.join("\n")).unwrap_err();
        assert_eq!(read(&lines[..3]), ExportFormatError::Truncated);
        assert_eq!(
            read(&[lines[0], lines[1], lines[3]]),
            ExportFormatError::Count {
                expected: 2,
                found: 1
            }
        );
        assert_eq!(read(&lines[1..]), ExportFormatError::MissingHeader);
        assert_eq!(
            StoreExport::from_text("").unwrap_err(),
            ExportFormatError::MissingHeader
        );
        let newer = text.replacen("\"version\":1", "\"version\":2", 1);
        assert_eq!(
            StoreExport::from_text(&newer).unwrap_err(),
            ExportFormatError::Version { found: 2 }
        );
        for (from, to) in [
            ("\"value\":\"1\"", "\"value\":1.5"),
            ("\"key\"", "\"key) --\""),
            ("settings", "setting"),
        ] {
            let error = StoreExport::from_text(&text.replacen(from, to, 1)).unwrap_err();
            assert!(
                matches!(error, ExportFormatError::InvalidLine { line: 2, .. }),
                "{error}"
            );
        }
    }

    #[tokio::test]
    async fn export_covers_every_table() {
        let dir = tempfile::tempdir().unwrap();
        let store = crate::testing::open_test_store(&dir).await;
        let text = "SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT LIKE '%sql%' ORDER BY name";
        let found = sql("list tables", text).fetch_all(&store.database, |row| row.text("name"));
        let mut known = [&TABLES, EPHEMERAL_TABLES].concat();
        known.sort_unstable();
        assert_eq!(found.await.unwrap(), known);
    }
}
