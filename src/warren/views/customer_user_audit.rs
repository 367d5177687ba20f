//! Output of `warren customers`, `warren users` and `warren audit`.

use std::collections::BTreeMap;

use serde::Serialize;
use warren_api::{enum_names::ApiEnum, v1};

use super::{DisplayTime, metadata::MetadataView, non_empty};
use crate::output::{TableRow, TextPage, View};

#[derive(Debug, Serialize)]
pub(crate) struct CustomerView {
    id: String,
    name: String,
    #[serde(flatten)]
    metadata: MetadataView,
    groups: Vec<String>,
    quotas: BTreeMap<String, u64>,
    created: DisplayTime,
}

#[derive(Debug, Serialize)]
pub(crate) struct UserView {
    id: String,
    name: String,
    role: String,
    /// The customer that the user is limited to. If this and `group` are both `None`, the user has
    /// global scope.
    customer: Option<String>,
    group: Option<String>,
    created: DisplayTime,
    created_by: Option<String>,
    /// When the user's token expires.
    expires: DisplayTime,
    /// When the previous token expires, after a renewal with an overlap.
    previous_token_expires: DisplayTime,
}

/// The output of `users create` and `users renew`, the only commands that show the user's token.
#[derive(Debug, Serialize)]
pub(crate) struct NewUserView {
    pub(crate) token: String,
    #[serde(flatten)]
    pub(crate) user: UserView,
}

#[derive(Debug, Serialize)]
pub(crate) struct AuditEntryView {
    id: u64,
    created: DisplayTime,
    actor: String,
    /// The ID of the user, token or agent that acted.
    actor_id: Option<String>,
    actor_address: Option<String>,
    action: String,
    subject: String,
    outcome: String,
    changes: Vec<String>,
    customer: Option<String>,
    group: Option<String>,
}

impl From<v1::Customer> for CustomerView {
    fn from(customer: v1::Customer) -> Self {
        let v1::Customer {
            id,
            name,
            create_time,
            groups,
            quotas,
            display_name,
            external_id,
            labels,
        } = customer;
        let metadata = MetadataView::new(display_name, external_id, labels);
        Self {
            id,
            name,
            metadata,
            groups,
            quotas: quotas
                .into_iter()
                .map(|quota| (quota.name, quota.limit))
                .collect(),
            created: DisplayTime::from(create_time),
        }
    }
}

impl From<v1::User> for UserView {
    fn from(user: v1::User) -> Self {
        Self {
            role: user.role().json_name(),
            id: user.id,
            name: user.name,
            customer: non_empty(user.customer),
            group: non_empty(user.group),
            created: DisplayTime::from(user.create_time),
            created_by: non_empty(user.created_by),
            expires: DisplayTime::from(user.expire_time),
            previous_token_expires: DisplayTime::from(user.previous_token_expire_time),
        }
    }
}

impl From<v1::AuditEntry> for AuditEntryView {
    fn from(entry: v1::AuditEntry) -> Self {
        Self {
            id: entry.id,
            created: DisplayTime::from(entry.create_time),
            actor: entry.actor,
            actor_id: non_empty(entry.actor_id),
            actor_address: non_empty(entry.actor_address),
            action: entry.action,
            subject: entry.subject,
            outcome: entry.outcome,
            changes: entry.changes,
            customer: non_empty(entry.customer),
            group: non_empty(entry.group),
        }
    }
}

impl TableRow for CustomerView {
    const COLUMNS: &'static [&'static str] = &[
        "ID",
        "NAME",
        "GROUPS",
        "CREATED",
        "DISPLAY NAME",
        "EXTERNAL ID",
        "LABELS",
    ];

    fn cells(&self) -> Vec<String> {
        self.metadata.append_cells(vec![
            self.id.clone(),
            self.name.clone(),
            self.groups.join(", "),
            self.created.relative(),
        ])
    }
}

impl View for CustomerView {
    fn render(&self, page: &mut TextPage) {
        page.field("id", &self.id);
        page.field("name", &self.name);
        self.metadata.render(page);
        page.field("groups", self.groups.join(", "));
        let quotas: Vec<_> = self
            .quotas
            .iter()
            .map(|(name, limit)| format!("{name}={limit}"))
            .collect();
        page.field("quotas", quotas.join(", "));
        page.field("created", self.created.absolute_and_relative());
    }
}

impl TableRow for UserView {
    const COLUMNS: &'static [&'static str] = &["ID", "NAME", "ROLE", "SCOPE", "CREATED", "EXPIRES"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.id.clone(),
            self.name.clone(),
            self.role.clone(),
            self.scope().to_owned(),
            self.created.relative(),
            self.expires.relative(),
        ]
    }
}

impl UserView {
    fn scope(&self) -> &str {
        self.group
            .as_deref()
            .or(self.customer.as_deref())
            .unwrap_or_default()
    }

    /// Returns a one-line description of the user.
    pub(crate) fn summary(&self) -> String {
        let scope = match self.scope() {
            "" => String::new(),
            scope => format!(", scope {scope}"),
        };
        let expiry = match self.expires.absolute_and_relative() {
            expiry if expiry.is_empty() => expiry,
            expiry => format!(", token expires {expiry}"),
        };
        format!("user {}: role {}{scope}{expiry}", self.name, self.role)
    }
}

impl TableRow for AuditEntryView {
    const COLUMNS: &'static [&'static str] = &[
        "TIME", "ACTION", "TARGET", "ACTOR", "OUTCOME", "SOURCE", "CHANGE",
    ];

    fn cells(&self) -> Vec<String> {
        vec![
            self.created.absolute(),
            self.action.clone(),
            self.subject.clone(),
            self.actor.clone(),
            self.outcome.clone(),
            self.actor_address.clone().unwrap_or_default(),
            self.changes.join("\n"),
        ]
    }
}
