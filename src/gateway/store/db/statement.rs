//! Parameterized SQL statements that run on either database.

use std::borrow::Cow;

use serde::Serialize;
use sqlx::{AssertSqlSafe, Encode, Type, query::Query};
use warren_core::id::{
    AgentId, CallerId, CustomerId, GatewayId, GroupId, LockId, Name, TokenId, UserId, WebhookId,
};

use super::{Database, DbRow, Transaction};
use crate::{Destination, EventId, Keys, Result};

/// Maximum number of keys in one statement. A power of four.
const MAX_KEYS_PER_STATEMENT: usize = 256;

/// SQL text with its parameters. The text refers to them as `$1`, `$2` and so on, any number of
/// times.
#[derive(Debug)]
pub(crate) struct Statement {
    operation: &'static str,
    text: Cow<'static, str>,
    values: Vec<SqlValue>,
}

/// A parameter value. NULL is typed, as PostgreSQL requires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SqlValue {
    Text(Option<String>),
    Number(Option<i64>),
    Bytes(Vec<u8>),
}

/// Where a statement runs: on its own, or in a transaction.
#[derive(Debug)]
pub(crate) enum SqlExecutor<'a> {
    Database(&'a Database),
    Transaction(&'a mut Transaction),
}

/// Creates a statement. `operation` describes it in error messages. External input must be bound as
/// parameters and never be part of `text`.
pub(crate) fn sql(operation: &'static str, text: impl Into<Cow<'static, str>>) -> Statement {
    Statement {
        operation,
        text: text.into(),
        values: Vec::new(),
    }
}

impl Statement {
    pub(crate) fn bind(mut self, value: impl Into<SqlValue>) -> Self {
        self.values.push(value.into());
        self
    }

    /// Binds a number to a column in which 0 stands for none.
    pub(crate) fn bind_or_zero(self, value: Option<u64>) -> Self {
        self.bind(value.unwrap_or(0))
    }

    /// Binds the text form of `value`, or NULL.
    pub(crate) fn bind_optional(self, value: Option<impl ToString>) -> Self {
        self.bind(value.map(|value| value.to_string()))
    }

    /// Binds any number of rows as one parameter, which [`Database::rows_sql`] turns into a table.
    /// Each row is a tuple of strings, numbers and options of those.
    pub(crate) fn bind_rows(self, rows: impl IntoIterator<Item: Serialize>) -> Self {
        let text = serde_json::to_string(&Vec::from_iter(rows))
            .expect("rows have no map keys, so they serialize to JSON");
        self.bind(text)
    }

    /// Appends `clause` to the text. Each `?` in it is `value`.
    pub(crate) fn append(mut self, clause: &str, value: impl Into<SqlValue>) -> Self {
        let parameter = format!("${}", self.values.len() + 1);
        *self.text.to_mut() += &format!(" {}", clause.replace('?', &parameter));
        self.bind(value)
    }

    /// Like [`Self::append`], but does nothing without a value.
    pub(crate) fn append_if(self, clause: &str, value: Option<impl Into<SqlValue>>) -> Self {
        match value {
            Some(value) => self.append(clause, value),
            None => self,
        }
    }

    /// Returns the number of affected rows.
    pub(crate) async fn execute(self, executor: impl Into<SqlExecutor<'_>>) -> Result<u64> {
        match executor.into() {
            SqlExecutor::Database(database) => {
                let mut tx = database.begin_single(self.operation).await?;
                let count = self.execute_in(&mut tx).await?;
                tx.commit().await?;
                Ok(count)
            }
            SqlExecutor::Transaction(tx) => self.execute_in(tx).await,
        }
    }

    pub(crate) async fn fetch_rows(
        self,
        executor: impl Into<SqlExecutor<'_>>,
    ) -> Result<Vec<DbRow>> {
        match executor.into() {
            SqlExecutor::Database(database) if self.is_read() => database.read(&self).await,
            // Writes can return rows too, and need a sync.
            SqlExecutor::Database(database) => {
                let mut tx = database.begin_single(self.operation).await?;
                let rows = self.fetch_in(&mut tx).await?;
                tx.commit().await?;
                Ok(rows)
            }
            SqlExecutor::Transaction(tx) => self.fetch_in(tx).await,
        }
    }

    /// Runs this write and the [deferred](Transaction::defer) ones, as one statement on PostgreSQL.
    /// Returns the rows that this one has affected.
    pub(crate) async fn execute_with_deferred(self, tx: &mut Transaction) -> Result<u64> {
        let deferred = std::mem::take(&mut tx.deferred);
        if !tx.database.is_sqlite() {
            return self.with_writes(deferred).execute_in(tx).await;
        }

        for write in deferred {
            write.execute_in(tx).await?;
        }
        self.execute_in(tx).await
    }

    /// Makes `writes` part of this statement, which can read their rows as `write_0`, `write_1` and
    /// so on (PostgreSQL manual, "Data-Modifying Statements in WITH").
    pub(super) fn with_writes(mut self, writes: Vec<Self>) -> Self {
        let mut clauses = Vec::new();
        for write in writes {
            let text = shift_parameters(&write.text, self.values.len());
            clauses.push(format!("write_{} AS ({text})", clauses.len()));
            self.values.extend(write.values);
        }

        if !clauses.is_empty() {
            self.text = format!("WITH {} {}", clauses.join(", "), self.text).into();
        }
        self
    }

    /// Replaces the text with one that has the same parameters.
    pub(super) fn map_text(mut self, rewrite: impl FnOnce(&str) -> String) -> Self {
        self.text = rewrite(&self.text).into();
        self
    }

    async fn execute_in(&self, tx: &mut Transaction) -> Result<u64> {
        let count = tx.guard.execute(self).await?;
        tx.changed_rows += count;
        Ok(count)
    }

    async fn fetch_in(&self, tx: &mut Transaction) -> Result<Vec<DbRow>> {
        let rows = tx.guard.fetch_rows(self).await?;
        if !self.is_read() {
            tx.changed_rows += rows.len() as u64;
        }
        Ok(rows)
    }

    fn is_read(&self) -> bool {
        self.text.trim_start().starts_with("SELECT")
    }

    /// Runs a statement that returns at most one row.
    pub(crate) async fn fetch_optional_row(
        self,
        executor: impl Into<SqlExecutor<'_>>,
    ) -> Result<Option<DbRow>> {
        Ok(self.fetch_rows(executor).await?.pop())
    }

    pub(crate) async fn fetch_all<T>(
        self,
        executor: impl Into<SqlExecutor<'_>>,
        read: impl Fn(&DbRow) -> Result<T>,
    ) -> Result<Vec<T>> {
        self.fetch_rows(executor).await?.iter().map(read).collect()
    }

    pub(crate) async fn fetch_optional<T>(
        self,
        executor: impl Into<SqlExecutor<'_>>,
        read: impl Fn(&DbRow) -> Result<T>,
    ) -> Result<Option<T>> {
        self.fetch_optional_row(executor)
            .await?
            .as_ref()
            .map(read)
            .transpose()
    }

    /// Runs a query for any number of keys, which take the place of each `?` in its text. The other
    /// parameters must be bound.
    pub(crate) async fn fetch_by_keys<T>(
        self,
        db: &Database,
        keys: impl IntoIterator<Item: Into<SqlValue>>,
        read: impl Fn(&DbRow) -> Result<T>,
    ) -> Result<Vec<T>> {
        self.fetch_rows_by_keys(db, keys)
            .await?
            .iter()
            .map(read)
            .collect()
    }

    pub(crate) async fn fetch_rows_by_keys(
        self,
        db: &Database,
        keys: impl IntoIterator<Item: Into<SqlValue>>,
    ) -> Result<Vec<DbRow>> {
        let keys: Vec<SqlValue> = keys.into_iter().map(Into::into).collect();
        let mut found = Vec::new();
        for chunk in keys.chunks(MAX_KEYS_PER_STATEMENT) {
            found.extend(self.with_keys(chunk).fetch_rows(db).await?);
        }
        Ok(found)
    }

    /// Runs a query for the rows whose `column` is one of `keys`. Its text must end with a `WHERE`
    /// clause, if only `WHERE true`, because this appends a condition.
    pub(crate) async fn fetch_changed<K: Ord + Clone + Into<SqlValue>, T>(
        mut self,
        db: &Database,
        column: &str,
        keys: &Keys<K>,
        read: impl Fn(&DbRow) -> Result<T>,
    ) -> Result<Vec<T>> {
        let Keys::Only(keys) = keys else {
            return self.fetch_all(db, read).await;
        };
        self.text = format!("{} AND {column} IN (?)", self.text).into();
        let keys: Vec<SqlValue> = keys.iter().cloned().map(Into::into).collect();
        self.fetch_by_keys(db, keys, read).await
    }

    /// Like [`Self::fetch_changed`], and with the same need for a `WHERE` clause, but leaves out an
    /// invalid row, so that it affects no other.
    pub(crate) async fn fetch_valid<K: Ord + Clone + Into<SqlValue>, T>(
        self,
        db: &Database,
        column: &str,
        keys: &Keys<K>,
        read: impl Fn(&DbRow) -> Result<T>,
    ) -> Result<Vec<T>> {
        let operation = self.operation;
        let rows = self
            .fetch_changed(db, column, keys, |row| match read(row) {
                Ok(value) => Ok(Some(value)),
                Err(error) => {
                    tracing::error!(operation, %error, "ignoring an invalid row");
                    Ok(None)
                }
            })
            .await?;
        Ok(rows.into_iter().flatten().collect())
    }

    /// Repeats keys up to a power of four, so that few variants of the statement are prepared.
    fn with_keys(&self, keys: &[SqlValue]) -> Self {
        let mut count = 1;
        while count < keys.len() {
            count *= 4;
        }

        let placeholders: Vec<_> = (1..=count)
            .map(|index| format!("${}", self.values.len() + index))
            .collect();
        let mut values = self.values.clone();
        values.extend(keys.iter().cycle().take(count).cloned());

        Self {
            operation: self.operation,
            text: self.text.replace('?', &placeholders.join(", ")).into(),
            values,
        }
    }

    pub(crate) const fn operation(&self) -> &'static str {
        self.operation
    }

    pub(crate) fn to_sqlx_query<DB: sqlx::Database>(&self) -> Query<'static, DB, DB::Arguments>
    where
        Option<String>: for<'q> Encode<'q, DB> + Type<DB>,
        Option<i64>: for<'q> Encode<'q, DB> + Type<DB>,
        Vec<u8>: for<'q> Encode<'q, DB> + Type<DB>,
    {
        let query = sqlx::query(AssertSqlSafe(self.text.clone()));
        self.values
            .iter()
            .cloned()
            .fold(query, |query, value| match value {
                SqlValue::Text(text) => query.bind(text),
                SqlValue::Number(number) => query.bind(number),
                SqlValue::Bytes(bytes) => query.bind(bytes),
            })
    }
}

