//! Reads typed columns from the rows of either database.

use std::{fmt, str::FromStr};

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Map, Value as Json, json};
use sqlx::{
    Column, Decode, Postgres, Row as _, Sqlite, Type, TypeInfo, postgres::PgRow, sqlite::SqliteRow,
};

use super::classify_error;
use crate::{Result, StoreError};

pub(crate) enum DbRow {
    Sqlite(SqliteRow),
    Postgres(PgRow),
}

impl DbRow {
    pub(crate) fn text(&self, column: &'static str) -> Result<String> {
        self.get(column)
    }

    /// Reads a column in which the empty string stands for none.
    pub(crate) fn nonempty_text(&self, column: &'static str) -> Result<Option<String>> {
        Ok(Some(self.text(column)?).filter(|text| !text.is_empty()))
    }

    /// Reads a column in which 0 stands for none.
    pub(crate) fn nonzero_number(&self, column: &'static str) -> Result<Option<u64>> {
        Ok(Some(self.number(column)?).filter(|number| *number != 0))
    }

    pub(crate) fn parse<T: FromStr>(&self, column: &'static str) -> Result<T> {
        let text = self.text(column)?;
        text.parse().map_err(|_| StoreError::corrupt(column, text))
    }

    pub(crate) fn parse_optional<T: FromStr>(&self, column: &'static str) -> Result<Option<T>> {
        let Some(text) = self.get::<Option<String>>(column)? else {
            return Ok(None);
        };
        text.parse()
            .map(Some)
            .map_err(|_| StoreError::corrupt(column, text))
    }

    pub(crate) fn number<T: TryFrom<i64>>(&self, column: &'static str) -> Result<T> {
        let number: i64 = self.get(column)?;
        number
            .try_into()
            .map_err(|_| StoreError::corrupt(column, number))
    }

    pub(crate) fn number_optional<T: TryFrom<i64>>(
        &self,
        column: &'static str,
    ) -> Result<Option<T>> {
        let Some(number) = self.get::<Option<i64>>(column)? else {
            return Ok(None);
        };
        number
            .try_into()
            .map(Some)
            .map_err(|_| StoreError::corrupt(column, number))
    }

    /// Reads a boolean, which is stored as a number.
    pub(crate) fn flag(&self, column: &'static str) -> Result<bool> {
        Ok(self.number::<u32>(column)? > 0)
    }

    pub(crate) fn hash(&self, column: &'static str) -> Result<[u8; 32]> {
        let bytes: Vec<u8> = self.get(column)?;
        let length = bytes.len();
        bytes
            .try_into()
            .map_err(|_| StoreError::corrupt(column, format!("{length} bytes")))
    }

    /// Returns all columns, each according to the type that the database reports for it.
    pub(crate) fn to_json(&self) -> Result<Map<String, Json>> {
        match self {
            Self::Sqlite(row) => self.columns_to_json(row.columns()),
            Self::Postgres(row) => self.columns_to_json(row.columns()),
        }
    }

    fn columns_to_json(&self, columns: &[impl Column]) -> Result<Map<String, Json>> {
        let mut row = Map::new();
        for column in columns {
            let name = column.name();
            let value = match column.type_info().name() {
                "TEXT" => self.get::<Option<String>>(name)?.into(),
                "BLOB" | "BYTEA" => json!({"base64": STANDARD.encode(self.get::<Vec<u8>>(name)?)}),
                _ => self.get::<Option<i64>>(name)?.into(),
            };
            row.insert(name.to_owned(), value);
        }
        Ok(row)
    }

    pub(crate) fn get<T>(&self, column: &str) -> Result<T>
    where
        T: for<'r> Decode<'r, Sqlite>
            + Type<Sqlite>
            + for<'r> Decode<'r, Postgres>
            + Type<Postgres>,
    {
        match self {
            Self::Sqlite(row) => row.try_get(column),
            Self::Postgres(row) => row.try_get(column),
        }
        .map_err(|error| classify_error("read a row", error))
    }
}

impl fmt::Debug for DbRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DbRow(…)")
    }
}

/// Converts a unique constraint violation to [`StoreError::AlreadyExists`], and passes other errors
/// through.
pub(crate) fn map_unique_violation(
    error: StoreError,
    what: &'static str,
    name: impl fmt::Display,
) -> StoreError {
    match &error {
        StoreError::Database {
            source: sqlx::Error::Database(cause),
            ..
        } if cause.is_unique_violation() => StoreError::AlreadyExists {
            what,
            name: name.to_string(),
        },
        _ => error,
    }
}

pub(crate) fn not_found(what: &'static str, name: impl fmt::Display) -> StoreError {
    StoreError::NotFound {
        what,
        name: name.to_string(),
    }
}
