//! Queries whose scope, filters and pagination are applied by the database.
//!
//! A [`Selection`] starts with all of a table's rows in a scope, and each filter narrows it. No
//! method widens it again. API handlers start from one that is already limited to the user's scope.
//!
//! Lists use keyset pagination. Groups, users, callers and webhooks store a `sort_key` with the
//! names of their customer and group, so one index serves the order, the scope and lookups by
//! qualified name.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use warren_core::{
    id::{CustomerId, GroupId, Name, UserId},
    metadata::MetadataFilter,
};

use super::users::creator_from_row;
use crate::{
    AgentRecord, Creator, GroupRecord, Result, Scope, TokenRecord, TokenState,
    db::{Database, DbRow, SqlValue, Statement, sql},
};

mod tables;

use tables::{LABEL, Order, Table};

/// Maximum number of distinct letters outside ASCII whose case a search ignores.
const MAX_FOLDED_LETTERS: usize = 32;
/// Maximum number of results of [`Selection::find_creators`].
const MAX_CREATORS: u32 = 10;

/// Some rows of a table, which have not been read yet.
///
/// A method that names a column fails with a database error if the table has no such column.
#[derive(Debug, Clone)]
pub struct Selection<'a, T> {
    db: &'a Database,
    table: &'static Table,
    read: fn(&DbRow) -> Result<T>,
    conditions: Vec<String>,
    values: Vec<SqlValue>,
}

/// Consecutive rows of a [`Selection`].
#[derive(Debug)]
pub struct Page<T> {
    pub entries: Vec<T>,
    /// The key of the last entry, if more entries follow. It has no control characters.
    pub next: Option<String>,
}

impl<'a, T> Selection<'a, T> {
    fn new(db: &'a Database, table: &'static Table, read: fn(&DbRow) -> Result<T>) -> Self {
        Self {
            db,
            table,
            read,
            conditions: vec![table.exists.to_owned()],
            values: Vec::new(),
        }
    }

    /// Keeps the rows that lie within `scope`.
    #[must_use]
    pub fn within(self, scope: &Scope) -> Self {
        let table = self.table;
        let selection = match scope {
            Scope::All => return self,
            Scope::Customer(customer) => self.filter(table.of_customer, customer.id),
            Scope::Group(group) => self.filter(&format!("{} = ?", table.group), group.id),
        };
        let prefix = scope.sort_prefix();

        // Names can be reused, so only the ID decides. The range lets one index serve both the
        // scope and the order. A hyphen is the character after the comma.
        match table.sort_key {
            Some(key) => selection
                .filter(&format!("{key} >= ?"), format!("{prefix},"))
                .filter(&format!("{key} < ?"), format!("{prefix}-")),
            None => selection,
        }
    }

    /// Keeps the rows that [`MetadataFilter::matches`].
    #[must_use]
    pub fn matching(mut self, filter: &MetadataFilter) -> Self {
        if !filter.external_id.is_empty() {
            // The second condition is that of the partial indexes.
            self = self.filter(
                "u.external_id = ? AND u.external_id <> ''",
                filter.external_id.as_str(),
            );
        }

        for (key, value) in &filter.labels {
            // Labels are stored as compact JSON, in which quotes within a value are escaped.
            let value = value.as_deref().map(|value| Value::from(value).to_string());
            let member = format!("\"{key}\":{}", value.as_deref().unwrap_or("\""));
            self = self.filter(&contains("u.labels"), member);
        }

        if filter.search.is_empty() {
            return self;
        }
        let mut condition = contains(&self.lowercase(self.table.searched_name, &filter.search));
        if self.table.has_metadata {
            let display_name = self.lowercase("u.display_name", &filter.search);
            condition = format!("({condition} OR {})", contains(&display_name));
        }
        self.filter(&condition, filter.search.as_str())
    }

    /// Keeps the rows of these groups. An empty list keeps all rows.
    #[must_use]
    pub fn in_groups(mut self, groups: &[GroupId]) -> Self {
        if !groups.is_empty() {
            let ids: Vec<_> = groups.iter().map(|id| self.bind(*id)).collect();
            self.conditions
                .push(format!("{} IN ({})", self.table.group, ids.join(", ")));
        }
        self
    }

    /// Keeps the rows with this unqualified name.
    #[must_use]
    pub fn named(self, name: &Name) -> Self {
        self.filter("u.name = ?", name)
    }

    /// Keeps the credentials that `user` issued.
    #[must_use]
    pub fn created_by(self, user: UserId) -> Self {
        self.filter("u.creator_id = ?", user)
    }

