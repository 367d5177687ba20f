//! How each table is selected, limited to a scope, searched and sorted.

use warren_core::{
    id::{GroupId, Name},
    metadata::Metadata,
};

use super::Selection;
use crate::{
    AgentRecord, CallerRecord, CustomerRecord, GroupRecord, Result, Scope, Store, TokenRecord,
    UserRecord, WebhookRecord,
    db::DbRow,
    repository::{
        agents::agent_from_row,
        callers::caller_from_row,
        customers::customer_from_row,
        groups::group_from_row,
        metadata::metadata_from_row,
        registration_tokens::token_from_row,
        users::{USER_COLUMNS, USER_TABLES, user_from_row},
        webhooks::webhook_from_row,
    },
};

/// The SQL fragments of one table. `u` is the table's own alias, and `?` is a parameter.
#[derive(Debug)]
pub(super) struct Table {
    pub(super) operation: &'static str,
    pub(super) columns: &'static str,
    pub(super) from: &'static str,
    /// Excludes deleted rows.
    pub(super) exists: &'static str,
    /// Selects the rows of the customer with this ID, including those of its groups.
    pub(super) of_customer: &'static str,
    /// The ID of the row's group, or `NULL`.
    pub(super) group: &'static str,
    /// The `sort_key` column of the row, or of its group.
    pub(super) sort_key: Option<&'static str>,
    /// The name that a search applies to.
    pub(super) searched_name: &'static str,
    pub(super) has_metadata: bool,
    pub(super) order: Order,
}

/// A total order that an index provides.
#[derive(Debug, Clone, Copy)]
pub(super) enum Order {
    /// By these text columns, ascending.
    By(&'static [&'static str]),
    /// By `created_s` and `id`, descending.
    NewestFirst,
}

/// Converts the row's sort key to its qualified name, such as `acme/site-1`.
pub(super) const LABEL: &str =
    "replace(replace(rtrim(ltrim(u.sort_key, ','), ','), ',,', ','), ',', '/')";

const CUSTOMERS: Table = Table {
    operation: "list customers",
    columns: "u.*",
    from: "customers u",
    exists: "u.deleted_s IS NULL",
    of_customer: "u.id = ?",
    group: "NULL",
    sort_key: None,
    searched_name: "u.name",
    has_metadata: true,
    order: Order::By(&["u.name"]),
};

const GROUPS: Table = Table {
    operation: "list groups",
    columns: "u.*, c.name AS customer_name",
    from: "groups u LEFT JOIN customers c ON c.id = u.customer",
    exists: "u.deleted_s IS NULL",
    of_customer: "u.customer = ?",
    group: "u.id",
    sort_key: Some("u.sort_key"),
    searched_name: LABEL,
    has_metadata: true,
    order: Order::By(&["u.sort_key"]),
};

const AGENTS: Table = Table {
    operation: "list agents",
    columns: "u.*",
    from: "groups g JOIN agents u ON u.group_id = g.id",
    exists: "g.deleted_s IS NULL",
    of_customer: "g.customer = ?",
    group: "u.group_id",
    sort_key: Some("g.sort_key"),
    searched_name: "u.name",
    has_metadata: true,
    order: Order::By(&["g.sort_key", "u.name", "u.id"]),
};

const RESOURCE_METADATA: Table = Table {
    operation: "list resource metadata",
    from: "groups g JOIN resource_metadata u ON u.group_id = g.id",
    searched_name: "u.resource",
    order: Order::By(&["g.sort_key", "u.resource"]),
    ..AGENTS
};

const TOKENS: Table = Table {
    operation: "list tokens",
    from: "tokens u JOIN groups g ON g.id = u.group_id",
    searched_name: "u.id",
    order: Order::NewestFirst,
    ..AGENTS
};

const USERS: Table = Table {
    operation: "list users",
    columns: USER_COLUMNS,
    from: USER_TABLES,
    exists: "TRUE",
    of_customer: "coalesce(u.customer, g.customer) = ?",
    group: "u.group_id",
    sort_key: Some("u.sort_key"),
    searched_name: LABEL,
    has_metadata: false,
    // Two SSO users can have the same name.
    order: Order::By(&["u.sort_key", "u.id"]),
};

const CALLERS: Table = Table {
    operation: "list callers",
    from: "callers u LEFT JOIN customers c ON c.id = u.customer \
           LEFT JOIN groups g ON g.id = u.group_id LEFT JOIN customers o ON o.id = g.customer",
    order: Order::By(&["u.sort_key"]),
    ..USERS
};

const WEBHOOKS: Table = Table {
    operation: "list webhooks",
    columns: "u.*, c.name AS customer_name",
    from: "webhooks u LEFT JOIN customers c ON c.id = u.customer",
    of_customer: "u.customer = ?",
    group: "NULL",
    order: Order::By(&["u.sort_key"]),
    ..USERS
};

impl Store {
    /// Selects the customers in `scope`, by name.
    pub fn select_customers(&self, scope: &Scope) -> Selection<'_, CustomerRecord> {
        Selection::new(&self.database, &CUSTOMERS, customer_from_row).within(scope)
    }

    /// Selects the groups in `scope`, by customer and name.
    pub fn select_groups(&self, scope: &Scope) -> Selection<'_, GroupRecord> {
        Selection::new(&self.database, &GROUPS, group_from_row).within(scope)
    }

    /// Selects the agents in `scope`, including revoked ones, by group and name.
    pub fn select_agents(&self, scope: &Scope) -> Selection<'_, AgentRecord> {
        Selection::new(&self.database, &AGENTS, agent_from_row).within(scope)
    }

    /// Selects the resources in `scope` that have metadata, by group and name.
    pub fn select_resource_metadata(
        &self,
        scope: &Scope,
    ) -> Selection<'_, (GroupId, Name, Metadata)> {
        Selection::new(&self.database, &RESOURCE_METADATA, resource_from_row).within(scope)
    }

    /// Selects the registration tokens in `scope`, newest first.
    pub fn select_tokens(&self, scope: &Scope) -> Selection<'_, TokenRecord> {
        Selection::new(&self.database, &TOKENS, token_from_row).within(scope)
    }

    /// Selects the users in `scope`, by their own scope and name.
    pub fn select_users(&self, scope: &Scope) -> Selection<'_, UserRecord> {
        Selection::new(&self.database, &USERS, user_from_row).within(scope)
    }

    /// Selects the callers in `scope`, including recently expired ones, by their own scope and name.
    pub fn select_callers(&self, scope: &Scope) -> Selection<'_, CallerRecord> {
        Selection::new(&self.database, &CALLERS, caller_from_row).within(scope)
    }

    /// Selects the webhooks in `scope`, by customer, and by name or ID.
    pub fn select_webhooks(&self, scope: &Scope) -> Selection<'_, WebhookRecord> {
        Selection::new(&self.database, &WEBHOOKS, webhook_from_row).within(scope)
    }
}

fn resource_from_row(row: &DbRow) -> Result<(GroupId, Name, Metadata)> {
    Ok((
        row.parse("group_id")?,
        row.parse("resource")?,
        metadata_from_row(row)?,
    ))
}
