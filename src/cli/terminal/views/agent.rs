//! Output of `warren agents list` and `show`.

use warren_api::{enum_names::ApiEnum, v1};

use super::{
    condition::{AdviceSubject, describe_tunnels, is_agent_online, render_conditions},
    format_labels, render_metadata,
};
use crate::{
    output::{TableRow, TextPage, View, cells},
    timestamp::{long_time, short_time},
};

impl TableRow for v1::Agent {
    const COLUMNS: &'static [&'static str] = &[
        "ID",
        "NAME",
        "GROUP",
        "STATUS",
        "VERSION",
        "TUNNELS",
        "SESSIONS",
        "ENROLLED",
        "CERT EXPIRES",
        "GATEWAY URLS",
        "ROUTING LABELS",
        "DISPLAY NAME",
        "EXTERNAL ID",
        "LABELS",
    ];

    fn cells(&self) -> Vec<String> {
        let mut status = self.status().label();
        if self.clone_detect_time.is_some() {
            status += ", cloned";
        }
        cells![
            self.id,
            self.name,
            self.group,
            status,
            self.version,
            describe_tunnels(self.tunnels, &self.conditions),
            self.sessions,
            short_time(self.enroll_time),
            short_time(self.certificate_expire_time),
            self.gateway_urls.join(","),
            self.routing_labels.join(","),
            self.display_name,
            self.external_id,
            format_labels(&self.labels)
        ]
    }

    fn render_notes(&self, page: &mut TextPage) {
        // Revoked agents stay in the list forever, and their status says it all.
        if self.status() != v1::AgentStatus::Revoked {
            let title = format!("agent {} ({})", self.name, self.id);
            let subject = AdviceSubject::Agent {
                group: &self.group,
                id: &self.id,
            };
            render_conditions(page, &title, &self.conditions, subject);
        }
    }
}

impl View for v1::Agent {
    fn render(&self, page: &mut TextPage) {
        page.field("id", &self.id);
        page.field("name", &self.name);
        render_metadata(page, &self.display_name, &self.external_id, &self.labels);
        page.field("group", &self.group);

        page.field("status", self.status().label());
        if let Some(drain) = self.drain {
            page.field("closes quiet sessions", long_time(drain.close_quiet_time));
            let end = if drain.reset_busy {
                "resets all sessions"
            } else {
                "drain ends"
            };
            page.field(end, long_time(drain.end_time));
        }

        page.field("routing labels", self.routing_labels.join(", "));
        page.field("tunnels", describe_tunnels(self.tunnels, &self.conditions));
        page.field("sessions", self.sessions);
        page.field("version", &self.version);
        page.field("gateway URLs", self.gateway_urls.join(", "));
        page.field("peer address", &self.peer_address);

        page.field("enrolled", long_time(self.enroll_time));
        page.field(
            "certificate expires",
            long_time(self.certificate_expire_time),
        );
        if !is_agent_online(self.tunnels, &self.conditions) {
            page.field("last seen", long_time(self.last_seen_time));
        }
        if self.ephemeral {
            page.field("ephemeral", "yes");
        }
        page.field("restore detected", long_time(self.restore_detect_time));
        page.field("clone detected", long_time(self.clone_detect_time));

        let title = format!("agent {}", self.name);
        let subject = AdviceSubject::Agent {
            group: &self.group,
            id: &self.id,
        };
        render_conditions(page, &title, &self.conditions, subject);
    }
}