    /// Counts the rows.
    pub async fn count(&self) -> Result<u32> {
        let count = self
            .statement("count(*) AS count", "")
            .fetch_optional(self.db, |row| row.number("count"));
        Ok(count.await?.unwrap_or_default())
    }

    /// Reads all rows, in order.
    pub async fn all(self) -> Result<Vec<T>> {
        Ok(self.page(None, None).await?.entries)
    }

    /// Reads the rows that follow `after`, which is the previous page's [`Page::next`]. Without a
    /// `size`, it reads all of them.
    pub async fn page(mut self, after: Option<&str>, size: Option<u32>) -> Result<Page<T>> {
        if let Some(key) = after {
            self = self.after(key);
        }

        let (key, mut rest) = match self.table.order {
            Order::By(columns) => (
                columns.join(" || ' ' || "),
                format!("ORDER BY {}", columns.join(", ")),
            ),
            Order::NewestFirst => (
                "u.created_s || ' ' || u.id".to_owned(),
                "ORDER BY u.created_s DESC, u.id DESC".to_owned(),
            ),
        };
        if let Some(size) = size {
            // The extra row shows whether there is another page.
            rest += &format!(" LIMIT {}", u64::from(size) + 1);
        }

        let columns = format!("{}, {key} AS page_key", self.table.columns);
        let mut rows = self.statement(&columns, &rest).fetch_rows(self.db).await?;

        let mut next = None;
        if size.is_some_and(|size| rows.len() > size as usize) {
            rows.pop();
            next = rows.last().map(|row| row.text("page_key")).transpose()?;
        }
        let entries = rows.iter().map(self.read).collect::<Result<_>>()?;
        Ok(Page { entries, next })
    }

    /// Reads the rows with these IDs. Like the other `find_by` methods, it returns them in no
    /// particular order, and sends no statement for an empty list.
    pub async fn find_by_ids(self, ids: impl IntoIterator<Item: ToString>) -> Result<Vec<T>> {
        self.find("u.id IN (?)", distinct_strings(ids)).await
    }

    /// Reads the rows with these unqualified names.
    pub async fn find_by_names(self, names: impl IntoIterator<Item: ToString>) -> Result<Vec<T>> {
        self.find("u.name IN (?)", distinct_strings(names)).await
    }

    /// Reads the groups, users or callers with these qualified names, such as `acme/site-1`.
    pub async fn find_by_labels(self, labels: &[String]) -> Result<Vec<T>> {
        self.find("u.sort_key IN (?)", label_keys(labels)).await
    }

    /// Like [`Self::find_by_labels`], but also reads the row with this ID.
    pub async fn find_by_id_or_labels(mut self, id: &Name, labels: &[String]) -> Result<Vec<T>> {
        let condition = format!("(u.sort_key IN (?) OR u.id = {})", self.bind(id));
        self.find(&condition, label_keys(labels)).await
    }

    /// Reads the rows that have one of these IDs or qualified names, each once, in order of ID.
    pub async fn find_by_ids_or_labels(
        self,
        ids: impl IntoIterator<Item: ToString>,
        labels: &[String],
    ) -> Result<Vec<T>> {
        let keys = label_keys(labels);
        let mut found = BTreeMap::new();
        for (column, values) in [("u.id", distinct_strings(ids)), ("u.sort_key", keys)] {
            let query = self.statement(self.table.columns, &format!("AND {column} IN (?)"));
            let rows = query
                .fetch_by_keys(self.db, values, |row| {
                    Ok((row.text("id")?, (self.read)(row)?))
                })
                .await?;
            found.extend(rows);
        }
        Ok(found.into_values().collect())
    }

    /// Reads the rows with these external IDs.
    pub async fn find_by_external_ids(self, ids: &[String]) -> Result<Vec<T>> {
        self.find(
            "u.external_id IN (?) AND u.external_id <> ''",
            distinct_strings(ids),
        )
        .await
    }

    /// Reads the rows that belong to these groups.
    pub async fn find_by_groups(self, groups: &[GroupId]) -> Result<Vec<T>> {
        let condition = format!("{} IN (?)", self.table.group);
        self.find(&condition, distinct_strings(groups)).await
    }

    /// Reads the users or callers whose current tokens have these hashes.
    pub async fn find_by_tokens(self, hashes: &[[u8; 32]]) -> Result<Vec<T>> {
        self.find(
            "u.token_hash IN (?)",
            hashes.iter().map(SqlValue::from).collect(),
        )
        .await
    }

