//! Exports the whole store as JSON Lines, and imports it into an empty store on either database.
//!
//! ```text
//! {"format":"warren-store","version":1,"warren_version":"0.1.0","created_s":1800000000}
//! {"table":"settings","row":{"key":"authority","value":"…"}}
//! …
//! {"end":{"rows":57}}
//! ```
//! Secrets stay encrypted with the operator key, and tokens are only hashes. Ephemeral tables are
//! omitted.

use std::collections::BTreeMap;

use base64::{Engine, engine::general_purpose::STANDARD};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};
use thiserror::Error;

use crate::{
    Result, Store, StoreError,
    db::{DbRow, SqlValue, Statement, Transaction, sql},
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

/// The content of a store at one point in time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreExport {
    pub(crate) rows: Vec<(&'static TableSchema, Vec<SqlValue>)>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TableSchema {
    pub(crate) name: &'static str,
    order: &'static str,
    columns: &'static [(&'static str, ColumnType)],
    /// Whether the table has an auto-incremented `number` column.
    has_sequence: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ColumnType {
    Text,
    Number,
    Bytes,
}

use ColumnType::{Bytes, Number, Text};

const fn table(
    name: &'static str,
    order: &'static str,
    columns: &'static [(&'static str, ColumnType)],
) -> TableSchema {
    TableSchema {
        name,
        order,
        columns,
        has_sequence: false,
    }
}

const fn auto_increment_table(
    name: &'static str,
    columns: &'static [(&'static str, ColumnType)],
) -> TableSchema {
    TableSchema {
        name,
        order: "number",
        columns,
        has_sequence: true,
    }
}