/// Adds `offset` to the number of each parameter in `text`.
fn shift_parameters(text: &str, offset: usize) -> String {
    let mut parts = Vec::new();
    for part in text.split('$') {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_digit());
        let digits = &part[..part.len() - rest.len()];
        parts.push(match digits.parse::<usize>() {
            Ok(number) => format!("{}{rest}", number + offset),
            Err(_) => part.to_owned(),
        });
    }
    parts.join("$")
}

impl<'a> From<&'a Database> for SqlExecutor<'a> {
    fn from(database: &'a Database) -> Self {
        Self::Database(database)
    }
}

impl<'a> From<&'a mut Transaction> for SqlExecutor<'a> {
    fn from(tx: &'a mut Transaction) -> Self {
        Self::Transaction(tx)
    }
}

macro_rules! impl_from {
    ($($type:ty: |$value:ident| $converted:expr;)+) => {
        $(impl From<$type> for SqlValue {
            fn from($value: $type) -> Self {
                $converted
            }
        })+
    };
}

impl_from! {
    Option<String>: |text| Self::Text(text);
    String: |text| Some(text).into();
    &str: |text| text.to_owned().into();
    &String: |text| text.clone().into();
    &Name: |name| name.as_str().into();
    AgentId: |id| id.to_string().into();
    CallerId: |id| id.to_string().into();
    CustomerId: |id| id.to_string().into();
    GatewayId: |id| id.to_string().into();
    GroupId: |id| id.to_string().into();
    LockId: |id| id.to_string().into();
    TokenId: |id| id.to_string().into();
    UserId: |id| id.to_string().into();
    WebhookId: |id| id.to_string().into();
    &Destination: |destination| destination.to_string().into();
    EventId: |id| id.to_string().into();
    // Saturates at `i64::MAX`, which stored numbers never approach.
    Option<u64>: |number| Self::Number(number.map(|number| i64::try_from(number).unwrap_or(i64::MAX)));
    u64: |number| Some(number).into();
    Option<u32>: |number| Self::Number(number.map(i64::from));
    u32: |number| Some(number).into();
    u16: |number| u32::from(number).into();
    bool: |flag| u32::from(flag).into();
    Vec<u8>: |bytes| Self::Bytes(bytes);
    &[u8]: |bytes| bytes.to_vec().into();
    &[u8; 32]: |hash| hash.to_vec().into();
}