    /// Returns a few of the rows' creators whose ID or name is `text`, or whose name is `prefix`
    /// followed by `text`.
    pub async fn find_creators(mut self, prefix: &str, text: &str) -> Result<Vec<Creator>> {
        let qualified = self.bind(format!("{prefix}{text}"));
        let condition = format!("(u.creator_id = ? OR u.creator_name IN (?, {qualified}))");
        let selection = self.filter(&condition, text);
        let statement = selection.statement(
            "DISTINCT u.creator_id, u.creator_name",
            &format!("LIMIT {MAX_CREATORS}"),
        );
        let creators = statement.fetch_all(selection.db, creator_from_row).await?;
        Ok(creators.into_iter().flatten().collect())
    }

    async fn find(self, condition: &str, values: Vec<SqlValue>) -> Result<Vec<T>> {
        self.statement(self.table.columns, &format!("AND {condition}"))
            .fetch_by_keys(self.db, values, self.read)
            .await
    }

    /// Keeps the rows that follow `key`. A malformed key is no error: a missing part counts as
    /// empty, and an invalid time as 0.
    fn after(mut self, key: &str) -> Self {
        let mut parts = key.split(' ');
        let first = parts.next().unwrap_or_default();
        match self.table.order {
            Order::By(columns) => {
                let mut values = vec![self.bind(first)];
                for _ in 1..columns.len() {
                    values.push(self.bind(parts.next().unwrap_or_default()));
                }

                // A comparison of rows that spans two tables cannot use an index by itself.
                self.conditions
                    .push(format!("{} >= {}", columns[0], values[0]));
                self.conditions.push(format!(
                    "({}) > ({})",
                    columns.join(", "),
                    values.join(", ")
                ));
                self
            }
            Order::NewestFirst => {
                let created_s = self.bind(first.parse::<u64>().unwrap_or_default());
                let condition = format!("(u.created_s, u.id) < ({created_s}, ?)");
                self.filter(&condition, parts.next().unwrap_or_default())
            }
        }
    }

    /// Returns an expression for `column` in lowercase, as far as the letters of `search` are
    /// concerned. SQLite's `lower` converts only ASCII, and PostgreSQL's depends on the locale.
    fn lowercase(&mut self, column: &str, search: &str) -> String {
        let letters: BTreeSet<_> = search
            .chars()
            .filter(|letter| !letter.is_ascii() && letter.is_lowercase())
            .collect();

        let mut expression = column.to_owned();
        for letter in letters.into_iter().take(MAX_FOLDED_LETTERS) {
            // The uppercase of `ß` is `SS`, whose lowercase is not `ß`.
            if letter.to_uppercase().len() == 1 {
                let upper = self.bind(letter.to_uppercase().to_string());
                let lower = self.bind(letter.to_string());
                expression = format!("replace({expression}, {upper}, {lower})");
            }
        }
        format!("lower({expression})")
    }

    /// Adds a condition in which each `?` is `value`.
    fn filter(mut self, condition: &str, value: impl Into<SqlValue>) -> Self {
        let parameter = self.bind(value);
        self.conditions.push(condition.replace('?', &parameter));
        self
    }

    /// Adds a parameter, and returns its placeholder.
    fn bind(&mut self, value: impl Into<SqlValue>) -> String {
        self.values.push(value.into());
        format!("${}", self.values.len())
    }

    fn statement(&self, columns: &str, rest: &str) -> Statement {
        let conditions = self.conditions.join(" AND ");
        let text = format!(
            "SELECT {columns} FROM {} WHERE {conditions} {rest}",
            self.table.from
        );
        self.values
            .iter()
            .cloned()
            .fold(sql(self.table.operation, text), Statement::bind)
    }
}