static TABLES: [TableSchema; 21] = [
    table("settings", "key", &[("key", Text), ("value", Text)]),
    table(
        "customers",
        "id",
        &[
            ("id", Text),
            ("name", Text),
            ("created_s", Number),
            ("deleted_s", Number),
            ("display_name", Text),
            ("external_id", Text),
            ("labels", Text),
            ("quotas", Text),
        ],
    ),
    table(
        "groups",
        "id",
        &[
            ("id", Text),
            ("sort_key", Text),
            ("name", Text),
            ("customer", Text),
            ("created_s", Number),
            ("deleted_s", Number),
            ("adopted", Number),
            ("generation", Number),
            ("service_accounts", Text),
            ("expected_agents", Number),
            ("display_name", Text),
            ("external_id", Text),
            ("labels", Text),
        ],
    ),
    table(
        "daily_usage",
        "customer, day",
        &[
            ("customer", Text),
            ("day", Number),
            ("sessions", Number),
            ("failed_sessions", Number),
            ("bytes_to_target", Number),
            ("bytes_to_caller", Number),
        ],
    ),
    table(
        "tokens",
        "id",
        &[
            ("id", Text),
            ("group_id", Text),
            ("customer", Text),
            ("created_s", Number),
            ("expires_s", Number),
            ("max_uses", Number),
            ("uses", Number),
            ("generation", Number),
            ("revoked_s", Number),
            ("require_approval", Number),
            ("ephemeral", Number),
            ("allow_relay", Number),
            ("members_offline", Number),
            ("display_name", Text),
            ("external_id", Text),
            ("labels", Text),
            ("creator_id", Text),
            ("creator_name", Text),
        ],
    ),
    table(
        "agents",
        "id",
        &[
            ("id", Text),
            ("group_id", Text),
            ("name", Text),
            ("token", Text),
            ("key_hash", Bytes),
            ("serial", Text),
            ("not_after_s", Number),
            ("peer_address", Text),
            ("version", Text),
            ("enrolled_s", Number),
            ("revoked_s", Number),
            ("last_credential", Text),
            ("last_credential_s", Number),
            ("cloned_s", Number),
            ("approved_s", Number),
            ("issued_generation", Number),
            ("confirmed_generation", Number),
            ("boot_id", Number),
            ("boot_s", Number),
            ("previous_boot_id", Number),
            ("other_boot_id", Number),
            ("other_serial", Text),
            ("gateway_urls", Text),
            ("restored_s", Number),
            ("last_seen_s", Number),
            ("renewal_approval", Number),
            ("swept", Number),
            ("replacement_token_s", Number),
            ("proven_site_key", Text),
            ("service_account", Text),
            ("display_name", Text),
            ("external_id", Text),
            ("labels", Text),
            ("ephemeral", Number),
            ("allow_relay", Number),
        ],
    ),
    auto_increment_table(
        "revoked_credentials",
        &[
            ("number", Number),
            ("credential", Text),
            ("created_ms", Number),
            ("effective_s", Number),
            ("expires_s", Number),
            ("tenant", Text),
        ],
    ),
    table(
        "group_states",
        "group_id",
        &[
            ("group_id", Text),
            ("head", Text),
            ("site", Text),
            ("site_version", Number),
            ("change_id", Number),
            ("awaits_report", Number),
        ],
    ),
    table(
        "config_entries",
        "group_id, key",
        &[
            ("group_id", Text),
            ("key", Text),
            ("revision", Number),
            ("entry", Text),
        ],
    ),
    table(
        "config_history",
        "group_id, revision",
        &[
            ("group_id", Text),
            ("revision", Number),
            ("author", Text),
            ("at_ms", Number),
            ("size", Number),
            ("diff", Text),
            ("replaced", Text),
        ],
    ),
    table(
        "resource_metadata",
        "group_id, resource",
        &[
            ("group_id", Text),
            ("resource", Text),
            ("display_name", Text),
            ("external_id", Text),
            ("labels", Text),
        ],
    ),
    table(
        "locks",
        "id",
        &[("id", Text), ("tenant", Text), ("record", Text)],
    ),
    table(
        "users",
        "id",
        &[
            ("id", Text),
            ("sort_key", Text),
            ("name", Text),
            ("role", Text),
            ("customer", Text),
            ("group_id", Text),
            ("created_s", Number),
            ("token_hash", Bytes),
            ("token_created_s", Number),
            ("expires_s", Number),
            ("previous_token_hash", Bytes),
            ("previous_expires_s", Number),
            ("sso_subject", Text),
            ("creator_id", Text),
            ("creator_name", Text),
        ],
    ),
    table(
        "console_sessions",
        "token_hash",
        &[
            ("token_hash", Bytes),
            ("user_id", Text),
            ("parent_hash", Bytes),
            ("created_s", Number),
            ("expires_s", Number),
        ],
    ),
    table(
        "callers",
        "id",
        &[
            ("id", Text),
            ("sort_key", Text),
            ("name", Text),
            ("customer", Text),
            ("group_id", Text),
            ("allowed_resources", Text),
            ("created_s", Number),
            ("token_hash", Bytes),
            ("expires_s", Number),
            ("token_declared", Number),
            ("scram_verifier", Text),
            ("dedicated_port", Text),
            ("creator_id", Text),
            ("creator_name", Text),
        ],
    ),
    table(
        "ports",
        "port, host",
        &[
            ("port", Number),
            ("host", Text),
            ("type", Text),
            ("group_id", Text),
            ("resource", Text),
            ("tenant", Text),
            ("caller", Text),
            ("released_s", Number),
            ("version", Number),
        ],
    ),
    table(
        "webhooks",
        "id",
        &[
            ("id", Text),
            ("sort_key", Text),
            ("customer", Text),
            ("url", Text),
            ("event_types", Text),
            ("description", Text),
            ("paused", Number),
            ("created_s", Number),
            ("secret", Text),
            ("previous_secret", Text),
            ("previous_expires_s", Number),
            ("creator_id", Text),
            ("creator_name", Text),
        ],
    ),
    table(
        "lifecycle_states",
        "group_id",
        &[("group_id", Text), ("version", Number), ("state", Text)],
    ),
    table(
        "events",
        "id",
        &[
            ("id", Text),
            ("customer", Text),
            ("group_id", Text),
            ("type", Text),
            ("subject", Text),
            ("source", Text),
            ("created_ms", Number),
            ("data", Text),
        ],
    ),
    table(
        "deliveries",
        "destination, event",
        &[
            ("destination", Text),
            ("event", Text),
            ("group_id", Text),
            ("state", Text),
            ("attempts", Number),
            ("next_attempt_ms", Number),
            ("retry_until_ms", Number),
            ("last_attempt_ms", Number),
            ("last_status", Number),
            ("last_error", Text),
            ("remaining", Text),
        ],
    ),
    auto_increment_table(
        "audit",
        &[
            ("number", Number),
            ("at_ms", Number),
            ("actor", Text),
            ("action", Text),
            ("subject", Text),
            ("outcome", Text),
            ("actor_id", Text),
            ("address", Text),
            ("changes", Text),
            ("customer", Text),
            ("group_id", Text),
            ("source", Text),
        ],
    ),
];

/// A gateway's local copy of the store lists the other gateways too.
static CACHED_GATEWAYS: TableSchema = table(
    "gateways",
    "id",
    &[
        ("id", Text),
        ("url", Text),
        ("address", Text),
        ("version", Text),
        ("last_seen_s", Number),
    ],
);

