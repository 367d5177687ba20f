//! Parameterized SQL statements that run on either database.

use std::borrow::Cow;

use sqlx::{AssertSqlSafe, Database as Kind, Encode, Type, query::Query};

use super::{Database, Row, Work};
use crate::Result;

/// SQL text with its parameters. The text refers to them as `$1`, `$2` and so on, any number of times.
#[derive(Debug)]
pub(crate) struct Statement {
    act: &'static str,
    text: Cow<'static, str>,
    values: Vec<Value>,
}

/// A parameter value. NULL is typed, as PostgreSQL requires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Value {
    Text(Option<String>),
    Number(Option<i64>),
    Bytes(Vec<u8>),
}

/// Where a statement runs: on its own, or in a transaction.
#[derive(Debug)]
pub(crate) enum On<'a> {
    Database(&'a Database),
    Work(&'a mut Work),
}

/// Creates a statement. `operation` describes it in error messages. External input must be bound as
/// parameters and never be part of `text`.
pub(crate) fn sql(act: &'static str, text: impl Into<Cow<'static, str>>) -> Statement {
    Statement { act, text: text.into(), values: Vec::new() }
}

impl Statement {
    pub(crate) fn bind(mut self, value: impl Into<Value>) -> Self {
        self.values.push(value.into());
        self
    }

    /// Returns the number of affected rows.
    pub(crate) async fn execute(self, on: impl Into<On<'_>>) -> Result<u64> {
        match on.into() {
            On::Database(database) => {
                let count = database.lend(self.act).await?.execute(&self).await?;
                database.settle(self.act).await?;
                Ok(count)
            }
            On::Work(work) => work.lent().execute(&self).await,
        }
    }

    pub(crate) async fn rows(self, on: impl Into<On<'_>>) -> Result<Vec<Row>> {
        match on.into() {
            On::Database(database) => {
                let rows = database.lend(self.act).await?.rows(&self).await?;
                // Writes can return rows too, and need a sync.
                if !self.text.trim_start().starts_with("SELECT") {
                    database.settle(self.act).await?;
                }
                Ok(rows)
            }
            On::Work(work) => work.lent().rows(&self).await,
        }
    }

    /// Runs a statement that returns at most one row.
    pub(crate) async fn row(self, on: impl Into<On<'_>>) -> Result<Option<Row>> {
        Ok(self.rows(on).await?.pop())
    }

    pub(crate) async fn all<T>(
        self,
        on: impl Into<On<'_>>,
        read: impl Fn(&Row) -> Result<T>,
    ) -> Result<Vec<T>> {
        self.rows(on).await?.iter().map(read).collect()
    }

    pub(crate) async fn one<T>(
        self,
        on: impl Into<On<'_>>,
        read: impl Fn(&Row) -> Result<T>,
    ) -> Result<Option<T>> {
        self.row(on).await?.as_ref().map(read).transpose()
    }

    pub(crate) const fn act(&self) -> &'static str {
        self.act
    }

    pub(crate) fn query<K: Kind>(&self) -> Query<'static, K, K::Arguments>
    where
        Option<String>: for<'q> Encode<'q, K> + Type<K>,
        Option<i64>: for<'q> Encode<'q, K> + Type<K>,
        Vec<u8>: for<'q> Encode<'q, K> + Type<K>,
    {
        let query = sqlx::query(AssertSqlSafe(self.text.clone()));
        self.values.iter().cloned().fold(query, |query, value| match value {
            Value::Text(text) => query.bind(text),
            Value::Number(number) => query.bind(number),
            Value::Bytes(bytes) => query.bind(bytes),
        })
    }
}

impl<'a> From<&'a Database> for On<'a> {
    fn from(database: &'a Database) -> Self {
        Self::Database(database)
    }
}

impl<'a> From<&'a mut Work> for On<'a> {
    fn from(work: &'a mut Work) -> Self {
        Self::Work(work)
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::Text(Some(text))
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(Some(text.to_owned()))
    }
}

impl From<Option<String>> for Value {
    fn from(text: Option<String>) -> Self {
        Self::Text(text)
    }
}

/// Saturates at `i64::MAX`, which stored numbers never approach.
impl From<u64> for Value {
    fn from(number: u64) -> Self {
        Self::Number(Some(i64::try_from(number).unwrap_or(i64::MAX)))
    }
}

impl From<u32> for Value {
    fn from(number: u32) -> Self {
        Self::Number(Some(number.into()))
    }
}

impl From<Option<u32>> for Value {
    fn from(number: Option<u32>) -> Self {
        Self::Number(number.map(i64::from))
    }
}

impl From<Vec<u8>> for Value {
    fn from(bytes: Vec<u8>) -> Self {
        Self::Bytes(bytes)
    }
}

impl From<Option<u64>> for Value {
    fn from(number: Option<u64>) -> Self {
        Self::Number(number.map(|number| i64::try_from(number).unwrap_or(i64::MAX)))
    }
}

impl From<&[u8]> for Value {
    fn from(bytes: &[u8]) -> Self {
        Self::Bytes(bytes.to_vec())
    }
}

impl From<&[u8; 32]> for Value {
    fn from(hash: &[u8; 32]) -> Self {
        Self::Bytes(hash.to_vec())
    }
}