impl Selection<'_, GroupRecord> {
    /// Keeps the groups that have no customer.
    #[must_use]
    pub fn without_customer(mut self) -> Self {
        self.conditions.push("u.customer IS NULL".to_owned());
        self
    }

    /// Reads only the ID and the qualified name of each group, in no particular order.
    pub async fn labels(self) -> Result<Vec<(GroupId, String)>> {
        self.statement(&format!("u.id, {LABEL} AS label"), "")
            .fetch_all(self.db, |row| Ok((row.parse("id")?, row.text("label")?)))
            .await
    }

    /// Reads the groups with these IDs, each with its
    /// [`change`](super::group_states::StoredGroup::change).
    pub async fn find_with_changes(self, ids: &[GroupId]) -> Result<Vec<(GroupRecord, u64)>> {
        let change = "coalesce((SELECT change_id FROM group_states WHERE group_id = u.id), 0)";
        let columns = format!("{}, {change} AS change_id", self.table.columns);
        self.statement(&columns, "AND u.id IN (?)")
            .fetch_by_keys(self.db, distinct_strings(ids), |row| {
                Ok(((self.read)(row)?, row.number("change_id")?))
            })
            .await
    }

    /// Reads the groups of these customers.
    pub async fn find_by_customers(self, customers: &[CustomerId]) -> Result<Vec<GroupRecord>> {
        self.find("u.customer IN (?)", distinct_strings(customers))
            .await
    }

    /// Reads the groups that use one of these ports, on any address.
    pub async fn find_by_ports(self, ports: &[u16]) -> Result<Vec<GroupRecord>> {
        let condition =
            "u.id IN (SELECT group_id FROM ports WHERE port IN (?) AND released_s IS NULL)";
        self.find(condition, ports.iter().map(|port| (*port).into()).collect())
            .await
    }

    /// Reads the groups that have ServiceAccount rules.
    pub async fn find_with_service_accounts(self) -> Result<Vec<GroupRecord>> {
        self.filter("u.service_accounts <> ?", "").all().await
    }

    /// Returns the ServiceAccount rules of those `groups` that have some, as JSON arrays.
    pub async fn service_accounts_of(self, groups: &[GroupId]) -> Result<Vec<(GroupId, String)>> {
        self.statement(
            "u.id, u.service_accounts",
            "AND u.service_accounts <> '' AND u.id IN (?)",
        )
        .fetch_by_keys(self.db, groups.to_vec(), |row| {
            Ok((row.parse("id")?, row.text("service_accounts")?))
        })
        .await
    }
}

impl Selection<'_, AgentRecord> {
    /// Keeps the agents that are not revoked.
    #[must_use]
    pub fn unrevoked(mut self) -> Self {
        self.conditions.push("u.revoked_s IS NULL".to_owned());
        self
    }

    /// Keeps the agents that last reported this version.
    #[must_use]
    pub fn with_version(self, version: &str) -> Self {
        self.filter("u.version = ?", version)
    }
}

impl Selection<'_, TokenRecord> {
    /// Keeps the tokens whose [`TokenRecord::state`] at `now_s` is `state`.
    #[must_use]
    pub fn in_state(mut self, state: TokenState, now_s: u64) -> Self {
        let now_s = self.bind(now_s);
        let condition = format!(
            "CASE WHEN u.revoked_s IS NOT NULL THEN {} WHEN u.generation <> g.generation THEN {} \
             WHEN u.expires_s <= {now_s} THEN {} WHEN u.uses >= u.max_uses THEN {} ELSE {} END = ?",
            TokenState::Revoked as u32,
            TokenState::Rotated as u32,
            TokenState::Expired as u32,
            TokenState::Exhausted as u32,
            TokenState::Active as u32,
        );
        self.filter(&condition, state as u32)
    }
}

/// Returns the condition that `expression` contains the parameter, which must not be empty. Unlike
/// `LIKE`, it has no wildcards, and is case-sensitive on both databases.
fn contains(expression: &str) -> String {
    format!("replace({expression}, ?, '') <> {expression}")
}

fn distinct_strings(values: impl IntoIterator<Item: ToString>) -> Vec<SqlValue> {
    let distinct: BTreeSet<_> = values.into_iter().map(|value| value.to_string()).collect();
    distinct.into_iter().map(SqlValue::from).collect()
}

/// Returns the sort keys that these qualified names could have.
fn label_keys(labels: &[String]) -> Vec<SqlValue> {
    distinct_strings(labels.iter().flat_map(|label| sort_keys_of(label)))
}

/// Returns each sort key that a group, user or caller with this qualified name could have.
fn sort_keys_of(label: &str) -> Vec<String> {
    if label.contains(char::is_control) {
        return Vec::new();
    }

    // The name of an SSO user may contain slashes, so each way to split the label counts.
    let mut keys = vec![format!(",,{label}")];
    if is_name(label) {
        keys.push(format!(",{label},"));
    }
    let Some((owner, rest)) = split_owner(label) else {
        return keys;
    };

    // The owner may be a customer, or a group without one.
    keys.extend([format!("{owner},,{rest}"), format!(",{owner},{rest}")]);
    if is_name(rest) {
        keys.push(format!("{owner},{rest},"));
    }
    if let Some((group, name)) = split_owner(rest) {
        keys.push(format!("{owner},{group},{name}"));
    }
    keys
}

/// Splits `OWNER/REST`, if the owner is a valid name and the rest is not empty.
fn split_owner(label: &str) -> Option<(&str, &str)> {
    let (owner, rest) = label.split_once('/')?;
    (is_name(owner) && !rest.is_empty()).then_some((owner, rest))
}

fn is_name(text: &str) -> bool {
    text.parse::<Name>().is_ok()
}