/// Returns the columns of a table in a gateway's local copy of the store.
pub(crate) fn cached_table(name: &str) -> Option<&'static TableSchema> {
    TABLES
        .iter()
        .chain([&CACHED_GATEWAYS])
        .find(|table| table.name == name)
}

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
        row: Map<String, Json>,
    },
    End {
        end: EndMarker,
    },
}

#[derive(Serialize, Deserialize)]
struct EndMarker {
    rows: usize,
}

impl Store {
    /// Reads a consistent snapshot of the whole store without blocking writers.
    pub async fn export(&self) -> Result<StoreExport> {
        self.export_tables(TABLES.iter().collect()).await
    }

    pub(crate) async fn export_tables(
        &self,
        tables: Vec<&'static TableSchema>,
    ) -> Result<StoreExport> {
        let op = "export the store";
        let mut tx = self.database.begin_export(op).await?;
        let mut rows = Vec::new();
        for table in tables {
            let found = table
                .select_statement(op)
                .fetch_all(&mut tx, |row| table.read_row(row))
                .await?;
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
    pub async fn import(&self, export: &StoreExport) -> Result<()> {
        let op = "import into the store";
        let mut tx = self.database.begin_import(op).await?;
        for table in &TABLES {
            let first = sql(op, format!("SELECT 1 AS one FROM {} LIMIT 1", table.name));
            if first.fetch_optional_row(&mut tx).await?.is_some() {
                tx.rollback().await?;
                return Err(StoreError::NotEmpty { what: table.name });
            }
        }
        for (table, row) in &export.rows {
            table.insert_statement(op, row).execute(&mut tx).await?;
        }
        for table in TABLES
            .iter()
            .filter(|table| table.has_sequence && !self.database.is_sqlite())
        {
            advance_sequence(&mut tx, op, table.name).await?;
        }
        tx.commit().await
    }
}

/// Advances a PostgreSQL sequence past the imported rows. SQLite does that by itself.
async fn advance_sequence(tx: &mut Transaction, op: &'static str, table: &str) -> Result<()> {
    let text = format!(
        "SELECT setval(pg_get_serial_sequence('{table}', 'number'), \
         (SELECT coalesce(max(number), 0) + 1 FROM {table}), false)"
    );
    sql(op, text).fetch_optional_row(tx).await.map(drop)
}

impl TableSchema {
    fn select_statement(&self, op: &'static str) -> Statement {
        sql(
            op,
            format!(
                "SELECT {} FROM {} ORDER BY {}",
                self.column_list(),
                self.name,
                self.order
            ),
        )
    }

    pub(crate) fn insert_statement(&self, op: &'static str, row: &[SqlValue]) -> Statement {
        let placeholders: Vec<String> = (1..=self.columns.len())
            .map(|index| format!("${index}"))
            .collect();
        let text = format!(
            "INSERT INTO {} ({}) VALUES ({})",
            self.name,
            self.column_list(),
            placeholders.join(", ")
        );
        row.iter()
            .fold(sql(op, text), |insert, value| insert.bind(value.clone()))
    }

    pub(crate) fn column_list(&self) -> String {
        let names: Vec<&str> = self.columns.iter().map(|(name, _)| *name).collect();
        names.join(", ")
    }

    pub(crate) fn read_row(&self, row: &DbRow) -> Result<Vec<SqlValue>> {
        let value = |&(name, kind): &(&'static str, ColumnType)| {
            Ok(match kind {
                Text => SqlValue::Text(row.get(name)?),
                Number => SqlValue::Number(row.get(name)?),
                Bytes => SqlValue::Bytes(row.get(name)?),
            })
        };
        self.columns.iter().map(value).collect()
    }

    pub(crate) fn row_to_json(&self, row: &[SqlValue]) -> Map<String, Json> {
        let cell = |value: &SqlValue| match value {
            SqlValue::Text(text) => Json::from(text.clone()),
            SqlValue::Number(number) => Json::from(*number),
            SqlValue::Bytes(bytes) => Json::from(STANDARD.encode(bytes)),
        };
        self.columns
            .iter()
            .zip(row)
            .map(|((name, _), value)| ((*name).to_owned(), cell(value)))
            .collect()
    }

    pub(crate) fn row_from_json(
        &self,
        mut row: Map<String, Json>,
        line: usize,
    ) -> Result<Vec<SqlValue>, ExportFormatError> {
        let invalid = |what: &str, column: &str| ExportFormatError::InvalidLine {
            line,
            reason: format!("{what} column `{column}` in table {}", self.name),
        };
        let value = |(name, kind): &(&'static str, ColumnType)| {
            let wrong = || invalid("invalid value for", name);
            let cell = row.remove(*name).ok_or_else(|| invalid("missing", name))?;
            Ok(match (kind, cell) {
                (Text, Json::Null) => SqlValue::Text(None),
                (Text, Json::String(text)) => SqlValue::Text(Some(text)),
                (Number, Json::Null) => SqlValue::Number(None),
                (Number, Json::Number(number)) => {
                    SqlValue::Number(Some(number.as_i64().ok_or_else(wrong)?))
                }
                (Bytes, Json::String(text)) => {
                    SqlValue::Bytes(STANDARD.decode(text).map_err(|_| wrong())?)
                }
                _ => return Err(wrong()),
            })
        };
        let values = self
            .columns
            .iter()
            .map(value)
            .collect::<Result<_, ExportFormatError>>()?;
        match row.keys().next() {
            Some(extra) => Err(invalid("unknown", extra)),
            None => Ok(values),
        }
    }
}

impl StoreExport {
    pub fn row_counts(&self) -> RowCounts {
        let mut counts: RowCounts = TABLES.iter().map(|table| (table.name, 0)).collect();
        for (table, _) in &self.rows {
            *counts.entry(table.name).or_default() += 1;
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
            table: table.name.to_owned(),
            row: table.row_to_json(row),
        });
        let end = ExportLine::End {
            end: EndMarker {
                rows: self.rows.len(),
            },
        };
        let lines = std::iter::once(head).chain(rows).chain([end]);
        lines
            .map(|line| serde_json::to_string(&line).unwrap_or_default() + "\n")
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
        let head = lines
            .next()
            .and_then(|(_, line)| serde_json::from_str(line).ok());
        match head {
            Some(ExportLine::Head {
                format,
                version: VERSION,
                ..
            }) if format == FORMAT => {}
            Some(ExportLine::Head {
                format, version, ..
            }) if format == FORMAT => {
                return Err(ExportFormatError::Version { found: version });
            }
            _ => return Err(ExportFormatError::MissingHeader),
        }
        let mut rows = Vec::new();
        for (line, text) in lines {
            let wrong = |reason: String| ExportFormatError::InvalidLine { line, reason };
            match serde_json::from_str(text).map_err(|error| wrong(error.to_string()))? {
                ExportLine::Row { table, row } => {
                    let known = TABLES.iter().find(|known| known.name == table);
                    let table = known.ok_or_else(|| wrong(format!("unknown table `{table}`")))?;
                    rows.push((table, table.row_from_json(row, line)?));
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
                ExportLine::Head { .. } => return Err(wrong("duplicate header line".to_owned())),
            }
        }
        Err(ExportFormatError::Truncated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings_export(rows: &[(&str, &str)]) -> StoreExport {
        let text = |text: &&str| SqlValue::Text(Some((*text).to_owned()));
        let rows = rows
            .iter()
            .map(|(key, value)| (&TABLES[0], vec![text(key), text(value)]));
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
            ("\"value\":\"1\"", "\"value\":1"),
            ("\"key\"", "\"kez\""),
            ("settings", "setting"),
        ] {
            let error = StoreExport::from_text(&text.replacen(from, to, 1)).unwrap_err();
            assert!(
                matches!(error, ExportFormatError::InvalidLine { line: 2, .. }),
                "{error}"
            );
        }
    }

    /// A column that is added to the schema but not to `TABLES` would be missing from exports.
    #[tokio::test]
    async fn export_covers_every_column() {
        let dir = tempfile::tempdir().unwrap();
        let location = crate::StoreLocation::Sqlite(dir.path().join("t.db"));
        let store = Store::open(&location).await.unwrap();
        let listed = sql(
            "list columns",
            "SELECT m.name || '.' || c.name AS column_name FROM sqlite_master m, pragma_table_info(m.name) c \
             WHERE m.type = 'table' AND m.name NOT LIKE 'sqlite_%' AND m.name NOT LIKE '_sqlx_%'",
        );
        let mut found = listed
            .fetch_all(&store.database, |row| row.text("column_name"))
            .await
            .unwrap();
        found.retain(|column| {
            !EPHEMERAL_TABLES
                .iter()
                .any(|table| column.starts_with(&format!("{table}.")))
        });
        found.sort();
        let known = |table: &TableSchema| {
            let name = table.name;
            table
                .columns
                .iter()
                .map(move |(column, _)| format!("{name}.{column}"))
                .collect::<Vec<_>>()
        };
        let mut known: Vec<String> = TABLES.iter().flat_map(known).collect();
        known.sort();
        assert_eq!(found, known);
    }
}
