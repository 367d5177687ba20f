//! Output of `warren agents list` and `show`.

use serde::Serialize;
use warren_api::enum_names::{ApiEnum, label};
use warren_api::v1;

use super::{ConditionView, DisplayTime, condition::render_conditions, metadata::MetadataView};
use crate::output::{TableRow, TextPage, View};

#[derive(Debug, Serialize)]
pub(crate) struct AgentView {
    pub(crate) id: String,
    pub(crate) name: String,
    group: String,
    status: String,
    #[serde(flatten)]
    metadata: MetadataView,
    routing_labels: Vec<String>,
    tunnels: u32,
    sessions: u32,
    version: String,
    gateway_urls: Vec<String>,
    peer_address: String,
    enrolled: DisplayTime,
    certificate_expires: DisplayTime,
    /// When the gateway first detected another process using this agent's identity.
    clone_detected: DisplayTime,
    /// When the agent was last found to have been restored from a backup.
    restore_detected: DisplayTime,
    last_seen: DisplayTime,
    ephemeral: bool,
    conditions: Vec<ConditionView>,
}

impl From<v1::Agent> for AgentView {
    fn from(agent: v1::Agent) -> Self {
        Self {
            status: agent.status().json_name(),
            conditions: ConditionView::list(&agent.conditions, &agent.group, &agent.id),
            id: agent.id,
            name: agent.name,
            group: agent.group,
            routing_labels: agent.routing_labels,
            metadata: MetadataView::new(agent.display_name, agent.external_id, agent.labels),
            tunnels: agent.tunnels,
            sessions: agent.sessions,
            version: agent.version,
            gateway_urls: agent.gateway_urls,
            peer_address: agent.peer_address,
            enrolled: DisplayTime::from(agent.enroll_time),
            certificate_expires: DisplayTime::from(agent.certificate_expire_time),
            clone_detected: DisplayTime::from(agent.clone_detect_time),
            restore_detected: DisplayTime::from(agent.restore_detect_time),
            last_seen: DisplayTime::from(agent.last_seen_time),
            ephemeral: agent.ephemeral,
        }
    }
}

impl TableRow for AgentView {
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
        self.metadata.append_cells(vec![
            self.id.clone(),
            self.name.clone(),
            self.group.clone(),
            match self.clone_detected.is_known() {
                true => format!("{}, cloned", label(&self.status)),
                false => label(&self.status),
            },
            self.version.clone(),
            self.tunnels.to_string(),
            self.sessions.to_string(),
            self.enrolled.relative(),
            self.certificate_expires.relative(),
            self.gateway_urls.join(","),
            self.routing_labels.join(","),
        ])
    }

    fn render_notes(&self, page: &mut TextPage) {
        // Revoked agents stay in the list forever, and their status says it all.
        if self.status != v1::AgentStatus::Revoked.json_name() {
            render_conditions(
                page,
                &format!("agent {} ({})", self.name, self.id),
                &self.conditions,
            );
        }
    }
}

impl View for AgentView {
    fn render(&self, page: &mut TextPage) {
        page.field("id", &self.id);
        page.field("name", &self.name);
        self.metadata.render(page);
        page.field("group", &self.group);
        page.field("status", label(&self.status));
        page.field("routing labels", self.routing_labels.join(", "));
        page.field("tunnels", self.tunnels);
        page.field("sessions", self.sessions);
        page.field("version", &self.version);
        page.field("gateway URLs", self.gateway_urls.join(", "));
        page.field("peer address", &self.peer_address);
        page.field("enrolled", self.enrolled.absolute_and_relative());
        page.field(
            "certificate expires",
            self.certificate_expires.absolute_and_relative(),
        );
        if self.tunnels == 0 && self.last_seen.is_known() {
            page.field("last seen", self.last_seen.absolute_and_relative());
        }
        if self.ephemeral {
            page.field("ephemeral", "yes");
        }
        if self.restore_detected.is_known() {
            page.field(
                "restore detected",
                self.restore_detected.absolute_and_relative(),
            );
        }
        if self.clone_detected.is_known() {
            page.field(
                "clone detected",
                self.clone_detected.absolute_and_relative(),
            );
        }
        render_conditions(page, &format!("agent {}", self.name), &self.conditions);
    }
}
