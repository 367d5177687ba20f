//! Output of `warren agents list` and `show`.

use serde::Serialize;
use warren_api::enums::{ApiEnum, label};
use warren_api::v1;

use super::Moment;
use crate::output::{Page, Row, View};

#[derive(Debug, Serialize)]
pub(crate) struct Agent {
    pub(crate) id: String,
    pub(crate) name: String,
    group: String,
    status: String,
    tunnels: u32,
    sessions: u32,
    version: String,
    peer_address: String,
    enrolled: Moment,
    certificate_expires: Moment,
    /// When the gateway first detected another process using this agent's identity.
    clone_detected: Moment,
}

impl From<v1::Agent> for Agent {
    fn from(agent: v1::Agent) -> Self {
        Self {
            status: agent.status().json_name(),
            id: agent.id,
            name: agent.name,
            group: agent.group,

            tunnels: agent.tunnels,
            sessions: agent.sessions,
            version: agent.version,
            peer_address: agent.peer_address,
            enrolled: Moment::from(agent.enroll_time),
            certificate_expires: Moment::from(agent.certificate_expire_time),
            clone_detected: Moment::from(agent.clone_detect_time),
        }
    }
}

impl Row for Agent {
    const COLUMNS: &'static [&'static str] =
        &["ID", "NAME", "GROUP", "STATUS", "VERSION", "TUNNELS", "SESSIONS", "ENROLLED", "CERT EXPIRES"];

    fn cells(&self) -> Vec<String> {
        vec![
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
            self.enrolled.ago(),
            self.certificate_expires.ago(),
        ]
    }
}

impl View for Agent {
    fn page(&self, page: &mut Page) {
        page.field("id", &self.id);
        page.field("name", &self.name);
        page.field("group", &self.group);
        page.field("status", label(&self.status));
        page.field("tunnels", self.tunnels);
        page.field("sessions", self.sessions);
        page.field("version", &self.version);
        page.field("peer address", &self.peer_address);
        page.field("enrolled", self.enrolled.full());
        page.field("certificate expires", self.certificate_expires.full());
        if self.clone_detected.is_known() {
            let advice = "revoke this agent, clear its data directory and enroll it again";
            page.field("identity", format_args!("clone detected {}; {advice}", self.clone_detected.full()));
        }
    }
}
