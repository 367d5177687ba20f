//! Rows as JSON, the form in which exports hold them.

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Map, Value as Json};

use super::{SqlValue, Statement, sql};
use crate::Result;

pub(crate) type JsonRow = Map<String, Json>;

/// Returns the statement that inserts `row`, or else the column whose name or value is malformed.
/// The database checks both against its schema.
pub(crate) fn insert_statement<'a>(table: &str, row: &'a JsonRow) -> Result<Statement, &'a str> {
    let mut columns = Vec::new();
    let mut placeholders = Vec::new();
    let mut values = Vec::new();
    for (column, cell) in row {
        // The name becomes part of the statement.
        if column.contains(|c: char| !c.is_ascii_alphanumeric() && c != '_') {
            return Err(column);
        }
        columns.push(column.as_str());

        // As a parameter, NULL would need a type.
        if cell.is_null() {
            placeholders.push("NULL".to_owned());
            continue;
        }
        values.push(parse_value(cell).ok_or(column.as_str())?);
        placeholders.push(format!("${}", values.len()));
    }

    let columns = columns.join(", ");
    let placeholders = placeholders.join(", ");
    let text = format!("INSERT INTO {table} ({columns}) VALUES ({placeholders})");
    let insert = sql("import a row", text);
    Ok(values.into_iter().fold(insert, Statement::bind))
}

fn parse_value(cell: &Json) -> Option<SqlValue> {
    match cell {
        Json::String(text) => Some(text.into()),
        Json::Number(number) => Some(SqlValue::Number(Some(number.as_i64()?))),
        _ => Some(STANDARD.decode(cell["base64"].as_str()?).ok()?.into()),
    }
}
