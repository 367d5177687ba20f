//! Output of `warren customers`, `users`, `callers`, `tokens` and `lock`.

use warren_api::{enum_names::ApiEnum, v1};
use warren_core::net::destination::bracket_ipv6;

use super::{format_labels, or, render_metadata, session::format_bytes};
use crate::{
    output::{TableRow, TextPage, View, cells},
    timestamp::{long_time, short_time},
};

impl TableRow for v1::Customer {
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
        cells![
            self.id,
            self.name,
            self.groups.join(", "),
            short_time(self.create_time),
            self.display_name,
            self.external_id,
            format_labels(&self.labels)
        ]
    }
}

impl View for v1::Customer {
    fn render(&self, page: &mut TextPage) {
        let mut quotas: Vec<_> = self
            .quotas
            .iter()
            .map(|quota| format!("{}={}", quota.name, quota.limit))
            .collect();
        quotas.sort();
        page.field("id", &self.id);
        page.field("name", &self.name);
        render_metadata(page, &self.display_name, &self.external_id, &self.labels);
        page.field("groups", self.groups.join(", "));
        page.field("quotas", quotas.join(", "));
        page.field("created", long_time(self.create_time));
    }
}

impl View for v1::CustomerUsage {
    fn render(&self, page: &mut TextPage) {
        let rows = self.days.iter().map(|day| {
            let start = jiff::Timestamp::from_second(day.start_time.unwrap_or_default().seconds);
            vec![
                start.unwrap_or_default().strftime("%F").to_string(),
                day.sessions.to_string(),
                day.failed_sessions.to_string(),
                format_bytes(day.bytes_to_target),
                format_bytes(day.bytes_to_caller),
            ]
        });

        let columns = [
            "DAY (UTC)",
            "SESSIONS",
            "FAILED",
            "TO TARGETS",
            "TO CALLERS",
        ];
        page.table(&columns, rows);
    }
}

/// Returns the group or customer that a user is limited to. Empty for global scope.
fn user_scope(user: &v1::User) -> &str {
    or(&user.group, &user.customer)
}

/// Returns a one-line description of a user.
pub fn describe_user(user: &v1::User) -> String {
    let mut text = format!("user {}: role {}", user.name, user.role().json_name());
    if !user_scope(user).is_empty() {
        text += &format!(", scope {}", user_scope(user));
    }
    if user.expire_time.is_some() {
        text += &format!(", token expires {}", long_time(user.expire_time));
    }
    text
}

impl TableRow for v1::User {
    const COLUMNS: &'static [&'static str] = &["ID", "NAME", "ROLE", "SCOPE", "CREATED", "EXPIRES"];

    fn cells(&self) -> Vec<String> {
        cells![
            self.id,
            self.name,
            self.role().json_name(),
            user_scope(self),
            short_time(self.create_time),
            short_time(self.expire_time)
        ]
    }
}

impl TableRow for v1::Caller {
    const COLUMNS: &'static [&'static str] =
        &["ID", "NAME", "ALLOWED RESOURCES", "CREATED BY", "EXPIRES"];

    fn cells(&self) -> Vec<String> {
        cells![
            self.id,
            self.name,
            self.allow.join(", "),
            self.created_by,
            short_time(self.expire_time)
        ]
    }
}

impl View for v1::Caller {
    fn render(&self, page: &mut TextPage) {
        let ports: Vec<_> = self.dedicated_ports.iter().map(describe_port).collect();
        // Viewers see only whether there are dedicated ports.
        let hidden = if self.dedicated_port { "yes" } else { "" };
        page.field("caller", format!("{} ({})", self.name, self.id));
        page.field("type", if self.lease { "lease" } else { "" });
        page.field("allowed resources", self.allow.join(", "));
        page.field("dedicated ports", or(&ports.join(", "), hidden));
        page.field("allowed networks", self.allowed_networks.join(", "));
        page.field("created", long_time(self.create_time));
        page.field("created by", &self.created_by);
        page.field("expires", long_time(self.expire_time));
    }
}

/// Formats a dedicated port as `HOST:PORT -> RESOURCE`.
pub fn describe_port(port: &v1::DedicatedPort) -> String {
    format!(
        "{}:{} -> {}",
        bracket_ipv6(&port.host),
        port.port,
        port.resource
    )
}

/// Describes how many agents can enroll with a token.
pub fn describe_max_uses(max_uses: u32) -> String {
    match max_uses {
        0 => "any number of agents".to_owned(),
        1 => "one agent".to_owned(),
        count => format!("{count} agents"),
    }
}

impl TableRow for v1::Token {
    const COLUMNS: &'static [&'static str] = &[
        "ID",
        "GROUP",
        "CUSTOMER",
        "STATE",
        "USES",
        "APPROVAL",
        "OPTIONS",
        "GENERATION",
        "CREATED",
        "EXPIRES",
    ];

    fn cells(&self) -> Vec<String> {
        let uses = match self.max_uses {
            0 => self.uses.to_string(),
            max => format!("{} of {max}", self.uses),
        };
        let approval = if self.require_approval {
            "required"
        } else {
            ""
        };

        let mut options = Vec::new();
        if self.ephemeral {
            options.push("ephemeral");
        }
        if self.allow_relay {
            options.push("allow-relay");
        }

        cells![
            self.id,
            self.group,
            self.customer,
            self.state().json_name(),
            uses,
            approval,
            options.join(","),
            self.generation,
            short_time(self.create_time),
            short_time(self.expire_time)
        ]
    }
}

impl TableRow for v1::Lock {
    const COLUMNS: &'static [&'static str] = &["KIND", "TARGET", "LOCKED", "BY", "REASON"];

    fn cells(&self) -> Vec<String> {
        cells![
            self.kind().json_name(),
            self.target,
            short_time(self.create_time),
            self.created_by,
            self.reason
        ]
    }
}
