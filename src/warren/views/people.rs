//! Output of `warren customers`, `warren users` and `warren audit`.

use serde::Serialize;
use warren_api::enums::ApiEnum;
use warren_api::v1;

use super::{Moment, some};
use crate::output::{Page, Row, View};

#[derive(Debug, Serialize)]
pub(crate) struct Customer {
    id: String,
    name: String,
    groups: Vec<String>,
    created: Moment,
}

#[derive(Debug, Serialize)]
pub(crate) struct User {
    id: String,
    name: String,
    role: String,
    /// The user's scope is `customer` or `group`, or global if both are `None`.
    customer: Option<String>,
    group: Option<String>,
    created: Moment,
    created_by: Option<String>,
    /// When the user's token expires.
    expires: Moment,
    /// When the previous token expires, after a renewal with an overlap.
    previous_token_expires: Moment,
}

/// The output of `users create` and `users renew`, the only commands that show the user's token.
#[derive(Debug, Serialize)]
pub(crate) struct NewUser {
    pub(crate) token: String,
    #[serde(flatten)]
    pub(crate) user: User,
}

#[derive(Debug, Serialize)]
pub(crate) struct AuditEntry {
    id: u64,
    created: Moment,
    actor: String,
    /// The ID of the user, token or agent that acted.
    actor_id: Option<String>,
    actor_address: Option<String>,
    action: String,
    subject: String,
    outcome: String,
    changes: Vec<String>,
}

impl From<v1::Customer> for Customer {
    fn from(customer: v1::Customer) -> Self {
        let v1::Customer { id, name, create_time, groups } = customer;
        Self { id, name, groups, created: Moment::from(create_time) }
    }
}

impl From<v1::User> for User {
    fn from(user: v1::User) -> Self {
        let role = user.role().json_name();
        let v1::User {
            id,
            name,
            create_time,
            customer,
            group,
            expire_time,
            previous_token_expire_time,
            created_by,
            ..
        } = user;
        let [created, expires, previous_token_expires] =
            [create_time, expire_time, previous_token_expire_time].map(Moment::from);
        let (customer, group) = (some(customer), some(group));
        Self {
            id,
            name,
            role,
            customer,
            group,
            created,
            created_by: some(created_by),
            expires,
            previous_token_expires,
        }
    }
}

impl From<v1::AuditEntry> for AuditEntry {
    fn from(entry: v1::AuditEntry) -> Self {
        let v1::AuditEntry {
            create_time,
            actor,
            action,
            subject,
            outcome,
            id,
            actor_id,
            actor_address,
            changes,
        } = entry;
        let (actor_id, actor_address) = (some(actor_id), some(actor_address));
        Self {
            id,
            created: Moment::from(create_time),
            actor,
            actor_id,
            actor_address,
            action,
            subject,
            outcome,
            changes,
        }
    }
}

impl Row for Customer {
    const COLUMNS: &'static [&'static str] = &["ID", "NAME", "GROUPS", "CREATED"];

    fn cells(&self) -> Vec<String> {
        vec![self.id.clone(), self.name.clone(), self.groups.join(", "), self.created.ago()]
    }
}

impl View for Customer {
    fn page(&self, page: &mut Page) {
        page.field("id", &self.id);
        page.field("name", &self.name);
        page.field("groups", self.groups.join(", "));
        page.field("created", self.created.full());
    }
}

impl Row for User {
    const COLUMNS: &'static [&'static str] = &["ID", "NAME", "ROLE", "SCOPE", "CREATED", "EXPIRES"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.id.clone(),
            self.name.clone(),
            self.role.clone(),
            self.scope().to_owned(),
            self.created.ago(),
            self.expires.ago(),
        ]
    }
}

impl User {
    fn scope(&self) -> &str {
        self.group.as_deref().or(self.customer.as_deref()).unwrap_or_default()
    }

    /// Returns a one-line description of the user.
    pub(crate) fn told(&self) -> String {
        let scope = match self.scope() {
            "" => String::new(),
            scope => format!(", scope {scope}"),
        };
        let ends = match self.expires.full() {
            ends if ends.is_empty() => ends,
            ends => format!(", token expires {ends}"),
        };
        format!("user {}: role {}{scope}{ends}", self.name, self.role)
    }
}

impl Row for AuditEntry {
    const COLUMNS: &'static [&'static str] =
        &["TIME", "ACTION", "TARGET", "ACTOR", "OUTCOME", "SOURCE", "CHANGE"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.created.exact(),
            self.action.clone(),
            self.subject.clone(),
            self.actor.clone(),
            self.outcome.clone(),
            self.actor_address.clone().unwrap_or_default(),
            self.changes.join("\n"),
        ]
    }
}
