//! What a write transaction on PostgreSQL waits for. SQLite runs one at a time anyway.
//!
//! Transactions of different tenants run in parallel. Between them, unique indexes and
//! compare-and-swap decide who gets a name or a port. The locks are advisory locks, which unlike
//! row locks write nothing, and end with the transaction.
//!
//! Leases and config changes share their tenant's lock. A request that is subject to a quota takes
//! it exclusively, and the quota is checked before the commit.

use warren_core::id::{AgentId, CallerId, CustomerId, GroupId, Tenant, TokenId, UserId};

use crate::Scope;

/// The lock that a transaction begins with.
#[derive(Debug, Clone, Copy)]
pub(crate) enum WriteLock {
    /// Nothing that it reads has to stay the same until the commit.
    None,
    /// It is the only transaction of the owner's tenant.
    Exclusive(Owner),
    /// It needs only that the tenant's groups are not deleted meanwhile, and runs in
    /// parallel with others of its kind.
    Shared(Owner),
    /// It is the only transaction that uses this name, for data that belongs to no tenant.
    Named(&'static str),
}

/// A record, which stands for its tenant. Records with global scope count as one tenant.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Owner {
    Global,
    Customer(CustomerId),
    Group(GroupId),
    Agent(AgentId),
    Token(TokenId),
    User(UserId),
    Caller(CallerId),
}

impl WriteLock {
    /// For events and their deliveries, whose order must be that of their commits.
    pub(crate) const EVENTS: Self = Self::Named("events");

    /// Returns the statement that takes the lock, if there is one. It has no parameters, so that it
    /// can share a round trip with `BEGIN`. IDs consist of letters, digits and hyphens.
    pub(super) fn to_sql(self) -> Option<String> {
        let (function, key) = match self {
            Self::None => return None,
            Self::Exclusive(owner) => ("pg_advisory_xact_lock", owner.tenant_sql()),
            Self::Shared(owner) => ("pg_advisory_xact_lock_shared", owner.tenant_sql()),
            Self::Named(name) => ("pg_advisory_xact_lock", format!("'{name}'")),
        };
        Some(format!(
            "SELECT {function}(hashtextextended(coalesce({key}, ''), 0))"
        ))
    }
}

impl Owner {
    /// Returns an SQL expression for the tenant's ID. It is NULL if there is none.
    fn tenant_sql(self) -> String {
        match self {
            Self::Global => "NULL".to_owned(),
            Self::Customer(id) => format!("'{id}'"),
            Self::Group(id) => group_tenant_sql(&format!("'{id}'")),
            Self::Agent(id) => group_row_tenant_sql("agents", &id.to_string()),
            Self::Token(id) => group_row_tenant_sql("tokens", &id.to_string()),
            Self::User(id) => scoped_row_tenant_sql("users", &id.to_string()),
            Self::Caller(id) => scoped_row_tenant_sql("callers", &id.to_string()),
        }
    }
}

/// Returns an SQL expression for the tenant of the group whose ID is the expression `group`.
fn group_tenant_sql(group: &str) -> String {
    format!("(SELECT coalesce(customer, id) FROM groups WHERE id = {group})")
}

/// Returns an SQL expression for the tenant of a row that always belongs to a group.
fn group_row_tenant_sql(table: &str, id: &str) -> String {
    group_tenant_sql(&format!("(SELECT group_id FROM {table} WHERE id = '{id}')"))
}

/// Returns an SQL expression for the tenant of a row that belongs to a customer, a group or neither.
fn scoped_row_tenant_sql(table: &str, id: &str) -> String {
    let of_group = group_tenant_sql("owned.group_id");
    format!("(SELECT coalesce(customer, {of_group}) FROM {table} owned WHERE id = '{id}')")
}

impl From<Tenant> for Owner {
    fn from(tenant: Tenant) -> Self {
        match tenant {
            Tenant::Customer(id) => Self::Customer(id),
            Tenant::Group(id) => Self::Group(id),
        }
    }
}

impl From<&Scope> for Owner {
    fn from(scope: &Scope) -> Self {
        scope.tenant().map_or(Self::Global, Self::from)
    }
}
